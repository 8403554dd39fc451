"""`tallymark statement`: closed lines as documents, and their adjustments."""

from __future__ import annotations

import asyncio
import functools
import sys
from pathlib import Path
from typing import Any

import click

from tallymark_node.cli.common import (
    ACCOUNT,
    STATUS_REFUSED,
    Options,
    client_command,
    connected,
    metric,
    tell,
)
from tallymark_node.cli.corrections import period_options
from tallymark_node.cli.effects import EffectShown
from tallymark_node.cli.period import choose_period
from tallymark_protocol.metric_kinds import MetricKind, kind_of


class _Statements(click.Group):
    """Takes `--difference` for the command `difference`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments behind `statement`."""
        return super().parse_args(ctx, ["difference", *args[1:]] if args[:1] == ["--difference"] else args)


@click.group(cls=_Statements, short_help="Statements of closed lines, and their adjustments.")
def statement() -> None:
    """Write statements, which say for ever what a closed line's total is, and compare them with the totals.

    `statement --difference` lists the adjustments: the changes of closed lines.
    """


@statement.command(short_help="List the open adjustments.")
@click.option("--account", type=ACCOUNT, help="Only those of this account.")
@click.option("--metric", "-m", "code", metavar="METRIC", help="Only those of this metric.")
@click.option("--all", "settled", is_flag=True, help="The settled ones as well.")
@client_command
async def difference(options: Options, account: int | str | None, code: str | None, settled: bool) -> None:
    """List the open adjustments: each stands on the next open bill, unless a credit note settles it."""
    from tallymark_documents.exports import countable
    from tallymark_node import output

    async with connected(options) as client:
        schemas = await countable(client) if code is None else [await metric(client, code)]
        shown, found = await EffectShown.of(client), list[Any]()
        overage = [one for one in shown.totals if kind_of(one) is MetricKind.OVERAGE and code is None]
        for one in (*(schema.code for schema in schemas), *overage):
            found += await client.adjustments.list(one, account=account, settled=settled)
    if options.as_json:
        output.document([shown.adjustment_json(one) for one in found])
    elif found:
        shown.adjustments(found)
    else:
        output.line("there is no adjustment" if settled else "no adjustment is open")


@statement.command(short_help="Note the credit note or the invoice that has adjustments.")
@click.argument("code", metavar="METRIC")
@click.argument("ids", nargs=-1, metavar="[ADJUSTMENT]...")
@click.option(
    "--account", type=ACCOUNT, help="Whose adjustments these are; without any ADJUSTMENT, all its open ones."
)
@click.option("--credit-note", metavar="NUMBER", help="The credit note that has them.")
@click.option("--invoice", metavar="NUMBER", help="The invoice that has them.")
@client_command
async def settle(
    options: Options,
    code: str,
    ids: tuple[str, ...],
    account: int | str | None,
    credit_note: str | None,
    invoice: str | None,
) -> None:
    """Settle adjustments of METRIC, once: another document is refused, and no export has them any more."""
    from tallymark_node import output

    if not ids and account is None:
        raise click.UsageError("name adjustments as `statement --difference` lists them, or an --account")
    async with connected(options) as client:
        await metric(client, code)
        shown = await EffectShown.of(client)
        found = await client.adjustments.settle(
            code, ids or None, credit_note=credit_note, invoice=invoice, account=account
        )
        accounts = {one.change.account_id for one in found}
        for other in [one for one in shown.totals if kind_of(one) is MetricKind.OVERAGE and one != code]:
            if any(
                one.change.account_id in accounts
                for one in await client.adjustments.list(other, account=account)
            ):
                tell(
                    f"adjustments of {other} stay open, and go on the next bill: settle them too if the document has them"
                )
    if options.as_json:
        output.document([shown.adjustment_json(one) for one in found])
    else:
        shown.adjustments(found)


@statement.command(short_help="Write the statement of an account's usage.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@functools.partial(period_options, default="last")
@click.option("--output", "path", metavar="FILE", help="The file to write. [default: standard output]")
@client_command
async def create(
    options: Options,
    account: int | str,
    code: str,
    period: str | None,
    start_ns: int | None,
    end_ns: int | None,
    path: str | None,
) -> None:
    """Write the statement of ACCOUNT's usage of METRIC on a closed bill, or in a period that a grace time has sealed."""
    async with connected(options) as client:
        schema = await metric(client, code)
        if period is None and start_ns is None and end_ns is None:
            period = "last"
        bounds = choose_period(period, start_ns, end_ns, with_units=False, zone=schema.time_zone)
        found = await client.statement(account, code, bounds)
    if path is None:
        sys.stdout.write(found.text + "\n")
    else:
        _write(path, found.text)


@statement.command(short_help="Compare a statement with the totals.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.option(
    "--archive",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="Count the events again in an archive's files, and ask no server.",
)
@click.option(
    "--corrected",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --archive: the output of `tallymark events --json`, which marks the events that corrections have taken out.",
)
@client_command
async def verify(options: Options, file: str, archive: Path | None, corrected: Path | None) -> int | None:
    """Compare the statement in FILE with its own SHA-256 and with the totals. Exit status 1: they differ."""
    from tallymark import InvalidRequestError
    from tallymark.history.statements import read
    from tallymark_node import output

    if corrected is not None and archive is None:
        raise click.UsageError("--corrected is for --archive")
    differences = ["text"]
    try:
        found = read(_read(file))
    except InvalidRequestError as error:
        text = error.message
    else:
        if archive is None:
            async with connected(options) as client:
                differences = await client.verify_statement(found)
        else:
            from tallymark_node.cli.archived_usage import differences_from_archive

            differences = await asyncio.to_thread(
                differences_from_archive, found.document, archive, corrected
            )
        source = "the totals say" if archive is None else "the archive says"
        text = f"{source} something else than the statement: {', '.join(differences)}"
        if archive is not None and corrected is None:
            text += ". The archive has the events that corrections have taken out, too: see --corrected"
        if archive is None and differences == ["lines"]:
            text += ". The total agrees; an erasure of the account replaces dimension values in lines"
        if differences == ["metric"] or "metric_uid" in differences:
            text = "the metric of the statement was deleted, and its totals with it"
    if options.as_json:
        output.document({"file": file, "differences": differences})
    else:
        output.line(text if differences else f"{source} what the statement says, SHA-256 {found.digest}")
    return STATUS_REFUSED if differences else None


def _write(path: str, text: str) -> None:
    Path(path).write_text(text + "\n", encoding="utf-8")


def _read(path: str) -> bytes:
    return Path(path).read_bytes()
