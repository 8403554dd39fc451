"""A map from accounts to small MessagePack values, without a Python object for each account.

A dictionary of bytes takes 130 bytes beside each value, and this map about 35. Its entries lie in one buffer,
each as the encoded account and its value, so a checkpoint copies them in a few long pieces.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

_RECENT_MAX = 2_048  # accounts that are found through a dictionary, until they are sorted in
_RECENT_BYTES: Final = 100  # of an entry of that dictionary
_UNUSED_DIVISOR: Final = 4  # the buffer is rebuilt once replaced entries take this part of it,
_UNUSED_BYTES_MIN = 64 * 1024  # and at least this much

_encode: Final = msgspec.msgpack.Encoder().encode


def _head_of_map(count: int) -> bytes:
    if count < 16:
        return bytes([0x80 | count])
    return struct.pack(">BH", 0xDE, count) if count < 2**16 else struct.pack(">BI", 0xDF, count)


class AccountMap:
    """Encoded values by account, in the order in which the accounts were added. Use it on one thread.

    Attributes:
        accounts: in that order. An account's position is its **row**.
    """

    def __init__(self) -> None:
        self.accounts = array("Q")
        self._starts, self._lengths = array("q"), array("I")  # by row: where its entry is in the buffer
        self._buffer = bytearray()
        self._unused_bytes = 0
        self._sorted_rows = array("I")  # by account; all rows but the recent ones, which are the last
        self._recent: dict[int, int] = {}  # rows by account

    def __len__(self) -> int:
        """Return the number of accounts."""
        return len(self.accounts)

    def __contains__(self, account: int) -> bool:
        """Return whether an account has a value."""
        return self._row_of(account) >= 0

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use."""
        return len(self._buffer) + 24 * len(self.accounts) + _RECENT_BYTES * len(self._recent)

    def _row_of(self, account: int) -> int:
        row, rows = self._recent.get(account, -1), self._sorted_rows
        if row < 0 and rows:
            at = bisect_left(rows, account, key=self.accounts.__getitem__)
            if at < len(rows) and self.accounts[rows[at]] == account:
                return rows[at]
        return row

    def _value_at(self, row: int) -> bytes:
        start = self._starts[row]
        return bytes(self._buffer[start + len(_encode(self.accounts[row])) : start + self._lengths[row]])

    def get(self, account: int) -> bytes | None:
        """Return an account's value, or None."""
        row = self._row_of(account)
        return None if row < 0 else self._value_at(row)

    def subset(self, is_own: Callable[[npt.NDArray[np.uint64]], npt.NDArray[np.bool_]]) -> AccountMap:
        """Return a map of the accounts that a mask selects, in the same order."""
        found = AccountMap()
        for row in np.flatnonzero(is_own(np.array(self.accounts, np.uint64))).tolist():
            found.put(self.accounts[row], self._value_at(row))
        return found

    def longest(self, count: int) -> list[int]:
        """Return the accounts with the longest entries, the longest first."""
        rows = np.argsort(-np.array(self._lengths, np.int64), kind="stable")[:count]
        return [self.accounts[row] for row in rows.tolist()]

    def put(self, account: int, value: bytes | None) -> None:
        """Set an account's value. None removes the account, which must be the newest."""
        row = self._row_of(account)
        if row >= 0:
            self._unused_bytes += self._lengths[row]
        if value is None:
            if row >= 0:
                self._remove_last(row)
            return
        start = len(self._buffer)
        self._buffer += _encode(account) + value
        if row >= 0:
            self._starts[row], self._lengths[row] = start, len(self._buffer) - start
        else:
            self._add(account, start)
        if self._unused_bytes > max(len(self._buffer) // _UNUSED_DIVISOR, _UNUSED_BYTES_MIN):
            self._compact()

    def _add(self, account: int, start: int) -> None:
        self._recent[account] = len(self.accounts)
        self.accounts.append(account)
        self._starts.append(start)
        self._lengths.append(len(self._buffer) - start)
        if len(self._recent) > _RECENT_MAX:
            accounts, rows = np.array(self.accounts), np.array(self._sorted_rows)
            new = (len(rows) + accounts[len(rows) :].argsort()).astype(rows.dtype)
            merged = np.insert(rows, accounts[rows].searchsorted(accounts[new]), new)
            self._sorted_rows, self._recent = array("I", merged.tobytes()), {}

    def _remove_last(self, row: int) -> None:
        assert row == len(self.accounts) - 1, "a rollback removes the newest account first"
        account = self.accounts[row]
        if self._recent.pop(account, None) is None:
            del self._sorted_rows[bisect_left(self._sorted_rows, account, key=self.accounts.__getitem__)]
        del self.accounts[row], self._starts[row], self._lengths[row]

    def _compact(self) -> None:
        self._copy_entries(0, len(self), buffer := bytearray())
        lengths = np.array(self._lengths, np.int64)
        self._starts = array("q", (lengths.cumsum() - lengths).tobytes())
        self._buffer, self._unused_bytes = buffer, 0

    def _copy_entries(self, first: int, end: int, target: bytearray) -> None:
        """Append the entries of a range of rows. Adjacent entries are copied in one piece."""
        if first >= end:
            return
        starts = np.array(self._starts[first:end])
        ends = starts + np.array(self._lengths[first:end])
        breaks = np.flatnonzero(starts[1:] != ends[:-1])
        pieces = map(slice, starts[np.append(0, breaks + 1)].tolist(), ends[np.append(breaks, -1)].tolist())
        with memoryview(self._buffer) as entries:
            for piece in pieces:
                target += entries[piece]

    def encode(
        self, former: Mapping[int, bytes | None], keeps: Callable[[int], bool] | None = None
    ) -> bytearray:
        """Return the accounts and values as a MessagePack map, or no bytes if there are none.

        Args:
            former: other values of some accounts. None leaves an account out.
            keeps: filters the accounts.
        """
        if keeps is not None:
            former = {**former, **{one: None for one in self.accounts if not keeps(one)}}
        rows = sorted((row, value) for one, value in former.items() if (row := self._row_of(one)) >= 0)
        count = len(self) - sum(value is None for _, value in rows)
        found, first = bytearray(_head_of_map(count) if count else b""), 0
        for row, value in rows:
            self._copy_entries(first, row, found)
            found += b"" if value is None else _encode(self.accounts[row]) + value
            first = row + 1
        self._copy_entries(first, len(self), found)
        return found
