"""The months and years of a subscription: its terms, and the windows of its allowances (ADR 47). Pure.

They count from the subscription's anchor. A **cycle** is an anchor from an instant on, so a new anchor or a
restart adds a cycle.
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from tallymark_protocol.periods.account_months import AccountMonths, Billing
from tallymark_protocol.periods.anchors import REMAINDER_NS, Anchor
from tallymark_protocol.periods.boundaries import Period, month_of
from tallymark_protocol.periods.zones import UTC, ZoneTable
from tallymark_store.ledger.rules.bookmarks import resumed
from tallymark_store.ledger.rules.phases import Phase, Timeline, count_before, phase_at

MONTH: Final = 1  # the lengths of periods, in months
YEAR: Final = 12

PeriodAt = Callable[[int], Period]


class Cycle(NamedTuple):
    """An anchor that applies from `from_ns` on."""

    from_ns: int
    anchor_ns: int  # 0: the periods are the account's billing months
    is_utc: bool = False
    restarts: bool = False  # whether a new period begins at `from_ns`


class Calendar(NamedTuple):
    """An account's billing months, which a subscription without an anchor follows."""

    months: AccountMonths
    zone: ZoneTable  # the time zone of the calendar months before the account's first billing day

    def month_at(self, time_ns: int) -> Period:
        """Return the billing month that contains `time_ns`."""
        return self.months.month_at(time_ns, partial(month_of, zone=self.zone))

    def whole_month_at(self, time_ns: int) -> Period:
        """Return the billing month that contains `time_ns`, as if no change of the billing day had cut it."""
        return self.months.whole_month_at(time_ns, partial(month_of, zone=self.zone))

    def is_restart(self, time_ns: int) -> bool:
        """Return whether a new billing day has cut a month short at an instant."""
        starts = (billing.from_ns for billing in self.months.billings[1:])
        return time_ns in starts and self.months.is_restart(time_ns)

    def zone_at(self, time_ns: int) -> ZoneTable:
        """Return the account's time zone at `time_ns`. Its first billing day's zone also applies earlier."""
        billings = self.months.billings
        return (self.months.billing_at(time_ns) or billings[0]).zone if billings else self.zone


def matches_billing(anchor_ns: int, billing: Billing, *, is_utc: bool) -> bool:
    """Return whether the months of an anchor are those of a billing day: the same day, time and zone."""
    _, day, clock_ns, zone = Anchor.at(anchor_ns, UTC if is_utc else billing.zone)
    return (day, clock_ns, zone.name) == (billing.day, billing.clock_ns, billing.zone.name)


class Periods:
    """The months, or the years, of one subscription.

    The periods have no gaps, and the first period may begin before the first cycle.

    Args:
        calendar: the account's billing months.
        length: MONTH or YEAR.
        cycles: at least one, in time order.
        unanchored: returns the periods of a cycle without an anchor. The default is the billing months.
    """

    def __init__(
        self, calendar: Calendar, length: int, cycles: Iterable[Cycle], unanchored: PeriodAt | None = None
    ) -> None:
        self._calendar, self._length, self._unanchored = calendar, length, unanchored
        self.cycles: list[Cycle] = []
        self._starts: list[int] = []  # the `from_ns` of each cycle
        self._rules: list[PeriodAt] = []  # the periods of each cycle, ignoring the other cycles
        self._firsts: list[Period] = []  # the period in which each cycle begins, ignoring later cycles
        for cycle in cycles:
            self.add(cycle)

    def copy(self) -> Periods:
        """Return the same periods, to which other cycles can be added."""
        found = copy.copy(self)
        found.cycles, found._starts = [*self.cycles], [*self._starts]
        found._rules, found._firsts = [*self._rules], [*self._firsts]
        return found

    def add(self, cycle: Cycle) -> None:
        """Add a cycle that begins after all others."""
        rule = self._unanchored or self._calendar.month_at
        if cycle.anchor_ns:
            zone = UTC if cycle.is_utc else self._calendar.zone_at(cycle.from_ns)
            rule = partial(Anchor.at(cycle.anchor_ns, zone).period_at, months=self._length)
        self._firsts.append(self._first_period_of_cycle(cycle, rule) if self.cycles else Period(0, 0))
        self.cycles.append(cycle)
        self._starts.append(cycle.from_ns)
        self._rules.append(rule)

    def _first_period_of_cycle(self, cycle: Cycle, rule: PeriodAt) -> Period:
        """Return the period in which a cycle begins: a new period, or the running period with a new end."""
        change_ns = cycle.from_ns
        running, anchored = self.at(change_ns - 1), rule(change_ns)
        began_ns = running.start_ns
        # A short first billing month counts as the rest of a whole month that began earlier.
        if not self.cycles[-1].anchor_ns:
            began_ns = min(began_ns, self.uncut_period_at(change_ns - 1).start_ns)
        has_just_renewed = began_ns + REMAINDER_NS <= anchored.start_ns > change_ns - REMAINDER_NS
        follows_an_end = running.end_ns == change_ns <= anchored.end_ns - REMAINDER_NS
        if cycle.restarts or has_just_renewed or follows_an_end:
            return Period(change_ns, anchored.end_ns)
        # The anchor renews right after the running period began, so skip that renewal.
        if anchored.end_ns < began_ns + REMAINDER_NS:
            anchored = rule(anchored.end_ns)
        return Period(running.start_ns, anchored.end_ns)

    def at(self, time_ns: int) -> Period:
        """Return the period that contains `time_ns`."""
        number = self._cycle_index_at(time_ns)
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

    def uncut_period_at(self, time_ns: int) -> Period:
        """Return the period that contains `time_ns`, ignoring earlier and later cycles."""
        number = self._cycle_index_at(time_ns)
        if self.cycles[number].anchor_ns or self._unanchored:
            return self._rules[number](time_ns)
        return self._calendar.whole_month_at(time_ns)

    def is_cut_short(self, end_ns: int) -> bool:
        """Return whether the period that ends at `end_ns` was ended early by a restart."""
        number = self._cycle_index_at(end_ns)
        if number and self._starts[number] == end_ns:
            return self.uncut_period_at(end_ns - 1).end_ns > end_ns
        return not self.cycles[number].anchor_ns and self._calendar.is_restart(end_ns)

    def paid_until(self, time_ns: int) -> int:
        """Return the end of the period at `time_ns`, or of its successor if a restart cut it short."""
        end_ns = self.at(time_ns).end_ns
        while self.is_cut_short(end_ns):
            end_ns = self.at(end_ns).end_ns
        return end_ns

    def _cycle_index_at(self, time_ns: int) -> int:
        return bisect_right(self._starts, time_ns, 1) - 1


