"""Divides the memory that a store has left for new values among its accounts (ADR 63). Pure.

The last tenth of the limit before the store is full is **rationed**: an account adds a value only while all
that it has added is at most a sixteenth of the room that is left. With 170 MB left, one account can add 10
MB, and the next one 9.4 MB.

Accounts that pay have the **reserve** beyond that room, and the same rule divides it (ADR 78).

Reserved usage is stored in any case. Its memory beyond the ration is the account's **overdraft**,
and an account with a large overdraft gets no further reservations.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

import numpy as np

from tallymark_store.partition.prepared import Ints
from tallymark_store.partition.rations.restrictions import NOTHING, Accounts, Mask, Refused

_RATION_DIVISOR: Final = 16
_OVERDRAFT_BYTES: Final = 64 * 1024  # of one account: some hundred short values
_ACCOUNTS_MAX: Final = 16_384  # in each table; beyond that, the smaller half is forgotten
_PAYLOADS_PER_COUNT: Final = 256  # the large payloads that may arrive between two counts of the memory


class ValueRoom:
    """A store's room for new values, which all partitions that it leads share.

    Attributes:
        refused: what the store refuses of all accounts.
        large_accounts: for these, each new count of a cap and each new combination is a new value.
        unchecked_bytes: a payload with fewer bytes of properties is too small to matter, and isn't checked.
    """

    def __init__(self) -> None:
        self.refused = NOTHING
        self.large_accounts: Sequence[int] = ()
        self.unchecked_bytes = sys.maxsize
        self._free_bytes = 0  # until the store is full
        self._rationed_bytes = 0  # the last part of the room
        self._reserve_left = self._reserve_bytes = 0  # until the reserve is gone, and its size
        self._added: dict[int, int] = {}  # by account, the bytes of new values in checked payloads
        self._overdrafts: dict[int, int] = {}  # by account, in bytes

    def update(
        self, refused: Refused, *, free_bytes: int, rationed_bytes: int, reserve_bytes: int = 0
    ) -> None:
        """Take over the result of a count of the store's memory. The reserve begins where the room ends."""
        self.refused, self._rationed_bytes = refused, rationed_bytes
        self._free_bytes = free_bytes
        self._reserve_left, self._reserve_bytes = free_bytes + reserve_bytes, reserve_bytes
        self.shrink(0)
        if self._free_bytes > 2 * rationed_bytes:
            self._overdrafts.clear()

    def shrink(self, size: int) -> None:
        """Subtract the bytes by which values have grown since the count."""
        self._free_bytes = 0 if self.refused else self._free_bytes - size
        self._reserve_left = 0 if Refused.PAYERS in self.refused else self._reserve_left - size
        self.unchecked_bytes = (self._free_bytes - self._rationed_bytes) // _PAYLOADS_PER_COUNT

    def fitting(self, accounts: Accounts, sizes: Ints) -> Mask:
        """Return a mask of the new values that their accounts may add, one after the other."""
        return self._fitting(accounts, sizes, self._free_bytes, self._rationed_bytes)

    def fitting_reserve(self, accounts: Accounts, sizes: Ints) -> Mask:
        """Return a mask of the new values that paying accounts may add beyond their usual rations."""
        left = min(self._reserve_left, self._reserve_bytes)
        return self._fitting(accounts, sizes, left, left)

    def _fitting(self, accounts: Accounts, sizes: Ints, free: int, rationed: int) -> Mask:
        distinct, numbers = np.unique(accounts, return_inverse=True)
        added = np.array([self._added.get(account, 0) for account in distinct.tolist()], np.int64)
        needed = (added[numbers] + _running_sums(numbers, sizes)) * _RATION_DIVISOR
        is_unrationed = free - sizes.cumsum() >= rationed
        may_fit = is_unrationed | (needed <= min(free, rationed))
        fits: Mask = is_unrationed | (may_fit & (needed <= free - (sizes * may_fit).cumsum()))
        return fits

    def charge(self, accounts: Accounts, sizes: Ints, is_overdraft: Mask) -> None:
        """Count stored values towards their accounts' rations."""
        _add_by_account(self._added, accounts, sizes)
        _add_by_account(self._overdrafts, accounts[is_overdraft], sizes[is_overdraft])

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
        return (0 if self.is_exhausted else _OVERDRAFT_BYTES) - self._overdrafts.get(account, 0)

    def allows_shares(self, account: int) -> bool:
        """Return whether an account may take locally, where nobody checks the values before it is served."""
        needed = self._added.get(account, 0) * _RATION_DIVISOR
        return not self.is_exhausted and needed <= max(self._free_bytes, 0)


def _running_sums(groups: Ints, sizes: Ints) -> Ints:
    """Return each size plus the earlier sizes of its group."""
    order = groups.argsort(kind="stable")
    sums, found = sizes[order].cumsum(), np.empty_like(sizes)
    found[order] = sums - (sums - sizes[order])[groups[order].searchsorted(groups[order])]
    return found


def _add_by_account(table: dict[int, int], accounts: Accounts, sizes: Ints) -> None:
    distinct, numbers = np.unique(accounts, return_inverse=True)
    for account, size in zip(distinct.tolist(), np.bincount(numbers, sizes).tolist(), strict=True):
        table[account] = table.get(account, 0) + int(size)
    if len(table) > _ACCOUNTS_MAX:
        for account in sorted(table, key=table.__getitem__)[: -_ACCOUNTS_MAX // 2]:
            del table[account]
