"""The months and years of a subscription: its terms, and the windows of its allowances (ADR 47). Pure.

They count from the subscription's anchor. A **cycle** is an anchor from an instant on, so a new anchor or a
restart adds a cycle.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.anchors import Anchor
from tallymark_protocol.periods.boundaries import DAY_NS, Period, month_of
from tallymark_protocol.periods.zones import UTC, ZoneTable
from tallymark_store.ledger.rules.phases import Phase, Timeline, phase_at, phases_before

REMAINDER_NS: Final = 3 * DAY_NS  # a shorter time is too short for an allowance that nobody has paid for
MONTH: Final = 1  # the lengths of periods, in months
YEAR: Final = 12

PeriodAt = Callable[[int], Period]


class Cycle(NamedTuple):
    """An anchor, from an instant on."""

    from_ns: int
    anchor_ns: int  # 0: the periods are the account's
    is_utc: bool = False
    restarts: bool = False  # whether a new period begins at `from_ns`


class Calendar(NamedTuple):
    """The periods of an account, which a subscription without an anchor follows."""

    months: AccountMonths
    zone: ZoneTable  # of the calendar months before the account's first billing day

    def month_at(self, time_ns: int) -> Period:
        """Return the account's month that has an instant."""
        return self.months.month_at(time_ns, partial(month_of, zone=self.zone))

    def whole_month_at(self, time_ns: int) -> Period:
        """Return that month as it would be if no change of the billing day had cut it."""
        return self.months.whole_month_at(time_ns, partial(month_of, zone=self.zone))

    def is_restart(self, time_ns: int) -> bool:
        """Return whether a new billing day has cut a month short at an instant."""
        starts = (billing.from_ns for billing in self.months.billings[1:])
        return time_ns in starts and self.months.is_restart(time_ns)

    def zone_at(self, time_ns: int) -> ZoneTable:
        """Return the account's time zone at an instant, or else its first one."""
        billings = self.months.billings
        return (self.months.billing_at(time_ns) or billings[0]).zone if billings else self.zone


class Periods:
    """The months, or the years, of one subscription.

    They leave no gap, and the first one may begin before the first cycle.

    Args:
        calendar: of the account.
        length: MONTH or YEAR.
        cycles: in the order of time; one at least.
        unanchored: returns the periods of a cycle without an anchor, if these aren't the account's months.
    """

    def __init__(
        self, calendar: Calendar, length: int, cycles: Iterable[Cycle], unanchored: PeriodAt | None = None
    ) -> None:
        self._calendar, self._length, self._unanchored = calendar, length, unanchored
        self.cycles: list[Cycle] = []
        self._starts: list[int] = []  # of the cycles
        self._rules: list[PeriodAt] = []  # of each cycle by itself
        self._firsts: list[Period] = []  # in which each cycle begins, as far as later cycles leave it
        for cycle in cycles:
            self.add(cycle)

    def add(self, cycle: Cycle) -> None:
        """Add a cycle that begins after all others."""
        rule = self._unanchored or self._calendar.month_at
        if cycle.anchor_ns:
            zone = UTC if cycle.is_utc else self._calendar.zone_at(cycle.from_ns)
            rule = partial(Anchor.at(cycle.anchor_ns, zone).period_at, months=self._length)
        self._firsts.append(self._first_of(cycle, rule) if self.cycles else Period(0, 0))
        self.cycles.append(cycle)
        self._starts.append(cycle.from_ns)
        self._rules.append(rule)

    def _first_of(self, cycle: Cycle, rule: PeriodAt) -> Period:
        """Return the period in which a later cycle begins: a new one, or the running one with another end."""
        change_ns = cycle.from_ns
        running, anchored = self.at(change_ns - 1), rule(change_ns)
        began_ns = running.start_ns
        if not self.cycles[-1].anchor_ns:  # a short first month stands for a term that began earlier
            began_ns = min(began_ns, self.whole_at(change_ns - 1).start_ns)
        has_just_renewed = began_ns + REMAINDER_NS <= anchored.start_ns > change_ns - REMAINDER_NS
        follows_an_end = running.end_ns == change_ns <= anchored.end_ns - REMAINDER_NS
        if cycle.restarts or has_just_renewed or follows_an_end:
            return Period(change_ns, anchored.end_ns)
        if anchored.end_ns < began_ns + REMAINDER_NS:  # the running period stands for this renewal
            anchored = rule(anchored.end_ns)
        return Period(running.start_ns, anchored.end_ns)

    def at(self, time_ns: int) -> Period:
        """Return the period that has an instant."""
        number = self._number_at(time_ns)
        found = self._firsts[number]
        if not number or found.end_ns <= time_ns:
            found = self._rules[number](time_ns)
        for later in range(number + 1, len(self.cycles)):
            if found.end_ns < self._starts[later]:
                break
            if self._firsts[later].start_ns == self._starts[later]:
                return Period(found.start_ns, self._starts[later])
            found = self._firsts[later]
        return found

    def whole_at(self, time_ns: int) -> Period:
        """Return the period that has an instant by the cycle of that instant alone."""
        number = self._number_at(time_ns)
        if self.cycles[number].anchor_ns or self._unanchored:
            return self._rules[number](time_ns)
        return self._calendar.whole_month_at(time_ns)

    def is_cut_short(self, end_ns: int) -> bool:
        """Return whether a restart has ended the period that ends at an instant."""
        number = self._number_at(end_ns)
        if number and self._starts[number] == end_ns:
            return self.whole_at(end_ns - 1).end_ns > end_ns
        return not self.cycles[number].anchor_ns and self._calendar.is_restart(end_ns)

    def paid_until(self, time_ns: int) -> int:
        """Return the end of the period that has an instant, or of the periods with which restarts have replaced it."""
        end_ns = self.at(time_ns).end_ns
        while self.is_cut_short(end_ns):
            end_ns = self.at(end_ns).end_ns
        return end_ns

    def _number_at(self, time_ns: int) -> int:
        return bisect_right(self._starts, time_ns, 1) - 1


