"""Reads one account's usage line straight from its cells, for the lines that need no raw event.

A query (`queries.answers`) gives the same line. It plans for any range, and costs about ten times as much.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import GroupValue, Row, Stats
from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.timelines import NO_TOTAL, Changes, Timeline, plus
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.account_totals import day_rows, period_cell_stats
from tallymark_store.fold.billings import OWN_MONTH
from tallymark_store.fold.cell_stats import ChangeStats
from tallymark_store.fold.level_cells import LEVEL_START, has_levels
from tallymark_store.queries.counted_parts import CountedTotals
from tallymark_store.queries.held_amounts import has_usage, stats_of_total
from tallymark_store.queries.scan.scanned_metric import GroupKey

Slots = Sequence[tuple[int, bool]]  # of a metric and then of its parts, each with whether it is subtracted


class LineCells(NamedTuple):
    """The cells that have a line."""

    slots: Slots
    period: Period
    start: int | None  # of the period cells that have the total; None: there are none
    has_days: bool  # whether whole days make up the line
    amounts: AmountCells | None = None  # of a metric over time

    def has(self, keys: Sequence[str]) -> bool:
        """Return whether the cells have the line with groups by some keys, unless an account is a special case."""
        return self.has_days or (self.start is not None and not keys)

    def total(self, fold: Fold, account: int) -> Stats | None:
        """Return an account's total from period cells; None where it takes a query. Raises DamagedError."""
        if self.start is None:
            return None
        if self.amounts is not None:
            return self.amounts.total(fold, account, self.slots, self.start)
        if len(self.slots) == 1:
            return period_cell_stats(fold, account, self.slots[0][0], self.start) or Stats()
        total = CountedTotals(fold.rules)
        for slot, subtracts in self.slots:
            if (stats := period_cell_stats(fold, account, slot, self.start)) is not None and stats.count:
                total.take(stats, subtracts=subtracts)
        return total.stats()

    def groups(self, fold: Fold, account: int, dimensions: list[int]) -> list[Row] | None:
        """Return an account's rows from day cells, in the order of an answer; None where that takes a query. Raises DamagedError."""
        if not self.has_days:
            return None
        found: list[tuple[GroupKey, list[GroupValue], Stats, bool]] = []
        has_parts = False
        for slot, subtracts in self.slots:
            is_part = slot != self.slots[0][0]
            if is_part and self.start is not None and not period_cell_stats(fold, account, slot, self.start):
                continue
            days = day_rows(fold, account, slot, self.period.start_ns, self.period.end_ns, None, dimensions)
            if days.overflowed:
                return None
            found += [
                (tuple([(one.kind, one.value) for one in group]), group, stats, subtracts)
                for group, stats, _ in days.rows
            ]
            has_parts |= is_part
        found.sort(key=itemgetter(0))
        if not has_parts:
            return [Row(stats, 0, group) for _, group, stats, _ in found]
        totals: dict[GroupKey, tuple[list[GroupValue], CountedTotals]] = {}
        for key, group, stats, subtracts in found:
            totals.setdefault(key, (group, CountedTotals(fold.rules)))[1].take(stats, subtracts=subtracts)
        return [Row(total.stats(), 0, group) for group, total in totals.values()]


