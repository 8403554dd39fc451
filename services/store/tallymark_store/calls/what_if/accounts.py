"""Compares one account's real usage of a feature with its outcome under a draft. Read-only."""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.messages import CapExcess, GapKind, Replayed, ReplayedMonth, WhatIfEffect, WhatIfRow
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.calls.deleted_months import first_kept_ns
from tallymark_store.calls.what_if.caps import CapReplay, new_caps
from tallymark_store.calls.what_if.days import AccountDays
from tallymark_store.calls.what_if.drafts import Draft
from tallymark_store.calls.what_if.outcomes import IntervalUsage, Outcome, replay_outcome
from tallymark_store.calls.what_if.single_allowances import has_grants, outcomes_of_single_allowance
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.rules.phases import Phase, plan_started_ns
from tallymark_store.ledger.storage.usage_rows import UsageRow
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.daily_costs import DailyCosts


class AccountComparison:
    """Compares one account's last months of one feature, as of `now_ns`.

    Attributes:
        gaps: the reasons why the replay may be inexact, each with the code of a cap or "".
        times: from the start of the first replayed month until now; empty if no month can be replayed.
    """

    def __init__(
        self,
        partition: Partition,
        draft: Draft,
        account: int,
        feature_index: int,
        *,
        months: int,
        now_ns: int,
    ) -> None:
        self._partition, self._draft, self._account, self._feature_index = (
            partition,
            draft,
            account,
            feature_index,
        )
        self._ledger = ledger = partition.judged.ledger
        self._now_ns = now_ns
        self.gaps: set[tuple[GapKind, str]] = set()
        self._months = [ledger.month_of(account, feature_index, now_ns)]
        while len(self._months) <= months and self._months[0].start_ns > 0:
            self._months.insert(0, ledger.month_of(account, feature_index, self._months[0].start_ns - 1))
        recount_start, kept_ns = (
            ledger.versions.recount_starts[feature_index],
            first_kept_ns(partition, feature_index),
        )
        rows_ns = recount_start.append_ns if recount_start.has_opening_balance else 0
        while self._months and (self._months[0].start_ns < rows_ns or self._months[0].end_ns <= kept_ns):
            del self._months[0]
            self.gaps.add(("months", ""))
        self.times = Period(max(self._months[0].start_ns, 0) if self._months else now_ns + 1, now_ns + 1)
        self._actual: Outcome | None = None
        self._is_within_feature = recount_start.append_ns <= self.times.start_ns

    def draft_ledger(self) -> Ledger:
        """Return the ledger in which the account has the draft."""
        return self._draft.ledger_of(self._account, self._feature_index, self.times.start_ns, self._now_ns)

    def _replay(
        self, ledger: Ledger, measured: Sequence[UsageRow] | None, *, skips_measuring: bool
    ) -> Outcome | None:
        ended = EndedMonths(ledger, self._partition.fold.month_records)
        return replay_outcome(
            ended, self._account, self._feature_index, self.times, measured, skips_measuring=skips_measuring
        )

    def rows(self, costs: DailyCosts, measured: Sequence[UsageRow] | None = None) -> list[WhatIfRow] | None:
        """Return a list with the account's result row, or an empty list if the draft doesn't affect it.

        Returns None if the usage must first be measured from raw events, and passed as `measured`.
        """
        if not self._months:
            return []
        ended, what_if = EndedMonths(self._ledger, self._partition.fold.month_records), None
        if measured is None:
            both = outcomes_of_single_allowance(
                ended, self._draft, self._account, self._feature_index, self._months, self._now_ns
            )
            self._actual, what_if = both or (None, None)
        what_if = what_if or self._replay(self.draft_ledger(), measured, skips_measuring=measured is not None)
        subscription = self._draft.subscription(self._account, self._now_ns)
        if subscription is None and what_if is not None and not (what_if.intervals and what_if.has_default):
            self.gaps.clear()
            return []
        self._actual = actual = self._actual or self._actual_outcome(what_if)
        if what_if is None:
            return None
        caps = (
            self._excesses(costs, subscription, what_if) if self._draft.has_caps and what_if.intervals else []
        )
        code = self._ledger.features[self._feature_index].feature.code
        if self._partition.refusals.refusals_of(self._account, self._feature_index, code).count:
            self.gaps.add(("refused", ""))
        if self._draft.has_longer_window(
            self._feature_index, subscription and subscription[1], len(self._months)
        ):
            self.gaps.add(("window", ""))
        days = AccountDays(costs, self._account, self.times.end_ns)
        replayed = self._summarize_by_month(actual, days), self._summarize_by_month(what_if, days)
        return [WhatIfRow(self._account, code, _draft_effect(actual, what_if, caps), *replayed, caps)]

    def _actual_outcome(self, what_if: Outcome | None) -> Outcome:
        """Return the account's real outcome.

        Without overage and without grants no replay is needed, because plans covered all of the usage.
        """
        if (
            what_if is None
            or what_if.had_overage
            or not self._is_within_feature
            or has_grants(self._ledger, self._account, self._feature_index)
        ):
            found = self._replay(self._ledger, None, skips_measuring=True)
            assert found is not None, "nothing is measured"
            return found
        left = self._ledger.balance(self._account, self._feature_index, self._now_ns, self._now_ns).left
        intervals = [IntervalUsage(*one[:3], 0, 0) for one in what_if.intervals]
        return what_if._replace(intervals=intervals, left=None if left == UNLIMITED else max(left, 0))

    def _excesses(
        self, costs: DailyCosts, subscription: tuple[str, Phase] | None, what_if: Outcome
    ) -> list[CapExcess]:
        draft_ledger, times = self.draft_ledger(), self.times
        if subscription is not None:
            timeline = self._ledger.subscriptions.of(self._account)[subscription[0]]
            times = Period(max(times.start_ns, plan_started_ns(timeline, subscription[1])), times.end_ns)
        found, replay = (
            [],
            CapReplay(draft_ledger, costs, self._account, self._feature_index, times, what_if.intervals),
        )
        for effective in new_caps(
            self._ledger, draft_ledger, self._account, self._feature_index, self._now_ns
        ):
            if (excess := replay.excess(effective)) is None:
                self.gaps.add(("cap", effective.cap.code))
            elif excess.windows:
                found.append(excess)
        return found

    def _summarize_by_month(self, outcome: Outcome, days: AccountDays) -> Replayed:
        months, intervals, position = [], outcome.intervals, 0
        over_from = refused_from = None
        for month in self._months:
            cost = over = beyond_limit = 0
            while position < len(intervals) and (one := intervals[position]).first_ns < month.end_ns:
                if one.over and over_from is None:
                    over_from = days.day_of_final_units(intervals, position, one.over)
                if one.beyond_limit and refused_from is None:
                    refused_from = days.day_of_final_units(intervals, position, one.beyond_limit)
                cost, over, beyond_limit = cost + one.cost, over + one.over, beyond_limit + one.beyond_limit
                position += 1
            amounts = map(int128.to_bytes, (cost - over, over, beyond_limit))
            months.append(ReplayedMonth(month.start_ns, month.end_ns, *amounts))
        return Replayed(
            months,
            outcome.left,
            over_from,
            refused_from,
            over_from is None or days.are_exact,
            int128.to_bytes(outcome.from_grants),
        )


def _draft_effect(actual: Outcome, what_if: Outcome, caps: Sequence[CapExcess]) -> WhatIfEffect:
    """Return whether the draft is better or worse for the account, or the same.

    Compares refused usage, then overage, then the use of credits, and last whether anything is left now.
    """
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
