"""Finds the day on which an account's usage exceeded an amount.

A usage row has only the sum of its interval, so the daily amounts come from day cells.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.periods.boundaries import DAY_NS, Period, date_of
from tallymark_protocol.periods.zones import UTC, ZoneTable
from tallymark_store.calls.what_if.outcomes import IntervalUsage
from tallymark_store.queries.daily_costs import Costs, DailyCosts, Days


def day_number(time_ns: int, zone: ZoneTable) -> int:
    """Return the day of an instant, counted from 1970-01-01."""
    return date_of(time_ns, zone) // DAY_NS


class AccountDays:
    """Reads one account's daily usage of a feature, up to `end_ns`.

    Attributes:
        are_exact: whether the cells gave the exact cost of every day that was read.
    """

    def __init__(self, costs: DailyCosts, account: int, end_ns: int) -> None:
        self._costs, self._account, self._end_ns = costs, account, end_ns
        self._zone = costs.zones[0] if costs.zones else UTC
        self._cache: dict[Period, Costs] = {}
        self.are_exact = all(zone.name == self._zone.name for zone in costs.zones)

    def day_of_final_units(self, intervals: Sequence[IntervalUsage], position: int, amount: int) -> int:
        """Return the `day_number` on which the final `amount` units of an interval's usage began."""
        first_ns, last_ns, cost, _, _ = intervals[position]
        first_day, last_day = day_number(first_ns, self._zone), day_number(last_ns, self._zone)
        if first_day == last_day:
            return first_day
        days = self._costs_by_day(Period(first_ns, last_ns + 1))
        before = cost - amount  # the usage in `days` before those final units
        if sum(days.values()) != cost:
            # The first or last day includes usage of another interval. Count back from the present instead,
            # where both the days and the intervals end.
            days = self._costs_by_day(Period(first_ns, self._end_ns))
            later = sum(one.cost for one in intervals[position + 1 :])
            before = sum(days.values()) - later - amount
        for day_ns, day_cost in sorted(days.items()):
            before -= day_cost
            if before < 0:
                return min(max(day_number(day_ns, self._zone), first_day), last_day)
        return last_day

    def _costs_by_day(self, times: Period) -> Days:
        if times not in self._cache:
            self._cache[times] = self._costs.account_costs(self._account, times)
        self.are_exact &= self._cache[times].is_exact
        return self._cache[times].days
