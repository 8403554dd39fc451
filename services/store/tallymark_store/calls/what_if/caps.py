"""Counts an account's past usage against a draft's caps, as far as daily totals allow. Read-only.

Each cap is evaluated independently, as if no other limit had refused any usage.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import Final

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.caps import window_of_cap
from tallymark_protocol.messages import CapExcess
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.boundaries import Period, day_of
from tallymark_store.calls.what_if.days import AccountDays, day_number
from tallymark_store.calls.what_if.outcomes import IntervalUsage
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.caps.sources import EffectiveCap, caps_of
from tallymark_store.queries.daily_costs import DailyCosts

_MONDAY: Final = 4  # the day number of 1970-01-05, a Monday


def new_caps(
    ledger: Ledger, draft: Ledger, account: int, feature_index: int, now_ns: int
) -> list[EffectiveCap]:
    """Return the caps with a limit that an account has under the draft, but not in the real ledger."""
    own = ledger.account_caps.of(account, ledger.features[feature_index].uid)
    real, drafted = (
        caps_of(one.features[feature_index], one.subscriptions, one.billings, own, account, now_ns)[0]
        for one in (ledger, draft)
    )
    had = [_cap_signature(one.cap) for one in real]
    return [
        one
        for one in drafted
        if _cap_signature(one.cap) not in had
        and any(x is not None for x in (one.cap.amount, *one.cap.amounts.values()))
    ]


def _cap_signature(cap: Cap) -> tuple[object, ...]:
    return cap.amount, cap.amounts, window_of_cap(cap), cap.per, cap.where, cap.if_missing, cap.counts


class CapReplay:
    """Counts one account's usage of a feature against caps.

    The range `times` must begin at the start of one of the account's months, or of its subscription.
    """

    def __init__(
        self,
        ledger: Ledger,
        costs: DailyCosts,
        account: int,
        feature_index: int,
        times: Period,
        intervals: Sequence[IntervalUsage],
    ) -> None:
        self._ledger, self._costs, self._account, self._feature_index = ledger, costs, account, feature_index
        self._times, self._intervals = times, intervals
        self._months, self._zone = ledger.billings.months_of(account), ledger.features[feature_index].zone

    def excess(self, effective: EffectiveCap) -> CapExcess | None:
        """Return how much a cap would have refused, which may be 0.

        Returns None if the cap's window or dimensions are finer than the stored totals.
        """
        cap, kind = effective.cap, window_of_cap(effective.cap).kind
        if kind not in {"day", "week", "month"} or effective.month is not None:
            return None
        if kind == "month" and not cap.per and not cap.where:
            return self._excess_from_intervals(cap)
        return self._excess_from_days(cap, kind)

    def _month_at(self, time_ns: int) -> Period:
        return self._ledger.month_of(self._account, self._feature_index, time_ns)

    def _excess_from_intervals(self, cap: Cap) -> CapExcess:
        total, windows, first_day = 0, 0, 0
        days = AccountDays(self._costs, self._account, self._times.end_ns)
        counted = [one for one in enumerate(self._intervals) if one[1].first_ns >= self._times.start_ns]
        for _, month in groupby(counted, lambda one: self._month_at(one[1].first_ns)):
            excess = -(cap.amount or 0)
            for position, interval in month:
                excess += interval.over if cap.counts == "overage" else interval.cost
                if excess > 0 and not first_day:
                    first_day = days.day_of_final_units(self._intervals, position, excess)
            if excess > 0:
                total, windows = total + excess, windows + 1
        return CapExcess(cap.code, int128.to_bytes(total), windows, first_day)

    def _excess_from_days(self, cap: Cap, kind: str) -> CapExcess | None:
        keys = {*filter(None, [cap.per]), *cap.where}
        key = min(keys, default=None)
        if len(keys) > 1 or (key is not None and not self._costs.has_dimension(key)):
            return None
        by_value, is_exact = self._costs.account_costs(self._account, self._times, key)
        if not is_exact:
            return None
        counts, total, windows, first_days = Counter[tuple[str, int]](), 0, set[int](), []
        for day_ns, value, cost in sorted(
            (*one[:1], value, one[1]) for value, days in by_value.items() for one in days.items()
        ):
            if (found := self._window_and_day(kind, day_ns)) is None:
                return None
            window, day = found
            amount = cap.amounts.get(value, cap.amount) if cap.per else cap.amount
            if key is not None and not value and cap.if_missing == "refuse":
                amount = 0
            elif cap.where and value not in {"", *cap.where.values()}:
                continue
            count = (value if cap.per or amount == 0 else "", window)
            counts[count] += cost
            if amount is not None and cost > 0 and counts[count] > amount:
                total += min(cost, counts[count] - amount)
                windows.add(window)
                first_days.append(day)
        return CapExcess(cap.code, int128.to_bytes(total), len(windows), min(first_days, default=0))

    def _window_and_day(self, kind: str, day_ns: int) -> tuple[int, int] | None:
        """Return a key for the cap's window that contains a day cell's day, and that day's `day_number`.

        A cell's day is in its metric's time zone, which may differ from the cap's. Returns None for a monthly
        cap if the day runs past the month's end, and for other caps if the two zones' days end differently.
        """
        time_ns = max(day_ns, self._times.start_ns)
        billing = self._months.billing_at(time_ns)
        zone = self._zone if billing is None else billing.zone
        ends = {
            day.end_ns for day in map(partial(day_of, day_ns), self._costs.zones) if day.start_ns == day_ns
        }
        day = day_number(time_ns, zone)
        if kind == "month":
            month = self._month_at(time_ns)
            return (month.start_ns, day) if max(ends) <= month.end_ns else None
        if ends != {day_of(time_ns, zone).end_ns}:
            return None
        return (day if kind == "day" else (day - _MONDAY) // 7), day
