"""Applies `rules.draw_order` to an account's grants, both in a replay and for the core."""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.definitions.features import EVERY_PLAN, UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.recount.replay_state import ReplayGrant, WindowCounter
from tallymark_store.ledger.rules.draw_order import (
    DrawCandidate,
    Rank,
    Tranche,
    plan_seniorities,
    split_cost,
    tranches_of,
)
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.rules.rollover import Carried
from tallymark_store.ledger.state import LedgerState

DrawableWindow = tuple[ReplayGrant, WindowCounter]  # a grant, and one of its windows


class GrantOrder:
    """Orders one account's grants of a feature for drawing.

    A plan grant's window that began before rules version 13 is ordered like the window of any other grant.
    """

    def __init__(
        self, ledger: LedgerState, account: int, feature_index: int, plans: Sequence[PlanGrant]
    ) -> None:
        self._terms_ns = ledger.terms_ns
        self._months, self._zone = ledger.billings.months_of(account), ledger.features[feature_index].zone
        self.seniorities = plan_seniorities(plans)

    def rank(self, grant: ReplayGrant, counter: WindowCounter, time_ns: int) -> Rank:
        """Return the rank of a grant in its window."""
        is_ordered = grant.plan is not None and counter.start_ns >= self._terms_ns
        seniority = self.seniorities[grant.offset] if is_ordered else grant.starts_ns
        end_ns = min(counter.end_ns, grant.terms_at(time_ns).expires_ns)
        return Rank(end_ns, grant.priority, seniority, grant.offset)

    def tranches(self, plan: PlanGrant, window: Period, carried: Carried, time_ns: int) -> list[Tranche]:
        """Return the tranches of a plan grant's window."""
        billing = self._months.billing_at(window.start_ns)
        return tranches_of(plan, window, carried, time_ns, self._zone if billing is None else billing.zone)

    def draw(
        self, windows: Sequence[DrawableWindow], time_ns: int, cost: int
    ) -> list[tuple[ReplayGrant, int]]:
        """Draw a cost from some windows, with their amounts at `time_ns`.

        Return how much each grant covered.
        """
        if len(windows) == 1:  # a single window needs no ordering
            ((grant, counter),) = windows
            amount = grant.amount_in(counter, time_ns)
            portion = cost if amount == UNLIMITED else min(cost, max(amount - counter.used, 0))
            counter.used += portion
            return [(grant, portion)]
        candidates = []
        for grant, counter in windows:
            rank = self.rank(grant, counter, time_ns)
            if grant.plan is not None and counter.start_ns >= self._terms_ns:
                tranches = self.tranches(
                    grant.plan, Period(counter.start_ns, counter.end_ns), counter.carried, time_ns
                )
            else:
                tranches = [Tranche(rank.end_ns, grant.amount_in(counter, time_ns))]
            candidates.append(DrawCandidate(rank, tranches, counter.used))
        covered = []
        for (grant, counter), portion in zip(windows, split_cost(cost, candidates), strict=True):
            counter.used += portion
            covered.append((grant, portion))
        return covered


def supply_tranches(ledger: LedgerState, first: int, time_ns: int) -> None:
    """Compute for the core the tranches of a chain's plan grants that are in force at `time_ns`.

    `first` is the row of the chain's first grant, and `time_ns` lies in the current windows of the rows.
    """
    tables = ledger.tables
    account, feature_index = tables.grants["account"].item(first), tables.grants["feature"].item(first)
    plans = ledger.plan_grants(account, feature_index)
    order = GrantOrder(ledger, account, feature_index, list(plans.values()))
    for row in tables.chain(account, feature_index):
        *_, starts_ns, expires_ns, window_start_ns, window_end_ns, key, _, _, every, _, _ = tables.grants[
            row
        ].item()
        if every & EVERY_PLAN and starts_ns <= time_ns < expires_ns and not tables.tranches.has(row):
            window = Period(window_start_ns, window_end_ns)
            carried = ledger.notes.carried(account, feature_index, key)
            tranches = order.tranches(plans[key], window, carried, time_ns)
            if tables.tranches.put(account, row, tranches, order.seniorities[key]):
                tables.set_fields(**tables.tranches.native)
