"""Formats the effect of a correction, and adjustments, as tables and JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tallymark_node import output
from tallymark_node.cli.common import Units, clocks
from tallymark_node.cli.querying.events import event_row
from tallymark_node.cli.text.amounts import amount_text, measure_of, unit_names
from tallymark_node.output import many
from tallymark_protocol.metric_kinds import PLANS_CODE, MetricKind, kind_of

if TYPE_CHECKING:
    from tallymark import Adjustment, AsyncClient, CorrectionEffect, TotalChange
    from tallymark_protocol.periods.zones import ZoneTable

_CHANGES: Final = 20  # in a table
_EXAMPLES: Final = 5


def migration_advice(code: str, subscribers: int) -> str:
    """Return the sentence on the subscribers who stay on earlier versions of a plan."""
    return (
        f"{many(subscribers, 'subscriber')} keep{'s' * (subscribers == 1)} an earlier version until you run "
        f"`tallymark plans migrate {code}`"
    )


def cause_of(one: Adjustment) -> str:
    """Return what has made an adjustment."""
    if one.change.metric_code == PLANS_CODE:
        return "backdated subscription"
    if one.is_revert:
        return f"revert of {one.correction}"
    if kind_of(one.change.metric_code) is MetricKind.OVERAGE:
        return one.correction or "late or changed usage, or a backdated rate"
    return one.correction or "late, voided or loaded usage"


class EffectShown(NamedTuple):
    """Shows changes of totals in the units and time zones of their metrics."""

    units: Units
    totals: dict[str, int]  # by metric the decimals of its totals
    zones: dict[str, ZoneTable]

    @classmethod
    async def of(cls, client: AsyncClient) -> EffectShown:
        """Read the units and zones of all metrics."""
        schemas = await client.metrics.list()
        totals = {schema.code: schema.total_decimals for schema in schemas}
        units = Units(schemas, scaled=False, names=await unit_names(client))
        return cls(units, totals, await clocks(client, schemas))

    def preview(self, effect: CorrectionEffect) -> None:
        """Print which events a correction would cover, and which totals would change."""
        done = "voided" if effect.terms.amendment is None else "amended"
        again = (
            f"; other corrections already cover {effect.out_already:,} of them" if effect.out_already else ""
        )
        output.line(f"{many(effect.events, 'event')} would be {done}{again}. For example:")
        rows = []
        for number, event in enumerate(effect.examples[:_EXAMPLES]):
            time, _, value, properties, event_id, place = event_row(event, self.units)
            first = effect.firsts[number] if effect.firsts else None
            repeated = () if first is None else (first.id_text or f"{first.partition}:{first.offset}",)
            rows.append((event.account, time, value, properties, event_id, place, *repeated))
        columns = (
            "account",
            "time (UTC)",
            "value",
            "properties",
            "id",
            "place",
            *(("duplicate of",) if effect.firsts else ()),
        )
        output.table(columns, rows, numbers={2})
        output.line()
        self.changes(effect)
        if effect.joined:
            output.safe_line(
                "the bill also includes events of joined accounts, which this correction doesn't cover: "
                f"{', '.join(effect.joined)}. Correct each of those accounts too"
            )

    def changes(self, effect: CorrectionEffect) -> None:
        """Print the totals that change."""
        if not effect.change_count:
            output.line("no total changes")
            return
        rows = [
            (*self._cells(change), "closed: an adjustment" * change.is_sealed)
            for change in effect.changes[:_CHANGES]
        ]
        output.table(
            ("account", "metric", "period", "before", "after", "difference", ""), rows, numbers={3, 4, 5}
        )
        if effect.change_count > len(rows):
            output.line(f"and {many(effect.change_count - len(rows), 'more total')}")
        if any(change.is_sealed for change in effect.changes):
            output.line("closed bills don't change: `tallymark bills adjustments` lists the adjustments")
        for code in effect.uncorrected:
            output.line(
                f"{code} was backfilled without these events: the server backfills it again; see `tallymark "
                "operations`"
            )

    def adjustments(self, found: Sequence[Adjustment]) -> None:
        """Print adjustments."""
        rows = [
            (
                one.id,
                *cells,
                cause_of(one),
                "open" if one.settled_by is None else f"{one.settled_by.replace('_', ' ')} {one.reference}",
            )
            for one in found
            for cells in self._adjustment_cells(one)
        ]
        output.table(
            (
                "adjustment",
                "account",
                "metric",
                "period",
                "before",
                "after",
                "difference",
                "correction",
                "settled",
            ),
            rows,
            numbers={4, 5, 6},
        )

    def _adjustment_cells(self, one: Adjustment) -> list[tuple[str, ...]]:
        """Return an adjustment's rows: one row, or a row for each plan line whose quantity it changes."""
        if one.change.metric_code != PLANS_CODE or not one.plans:
            return [self._cells(one.change)]
        return [
            (
                one.change.account,
                f"{PLANS_CODE}: {line.plan}",
                output.span(line.period.start_ns, line.period.end_ns, None),
                "",
                "",
                f"{line.quantity:+,}",
            )
            for line in one.plans
        ]

    def _cells(self, change: TotalChange) -> tuple[str, ...]:

        code = change.metric_code
        measure = measure_of(self.totals.get(code, 0), self.units.name_of(code))
        before, after, difference = (
            output.NOTHING if total is None else amount_text(total, measure)
            for total in (change.before, change.after, change.difference)
        )
        period = output.span(change.period.start_ns, change.period.end_ns, self.zones.get(code))
        return change.account, code, period, before, after, "+" * (change.difference > 0) + difference

    def json(self, effect: CorrectionEffect) -> dict[str, Any]:
        """Return what a correction changes, for JSON."""
        from tallymark_node.cli import json_output

        return json_output.effect(effect, self.units, self.totals)
