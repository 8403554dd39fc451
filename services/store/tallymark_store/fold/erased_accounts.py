"""The set of a partition's erased accounts, as of an offset in its log (ADR 29).

A NAMES record erases an account. The account's events below that record keep their time, value and declared
dimension values, so all totals are preserved. Their ids, other properties and text are removed. As with its
rules, a partition keeps two instances of this set: one at the judge's offset and one at the fold's offset.

A later NAMES record gives the fold's instance the times of a finished erasure, which is then **filed**: the
coordinator deletes its record (ADR 79).
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_protocol.messages import ErasureTimes
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct

Words = npt.NDArray[np.uint64]
Ints = npt.NDArray[np.int64]

ERASED_TEXT: Final = "tallymark.erased"  # the placeholder for an erased value
_HASHED: Final = f"{ERASED_TEXT}#"
_REQUESTED, _FINISHED = range(2)  # the columns of `Erased.times`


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
        times: for each account, when its erasure was requested and finished; zeros unless it is filed.
        end: one past the highest offset, or 0 if no account is erased.
    """

    __slots__ = ("accounts", "end", "offsets", "times")

    def __init__(self, accounts: Words, offsets: Ints, times: Ints) -> None:
        self.accounts = accounts
        self.offsets = offsets
        self.times = times
        self.end = int(offsets.max(initial=-1)) + 1

    @property
    def memory_bytes(self) -> int:
        """The size of the arrays."""
        return self.accounts.nbytes + self.offsets.nbytes + self.times.nbytes

    @property
    def is_filed(self) -> npt.NDArray[np.bool_]:
        """Which of the erasures are filed."""
        return self.times[:, _FINISHED].astype(np.bool_)

    def offset_of(self, account: int) -> int:
        """Return the offset of the record that erased an account; -1 for any other account."""
        return int(self.offsets_of(np.array([account], np.uint64))[0]) if self.end else -1

    def offsets_of(self, accounts: Words) -> Ints:
        """Return the offset of each account's erasure, or -1 for an account that isn't erased."""
        return _looked_up(self.accounts, self.offsets, accounts, -1)

    def covers(self, accounts: Words, offsets: Ints) -> npt.NDArray[np.bool_]:
        """Return which events are erased, given their accounts and offsets."""
        return offsets < self.offsets_of(accounts)

    def plus(self, accounts: Iterable[int], offset: int) -> Erased:
        """Return a new set that also has `accounts`, erased by the record at `offset`.

        An account keeps the offset of its first erasure.
        """
        new, indexes = _new_among(self.accounts, accounts)
        return Erased(
            np.insert(self.accounts, indexes, new),
            np.insert(self.offsets, indexes, offset),
            np.insert(self.times, indexes, 0, axis=0),
        )

    def with_times(self, filed: ErasureTimes) -> Erased:
        """Return a new set in which some erasures have these times. Other accounts are ignored."""
        accounts, times = np.array(filed.account_ids, np.uint64), self.times.copy()
        rows = np.array((filed.requested_ns, filed.finished_ns), np.int64).T
        is_erased = self.offsets_of(accounts) >= 0
        times[self.accounts.searchsorted(accounts[is_erased])] = rows[is_erased]
        return Erased(self.accounts, self.offsets, times)

    def filed(
        self, limit: int, after: tuple[int, int] | None = None, among: Sequence[int] | None = None
    ) -> ErasureTimes:
        """Return the first filed erasures after a requested time and an account, in that order."""
        if among is None:
            rows = np.flatnonzero(self.is_filed)
        else:
            wanted = sorted_distinct(np.array(among, np.uint64))
            rows = self.accounts.searchsorted(wanted[self.offsets_of(wanted) >= 0])
            rows = rows[self.times[rows, _FINISHED] != 0]
        if after is not None:
            requested = self.times[rows, _REQUESTED]
            is_tie = (requested == after[0]) & (self.accounts[rows] > np.uint64(after[1]))
            rows = rows[(requested > after[0]) | is_tie]
        if len(rows) > limit:  # sorting them all would take most of the time
            requested = self.times[rows, _REQUESTED]
            rows = rows[requested <= np.partition(requested, limit)[limit]]
        rows = rows[np.argsort(self.times[rows, _REQUESTED], kind="stable")[:limit]]
        return ErasureTimes(self.accounts[rows].tolist(), *self.times[rows].T.tolist())

    def filed_since(self, time_ns: int) -> dict[int, int]:
        """Return by account when the filed erasures were requested that were finished from a time on."""
        rows = np.flatnonzero(self.times[:, _FINISHED] >= max(time_ns, 1))
        return dict(zip(self.accounts[rows].tolist(), self.times[rows, _REQUESTED].tolist(), strict=True))

    def subset(self, is_kept: npt.NDArray[np.bool_]) -> Erased:
        """Return the erasures that a mask selects."""
        return Erased(self.accounts[is_kept], self.offsets[is_kept], self.times[is_kept])

    def parts(self) -> dict[str, Ints]:
        """Encode the set for a checkpoint. Data of format 14 has no times."""
        parts = {"erased": np.column_stack((self.accounts.view(np.int64), self.offsets))} if self.end else {}
        return parts | ({"erased_times": self.times} if self.times.any() else {})

    @classmethod
    def of_parts(cls, parts: Mapping[str, Any]) -> Erased:
        """Decode the result of `parts`, among other parts. Raises ValueError if an array is malformed."""
        if "erased" not in parts:
            return NOBODY
        rows = np.asarray(parts["erased"], np.int64).reshape(-1, 2)
        accounts, offsets = rows[:, 0].copy().view(np.uint64), rows[:, 1].copy()
        if (accounts[:-1] >= accounts[1:]).any() or (offsets < 0).any():
            raise ValueError("the erased accounts are out of order")
        times = np.asarray(parts.get("erased_times", np.zeros_like(rows)), np.int64).reshape(rows.shape)
        return cls(accounts, offsets, times)


