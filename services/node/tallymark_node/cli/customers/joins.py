"""`tallymark accounts join`, `separate` and `joins`: bill one account's usage to another account."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tallymark_node import output
from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected
from tallymark_node.cli.results import report_table
from tallymark_node.cli.text.allowances import feature_measures
from tallymark_node.cli.text.amounts import Measures, amount_text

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
    """Bill the usage of ACCOUNT to another account in all unsealed periods, and move its credits there.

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
    from tallymark_node.cli import json_output

    async with connected(options) as client:
        found = await client.accounts.joins()
        measures = await feature_measures(client) if found else {}
    documents = (json_output.join(one, measures) for one in found)
    rows = (
        (one.account, one.into, f"{one.changed_at:%Y-%m-%d %H:%M:%S}", _credits(one, measures))
        for one in found
    )
    columns = ("account", "joined into", "since (UTC)", "credits moved")
    report_table(options, documents, columns, rows, empty="no account is joined")


async def _show(options: Options, client: AsyncClient, found: Join) -> None:
    from tallymark_node.cli import json_output

    measures = await feature_measures(client) if found.credits else {}
    if options.as_json:
        output.document(json_output.join(found, measures))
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


COMMANDS: list[click.Command] = [join, separate, joins]
