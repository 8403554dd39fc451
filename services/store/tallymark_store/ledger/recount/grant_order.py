"""Applies `rules.draw_order` to an account's grants, both in a replay and for the core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tallymark_protocol.definitions.features import EVERY_PLAN, UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.recount.account_grants import Counter, Source
from tallymark_store.ledger.rules.draw_order import Offer, Rank, Tranche, seniorities, shares_of, tranches_of
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.rules.rollover import Carried

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger

Drawable = tuple[Source, Counter]  # a grant, and one of its windows


class Offers:
    """Orders one account's grants of a feature for drawing.

    A plan grant's window that began before rules version 13 is ordered like the window of any other grant.
    """

    def __init__(self, ledger: Ledger, account: int, place: int, plans: Sequence[PlanGrant]) -> None:
        self._terms_ns = ledger.terms_ns
        self._months, self._zone = ledger.billings.months_of(account), ledger.features[place].zone
        self.seniorities = seniorities(plans)

    def rank(self, source: Source, counter: Counter, time_ns: int) -> Rank:
        """Return the rank of a grant in its window."""
        is_ordered = source.plan is not None and counter.start_ns >= self._terms_ns
        seniority = self.seniorities[source.offset] if is_ordered else source.starts_ns
        return Rank(min(counter.end_ns, source.at(time_ns).expires_ns), seniority, source.offset)

    def tranches(self, plan: PlanGrant, window: Period, carried: Carried, time_ns: int) -> list[Tranche]:
        """Return the tranches of a plan grant's window."""
        billing = self._months.billing_at(window.start_ns)
        return tranches_of(plan, window, carried, time_ns, self._zone if billing is None else billing.zone)

    def draw(self, windows: Sequence[Drawable], time_ns: int, cost: int) -> list[tuple[Source, int]]:
        """Draw a cost from some windows, with their amounts at `time_ns`. Return how much each grant covered."""
        if len(windows) == 1:  # a single window needs no ordering
            ((source, counter),) = windows
            amount = source.amount_in(counter, time_ns)
            share = cost if amount == UNLIMITED else min(cost, max(amount - counter.used, 0))
            counter.used += share
            return [(source, share)]
        offers = []
        for source, counter in windows:
            rank = self.rank(source, counter, time_ns)
            if source.plan is not None and counter.start_ns >= self._terms_ns:
                tranches = self.tranches(
                    source.plan, Period(counter.start_ns, counter.end_ns), counter.carried, time_ns
                )
            else:
                tranches = [Tranche(rank.end_ns, source.amount_in(counter, time_ns))]
            offers.append(Offer(rank, tranches, counter.used))
        covered = []
        for (source, counter), share in zip(windows, shares_of(cost, offers), strict=True):
            counter.used += share
            covered.append((source, share))
        return covered


def serve_tranches(ledger: Ledger, first: int, time_ns: int) -> None:
    """Compute for the core the tranches of a chain's plan grants that are in force at `time_ns`.

    `first` is the row of the chain's first grant, and `time_ns` lies in the current windows of the rows.
    """
    tables = ledger.tables
    account, place = tables.grants["account"].item(first), tables.grants["feature"].item(first)
    plans = ledger.plan_grants(account, place)
    offers = Offers(ledger, account, place, list(plans.values()))
    for row in tables.chain(account, place):
        *_, starts_ns, expires_ns, window_start_ns, window_end_ns, key, _, _, every, _ = tables.grants[
            row
        ].item()
        if every & EVERY_PLAN and starts_ns <= time_ns < expires_ns and not tables.tranches.has(row):
            window, carried = (
                Period(window_start_ns, window_end_ns),
                ledger.notes.carried(account, place, key),
            )
            tranches = offers.tranches(plans[key], window, carried, time_ns)
            if tables.tranches.put(account, row, tranches, offers.seniorities[key]):
                tables.use(**tables.tranches.native)