def line_cells(fold: Fold, slot: int, months: AccountMonths, period: Period, now_ns: int) -> LineCells | None:
    """Return the cells that have a metric's line for the accounts with some months; None where every account takes a query."""
    schemas, start_ns, end_ns = fold.schemas, period.start_ns, period.end_ns
    if not 0 <= start_ns < end_ns:
        return None
    slots = [(slot, False)]
    for own, part in schemas.parts_for(slot, months):
        spans = [
            one
            for one in zip(part.spans[::2], part.spans[1::2], strict=True)
            if one[0] < end_ns and start_ns < one[1]
        ]
        if spans and not spans[0][0] <= start_ns < end_ns <= spans[0][1]:
            return None
        slots += [(own, part.subtracts)] if spans else []
    slots.sort(key=itemgetter(1))
    start = None
    if schemas.counts_months(slot) and months.has_whole_cell(start_ns, end_ns):
        start = start_ns + OWN_MONTH
    elif all(schemas.period_of(own, start_ns) == (start_ns, end_ns) for own, _ in slots):
        start = start_ns
    schema = schemas.record(slot).schema
    if schema.aggregation.is_over_time:
        if start is None or not start_ns or schemas.has_moved(slot):
            return None
        amounts = AmountCells(fold, slot, months, period, now_ns)
        is_whole = amounts.is_one_piece and (
            schema.ends_with_period or all(has_levels(fold, own) for own, _ in slots)
        )
        return LineCells(slots, period, start, False, amounts) if is_whole else None
    has_days = (
        not schema.aggregation.counts_distinct
        and end_ns < TIME_END_NS
        and not schemas.has_moved(slot)
        and all(schemas.day_of(own, one)[0] == one for own, _ in slots for one in (start_ns, end_ns))
    )
    return LineCells(slots, period, start, has_days)


class AmountCells:
    """Computes a billing period of a metric over time from its period cell, the level cell, and the cells of later periods.

    Attributes:
        is_one_piece: whether the period cell has the changes of one piece of the timeline. Otherwise `total` is of no use.
    """

    def __init__(self, fold: Fold, slot: int, months: AccountMonths, period: Period, now_ns: int) -> None:
        record = fold.schemas.record(slot)
        self._months, self._period, self._now_ns = months, period, now_ns
        self._carries_over = record.schema.carries_over
        self._has_thresholds = bool(record.schema.thresholds)
        bucket = period.start_ns, period.end_ns
        self._timeline = Timeline(
            record.schema, record.zone, [bucket], now_ns, months=months, is_first_long=self._carries_over
        )
        self._piece = int(self._carries_over)  # that the period is; the one before it has all earlier time
        self.is_one_piece = period.start_ns <= now_ns and self._timeline.pieces[self._piece] == (
            period.start_ns,
            min(period.end_ns, now_ns + 1),
        )

    def total(self, fold: Fold, account: int, slots: Slots, start: int) -> Stats | None:
        """Return `LineCells.total`."""
        total, flags, ends_ns = NO_TOTAL, 0, fold.amounts_end.get(account, TIME_END_NS)
        for slot, subtracts in slots:
            changes, cell = {}, period_cell_stats(fold, account, slot, start)
            if isinstance(cell, ChangeStats):
                if (cell.last_event_at or 0) > self._now_ns:
                    return None
                changes[self._piece] = Changes(cell.count, int128.from_bytes(cell.sum), cell.moment)
            if cell is not None and slot == slots[0][0] and self._has_thresholds:
                flags = cell.alert_flags
            if self._piece:
                if (amount := self._amount_at_end(fold, account, slot, is_own=start < 0)) is None:
                    return None
                changes[0] = Changes(0, amount - (changes[1].sum if changes else 0), 0)
            for _, own in self._timeline.totals(changes, ends_ns=ends_ns):
                if has_usage(own):
                    total = (
                        own
                        if total is NO_TOTAL and not subtracts
                        else plus(total, own, -1 if subtracts else 1)
                    )
        return stats_of_total(total, flags)

    def _amount_at_end(self, fold: Fold, account: int, slot: int, *, is_own: bool) -> int | None:
        """Return the sum of the changes before the period's end; None where a later month has no whole cell."""
        level = period_cell_stats(fold, account, slot, LEVEL_START)
        if level is None or level.last_event_at is None:
            return 0
        amount, start_ns = int128.from_bytes(level.sum), self._period.end_ns
        while start_ns <= level.last_event_at:
            if not is_own:
                start, end_ns = fold.schemas.period_of(slot, start_ns)
            elif (month := self._months.cell_month(start_ns)) and self._months.has_whole_cell(
                start_ns, month.end_ns
            ):
                start, end_ns = start_ns + OWN_MONTH, month.end_ns
            else:
                return None
            if (later := period_cell_stats(fold, account, slot, start)) is not None:
                amount -= int128.from_bytes(later.sum)
            start_ns = end_ns
        return amount