def with_remainder(periods: Periods, time_ns: int, term: Period) -> Period:
    """Return the window that has an instant of a trial or a contract.

    A short remainder at the end joins the window before it.
    """
    found = periods.at(time_ns)
    if found.end_ns + REMAINDER_NS <= term.end_ns:
        return found
    last = periods.at(term.end_ns - 1)
    is_short = term.start_ns < last.start_ns > term.end_ns - REMAINDER_NS
    if not is_short or periods.is_cut_short(last.start_ns):  # a restart was paid for
        return found
    before = periods.at(last.start_ns - 1)
    return Period(before.start_ns, term.end_ns) if before.start_ns <= time_ns < term.end_ns else found


def with_cycle(cycles: Sequence[Cycle], phase: Phase, length: int) -> Sequence[Cycle]:
    """Return the cycles of a grant or a subscription that goes on in a phase.

    Years keep their anchor unless they are terms.
    """
    anchor_ns = phase.trial_starts_ns or phase.anchor_ns
    restarts = phase.restarts and not phase.trial_starts_ns
    if length == YEAR and not phase.trial_starts_ns:
        if cycles and not phase.years_ns:
            return cycles
        anchor_ns = phase.years_ns or anchor_ns
    cycle = Cycle(phase.start_ns, anchor_ns, phase.is_utc, restarts)
    is_same = (
        bool(cycles)
        and cycles[-1].anchor_ns == anchor_ns
        and (not anchor_ns or (cycles[-1].is_utc == phase.is_utc and not restarts))
    )
    return cycles if is_same else [*cycles, cycle]


def paid_phases(timeline: Timeline, time_ns: int) -> list[Phase]:
    """Return the phases of the paid subscription of an instant, up to that instant.

    Suspended phases count too.
    """
    paid = []
    for phase in reversed(phases_before(timeline, time_ns + 1)):
        if phase.paid is None:
            break
        paid.append(phase.paid)
    return paid[::-1]


def periods_of(paid: Sequence[Phase], calendar: Calendar, length: int) -> Periods:
    """Return the months, or the yearly terms, of a paid subscription.

    Without phases they are the account's months.
    """
    cycles: Sequence[Cycle] = ()
    for phase in paid:
        if length == MONTH or phase.years_ns:
            cycles = with_cycle(cycles, phase, length)
    return Periods(calendar, length, cycles or [Cycle(0, 0)])


def term_end(timeline: Timeline, calendar: Calendar, time_ns: int, *, of_month: bool = False) -> int:
    """Return the end of the term, or of the paid month, that has an instant.

    Without a subscription it is the account's month.
    """
    current = phase_at(timeline, time_ns)
    if current is not None and current.trial_ends_ns and not of_month:
        return current.trial_ends_ns
    paid = paid_phases(timeline, time_ns)
    length = YEAR if paid and paid[-1].years_ns and not of_month else MONTH
    return periods_of(paid, calendar, length).paid_until(time_ns)
