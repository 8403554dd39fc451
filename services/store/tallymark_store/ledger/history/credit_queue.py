"""Keeps the credits of an account with many top-ups out of the steps of a replay that can't touch them.

Otherwise each of 2,000 top-ups would end an interval in which the replay looks at all 2,000.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Sequence

from tallymark_protocol.definitions.features import EVERY_ADDED
from tallymark_store.ledger.notes import LateSettlement
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.grant_order import GrantOrder
from tallymark_store.ledger.recount.replay_state import ReplayGrant
from tallymark_store.ledger.rules.draw_order import Rank


class CreditQueue:
    """Takes the limited credits with a hard limit out of `grants.all`, and puts back what a step needs.

    A credit stays in `grants.all` if it changes during the reservation of one of the `settlements`.
    """

    def __init__(
        self, grants: AccountGrants, order: GrantOrder, settlements: Sequence[LateSettlement]
    ) -> None:
        self._grants, self._order = grants, order
        self._credits: dict[int, ReplayGrant] = {}  # by offset
        self._changing = defaultdict[int, list[ReplayGrant]](list)  # by instant
        for grant in grants.all:
            if grant.every != EVERY_ADDED or any(one.amount < 0 or one.overage_max for _, one in grant.terms):
                continue
            ends = {time_ns for until_ns, one in grant.terms for time_ns in (until_ns, one.expires_ns)}
            if not any(one.made_ns <= end_ns <= one.used_ns for end_ns in ends for one in settlements):
                self._credits[grant.offset] = grant
                for time_ns in ends | {grant.starts_ns}:
                    self._changing[time_ns].append(grant)
        grants.all = self._others = [one for one in grants.all if one.offset not in self._credits]
        self._instants, self._passed = sorted(self._changing), 0
        self._ranks: dict[int, Rank] = {}  # by offset, of the credits in force that may have something left
        self._queue: list[Rank] = []  # the same, sorted

    def offer_all(self) -> None:
        """Put back all credits."""
        self._grants.all = [*self._credits.values(), *self._others]
        self._passed = 0  # the step may refill spent credits

    def offer_changing(self, time_ns: int) -> None:
        """Put back only the credits that start, change or expire at an instant."""
        self._grants.all = [*self._changing.get(time_ns, ()), *self._others]

    def offer_for(self, cost: int, time_ns: int) -> None:
        """Put back the changing credits, and those that a cost can reach. Instants must not go back."""
        while self._passed < len(self._instants) and self._instants[self._passed] <= time_ns:
            for grant in self._changing[self._instants[self._passed]]:
                self._requeue(grant, time_ns)
            self._passed += 1
        offered, position = {one.offset: one for one in self._changing.get(time_ns, ())}, 0
        while cost > 0 and position < len(self._queue):
            grant = self._credits[self._queue[position].offset]
            counter = self._grants.counter(grant, time_ns)
            if (left := grant.amount_in(counter, time_ns) - counter.used) > 0:
                offered[grant.offset], cost, position = grant, cost - left, position + 1
            else:
                del self._queue[position], self._ranks[grant.offset]
        self._grants.all = [*offered.values(), *self._others]

    def _requeue(self, grant: ReplayGrant, time_ns: int) -> None:
        if (former := self._ranks.pop(grant.offset, None)) is not None:
            del self._queue[bisect_left(self._queue, former)]
        if grant.starts_ns <= time_ns < grant.terms_at(time_ns).expires_ns:
            self._ranks[grant.offset] = self._order.rank(grant, self._grants.counter(grant, time_ns), time_ns)
            insort(self._queue, self._ranks[grant.offset])
