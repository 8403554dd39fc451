"""Divides the memory that a store has left for new values among its accounts (ADR 63). Pure.

The last tenth of the limit before the store is full is **rationed**: an account adds a value only while all
that it has added is at most a sixteenth of the room that is left. With 170 MB left, one account can add 10
MB, and the next one 9.4 MB.

Accounts that pay have the **reserve** beyond that room, and the same rule divides it (ADR 78).

Counts of caps, combinations, values of sets and reservations aren't rationed, because they come and go. But
once half of the reserve is gone, they are rationed for a **large** account: one that holds a twentieth of the
limit.

Reserved usage is stored in any case. Its memory beyond the ration is the account's **overdraft**,
and an account with a large overdraft gets no further reservations.
"""

from __future__ import annotations

import sys
from typing import Final

from tallymark_store.partition.prepared import Ints
from tallymark_store.partition.rations.account_bytes import AccountBytes, Holdings
from tallymark_store.partition.rations.restrictions import NOTHING, Accounts, Mask, Refused

_RATION_DIVISOR: Final = 16
_OVERDRAFT_BYTES: Final = 64 * 1024  # of one account: some hundred short values
_RESERVATIONS_BYTES_MIN: Final = 128 * 1024  # that a large account may have open: some hundred
_PAYLOADS_PER_COUNT: Final = 256  # the large payloads that may arrive between two counts of the memory


class ValueRoom:
    """A store's room for new values, which all partitions that it leads share.

    Attributes:
        refused: what the store refuses of all accounts.
        holdings: what the largest accounts hold.
        unchecked_bytes: a payload with fewer bytes of properties is too small to matter, and isn't checked.
    """

    def __init__(self) -> None:
        self.refused = NOTHING
        self.holdings = Holdings()
        self.unchecked_bytes = sys.maxsize
        self._free_bytes = 0  # until the store is full
        self._rationed_bytes = 0  # the last part of the room
        self._reserve_left = self._reserve_bytes = 0  # until the reserve is gone, and its size
        self._large_bytes = sys.maxsize  # an account that holds so much is large
        self._added = AccountBytes()  # new values in checked payloads
        self._from_reserve = AccountBytes()  # those of them beyond the usual ration
        self._overdrafts = AccountBytes()

    def update(
        self,
        refused: Refused,
        *,
        free_bytes: int,
        rationed_bytes: int,
        reserve_bytes: int = 0,
        large_bytes: int = sys.maxsize,
    ) -> None:
        """Take over the result of a count of the store's memory. The reserve begins where the room ends."""
        self.refused, self._rationed_bytes = refused, rationed_bytes
        self._free_bytes, self._large_bytes = free_bytes, large_bytes
        self._reserve_left, self._reserve_bytes = free_bytes + reserve_bytes, reserve_bytes
        self.shrink(0)
        if not self.is_rationed:
            self._from_reserve.clear()
        if self._free_bytes > 2 * rationed_bytes:
            self._added.clear()
            self._overdrafts.clear()

    def shrink(self, size: int) -> None:
        """Subtract the bytes by which values have grown since the count."""
        self._free_bytes = 0 if self.refused else self._free_bytes - size
        self._reserve_left = 0 if Refused.PAYERS in self.refused else self._reserve_left - size
        self.unchecked_bytes = (self._free_bytes - self._rationed_bytes) // _PAYLOADS_PER_COUNT

    def fitting(self, accounts: Accounts, sizes: Ints) -> Mask:
        """Return a mask of the new values that their accounts may add, one after the other."""
        return _fitting(self._added, accounts, sizes, self._free_bytes, self._rationed_bytes)

    def fitting_reserve(self, accounts: Accounts, sizes: Ints) -> Mask:
        """Return a mask of the new values that paying accounts may add beyond their usual rations."""
        left = min(self._reserve_left, self._reserve_bytes)
        return _fitting(self._from_reserve, accounts, sizes, left, left)

    def of_large_accounts(self, accounts: Accounts, sizes: Ints) -> Mask:
        """Return a mask of the additions that a large account would make to the reserve's second half."""
        found: Mask = self._reserve_left - sizes.cumsum() < self._reserve_bytes // 2
        if found.any():
            found &= self.holdings.held.after_each(accounts, sizes) >= self._large_bytes
        return found

    @property
    def reservations_bytes_max(self) -> int:
        """The memory that a large account's open reservations of a feature may take."""
        return max(
            min(self._reserve_left, self._reserve_bytes // 2) // _RATION_DIVISOR, _RESERVATIONS_BYTES_MIN
        )

    def charge(self, accounts: Accounts, sizes: Ints, *, is_overdraft: Mask, is_from_reserve: Mask) -> None:
        """Count stored values towards their accounts' rations."""
        self._added.add(accounts, sizes)
        self._from_reserve.add(accounts[is_from_reserve], sizes[is_from_reserve])
        self._overdrafts.add(accounts[is_overdraft], sizes[is_overdraft])

    @property
    def has_charges(self) -> bool:
        """Whether any account has been charged."""
        return bool(self._added)

    @property
    def is_rationed(self) -> bool:
        """Whether only rationed room is left."""
        return self._free_bytes <= self._rationed_bytes

    @property
    def is_exhausted(self) -> bool:
        """Whether values have taken the store so far beyond its limit that it allows no overdraft."""
        return Refused.COMBINATIONS in self.refused

    def overdraft_left(self, account: int) -> int:
        """Return the bytes that an account may still overdraw. Below 0, it gets no reservation."""
        return (0 if self.is_exhausted else _OVERDRAFT_BYTES) - self._overdrafts[account]

    def allows_shares(self, account: int) -> bool:
        """Return whether an account may take locally, where nobody checks the values before it is served."""
        needed = self._added[account] * _RATION_DIVISOR
        return not self.is_exhausted and needed <= max(self._free_bytes, 0)


def _fitting(added: AccountBytes, accounts: Accounts, sizes: Ints, free: int, rationed: int) -> Mask:
    needed = added.after_each(accounts, sizes) * _RATION_DIVISOR
    is_unrationed = free - sizes.cumsum() >= rationed
    may_fit = is_unrationed | (needed <= min(free, rationed))
    fits: Mask = is_unrationed | (may_fit & (needed <= free - (sizes * may_fit).cumsum()))
    return fits
