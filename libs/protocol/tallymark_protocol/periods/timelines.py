"""Computes time-weighted totals from the changes to a level. Pure.

A change of `value` at `time` adds `value * (end - time)` to a range that ends at `end`. Three sums therefore
describe all changes in an interval: their count, the sum of their values, and their **moment**, the sum of
`value * time`. A `Timeline` splits time into **pieces** with no boundary inside: no range, span or time unit
starts there, and no period end resets the level. The caller passes the three sums of each piece to
`Timeline.totals` to get the totals.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from tallymark_protocol.arithmetic.quotients import NOTHING_HELD, Held
from tallymark_protocol.model import MetricSchema, TimeUnit
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths, Base
from tallymark_protocol.periods.boundaries import day_of, month_of
from tallymark_protocol.periods.instants import DAY_S, SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable

ALWAYS: Final = (0, TIME_END_NS)  # as spans, and as a range
_UNIT_SECONDS: Final = {"second": 1, "minute": 60, "hour": 3_600, "day": DAY_S}

# A whole number. The sums of many accounts may be arrays of whole numbers, all of one length.
Numbers = Any


class Changes(NamedTuple):
    """The sums of the changes that are timed in a piece."""

    events: Numbers
    sum: Numbers
    moment: Numbers


NO_CHANGES: Final = Changes(0, 0, 0)


class Total(NamedTuple):
    """The total of a range: its own changes, and what has held in it."""

    events: Numbers
    sum: Numbers
    held: Held


NO_TOTAL: Final = Total(0, 0, NOTHING_HELD)


class _Piece(NamedTuple):
    start_ns: int
    end_ns: int
    bucket: int  # -1: before or between the buckets
    begins_anew: bool  # the amounts of earlier pieces have ended
    weight: int  # what a nanosecond adds to `Held.dividend`


def unit_runs(unit: TimeUnit | None, zone: ZoneTable, start_ns: int, end_ns: int) -> list[tuple[int, int]]:
    """Return from which instants on a unit of time has which length in nanoseconds, within a range.

    The first instant is `start_ns`.
    """
    if unit is None:
        return [(start_ns, 1)]
    if unit in _UNIT_SECONDS:
        return [(start_ns, _UNIT_SECONDS[unit] * SECOND_NS)]
    runs: list[tuple[int, int]] = []
    while not runs or start_ns < end_ns:
        found = (day_of if unit == "calendar_day" else month_of)(start_ns, zone)
        if not runs or runs[-1][1] != found.end_ns - found.start_ns:
            runs.append((start_ns, found.end_ns - found.start_ns))
        start_ns = found.end_ns
    return runs


class Timeline:
    """The pieces of time that the totals of some ranges depend on.

    Args:
        schema: of a metric over time.
        zone: the metric's clock changes.
        buckets: the ranges, sorted and disjoint.
        now_ns: time that lies ahead doesn't count.
        times: a half-open range outside of which no change is timed.
        cuts: further instants at which pieces begin: the bounds of all spans that `totals` gets.
        months: of the account, whose billing periods these are.
        by_period: whether each billing period begins a piece, even where amounts go on.
        is_first_long: whether the first piece reaches as far as the totals allow, across earlier periods and
            cuts.

    Attributes:
        pieces: their bounds, without gaps, from the first instant whose changes matter.
        first_counted: the number of the first piece of a bucket. The changes of all pieces before it may be
            added up as the first piece's.
    """

    def __init__(
        self,
        schema: MetricSchema,
        zone: ZoneTable,
        buckets: Sequence[tuple[int, int]],
        now_ns: int,
        *,
        times: tuple[int, int] = ALWAYS,
        cuts: Sequence[int] = (),
        months: AccountMonths = NO_BILLINGS,
        by_period: bool = False,
        is_first_long: bool = False,
    ) -> None:
        self._buckets, self._now_ns = buckets, now_ns
        first_ns, end_ns = (min(max(bound, 0), TIME_END_NS) for bound in (buckets[0][0], buckets[-1][1]))
        first_ns = min(first_ns, TIME_END_NS - 1)
        period_at = partial(months.period_at, schema, zone)
        origin_ns = max(period_at(first_ns).start_ns, 0) if schema.ends_with_period else 0
        runs = unit_runs(schema.time_unit, zone, max(first_ns, times[0]), min(end_ns, now_ns + 1))
        self._divisor = math.lcm(*(length for _, length in runs))
        # A change at this very instant is part of the amount.
        bounds = {now_ns + 1, *cuts, *(start for start, _ in runs[1:]), *itertools.chain(*buckets)}
        cut_ns = origin_ns + 1  # no earlier instant begins a piece but the first
        if is_first_long:
            cut_ns = min((bound for bound in bounds if bound >= max(first_ns, 1)), default=cut_ns)
        periods = []
        if schema.ends_with_period or by_period:
            periods = _period_bounds(period_at, max(cut_ns - 1, times[0]), min(end_ns, times[1]))
        inner = sorted(bound for bound in {*bounds, *periods} if cut_ns <= bound < end_ns)
        self.pieces = list(itertools.pairwise([origin_ns, *inner, max(end_ns, origin_ns)]))
        ends = frozenset(periods if schema.ends_with_period else ())
        starts, run_starts = [start for start, _ in buckets], [start for start, _ in runs]
        self._pieces = []
        for start, end in self.pieces:
            bucket = bisect.bisect_right(starts, start) - 1
            length = runs[max(bisect.bisect_right(run_starts, start) - 1, 0)][1]
            self._pieces.append(
                _Piece(
                    start,
                    end,
                    bucket if bucket >= 0 and start < buckets[bucket][1] else -1,
                    start in ends,
                    0 if schema.time_unit is None else self._divisor // length,
                )
            )
        self.first_counted = next((at for at, piece in enumerate(self._pieces) if piece.bucket >= 0), 0)

    @property
    def counts_first(self) -> bool:
        """Whether the first piece lies in a bucket. Otherwise only the sum of its changes matters."""
        return self._pieces[0].bucket >= 0

    def piece_of(self, time_ns: int) -> int:
        """Return the number of the piece that has an instant; -1 where changes of that time don't matter."""
        if not self.pieces[0][0] <= time_ns < self.pieces[-1][1]:
            return -1
        return bisect.bisect_right(self.pieces, (time_ns, TIME_END_NS)) - 1

    def totals(
        self, changes: Mapping[int, Changes], spans: Sequence[int] = ALWAYS, ends_ns: int = TIME_END_NS
    ) -> Iterator[tuple[int, Total]]:
        """Yield the number and the total of each bucket that has a piece.

        Args:
            changes: by piece.
            spans: the ranges of time in which the amount counts, whenever its changes are timed: start, end,
                start, end.
            ends_ns: the amount ends at this instant, which lies behind all its changes.
        """
        amount: Numbers = 0
        for bucket, pieces in itertools.groupby(enumerate(self._pieces), lambda item: item[1].bucket):
            events = total = last = amount_ns = dividend = 0
            for number, piece in pieces:
                own = changes.get(number, NO_CHANGES)
                before = 0 if piece.begins_anew else amount
                amount = before if own is NO_CHANGES else before + own.sum
                if bucket < 0:
                    continue
                counts = bisect.bisect_right(spans, piece.start_ns) % 2 == 1
                if counts and own is not NO_CHANGES:
                    events, total = events + own.events, total + own.sum
                if piece.start_ns > self._now_ns:
                    continue
                last = amount if counts and min(piece.end_ns - 1, self._now_ns) < ends_ns else 0
                until_ns = min(piece.end_ns, self._now_ns, ends_ns)
                if counts and piece.start_ns < until_ns:
                    area = amount * until_ns - before * piece.start_ns - own.moment
                    amount_ns, dividend = amount_ns + area, dividend + area * piece.weight
            if bucket >= 0:
                start_ns, end_ns = self._buckets[bucket]
                length_ns = max(min(end_ns, self._now_ns) - start_ns, 0)
                yield bucket, Total(events, total, Held(last, amount_ns, length_ns, dividend, self._divisor))


def with_change(changes: Changes, value: int, time_ns: int) -> Changes:
    """Return the sums with one more change."""
    return Changes(changes.events + 1, changes.sum + value, changes.moment + value * time_ns)


def plus(one: Total, other: Total, sign: int = 1) -> Total:
    """Return the sum of two totals of one range; with the sign -1, their difference."""
    return Total(
        one.events + sign * other.events, one.sum + sign * other.sum, one.held.plus(other.held, sign)
    )


def _period_bounds(period_at: Base, start_ns: int, end_ns: int) -> list[int]:
    """Return the bounds of the billing periods that overlap a range."""
    bounds = [max(period_at(start_ns).start_ns, 0)] if start_ns < end_ns else []
    while bounds and bounds[-1] < end_ns:
        bounds.append(period_at(bounds[-1]).end_ns)
    return bounds