def window_with_remainder(periods: Periods, time_ns: int, term: Period) -> Period:
    """Return the window that contains `time_ns`, within the `term` of a trial or a contract.

    A remainder at the end of the term that is shorter than `REMAINDER_NS` joins the window before it.
    """
    found = periods.at(time_ns)
    if found.end_ns + REMAINDER_NS <= term.end_ns:
        return found
    last = periods.at(term.end_ns - 1)
    is_short = term.start_ns < last.start_ns > term.end_ns - REMAINDER_NS
    if not is_short or periods.is_cut_short(last.start_ns):  # a window begun by a restart was paid for
        return found
    before = periods.at(last.start_ns - 1)
    return Period(before.start_ns, term.end_ns) if before.start_ns <= time_ns < term.end_ns else found


def with_phase_cycle(cycles: Sequence[Cycle], phase: Phase, length: int) -> Sequence[Cycle]:
    """Return `cycles`, plus a new cycle if `phase` changes the anchor or restarts the term.

    Yearly windows keep their first anchor, unless the subscription has yearly terms.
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


class PaidSubscription(NamedTuple):
    """A paid subscription up to an instant, including the time in which it was suspended."""

    since_ns: int = 0
    is_yearly: bool = False  # whether its terms are yearly at that instant
    months: Sequence[Cycle] = ()  # empty: there is no paid subscription
    years: Sequence[Cycle] = ()  # of its yearly terms

    def periods(self, calendar: Calendar, length: int) -> Periods:
        """Return the months, or the yearly terms. Without a subscription they are the account's months."""
        return Periods(calendar, length, (self.months if length == MONTH else self.years) or [Cycle(0, 0)])


def paid_subscription(timeline: Timeline, time_ns: int) -> PaidSubscription:
    """Return the paid subscription that exists at an instant."""

    def advance(found: PaidSubscription, start: int, end: int) -> PaidSubscription:
        since_ns, is_yearly, months, years = found
        for phase in timeline[start:end]:
            if (paid := phase.paid) is None:
                since_ns, is_yearly, months, years = PaidSubscription()
                continue
            since_ns, is_yearly = since_ns if months else paid.start_ns, bool(paid.years_ns)
            months = with_phase_cycle(months, paid, MONTH)
            years = with_phase_cycle(years, paid, YEAR) if is_yearly else years
        return PaidSubscription(since_ns, is_yearly, months, years)

    length = count_before(timeline, time_ns + 1)
    return resumed(timeline, paid_subscription, PaidSubscription(), advance, length=length)


def term_end(timeline: Timeline, calendar: Calendar, time_ns: int, *, of_month: bool = False) -> int:
    """Return the end of the term that contains `time_ns`. With `of_month`, return the end of the paid month.

    Without a subscription, that is the end of the billing month.
    """
    current = phase_at(timeline, time_ns)
    if current is not None and current.trial_ends_ns and not of_month:
        return current.trial_ends_ns
    paid = paid_subscription(timeline, time_ns)
    return paid.periods(calendar, YEAR if paid.is_yearly and not of_month else MONTH).paid_until(time_ns)
