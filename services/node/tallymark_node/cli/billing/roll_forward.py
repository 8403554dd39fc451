"""`tallymark grants roll-forward`: how the paid credits have changed in a calendar month, in money."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from tallymark_node import output
from tallymark_node.cli.billing.export import OUTPUT, row_writer
from tallymark_node.cli.common import Options, client_command, connected, tell
from tallymark_node.output import many
from tallymark_protocol.definitions.features import grants_metric

if TYPE_CHECKING:
    from tallymark import RollForwardFeature
    from tallymark_documents.exports.roll_forward import By

_ROWS: Final = {
    "opening": "owed at the start",
    "bought": "bought",
    "used": "used",
    "expired": "expired",
    "refunded": "refunded",
    "lost": "lost in disputes",
    "written_off": "written off",
    "corrections": "corrections",
    "closing": "owed at the end",
}


@click.command(
    "roll-forward", short_help="Show what was bought, used and refunded of paid credits in a month."
)
@click.argument("month")
@click.option("--feature", "-f", metavar="FEATURE", help="Only this feature. [default: all]")
@click.option(
    "--by",
    type=click.Choice(["account", "grant"]),
    help="Export a row for each account and currency, or for each movement of a grant. [default with "
    "--output: account]",
)
@OUTPUT
@client_command
async def roll_forward(
    options: Options, month: str, feature: str | None, by: By | None, output: Path | None
) -> None:
    """Show how the paid credits have changed in MONTH, such as 2026-11 or last-month, in money.

    MONTH is a calendar month, whatever the accounts' billing days. Closing the month makes the figures final,
    and later changes are corrections in the next month.
    """
    if by is None and output is None:
        await _show(options, month, feature)
        return
    from tallymark_documents.exports.roll_forward import COLUMNS, roll_forward_lines
    from tallymark_documents.exports.rows import write_lines

    async with connected(options) as client:
        lines = partial(roll_forward_lines, client, month, feature, by or "account")
        writer = partial(row_writer, output, [*COLUMNS[by or "account"]])
        written = await write_lines(client, [grants_metric(feature)] if feature else [], [lines], writer)
    if output is not None:
        tell(f"{output} has {many(written.lines, 'line')}")


async def _show(options: Options, month: str, feature: str | None) -> None:
    from tallymark_documents.fields.conversion import convert
    from tallymark_documents.grants import RollForwardDocument

    async with connected(options) as client:
        found = await client.roll_forward(month, feature)
    if options.as_json:
        output.document(convert(RollForwardDocument, found))
        return
    output.line(f"{found.month}: {'final' if found.is_final else 'can change until the month is closed'}")
    if not found.features:
        output.line("no paid credits and no debt")
    for one in found.features:
        _show_feature(one, found.month)


def _show_feature(feature: RollForwardFeature, month: str) -> None:
    unit, lines = feature.unit or "credits", feature.lines
    if feature.unknown:
        output.safe_line(f"{feature.feature} can't be told: {feature.unknown}")
    if lines:
        columns = [feature.feature, *(one.currency or f"{unit} without a price" for one in lines)]
        rows = [[words, *(f"{getattr(one, name):,f}" for one in lines)] for name, words in _ROWS.items()]
        output.table(columns, rows, numbers=range(1, len(columns)))
    for line in lines:
        for one in (one for one in line.movements if one.month != month):
            amount = f"{_ROWS[one.kind]} {one.amount:+,f} {line.currency or unit}"
            output.safe_line(f"correction of {one.month or 'an earlier year'}: {amount}")
    for debt in feature.debts:
        amounts = f"{debt.open:,f} {unit} at the end, {debt.written_off:,f} written off"
        output.safe_line(f"debt of {feature.feature}: {amounts}")
