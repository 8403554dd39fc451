"""Sums the differences in the costs of events, by account, source and interval of the account's grants."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from functools import partial
from typing import NamedTuple

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import BackdatingResult
from tallymark_protocol.periods.bill_periods import bill_at
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.event_costs import Costs, group_costs, sum_by_interval
from tallymark_store.ledger.features.versions import OWN_EVENTS
from tallymark_store.ledger.records import CostDifference
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.partition.partition import Partition


class _Interval(NamedTuple):
    times: Period
    applies: bool  # whether the feature applied to the account
    closed_ns: int  # the end of the interval's bill if that is closed, or else 0


class UsageDifferences:
    """The differences in one partition's usage of a feature.

    The intervals may become outdated, as by a backdated grant. A recount then measures the row that spans the
    change, as it does any other usage row.
    """

    def __init__(self, partition: Partition, feature_index: int) -> None:
        self._partition, self._ledger, self._feature_index = partition, partition.judged.ledger, feature_index
        self._intervals: defaultdict[int, list[_Interval]] = defaultdict(list)  # by account
        # By account, source and interval: the first and the last event time, and the difference.
        self._sums: dict[tuple[int, int, _Interval], tuple[int, int, int]] = {}
        self._measured_ns: dict[int, int] = {}  # of the accounts with events that are older than the feature
        self._erased: set[int] = set()

    def __len__(self) -> int:
        """Return the number of sums."""
        return len(self._sums)

    def add(self, account: int, costs: Costs) -> None:
        """Add the new costs and the negated old costs of some events of an account."""
        if self._partition.judged.erased.offset_of(account) >= 0:
            self._erased.add(account)
            return
        if costs.precedes_feature.any():
            measured_ns = self._ledger.measured_ns(account, self._feature_index)
            from_ns = self._measured_ns.setdefault(account, measured_ns) or TIME_END_NS
            costs = costs.select((costs.precedes_feature == 0) | (costs.times_ns.clip(1) >= from_ns))
        interval_at = partial(self._interval_at, account)
        for source, own in group_costs(costs, costs.sources):
            for first_ns, last_ns, cost in sum_by_interval(own, lambda at: interval_at(at).times.end_ns):
                if cost:
                    key = account, source, interval_at(first_ns)
                    low_ns, high_ns, total = self._sums.get(key, (first_ns, last_ns, 0))
                    self._sums[key] = min(low_ns, first_ns), max(high_ns, last_ns), total + cost

    def _interval_at(self, account: int, time_ns: int) -> _Interval:
        for known in reversed(self._intervals[account]):
            if known.times.start_ns <= time_ns < known.times.end_ns:
                return known
        grants = AccountGrants(self._ledger, account, self._feature_index)
        month = grants.month_at(time_ns)
        # In the feature's time zone, a calendar month's edges may lie outside its bill's month.
        bill = bill_at(self._ledger.billings.months_of(account), (month.start_ns + month.end_ns) // 2)
        closed_ns = bill.end_ns if self._partition.fold.bills.closed.is_closed(account, bill) else 0
        found = _Interval(grants.interval_at(time_ns, month), time_ns >= grants.applies_ns, closed_ns)
        self._intervals[account].append(found)
        return found

    def is_current(self) -> bool:
        """Return whether the usage rows still have the same events from before the feature's creation."""
        return all(
            self._ledger.measured_ns(account, self._feature_index) == time_ns
            for account, time_ns in self._measured_ns.items()
        )

    def rows(self) -> list[CostDifference]:
        """Return the differences for the log's record, with those of loads that don't count at present."""
        return [
            CostDifference(account, first_ns, last_ns, source, int128.to_bytes(cost))
            for (account, source, _), (first_ns, last_ns, cost) in self._sums.items()
            if cost
        ]

    def result(self) -> BackdatingResult:
        """Return what the differences mean for bills."""
        amount, bills = 0, set()
        for (account, source, interval), (first_ns, _, cost) in self._sums.items():
            if cost and interval.applies and self._counts(account, source, first_ns):
                amount -= cost
                bills.add((account, interval.closed_ns))
        return BackdatingResult(
            accounts=len({account for account, _ in bills}),
            amount=int128.to_bytes(amount),
            closed_bills=sum(closed_ns > 0 for _, closed_ns in bills),
            erased_accounts=len(self._erased),
        )

    def _counts(self, account: int, source: int, time_ns: int) -> bool:
        if source == OWN_EVENTS:
            return True
        spans = self._ledger.loads.counted_time_ranges(source, self._ledger.billings.months_of(account))
        return bisect_right(spans, time_ns) % 2 == 1
