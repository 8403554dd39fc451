"""Finds when an account's grants can next cover a cost that they have refused."""

from __future__ import annotations

import math
from typing import Final

from tallymark_protocol.definitions.features import EVERY_DEFAULT, UNLIMITED
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.balances import Balance, feature_balance_of, grant_balances_of
from tallymark_store.ledger.grants.windows import InheritedUsage
from tallymark_store.ledger.state import LedgerState

_INSTANTS_MAX: Final = 3  # that are tried in order, because each refusal pays for them
_HORIZON_NS: Final = 740 * DAY_NS  # nobody waits for more than two years


class RetryTimes:
    """What an account can take of a feature at the next resets, starts and ends of its grants.

    It assumes that the account uses and reserves nothing more. `first_ns` is when the account next gets
    anything. For example, a call for $8 never fits into $5 a month, unless the allowance rolls over.
    Without `with_overage`, only what the grants cover counts.
    """

    def __init__(
        self,
        ledger: LedgerState,
        account: int,
        feature_index: int,
        first_ns: int,
        *,
        with_overage: bool = True,
    ) -> None:
        self._with_overage = with_overage
        self._ledger, self._chain, self._first_ns = ledger, (account, feature_index), first_ns
        self._grants = [*map(ledger.tables.grant, ledger.tables.chain(account, feature_index))]
        self._default = ledger.features[feature_index].default
        self._known: dict[int, tuple[float, list[Balance]]] = {}  # by instant, the results of `_room_at`

    def retry_ns(self, cost: int) -> int:
        """Return an instant before which a cost doesn't fit; TIME_END_NS if waiting can't help."""
        if self._fits_next_default(cost):
            return self._first_ns
        untried, earlier = {self._first_ns, TIME_END_NS}, -math.inf
        for _ in range(_INSTANTS_MAX):
            untried.remove(at_ns := min(untried))
            if at_ns > self._first_ns + _HORIZON_NS:  # such as an expiry in the year 2200
                return TIME_END_NS
            room, grants = self._room_at(at_ns)
            if cost <= room:
                return at_ns
            for one in grants:
                # A further window brings more only after usage, after a partial window, or by rollover.
                resets_ns = one.window.end_ns if room > earlier or one.used or one.beyond else at_ns
                untried.update(ns for ns in (one.starts_ns, one.expires_ns, resets_ns) if ns > at_ns)
            if min(untried) == TIME_END_NS:
                return TIME_END_NS
            earlier = room
        # From here on, only find out whether the cost ever fits. A grant has the most just before its end.
        ends = {
            min(one.expires_ns - 1, self._first_ns + _HORIZON_NS) for one in grants if one.expires_ns > at_ns
        }
        may_fit = len(ends) > _INSTANTS_MAX or any(cost <= self._room_at(ns)[0] for ns in ends)
        return min(untried) if may_fit else TIME_END_NS

    def _fits_next_default(self, cost: int) -> bool:
        """Answer for a free account, which has most refusals, without computing a window."""
        return (
            self._default is not None
            and cost <= (self._default.amount or 0)
            and all(grant["every"] == EVERY_DEFAULT for grant in self._grants)
        )

    def _room_at(self, at_ns: int) -> tuple[float, list[Balance]]:
        """Return what can be taken at an instant, and the balances of the grants."""
        if at_ns not in self._known:
            # Without a replay, a future plan has all its allowance, so a time can only be too early.
            windows = self._ledger.windows(*self._chain, lambda _: InheritedUsage(), lambda *_: 0)
            grants = grant_balances_of(self._grants, windows, at_ns)
            left, _, over, overage_max, *_ = feature_balance_of(grants, at_ns, at_ns, tracks_usage=False)
            if not self._with_overage:
                over = overage_max = 0
            room = math.inf if UNLIMITED in {left, overage_max} else left + max(overage_max - over, 0)
            self._known[at_ns] = room, grants
        return self._known[at_ns]
