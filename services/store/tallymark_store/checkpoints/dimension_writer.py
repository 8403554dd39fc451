"""Writes a partition's dimension file anew, in a thread, as a part of its checkpoint (ADR 77).

The new file has the rows of the old file and those in memory, without the texts of erased values.
`fold.files.dimension_files` defines the format.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Generator, Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.spilled_files import write_and_open
from tallymark_store.engine.disk_reserve import NO_RESERVE
from tallymark_store.fold.files.cell_files import salt_of
from tallymark_store.fold.files.dimension_files import (
    COMBINATION_BYTES,
    HEADER,
    HEADER_BYTES,
    LINE_BYTES,
    LINE_ENTRIES,
    VALUE_BYTES,
    Contents,
    DimensionFile,
    home_lines,
)
from tallymark_store.fold.metrics.dimension_tables import DimensionTables, in_batches

Words = npt.NDArray[np.uint64]
Buffer = tuple[int, npt.NDArray[np.uint8]]  # a position in the file, and the bytes that belong there

_ROW_BYTES_MAX: Final = 56  # of a combination or a value, with its part of the index
_SORTED_ENTRIES: Final = 1 << 20  # an index is sorted in parts of about this size,
_PASSES_MAX: Final = 16  # or in this many parts if they are larger. Each part takes a pass over all rows.
_PLACED_ENTRIES: Final = 1 << 16  # entries placed in lines at a time


def write_dimensions(
    disk: Disk,
    partition: int,
    offset: int,
    dimensions: DimensionTables,
    taken: Collection[str] = (),
) -> DimensionFile:
    """Write, sync and open the dimension file of the checkpoint at `offset`.

    Args:
        disk: the partition's folder.
        partition: the partition's number.
        offset: the checkpoint's offset.
        dimensions: what the file gets. They must not change meanwhile: see `DimensionTables.frozen`.
        taken: names that a manifest may still list, although the folder lacks them.

    Raises:
        DiskError: a disk operation failed. The new file is removed.
        FileDamagedError: the old file is damaged. The new file is removed.
    """
    taken = {*taken, *disk.list()}
    names = (checkpoint.dimensions_name(offset, number) for number in itertools.count())
    name, seed = next(name for name in names if name not in taken), dimensions.seed % 2**64
    combos, values, text_bytes = dimensions.unfiled
    added = _ROW_BYTES_MAX * (combos + values) + text_bytes
    NO_RESERVE.check(disk, name, added + (dimensions.file.size if dimensions.file else 0))
    # Replicas choose the same names, but not the same seeds.
    salt = salt_of(partition, f"{name}/{seed}") % 2**64
    counts = Contents(dimensions.combo_count, dimensions.value_count, seed, salt)
    return write_and_open(
        disk, name, partition, _encode(partition, dimensions, counts), DimensionFile, NO_RESERVE
    )


def _encode(partition: int, dimensions: DimensionTables, counts: Contents) -> Iterator[Buffer]:
    """Yield each buffer of the file. The header comes last."""
    for numbers in in_batches(0, counts.combinations):
        first, rows = numbers.item(0), np.empty(len(numbers) * COMBINATION_BYTES, np.uint8)
        core.pack_combinations(dimensions.read_combinations(numbers), first, len(numbers), counts.salt, rows)
        yield HEADER_BYTES + first * COMBINATION_BYTES, rows
    for numbers in in_batches(0, counts.values):
        first, rows = numbers.item(0), np.empty(len(numbers) * VALUE_BYTES, np.uint8)
        values, pool = dimensions.read_values(numbers)
        core.pack_values(values, pool, first, len(numbers), counts.text_bytes, counts.salt, rows)
        yield counts.values_at + first * VALUE_BYTES, rows
        if len(pool):
            yield counts.texts_at + counts.text_bytes, pool
        counts = counts._replace(text_bytes=counts.text_bytes + len(pool))
    entries = _sorted_entries(dimensions, counts.combinations, of_values=False)
    lines = yield from _index(
        entries, home_lines(counts.combinations), counts.combination_index_at, counts.salt
    )
    counts = counts._replace(combination_lines=lines)
    entries = _sorted_entries(dimensions, counts.values, of_values=True)
    lines = yield from _index(entries, home_lines(counts.values), counts.value_index_at, counts.salt)
    header = HEADER.pack(partition, *counts._replace(value_lines=lines))
    yield 0, np.frombuffer(header.ljust(HEADER_BYTES, b"\0"), np.uint8)


def _sorted_entries(dimensions: DimensionTables, count: int, *, of_values: bool) -> Iterator[Words]:
    """Yield the entries of an index in ascending order, in batches."""
    passes = min(count // _SORTED_ENTRIES + 1, _PASSES_MAX)
    for part in range(passes):
        low, high = np.uint64(2**64 * part // passes), np.uint64(2**64 * (part + 1) // passes - 1)
        found = [np.zeros(0, np.uint64)]
        for numbers in in_batches(0, count):
            first, entries = numbers.item(0), np.empty(len(numbers), np.uint64)
            native = dimensions.native
            dimensions.check(core.list_index_entries(native, of_values, first, first + len(numbers), entries))
            found.append(entries[(low <= entries) & (entries <= high)])
        entries = np.concatenate(found)
        found.clear()
        entries.sort()
        for first in range(0, len(entries), _PLACED_ENTRIES):
            yield entries[first : first + _PLACED_ENTRIES]


def _index(batches: Iterator[Words], homes: int, at: int, salt: int) -> Generator[Buffer, None, int]:
    """Yield the lines of an index that begins at the position `at`. Return their number."""
    done = 0  # the lines yielded so far
    free = 0  # the first slot after the last entry, counted through all lines
    lines = np.zeros((1, LINE_BYTES // 8), np.uint64)  # the lines from `done` on

    def sealed(complete: Words) -> Buffer:
        position = at + done * LINE_BYTES
        core.seal_index_lines(complete, len(complete), position, salt)
        return position, complete.reshape(-1).view(np.uint8)

    for entries in batches:
        # An entry's slot is the first of its line, or the one after the previous entry if that is later.
        ranks = np.arange(len(entries))
        wanted = ((entries >> np.uint64(32)) * np.uint64(homes) >> np.uint64(32)).astype(
            np.int64
        ) * LINE_ENTRIES
        slots = np.maximum.accumulate(np.maximum(wanted - ranks, free)) + ranks
        numbers, columns = np.divmod(slots, LINE_ENTRIES)
        lines = _with_empty_lines(lines, numbers.item(-1) + 1 - done)
        lines[numbers - done, columns] = entries
        if len(lines) > 1:
            yield sealed(lines[:-1])
        done, free, lines = numbers.item(-1), slots.item(-1) + 1, lines[-1:].copy()
    lines = _with_empty_lines(lines, homes - done)
    yield sealed(lines)
    return done + len(lines)


def _with_empty_lines(lines: Words, count: int) -> Words:
    return np.pad(lines, ((0, max(count - len(lines), 0)), (0, 0)))