class AmountEnds:
    """By erased account, the instant at which its amounts over time end. Immutable.

    Attributes:
        accounts: sorted.
        ends_ns: parallel to `accounts`.
    """

    __slots__ = ("accounts", "ends_ns")

    def __init__(self, accounts: Words, ends_ns: Ints) -> None:
        self.accounts = accounts
        self.ends_ns = ends_ns

    def __len__(self) -> int:
        return len(self.accounts)

    def __contains__(self, account: int) -> bool:
        return self.of(account) < TIME_END_NS

    @property
    def memory_bytes(self) -> int:
        """The size of the arrays."""
        return self.accounts.nbytes + self.ends_ns.nbytes

    def of(self, account: int) -> int:
        """Return when an account's amounts end; TIME_END_NS if they don't."""
        accounts = self.accounts.data  # a memoryview, which `bisect` searches faster than an array
        index = bisect_left(accounts, account)
        is_found = index < len(accounts) and accounts[index] == account
        return int(self.ends_ns[index]) if is_found else TIME_END_NS

    def of_all(self, accounts: Words) -> Ints:
        """Return `of` for each account."""
        return _looked_up(self.accounts, self.ends_ns, accounts, TIME_END_NS)

    def plus(self, accounts: Iterable[int], end_ns: int) -> AmountEnds:
        """Return new ends that also have `accounts`. An account keeps its first end."""
        new, indexes = _new_among(self.accounts, accounts)
        return AmountEnds(np.insert(self.accounts, indexes, new), np.insert(self.ends_ns, indexes, end_ns))

    def pairs(self) -> list[tuple[int, int]]:
        """Return each account with its end, in the order of the accounts."""
        return list(zip(self.accounts.tolist(), self.ends_ns.tolist(), strict=True))

    @classmethod
    def of_pairs(cls, pairs: Iterable[tuple[int, int]]) -> AmountEnds:
        """Decode the result of `pairs`. Raises ValueError if a number is out of range."""
        try:
            rows = np.array(sorted(pairs), np.uint64).reshape(-1, 2)
        except OverflowError as error:
            raise ValueError("the end of an account's amounts is out of range") from error
        return cls(rows[:, 0].copy(), rows[:, 1].astype(np.int64))


def _looked_up(keys: Words, values: Ints, wanted: Words, otherwise: int) -> Ints:
    """Return the value of each wanted key. `keys` are sorted."""
    if not len(keys):
        return np.full(len(wanted), otherwise, np.int64)
    indexes = np.minimum(keys.searchsorted(wanted), len(keys) - 1)
    return np.where(keys[indexes] == wanted, values[indexes], otherwise)


def _new_among(known: Words, accounts: Iterable[int]) -> tuple[Words, npt.NDArray[np.intp]]:
    """Return the accounts that a sorted array lacks, and where they belong in it."""
    new = sorted_distinct(np.array(list(accounts), np.uint64))
    indexes = known.searchsorted(new)
    is_new = indexes == known.searchsorted(new, side="right")
    return new[is_new], indexes[is_new]


NOBODY: Final = Erased(np.zeros(0, np.uint64), np.zeros(0, np.int64), np.zeros((0, 2), np.int64))
NO_ENDS: Final = AmountEnds(NOBODY.accounts, NOBODY.offsets)
