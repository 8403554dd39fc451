"""Computes totals with and without a correction from raw events, for previews and adjustments."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import partial

from tallymark_core.layouts import ScanRow
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.messages import Stats, TotalChange
from tallymark_store.corrections.amounts import amounts_before_and_after
from tallymark_store.corrections.event_reader import EventReader, scan_rows_of_accounts
from tallymark_store.corrections.metrics import AffectedMetrics
from tallymark_store.corrections.plans import UNSTORED_OFFSET, CorrectionPlan, Overlay
from tallymark_store.fold.billing.correction_steps import SealedValue
from tallymark_store.fold.rules import LogRules
from tallymark_store.queries.stepped_reads import row_stats
from tallymark_store.queries.totals_with_parts import NetTotals

Bounds = tuple[int, int]
Totals = dict[tuple[int, Bounds], Stats]  # by account and period


async def changed_totals(reader: EventReader, plan: CorrectionPlan) -> list[tuple[int, TotalChange]]:
    """Return the totals that a plan changes, each with the uid of its metric."""
    found = []
    metrics, rules = reader.metrics, reader.partition.fold.rules
    for slot, keys in (await reader.offload(_affected_periods, metrics, plan)).items():
        before: Totals = {}
        after: Totals = {}
        for some in await reader.offload(_split_into_scans, metrics, slot, keys):
            if metrics.aggregation(slot).is_over_time:
                old, new = await amounts_before_and_after(reader, slot, some, plan)
            else:
                old, new = [
                    await counted_totals(reader, slot, some, one, rules) for one in (plan.before, plan.after)
                ]
            before |= old
            after |= new
        found += await reader.offload(_total_changes, metrics, slot, before, after)
    return found


def _split_into_scans(
    metrics: AffectedMetrics, slot: int, keys: list[tuple[int, Bounds]]
) -> list[list[tuple[int, Bounds]]]:
    """Split accounts and periods into groups that one scan can count.

    A scan's time buckets must not overlap, but the billing months of different accounts do.
    """
    groups: defaultdict[object, list[tuple[int, Bounds]]] = defaultdict(list)
    is_apart = metrics.aggregation(slot).is_over_time or any(
        part.switches for _, part in metrics.schemas.parts_of(slot)
    )
    for account, period in keys:
        has_months = bool(metrics.months_of(account).billings)
        groups[None if not has_months else account if is_apart else period].append((account, period))
    return list(groups.values())


def _affected_periods(metrics: AffectedMetrics, plan: CorrectionPlan) -> dict[int, list[tuple[int, Bounds]]]:
    """Return the accounts and billing periods that a plan affects, by the metric's slot."""
    found: defaultdict[int, set[tuple[int, Bounds]]] = defaultdict(set)
    periods = {slot: _PeriodCache(metrics, slot) for slot in metrics.slots}
    for account, change in plan.changes.items():
        for item in change.events:
            if (slot := metrics.owner_slot(item)) >= 0:
                found[slot].add((account, periods[slot].of(account, item.event.event_time_ns)))
    for row in plan.after.values:
        # An amendment may move an event into another period.
        if row[SealedValue.OFFSET] >= UNSTORED_OFFSET and (slot := row[SealedValue.SLOT]) in periods:
            account = row[SealedValue.ACCOUNT] & limits.ACCOUNT_ID_MAX
            found[slot].add((account, periods[slot].of(account, row[SealedValue.TIME])))
    return {slot: sorted(found[slot]) for slot in metrics.slots if slot in found}


class _PeriodCache:
    """Looks up a metric's billing periods, and caches the last one, which consecutive events often share."""

    def __init__(self, metrics: AffectedMetrics, slot: int) -> None:
        self._find = partial(metrics.period_of, slot)
        self._account, self._last = -1, (0, 0)

    def of(self, account: int, time_ns: int) -> Bounds:
        """Return the account's billing period that contains an instant."""
        if account != self._account or not self._last[0] <= time_ns < self._last[1]:
            self._account, self._last = account, self._find(account, time_ns)
        return self._last


async def counted_totals(
    reader: EventReader, slot: int, keys: list[tuple[int, Bounds]], overlay: Overlay, rules: LogRules
) -> Totals:
    """Count a metric and its parts from raw events under an overlay, for the given accounts and periods."""
    metrics = reader.metrics
    totals = {key: NetTotals(rules) for key in keys}
    accounts, periods = sorted({account for account, _ in keys}), sorted({period for _, period in keys})
    only = accounts[0] if len(accounts) == 1 else None
    parts = metrics.schemas.parts_for_account(slot, metrics.months_of(accounts[0]))
    for part_slot, part in [(slot, None), *sorted(parts, key=lambda one: one.part.subtracts)]:
        pieces, numbers = (periods, range(len(periods))) if part is None else clipped(periods, part.spans)
        if pieces:
            scan = await reader.run(
                partial(reader.raw.totals, part_slot, only, pieces, overlay.skipped, reader.end)
            )
            rows = scan_rows_of_accounts(scan.rows, accounts, only)

            def consume(
                rows: Iterable[list[int]] = rows,
                numbers: Iterable[int] = numbers,
                subtracts: bool = bool(part and part.subtracts),
            ) -> None:
                bounds = [periods[number] for number in numbers]
                for row in rows:
                    total = totals.get((row[ScanRow.ACCOUNT], bounds[row[ScanRow.BUCKET]]))
                    if total is not None:
                        total.add(row_stats(metrics.aggregation(slot), row), subtracts=subtracts)

            await reader.offload(consume)
    await reader.offload(_add_amended_values, metrics, slot, overlay, totals)
    found: Totals = await reader.offload(lambda: {key: total.stats() for key, total in totals.items()})
    return found


def _add_amended_values(
    metrics: AffectedMetrics, slot: int, overlay: Overlay, totals: dict[tuple[int, Bounds], NetTotals]
) -> None:
    """Add the overlay's amended values to the totals."""
    by_account: defaultdict[int, list[Bounds]] = defaultdict(list)
    for account, bounds in totals if overlay.values else ():
        by_account[account].append(bounds)
    for offset, own, number, time_ns, order_ns, value in overlay.values:
        account = number & limits.ACCOUNT_ID_MAX
        for bounds in by_account.get(account, ()):
            if bounds[0] <= time_ns < bounds[1] and metrics.owner_slot_at(own, account, time_ns) == slot:
                stats = Stats(1, int128.to_bytes(value), value, value, value, order_ns, offset)
                totals[account, bounds].add(stats, subtracts=False)


def _total_changes(
    metrics: AffectedMetrics, slot: int, before: Totals, after: Totals
) -> list[tuple[int, TotalChange]]:
    record, found = metrics.schemas.record(slot), []

    def total_of(stats: Stats) -> bytes | None:
        total = stats.total(record.schema.aggregation)
        return None if total is None else int128.to_bytes(total)

    for (account, period), old in before.items():
        new = after[account, period]
        is_sealed = metrics.is_sealed(slot, account, period[0])
        if total_of(old) != total_of(new) or (old.count != new.count and not is_sealed):
            change = TotalChange(
                account,
                record.schema.code,
                *period,
                total_of(old),
                total_of(new),
                new.count - old.count,
                is_sealed,
            )
            found.append((record.uid, change))
    return found
