"""A map from accounts to small MessagePack values, without a Python object for each account.

A dictionary of bytes takes 130 bytes beside each value, and this map 17. The values of a few dozen accounts
lie together in a **block**. Values that are rarely read are compressed block by block.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Callable, Mapping
from itertools import accumulate, chain, pairwise, starmap
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

_RECENT_MAX = 2_048  # accounts that are found through a dictionary, until they are sorted in
_RECENT_BYTES: Final = 100  # of an entry of that dictionary
_BLOCK_ROWS = 48
_BLOCK_BYTES: Final = 56  # of a block, beside its content

_encode: Final = msgspec.msgpack.Encoder().encode


def _head_of_map(count: int) -> bytes:
    if count < 16:
        return bytes([0x80 | count])
    return struct.pack(">BH", 0xDE, count) if count < 2**16 else struct.pack(">BI", 0xDF, count)


class AccountMap:
    """Encoded values by account, in the order in which the accounts were added. Use it on one thread.

    Args:
        compresses: whether to save memory at the price of some microseconds for each read.

    Attributes:
        accounts: in that order. An account's position is its **row**.
    """

    def __init__(self, *, compresses: bool = False) -> None:
        self.accounts = array("Q")
        self._compresses = compresses
        self._lengths = array("I")  # of the values, by row
        self._blocks: list[bytes] = []
        self._stored_bytes = 0  # of all blocks
        # The block that was changed last is kept apart, uncompressed, because the next change is often near.
        self._open_number, self._open_block = -1, bytearray()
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
        blocks = self._stored_bytes + len(self._open_block) + _BLOCK_BYTES * len(self._blocks)
        return blocks + 16 * len(self.accounts) + _RECENT_BYTES * len(self._recent)

    def _row_of(self, account: int) -> int:
        row, rows = self._recent.get(account, -1), self._sorted_rows
        if row < 0 and rows:
            at = bisect_left(rows, account, key=self.accounts.__getitem__)
            if at < len(rows) and self.accounts[rows[at]] == account:
                return rows[at]
        return row

    def _block(self, number: int) -> bytes | bytearray:
        if number == self._open_number:
            return self._open_block
        return zlib.decompress(self._blocks[number]) if self._compresses else self._blocks[number]

    def _range_in_block(self, row: int) -> slice:
        start = sum(self._lengths[row - row % _BLOCK_ROWS : row])
        return slice(start, start + self._lengths[row])

    def _value_at(self, row: int) -> bytes:
        return bytes(self._block(row // _BLOCK_ROWS)[self._range_in_block(row)])

    def get(self, account: int) -> bytes | None:
        """Return an account's value, or None."""
        row = self._row_of(account)
        return None if row < 0 else self._value_at(row)

    def subset(self, is_own: Callable[[npt.NDArray[np.uint64]], npt.NDArray[np.bool_]]) -> AccountMap:
        """Return a map of the accounts that a mask selects, in the same order."""
        found = AccountMap(compresses=self._compresses)
        for row in np.flatnonzero(is_own(np.array(self.accounts, np.uint64))).tolist():
            found.put(self.accounts[row], self._value_at(row))
        return found

    def longest(self, count: int) -> list[int]:
        """Return the accounts with the longest values, the longest first."""
        rows = np.argsort(-np.array(self._lengths, np.int64), kind="stable")[:count]
        return [self.accounts[row] for row in rows.tolist()]

    def put(self, account: int, value: bytes | None) -> None:
        """Set an account's value. None removes the account, which must be the newest."""
        row = self._row_of(account)
        if value is not None:
            self._write(self._add(account) if row < 0 else row, value)
        elif row >= 0:
            self._write(row, b"")
            self._remove_last(row)

    def _write(self, row: int, value: bytes) -> None:
        if row // _BLOCK_ROWS != self._open_number:
            self._open(row // _BLOCK_ROWS)
        self._open_block[self._range_in_block(row)] = value
        self._lengths[row] = len(value)

    def _open(self, number: int) -> None:
        if self._open_number >= 0:
            stored = zlib.compress(self._open_block) if self._compresses else bytes(self._open_block)
            self._blocks[self._open_number] = stored
            self._stored_bytes += len(stored)
        if number == len(self._blocks):
            self._open_block = bytearray()
            self._blocks.append(b"")
        else:
            self._open_block = bytearray(self._block(number))
            self._stored_bytes -= len(self._blocks[number])
        self._open_number, self._blocks[number] = number, b""

    def _add(self, account: int) -> int:
        """Add a row with an empty value, and return its number."""
        self._recent[account] = len(self.accounts)
        self.accounts.append(account)
        self._lengths.append(0)
        if len(self._recent) > _RECENT_MAX:
            accounts, rows = np.array(self.accounts), np.array(self._sorted_rows)
            new = (len(rows) + accounts[len(rows) :].argsort()).astype(rows.dtype)
            merged = np.insert(rows, accounts[rows].searchsorted(accounts[new]), new)
            self._sorted_rows, self._recent = array("I", merged.tobytes()), {}
        return len(self.accounts) - 1

    def _remove_last(self, row: int) -> None:
        assert row == len(self.accounts) - 1, "a rollback removes the newest account first"
        account = self.accounts[row]
        if self._recent.pop(account, None) is None:
            del self._sorted_rows[bisect_left(self._sorted_rows, account, key=self.accounts.__getitem__)]
        del self.accounts[row], self._lengths[row]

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
        changes: dict[int, dict[int, bytes | None]] = {}  # by block, and by position in it
        count = len(self)
        for account, value in former.items():
            if (row := self._row_of(account)) >= 0:
                changes.setdefault(row // _BLOCK_ROWS, {})[row % _BLOCK_ROWS] = value
                count -= value is None
        found = bytearray(_head_of_map(count) if count else b"")
        for number, first in enumerate(range(0, len(self), _BLOCK_ROWS)):
            rows = slice(first, first + _BLOCK_ROWS)
            ranges = starmap(slice, pairwise(accumulate(self._lengths[rows], initial=0)))
            keys = list(map(_encode, self.accounts[rows]))
            values = list(map(bytes(self._block(number)).__getitem__, ranges))
            for position, value in changes.get(number, {}).items():
                keys[position], values[position] = (b"", b"") if value is None else (keys[position], value)
            found += b"".join(chain.from_iterable(zip(keys, values, strict=True)))
        return found
