"""Finds when an account's grants can next cover a cost that they have refused."""

from __future__ import annotations

from typing import Final

from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.balances import feature_balance_of, grant_balances_of
from tallymark_store.ledger.grants.windows import InheritedUsage
from tallymark_store.ledger.state import LedgerState

_INSTANTS_MAX: Final = 24  # that are tried for an account


class RetryTimes:
    """What an account can take of a feature at the next resets, starts and ends of its grants.

    It assumes that the account uses and reserves nothing more. `first_ns` is when the account next gets
    anything. For example, a call for $8 never fits into $5 a month, unless the allowance rolls over.
    """

    def __init__(self, ledger: LedgerState, account: int, feature_index: int, first_ns: int) -> None:
        self._grants = [*map(ledger.tables.grant, ledger.tables.chain(account, feature_index))]
        # Without a replay, a future plan has all its allowance, so a time can only be too early.
        self._windows = ledger.windows(account, feature_index, lambda _: InheritedUsage(), lambda *_: 0)
        self._untried = {first_ns, TIME_END_NS}
        self._rooms: list[tuple[int, float]] = []  # the instants that were tried, with what can be taken

    def retry_ns(self, cost: int) -> int:
        """Return the first instant at which a cost may fit; TIME_END_NS if waiting can't help."""
        for position in range(_INSTANTS_MAX):
            if position == len(self._rooms) and not self._try_next():
                break
            if cost <= self._rooms[position][1]:
                return self._rooms[position][0]
        return min(self._untried)

    def _try_next(self) -> bool:
        if (at_ns := min(self._untried)) == TIME_END_NS:
            return False
        self._untried.remove(at_ns)
        grants = grant_balances_of(self._grants, self._windows, at_ns)
        left, _, over, overage_max, *_ = feature_balance_of(grants, at_ns, at_ns, tracks_usage=False)
        room = float("inf") if UNLIMITED in {left, overage_max} else left + max(overage_max - over, 0)
        has_grown = not self._rooms or room > self._rooms[-1][1]
        for one in grants:
            # A further window brings more only after usage, after a first partial window, or by rollover.
            resets_ns = one.window.end_ns if has_grown or one.used or one.beyond else at_ns
            self._untried.update(ns for ns in (one.starts_ns, one.expires_ns, resets_ns) if ns > at_ns)
        self._rooms.append((at_ns, room))
        return True
