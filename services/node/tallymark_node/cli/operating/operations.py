"""`tallymark operations`: lists running operations and the audit log."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected, tell
from tallymark_node.cli.results import report_table

if TYPE_CHECKING:
    from tallymark import Operation


@click.command(short_help="List running operations and the audit log.")
@click.option("--running", is_flag=True, help="Only operations that are still running.")
@click.option("--account", type=ACCOUNT, help="Only entries that involve this account.")
@click.option("--key", metavar="NAME", help="Only changes made with the key NAME.")
@click.option(
    "--limit", type=click.IntRange(min=1), default=50, show_default=True, help="Maximum number of entries."
)
@client_command
async def operations(
    options: Options, running: bool, account: int | str | None, key: str | None, limit: int
) -> None:
    """List the audit log, newest first: operations, and changes to definitions, grants and keys.

    The server finishes an operation by itself, even after the command that submitted the operation exits.
    """
    from tallymark_documents.fields.conversion import convert
    from tallymark_documents.operations import OperationOut

    found: list[Operation] = []
    async with connected(options) as client:
        async for one in client.operations.list(account=account, key=key, running=running):
            found.append(one)
            if len(found) > limit:
                break
    such = "" if account is None and key is None else "such "
    empty = f"no {such}operation is running" if running else f"the audit log has no {such}entry"
    columns = ("when (UTC)", "change", "of", "accounts", "key", "reason", "state")
    shown = found[:limit]
    documents = (convert(OperationOut, one) for one in shown)
    report_table(options, documents, columns, map(_row, shown), empty=empty)
    if len(found) > limit:
        tell("there are older entries: raise --limit")


def _row(one: Operation) -> tuple[str, ...]:
    state = f"failed: {one.error}" if one.error else one.state
    if one.state == "running":
        state = f"{one.name} is running" + (f", {one.done:,} of {one.total:,}" if one.total else "")
        state += f"; waiting: {one.waits_for}" if one.waits_for else ""
    subject = ": ".join(filter(None, (", ".join(one.metrics), one.subject)))
    accounts = {"join": " into ", "separate": " from "}.get(one.kind, ", ").join(one.accounts)
    when = one.requested_at.strftime("%Y-%m-%d %H:%M:%S")
    return when, one.kind.replace("_", " "), subject, accounts, one.key, one.reason, state
