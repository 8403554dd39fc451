"""`tallymark usage --feature`: a feature's usage in its unit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tallymark_node import output
from tallymark_node.cli.period import bucket_text
from tallymark_node.cli.text.amounts import amount_text, measure_of
from tallymark_protocol.periods.zones import transitions

if TYPE_CHECKING:
    from tallymark import Feature, Spend


def show_spend(found: Spend, feature: Feature, by: Sequence[str], unit: str | None, title: str) -> None:
    """Print the rows and their total, or only the total if nothing splits it."""
    measure = measure_of(found.decimals, feature.unit.name if feature.unit else None)
    columns, zone = [*filter(None, [unit]), *by], transitions(feature.time_zone)
    if not columns or not found.rows:
        output.safe_line(f"{title}: {amount_text(found.used, measure)}")
        return
    rows = []
    for row in found.rows:
        time = (
            "(all)"
            if row.period is None
            else bucket_text(output.moment(row.period.start_ns, zone), unit or "")
        )
        values = (row.group[key] or "(missing)" for key in by)
        rows.append((*[time] * bool(unit), *values, amount_text(row.used, measure)))
    blanks = [""] * (len(columns) - 1)
    if rest := found.used - sum(row.used for row in found.rows):
        rows.append(("(further rows)", *blanks, amount_text(rest, measure)))
    rows.append(("(total)", *blanks, amount_text(found.used, measure)))
    title += f" by {unit} ({feature.time_zone})" * bool(unit)
    output.table((*columns, "used"), rows, title=title, numbers={len(columns)})
