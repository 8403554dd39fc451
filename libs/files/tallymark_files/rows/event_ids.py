"""Derives event ids from the events' content, for files that have no ids.

An id is a hash of account, metric, time, value, operation and properties, followed by the event's sequence
number among identical events. The same usage therefore counts once however its file is formatted, and the
second of two identical events also counts. Identical events in different files count once, unless a source
name distinguishes the files.

Rows that a filter excludes are numbered, too, so that a row has the same id under any filter. Otherwise two
loads of one file with opposite filters would give two identical events one id, and one of them would be lost.

The counters for a few million distinct events are kept in memory; the rest spill to a temporary file.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from tallymark_core.library import core

Words = npt.NDArray[np.uint64]

KEY_WORDS: Final = 2
ID_BYTES: Final = 20  # a key, and the number in four bytes
_ENTRIES_MIN: Final = 1 << 16
ENTRIES_MAX: Final = 1 << 21  # of 16 bytes each
_FILLED_MAX: Final = 0.85
_FILTER_BYTES: Final = 1 << 26
_BLOCK_ENTRIES: Final = 256
_PARTS: Final = 8
_PART_SHIFT: Final = np.uint64(61)
_HIGH: Final = np.uint64(0xFFFFFFFF00000000)


def text_keys(texts: list[str]) -> Words:
    """Return two words for each text."""
    return cell_keys(pa.array(texts, pa.string()))


def cell_keys(cells: pa.Array) -> Words:
    """Return two words for each cell of a column of texts. A missing cell is an empty text."""
    keys = np.zeros((len(cells), KEY_WORDS), np.uint64)
    if len(cells):
        texts = cells.fill_null("") if cells.null_count else cells
        _, ends, pool = (pa.concat_arrays([texts]) if texts.offset else texts).buffers()
        data = np.frombuffer(pool, np.uint8) if pool is not None and pool.size else np.zeros(1, np.uint8)
        core.digest_texts(data, np.frombuffer(ends, np.int32), len(cells), keys)
    return keys


class KeyNumbers:
    """Counts keys, and gives each its number among its equals, from 1 on."""

    def __init__(self, *, entries_max: int = ENTRIES_MAX) -> None:
        self._entries_max = entries_max
        self._table: Words = np.zeros((min(_ENTRIES_MIN, entries_max), KEY_WORDS), np.uint64)
        self._used = 0
        self._earlier: _Earlier | None = None

    def next(self, keys: Words) -> npt.NDArray[np.uint32]:
        """Return the numbers of the next keys."""
        numbers = np.zeros(len(keys), np.uint32)
        done = 0
        while done < len(keys):
            capacity = int(_FILLED_MAX * len(self._table)) - self._used
            left = keys[done:]
            taken = core.count_key_occurrences(
                left, len(left), self._table, len(self._table), capacity, numbers[done:]
            )
            self._used += int((numbers[done : done + taken] == 1).sum())
            if self._earlier is not None:  # before this part is added to it
                numbers[done : done + taken] += self._earlier.counts(left[:taken])
            done += taken
            if done < len(keys):
                self._grow_or_spill()
        return numbers

    def _grow_or_spill(self) -> None:
        size = len(self._table)
        if size < self._entries_max:
            larger = np.zeros((2 * size, KEY_WORDS), np.uint64)
            core.rehash_key_counts(self._table, size, larger, 2 * size)
            self._table = larger
            return
        if self._earlier is None:
            self._earlier = _Earlier()
        self._earlier.add(self._table)
        self._table[:] = 0
        self._used = 0

    def close(self) -> None:
        """Delete the temporary file."""
        if self._earlier is not None:
            self._earlier.close()
            self._earlier = None


class EventIds:
    """Makes the ids of a file's events, in their order."""

    def __init__(self, *, entries_max: int = ENTRIES_MAX) -> None:
        self._numbers = KeyNumbers(entries_max=entries_max)

    def next(self, words: list[Any]) -> npt.NDArray[np.uint8]:
        """Return the ids of the next events, each a row of bytes; `words` as for `joined`."""
        return self.of_rows(joined(words))

    def of_rows(self, rows: Words) -> npt.NDArray[np.uint8]:
        """Return the ids of the next events, by all words that each of them says."""
        keys: Words = np.empty((len(rows), KEY_WORDS), np.uint64)
        core.digest_rows(rows, len(rows), rows.shape[1], keys)
        return ids_of(keys, self._numbers.next(keys))

    def close(self) -> None:
        """Delete the temporary file."""
        self._numbers.close()


class KeptEvents:
    """Compares the events that a filter keeps with each other, by ids that were made for all rows.

    Attributes:
        shifted: the number of events whose ids would differ in a file without the excluded rows.
    """

    def __init__(self) -> None:
        self._numbers = KeyNumbers()
        self.shifted = 0

    def are_first(self, ids: npt.NDArray[np.uint8]) -> npt.NDArray[np.bool_]:
        """Return which of the next events equal no earlier event that was kept."""
        keys = np.ascontiguousarray(ids[:, :16]).view(np.uint64)
        own = ids_of(keys, self._numbers.next(keys))
        self.shifted += int(np.count_nonzero((own != ids).any(axis=1)))
        return are_first(own)

    def close(self) -> None:
        """Delete the temporary file."""
        self._numbers.close()


