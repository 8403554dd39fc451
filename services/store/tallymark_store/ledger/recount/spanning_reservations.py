"""Works out how much of an account's reservations lies on amounts that have ended, and so holds nothing of the present balance.

A replay settles the reservations in full, as `reserved_usage` will. The result stays valid until the
account's next change of grants or its next recount, because usage of the running interval draws on no ended
amount.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tallymark_core.library import core
from tallymark_store.ledger.recount.replay import Outlasting, outlasting_of
from tallymark_store.ledger.storage.reservations import Held

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger

_KNOWN_MAX: Final = 16_384  # accounts and features
_NONE: Final = Outlasting(0, (), 0)


class OutlastingReservations:
    """Caches the replays of one ledger. No checkpoint has them, and no record's meaning depends on them."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        # By account and place: the last change of grants, the reservations from before it, and their result.
        self._known: dict[tuple[int, int], tuple[int, list[Held], Outlasting]] = {}

    def of(self, account: int, place: int, now_ns: int) -> Outlasting:
        """Return what ended amounts cover of an account's running reservations."""
        ledger = self._ledger
        changed_ns = core.last_change(ledger.tables.native, account, place, now_ns)
        earlier = [
            one
            for one in ledger.reservations.of(account, place).values()
            if 0 < one.made_ns < changed_ns and now_ns < one.expires_ns
        ]
        if not earlier or place not in ledger.versions.beginnings:
            return _NONE
        known = self._known.get((account, place))
        if known is None or known[:2] != (changed_ns, earlier) or known[2].until_ns <= now_ns:
            if len(self._known) >= _KNOWN_MAX:
                del self._known[next(iter(self._known))]
            found = outlasting_of(ledger, account, place, earlier, changed_ns, now_ns)
            known = self._known[account, place] = changed_ns, earlier, found
        return known[2]

    def forget(self, account: int, place: int) -> None:
        """Drop the result of an account whose past has changed."""
        self._known.pop((account, place), None)

    def forget_all(self) -> None:
        """Drop all results."""
        self._known.clear()
