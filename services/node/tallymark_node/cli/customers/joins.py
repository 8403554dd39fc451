"""`tallymark accounts join`, `separate` and `joins`: bill one account's usage to another account."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected
from tallymark_node.cli.text.allowances import feature_measures
from tallymark_node.cli.text.amounts import Measures, amount_text, decimals_of

if TYPE_CHECKING:
    from tallymark import AsyncClient, Join


@click.command(short_help="Bill an account's usage to another account.")
@click.argument("account", type=ACCOUNT)
@click.option(
    "--into", type=ACCOUNT, required=True, metavar="ACCOUNT", help="Account that is billed for the usage."
)
@click.option("--leave-credits", is_flag=True, help="Don't move the account's credits.")
@client_command
async def join(options: Options, account: int | str, into: int | str, leave_credits: bool) -> None:
    """Bill the usage of ACCOUNT to another account, in all unsealed periods, and move its credits to that account.

    Events stay stored under the account that they were sent for. Each account keeps its own limits and
    alerts.
    """
    async with connected(options) as client:
        await _show(
            options, client, await client.accounts.join(account, into=into, move_credits=not leave_credits)
        )


@click.command(short_help="Undo the join of an account.")
@click.argument("account", type=ACCOUNT)
@click.option("--leave-credits", is_flag=True, help="Don't move the remaining credits back.")
@client_command
async def separate(options: Options, account: int | str, leave_credits: bool) -> None:
    """Undo the join of ACCOUNT in all unsealed periods, and move its remaining credits back."""
    async with connected(options) as client:
        await _show(options, client, await client.accounts.separate(account, move_credits=not leave_credits))


@click.command()
@client_command
async def joins(options: Options) -> None:
    """List joined accounts."""
    from tallymark_node import output

    async with connected(options) as client:
        found = await client.accounts.joins()
        measures = await feature_measures(client) if found else {}
    if options.as_json:
        output.document([_document(one, measures) for one in found])
    elif found:
        rows = [
            (one.account, one.into, one.changed_at.strftime("%Y-%m-%d %H:%M:%S"), _credits(one, measures))
            for one in found
        ]
        output.table(("account", "joined into", "since (UTC)", "credits moved"), rows)
    else:
        output.line("no account is joined")


async def _show(options: Options, client: AsyncClient, found: Join) -> None:
    from tallymark_node import output

    measures = await feature_measures(client) if found.credits else {}
    if options.as_json:
        output.document(_document(found, measures))
        return
    account, into = output.printable(found.account), output.printable(found.into)
    if found.is_joined:
        output.line(f"the usage of {account} counts for {into}, in all periods that weren't sealed")
    else:
        output.line(f"the usage of {account} no longer counts for {into}, except in periods that were sealed")
    output.line(f"credits moved to {into if found.is_joined else account}: {_credits(found, measures)}")


def _credits(found: Join, measures: Measures) -> str:
    if found.credits is None:
        return "not yet: see `tallymark operations --running`"
    moved = [f"{amount_text(amount, measures.get(code))} of {code}" for code, amount in found.credits.items()]
    return ", ".join(moved) or "none"


def _document(found: Join, measures: Measures) -> dict[str, Any]:
    from tallymark_node import output
    from tallymark_protocol.periods.instants import to_ns

    moved = {
        code: output.plain(amount, decimals_of(measures.get(code)) or 0)
        for code, amount in (found.credits or {}).items()
    }
    return {
        "account": found.account,
        "into": found.into,
        **output.exact(account_id=found.account_id, into_id=found.into_id),
        "is_joined": found.is_joined,
        "changed_at": output.iso(to_ns(found.changed_at)),
        "credits": None if found.credits is None else moved,
    }


COMMANDS: list[click.Command] = [join, separate, joins]