def joined(words: list[Any]) -> Words:
    """Return all that events say, in a row for each.

    Args:
        words: the columns, as arrays of 64-bit words, or numbers that all events share.
    """
    count = max(len(column) for column in words if isinstance(column, np.ndarray))
    width = sum(
        column.shape[1] if isinstance(column, np.ndarray) and column.ndim == 2 else 1 for column in words
    )
    rows: Words = np.empty((count, width), np.uint64)
    index = 0
    for column in words:
        if isinstance(column, np.ndarray) and column.ndim == 2:
            rows[:, index : index + column.shape[1]] = column
            index += column.shape[1]
        else:
            rows[:, index] = column.view(np.uint64) if isinstance(column, np.ndarray) else column
            index += 1
    return rows


def ids_of(keys: Words, numbers: npt.NDArray[np.uint32]) -> npt.NDArray[np.uint8]:
    """Return the ids of events with these keys and numbers."""
    ids = np.empty((len(keys), ID_BYTES), np.uint8)
    ids[:, :16] = np.ascontiguousarray(keys).view(np.uint8).reshape(len(keys), 16)
    ids[:, 16:] = numbers.astype("<u4").view(np.uint8).reshape(len(keys), 4)
    return ids


def numbers_of(ids: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint32]:
    """Return the number that each event has among its equals, from 1 on."""
    return np.ascontiguousarray(ids[:, 16:]).view("<u4")[:, 0]


def are_first(ids: npt.NDArray[np.uint8]) -> npt.NDArray[np.bool_]:
    """Return which ids belong to events that equal no earlier one."""
    found: npt.NDArray[np.bool_] = (ids[:, 16:] == (1, 0, 0, 0)).all(axis=1)
    return found


class _Run(NamedTuple):
    """A part of a file with the entries of one table, sorted by their first word."""

    start: int  # its first byte
    end: int  # behind its last one
    firsts: Words  # the first word of each block


class _Earlier:
    """How often earlier keys came: tables that were full, in a temporary file.

    A filter of bits tells for nearly every new key that it isn't there.
    """

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `close`
        self._runs: list[_Run] = []
        self._filter = np.zeros(_FILTER_BYTES, np.uint8)

    def add(self, table: Words) -> None:
        """Add a table."""
        start = self._file.seek(0, os.SEEK_END)
        firsts = []
        rest: Words = np.zeros((0, KEY_WORDS), np.uint64)
        for part in range(_PARTS):  # so that sorting needs little memory
            chosen = table[(table[:, 0] >> _PART_SHIFT == part) & (table[:, 1] != 0)]
            for indexes, bits in self._bits(chosen):
                np.bitwise_or.at(self._filter, indexes, bits)
            chosen = np.concatenate((rest, chosen[np.argsort(chosen[:, 0])]))
            whole = len(chosen) if part == _PARTS - 1 else len(chosen) // _BLOCK_ENTRIES * _BLOCK_ENTRIES
            firsts.append(chosen[:whole:_BLOCK_ENTRIES, 0].copy())
            self._file.write(chosen[:whole].tobytes())
            rest = chosen[whole:]
        self._file.flush()
        self._runs.append(_Run(start, self._file.tell(), np.concatenate(firsts)))

    def counts(self, keys: Words) -> npt.NDArray[np.uint32]:
        """Return how often each key came."""
        found = np.zeros(len(keys), np.uint32)
        is_possible = np.ones(len(keys), np.bool_)
        for indexes, bits in self._bits(keys):
            is_possible &= self._filter[indexes] & bits != 0
        chosen = np.flatnonzero(is_possible)
        descriptor = self._file.fileno()
        for run in self._runs:
            blocks = np.searchsorted(run.firsts, keys[chosen, 0], "right") - 1
            for index, block in zip(chosen.tolist(), blocks.tolist(), strict=True):
                if block < 0:
                    continue
                begin = run.start + 16 * _BLOCK_ENTRIES * block
                data = os.pread(descriptor, min(16 * _BLOCK_ENTRIES, run.end - begin), begin)
                entries = np.frombuffer(data, np.uint64).reshape(-1, KEY_WORDS)
                near = int(np.searchsorted(entries[:, 0], keys[index, 0]))
                if (
                    near < len(entries)
                    and entries[near, 0] == keys[index, 0]
                    and not (entries[near, 1] ^ keys[index, 1]) & _HIGH
                ):
                    found[index] += np.uint32(entries[near, 1] & ~_HIGH)
        return found

    def _bits(self, keys: Words) -> Iterator[tuple[Any, npt.NDArray[np.uint8]]]:
        """Yield the indexes of keys in the filter: three bits for each."""
        for word, shift in ((0, 0), (0, 32), (1, 32)):  # the second word's low half is a count
            bits = keys[:, word] >> np.uint64(shift) & np.uint64(8 * _FILTER_BYTES - 1)
            yield (
                (bits >> np.uint64(3)).astype(np.int64),
                np.uint8(1) << (bits & np.uint64(7)).astype(np.uint8),
            )

    def close(self) -> None:
        """Delete the file."""
        self._file.close()
