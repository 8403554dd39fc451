"""The set of a partition's erased accounts, as of an offset in its log (ADR 29).

A NAMES record erases an account. The account's events below that record keep their time, value and declared
dimension values, so all totals are preserved. Their ids, other properties and text are removed. As with its
rules, a partition keeps two instances of this set: one at the judge's offset and one at the fold's offset.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any, Final

import numpy as np
import numpy.typing as npt

Words = npt.NDArray[np.uint64]
Ints = npt.NDArray[np.int64]

ERASED_TEXT: Final = "tallymark.erased"  # the placeholder for an erased value
_HASHED: Final = f"{ERASED_TEXT}#"


def erased_string(value: str) -> str:
    """Return the hash that replaces an erased string in a set. An already hashed string is unchanged."""
    if value.startswith(_HASHED):
        return value
    return _HASHED + hashlib.blake2b(value.encode(), digest_size=16).hexdigest()


class Erased:
    """The erased accounts, each with the offset of the record that erased it.

    The set is immutable, so any thread may read it.

    Attributes:
        accounts: sorted.
        offsets: parallel to `accounts`.
        end: one past the highest offset, or 0 if no account is erased.
    """

    __slots__ = ("accounts", "end", "offsets")

    def __init__(self, accounts: Words, offsets: Ints) -> None:
        self.accounts = accounts
        self.offsets = offsets
        self.end = int(offsets.max(initial=-1)) + 1

    def offset_of(self, account: int) -> int:
        """Return the offset of the record that erased an account; -1 for any other account."""
        return int(self.offsets_of(np.array([account], np.uint64))[0]) if self.end else -1

    def offsets_of(self, accounts: Words) -> Ints:
        """Return the offset of each account's erasure, or -1 for an account that isn't erased."""
        if not self.end:
            return np.full(len(accounts), -1, np.int64)
        indexes = np.minimum(self.accounts.searchsorted(accounts), len(self.accounts) - 1)
        return np.where(self.accounts[indexes] == accounts, self.offsets[indexes], -1)

    def covers(self, accounts: Words, offsets: Ints) -> npt.NDArray[np.bool_]:
        """Return which events are erased, given their accounts and offsets."""
        return offsets < self.offsets_of(accounts)

    def plus(self, accounts: Iterable[int], offset: int) -> Erased:
        """Return a new set that also has `accounts`, erased by the record at `offset`.

        An account keeps the offset of its first erasure.
        """
        new = np.setdiff1d(np.array(list(accounts), np.uint64), self.accounts)
        indexes = self.accounts.searchsorted(new)
        return Erased(np.insert(self.accounts, indexes, new), np.insert(self.offsets, indexes, offset))

    def table(self) -> Ints:
        """Encode the set for a checkpoint, as rows of account and offset."""
        return np.column_stack((self.accounts.view(np.int64), self.offsets))

    @classmethod
    def of_table(cls, table: Any) -> Erased:
        """Decode the result of `table`. Raises ValueError if the array is malformed."""
        rows = np.asarray(table, np.int64).reshape(-1, 2)
        accounts, offsets = rows[:, 0].copy().view(np.uint64), rows[:, 1].copy()
        if (accounts[:-1] >= accounts[1:]).any() or (offsets < 0).any():
            raise ValueError("the erased accounts are out of order")
        return cls(accounts, offsets)


NOBODY: Final = Erased(np.zeros(0, np.uint64), np.zeros(0, np.int64))
