"""Reads one account's usage line directly from its cells, if the line needs no raw events.

A query (`queries.reads`) returns the same line, but handles any range and costs about ten times as much.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from operator import attrgetter, itemgetter
from typing import NamedTuple

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import Row, Stats
from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.timelines import NO_TOTAL, Changes, Timeline, plus
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.level_cells import has_levels, levels_until_ns
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.reads.account_totals import group_rows, level_of, period_cell_stats
from tallymark_store.fold.reads.cell_stats import ChangeStats
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.queries.time_weighted_totals import has_usage, stats_of_total
from tallymark_store.queries.totals_with_parts import NetTotals

Slots = Sequence[tuple[int, bool]]  # the slots of a metric and its parts, each with whether it is subtracted


class LineCells(NamedTuple):
    """Says which cells hold the usage of a bill line."""

    slots: Slots
    period: Period
    start: int | None  # the start under which the period cells are stored; None if no period matches
    has_days: bool  # whether the line consists of whole days that have day cells
    amounts: AmountCells | None = None  # only for a time-weighted metric
    # The ranges of these cells that may be in cell files. Each is (0 for days or 1 for periods, start, end).
    spilled_ranges: tuple[tuple[int, int, int], ...] = ()

    def can_answer(self, keys: Sequence[object]) -> bool:
        """Return whether the line, grouped by the dimensions `keys`, can normally be read from cells.

        `read` may still return None.
        """
        return self.has_days or (self.start is not None and not keys)

    def read(self, fold: Fold, account: int, dimensions: list[int]) -> tuple[Stats | None, list[Row]] | None:
        """Return an account's total and its rows per group, or None if the line needs a query.

        The total is None if it must be summed from the rows. The rows are sorted as in a response, and may
        have no usage. Raises DamagedError.
        """
        slots, start, stats = self.slots, self.start, None
        if self.amounts is not None and start is not None:
            stats = self.amounts.total(fold, account, slots, start)
            return None if stats is None or (dimensions and stats.has_usage) else (stats, [])
        if start is not None:
            cells = [
                (slot, subtracts, one)
                for slot, subtracts in slots
                if (one := period_cell_stats(fold, account, slot, start)) is not None and one.count
            ]
            if len(cells) == 1 and not cells[0][1]:
                stats = cells[0][2]
            elif not dimensions or not cells:
                return _combine_stats(fold, [cell[1:] for cell in cells]), []
            if not dimensions:
                return stats, []
            slots = [cell[:2] for cell in cells]
        rows = self._group_rows(fold, account, slots, dimensions) if self.has_days else None
        return None if rows is None else (stats, rows)

    def _group_rows(self, fold: Fold, account: int, slots: Slots, dimensions: list[int]) -> list[Row] | None:
        starts, found = (self.period.start_ns, self.period.end_ns), list[tuple[bool, Row]]()
        for slot, subtracts in slots:
            if (rows := group_rows(fold, account, slot, starts, dimensions)) is None:
                return None
            if len(slots) == 1 and not subtracts:
                return sorted(rows, key=attrgetter("group"))
            found += [(subtracts, row) for row in rows]
        found.sort(key=lambda one: one[1].group)
        return [
            Row(_combine_stats(fold, [(subtracts, row.stats) for subtracts, row in own]), 0, group)
            for group, own in itertools.groupby(found, lambda one: one[1].group)
        ]


def _combine_stats(fold: Fold, parts: Sequence[tuple[bool, Stats]]) -> Stats:
    """Combine statistics, given as pairs of whether to subtract and the statistics."""
    total = NetTotals(fold.rules)
    for subtracts, stats in parts:
        total.add(stats, subtracts=subtracts)
    return total.stats()


def line_cells(fold: Fold, slot: int, months: AccountMonths, period: Period, now_ns: int) -> LineCells | None:
    """Return the cells that hold a metric's line for accounts with these billing months.

    Returns None if every such account needs a query.
    """
    schemas, start_ns, end_ns = fold.schemas, period.start_ns, period.end_ns
    schema, horizons = schemas.record(slot).schema, fold.rules.horizons
    if not 0 <= start_ns < end_ns or end_ns <= horizons.periods_ns(schema):
        return None
    slots = [(slot, False)]
    for own, part in schemas.parts_for_account(slot, months):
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
    if schemas.has_billing_month_cells(slot) and months.has_whole_cell(start_ns, end_ns):
        start = start_ns + OWN_MONTH
    elif all(schemas.period_of(own, start_ns) == (start_ns, end_ns) for own, _ in slots):
        start = start_ns
    if schema.aggregation.is_over_time:
        if start is None or not start_ns or schemas.has_moved(slot):
            return None
        amounts = AmountCells(fold, slot, months, period, now_ns)
        is_whole = amounts.is_one_piece and (
            schema.ends_with_period or all(has_levels(fold, own) for own, _ in slots)
        )
        later = start + max(levels_until_ns(fold) - start_ns, 1)
        return (
            LineCells(slots, period, start, False, amounts, _only_spilled(fold, [(1, start, later)]))
            if is_whole
            else None
        )
    has_days = (
        not schema.aggregation.counts_distinct
        and horizons.days_ns(schema) <= start_ns
        and end_ns < TIME_END_NS
        and not schemas.has_moved(slot)
        and all(schemas.day_of(own, one)[0] == one for own, _ in slots for one in (start_ns, end_ns))
    )
    ranges = [] if start is None else [(1, start, start + 1)]
    if has_days and (schema.filters or start is None):
        ranges.append((0, start_ns, end_ns))
    return LineCells(slots, period, start, has_days, spilled_ranges=_only_spilled(fold, ranges))


def _only_spilled(fold: Fold, ranges: Sequence[tuple[int, int, int]]) -> tuple[tuple[int, int, int], ...]:
    return tuple(one for one in ranges if fold.state.spilled.may_have(*one))


class AmountCells:
    """Computes one billing period's total of a time-weighted metric from cells.

    It uses the period's cell, the level cell, and the cells of later periods.

    Attributes:
        is_one_piece: whether the period is a single piece of the `Timeline`. `total` requires that.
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
        # The period's index among the timeline's pieces. If amounts carry over, piece 0 is all earlier time.
        self._piece = 1 if self._carries_over else 0
        self.is_one_piece = period.start_ns <= now_ns and self._timeline.pieces[self._piece] == (
            period.start_ns,
            min(period.end_ns, now_ns + 1),
        )

    def total(self, fold: Fold, account: int, slots: Slots, start: int) -> Stats | None:
        """Return an account's total, or None if that needs a query."""
        total, flags, ends_ns = NO_TOTAL, 0, fold.amounts_end.of(account)
        for slot, subtracts in slots:
            changes, cell = {}, period_cell_stats(fold, account, slot, start)
            if isinstance(cell, ChangeStats):
                if (cell.last_event_at or 0) > self._now_ns:
                    return None
                changes[self._piece] = Changes(cell.count, int128.from_bytes(cell.sum), cell.moment)
            if cell is not None and slot == slots[0][0] and self._has_thresholds:
                flags = cell.alert_flags
            if self._piece:
                if (amount := self._level_at_period_end(fold, account, slot, is_own=start < 0)) is None:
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

    def _level_at_period_end(self, fold: Fold, account: int, slot: int, *, is_own: bool) -> int | None:
        """Return the level at the period's end, or None if a later month has no complete, intact cell."""
        (amount, last_ns), start_ns = level_of(fold, account, slot), self._period.end_ns
        while start_ns <= last_ns:
            if not is_own:
                start, end_ns = fold.schemas.period_of(slot, start_ns)
            elif (month := self._months.cell_month(start_ns)) and self._months.has_whole_cell(
                start_ns, month.end_ns
            ):
                start, end_ns = start_ns + OWN_MONTH, month.end_ns
            else:
                return None
            try:
                later = period_cell_stats(fold, account, slot, start)
            except FileDamagedError:  # a query reports the damage, and reads forward
                return None
            if later is not None:
                amount -= int128.from_bytes(later.sum)
            start_ns = end_ns
        return amount
