"""Compares what has happened to one account's usage of a feature with what would have happened under a draft. Read-only."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT, UNLIMITED
from tallymark_protocol.messages import CapExcess, GapKind, Replayed, ReplayedMonth, WhatIfEffect, WhatIfRow
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.calls.deleted_months import first_kept_ns
from tallymark_store.calls.what_if.caps import CapReplay, new_caps
from tallymark_store.calls.what_if.days import AccountDays
from tallymark_store.calls.what_if.drafts import Draft
from tallymark_store.calls.what_if.outcomes import Drawn, Outcome, outcome_of
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.ended_months import EndedMonths
from tallymark_store.ledger.rules.phases import started_ns
from tallymark_store.ledger.usage_rows import UsageRow
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.daily_costs import DailyCosts


class AccountComparison:
    """One account's last months of one feature, as of the instant at which the object is made.

    Attributes:
        gaps: what the replay can't know, each with the code of a cap or "".
        times: from the start of the first month that is replayed until the present; empty if there is no such month.
    """

    def __init__(
        self, partition: Partition, draft: Draft, account: int, place: int, *, months: int, now_ns: int
    ) -> None:
        self._partition, self._draft, self._account, self._place = partition, draft, account, place
        self._ledger = ledger = partition.judged.ledger
        self._now_ns = now_ns
        self.gaps: set[tuple[GapKind, str]] = set()
        self._months = [ledger.month_of(account, place, now_ns)]
        while len(self._months) <= months and self._months[0].start_ns > 0:
            self._months.insert(0, ledger.month_of(account, place, self._months[0].start_ns - 1))
        beginning, kept_ns = ledger.versions.beginnings[place], first_kept_ns(partition, place)
        rows_ns = beginning.append_ns if beginning.has_opening else 0
        while self._months and (self._months[0].start_ns < rows_ns or self._months[0].end_ns <= kept_ns):
            del self._months[0]
            self.gaps.add(("months", ""))
        self.times = Period(max(self._months[0].start_ns, 0) if self._months else now_ns + 1, now_ns + 1)
        self._actual: Outcome | None = None
        self._is_within_feature = beginning.append_ns <= self.times.start_ns

    def drafted(self) -> Ledger:
        """Return the ledger in which the account has the draft."""
        return self._draft.ledger_of(self._account, self._place, self.times.start_ns, self._now_ns)

    def _outcome(
        self, ledger: Ledger, measured: Sequence[UsageRow] | None, *, gives_up: bool
    ) -> Outcome | None:
        ended = EndedMonths(ledger, self._partition.fold.month_records)
        return outcome_of(ended, self._account, self._place, self.times, measured, gives_up=gives_up)

    def rows(self, costs: DailyCosts, measured: Sequence[UsageRow] | None = None) -> list[WhatIfRow] | None:
        """Return the account's row, unless the draft doesn't concern the account. None: its usage has to be measured."""
        if not self._months:
            return []
        drafted = self.drafted()
        what_if = self._outcome(drafted, measured, gives_up=measured is not None)
        subscription = self._draft.subscription(self._account, self._now_ns)
        if subscription is None and what_if is not None and not (what_if.intervals and what_if.has_default):
            self.gaps.clear()
            return []
        self._actual = actual = self._actual or self._actual_outcome(what_if)
        if what_if is None:
            return None
        from_ns = self.times.start_ns
        if subscription is not None:
            timeline = self._ledger.subscriptions.of(self._account)[subscription[0]]
            from_ns = max(from_ns, started_ns(timeline, subscription[1]))
        caps = self._caps(drafted, costs, Period(from_ns, self.times.end_ns), what_if)
        code = self._ledger.features[self._place].feature.code
        if self._partition.refusals.of(self._account, self._place, code).count:
            self.gaps.add(("refused", ""))
        if self._draft.has_longer_window(self._place, subscription and subscription[1], len(self._months)):
            self.gaps.add(("window", ""))
        days = AccountDays(costs, self._account, self.times.end_ns)
        both = self._replayed(actual, days), self._replayed(what_if, days)
        return [WhatIfRow(self._account, code, _effect(actual, what_if, caps), *both, caps)]

    def _actual_outcome(self, what_if: Outcome | None) -> Outcome:
        """Return what has happened. Without overage and grants that takes no replay: plans have covered all of the same usage."""
        if what_if is None or what_if.had_overage or not self._is_within_feature or self._has_grants():
            found = self._outcome(self._ledger, None, gives_up=True)
            assert found is not None, "nothing is measured"
            return found
        left = self._ledger.standing(self._account, self._place, self._now_ns, self._now_ns).left
        intervals = [Drawn(*one[:3], 0, 0) for one in what_if.intervals]
        return what_if._replace(intervals=intervals, left=None if left == UNLIMITED else max(left, 0))

    def _has_grants(self) -> bool:
        grants = self._ledger.tables.grants
        return any(
            grants["offset"].item(row) >= 0 and grants["every"].item(row) != EVERY_DEFAULT
            for row in self._ledger.tables.chain(self._account, self._place)
        )

    def _caps(self, drafted: Ledger, costs: DailyCosts, times: Period, what_if: Outcome) -> list[CapExcess]:
        if not self._draft.has_caps or not what_if.intervals:
            return []
        found, replay = [], CapReplay(drafted, costs, self._account, self._place, times, what_if.intervals)
        for held in new_caps(self._ledger, drafted, self._account, self._place, self._now_ns):
            if (excess := replay.excess(held)) is None:
                self.gaps.add(("cap", held.cap.code))
            elif excess.windows:
                found.append(excess)
        return found

    def _replayed(self, outcome: Outcome, days: AccountDays) -> Replayed:
        months, intervals = [], outcome.intervals
        for month in self._months:
            start_ns, end_ns = month.start_ns, month.end_ns
            cost = over = beyond_limit = 0
            for one in intervals:
                if start_ns <= one.first_ns < end_ns:
                    cost, over, beyond_limit = (
                        cost + one.cost,
                        over + one.over,
                        beyond_limit + one.beyond_limit,
                    )
            months.append(
                ReplayedMonth(start_ns, end_ns, *map(int128.to_bytes, (cost - over, over, beyond_limit)))
            )
        over_from, refused_from = (
            next(
                (days.day_of_last(intervals, at, amount) for at, amount in enumerate(amounts) if amount), None
            )
            for amounts in (map(attrgetter(name), intervals) for name in ("over", "beyond_limit"))
        )
        return Replayed(
            months,
            outcome.left,
            over_from,
            refused_from,
            over_from is None or days.are_exact,
            int128.to_bytes(outcome.from_grants),
        )


def _effect(actual: Outcome, what_if: Outcome, caps: Sequence[CapExcess]) -> WhatIfEffect:
    """Compare by the usage that is refused, then by the overage, then by the credits that are used, and then by whether anything is left now."""
    before, after = (
        (
            sum(one.beyond_limit for one in intervals),
            sum(one.over for one in intervals),
            from_grants,
            left == 0,
        )
        for intervals, left, from_grants, *_ in (actual, what_if)
    )
    if caps or after > before:
        return "worse"
    return "better" if after < before else "same"
