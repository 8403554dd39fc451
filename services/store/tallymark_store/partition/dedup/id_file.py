"""The file format for remembered event ids: immutable, sorted by key, and memory-mapped.

Little-endian, in pages of 4 KiB::

    0     8 bytes  magic "TMKIDS01"
    8     i64      first offset that the file covers
    16    i64      end offset, exclusive
    24    u64      entries
    32    u64      words of the filter
    40    u32      CRC-32C of the index
    44    zeros
    4092  u32      CRC-32C of the page up to here
    4096  entries  key lo, key hi, fingerprint, offset; sorted by key lo; the last block is padded with zeros
          index    u64 the first key lo of each block of entries
                   u32 the CRC-32C of each block
                   u64 the filter's words

The index stays in memory while a file is open. Blocks are read in place from the mapping, and each block is
verified before its first use, so a damaged block raises `IdFileError` and never affects a verdict. A file
holds only the newest entry for each key. An id in a file takes 34 bytes of disk and 2.1 bytes of memory.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_runtime.disk import Disk, File, FileMissingError
from tallymark_runtime.disk.mappings import expect_random_reads
from tallymark_runtime.disk.paced import PacedFile
from tallymark_runtime.system import system_calls
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.wal.pages import Pages

ENTRY_DTYPE = np.dtype([("lo", "<u8"), ("hi", "<u8"), ("fingerprint", "<u8"), ("offset", "<i8")])
"""One remembered event id, as checkpoints store it."""

PAGE_BYTES = 4_096
ENTRY_WORDS = 4
BLOCK_ENTRIES = 128
LINE_WORDS = 8  # the words in one cache line of the Bloom filter
BITS_PER_ID = 16
MERGE_BLOCKS = 4_096  # the blocks of entries that one step of a merge reads
_ENTRY_BYTES = ENTRY_DTYPE.itemsize
_MAGIC = b"TMKIDS01"
_HEAD = struct.Struct("<8sqqQQI")
_CRC = struct.Struct("<I")
_COUNT_MAX = 1 << 40
_DIGEST_BLOCKS = 512  # blocks of entries that a digest checks for renewals in one step

U64 = npt.NDArray[np.uint64]
U32 = npt.NDArray[np.uint32]
I64 = npt.NDArray[np.int64]
U8 = npt.NDArray[np.uint8]

assert BLOCK_ENTRIES * _ENTRY_BYTES == PAGE_BYTES


class IdFileError(Exception):
    """A file of event ids is missing or damaged; the message says which and how."""


class IdFile:
    """An open id file. `open_id_file` makes one.

    Attributes:
        start: the first offset that the file covers.
        end: the end of the offsets that it covers, exclusive.
        count: the number of entries.
    """

    def __init__(
        self,
        disk: Disk,
        name: str,
        *,
        start: int,
        end: int,
        count: int,
        entries: U64,
        fences: U64,
        checksums: U32,
        bits: U64,
    ) -> None:
        self._disk = disk
        self.name = name
        self.start = start
        self.end = end
        self.count = count
        self._entries = entries  # memory-mapped, and padded to whole blocks
        self._fences = fences
        self._checksums = checksums
        self._bits = bits
        self._verified: U8 = np.zeros(len(fences), dtype=np.uint8)
        self._has_renewals: bool | None = None  # None until `has_renewals` has scanned the file
        self._native = core.structures["id_file"](
            entries=self._entries,
            count=self.count,
            fences=self._fences,
            blocks=len(self._fences),
            verified=self._verified,
        )

    @property
    def memory_bytes(self) -> int:
        """The memory that the open file uses, excluding its mapped blocks."""
        return self._fences.nbytes + self._checksums.nbytes + self._bits.nbytes + self._verified.nbytes

    @property
    def fences(self) -> U64:
        """The low 64 bits of the first key of each block, for binary search."""
        return self._fences

    def list_pages(self, keys_lo: U64, keys_hi: U64, wants: U8, chosen: I64, pages: Pages) -> bool:
        """Add to `pages` the blocks that `judge` would read. Return whether there are any."""
        blocks = self._candidate_blocks(keys_lo, keys_hi, wants, chosen)
        if len(blocks):
            pages.add(self._entries, blocks * PAGE_BYTES, (blocks + 1) * PAGE_BYTES)
        return len(blocks) > 0

    def _candidate_blocks(self, keys_lo: U64, keys_hi: U64, wants: U8, chosen: I64) -> I64:
        """Put the indexes of wanted keys that pass the Bloom filter in `chosen`. Return their blocks."""
        many = core.pass_id_filter(self._bits, len(self._bits), keys_lo, keys_hi, wants, len(wants), chosen)
        blocks = np.empty(many, dtype=np.int64)
        if many:
            core.locate_ids(self._fences, len(self._fences), keys_lo, chosen, many, blocks)
        return blocks

    def judge(
        self,
        keys_lo: U64,
        keys_hi: U64,
        fingerprints: U64,
        wants: U8,
        floor_offset: int,
        verdict: U8,
        original: I64,
        chosen: I64,
    ) -> None:
        """Find duplicates and conflicts in this file from `floor_offset` on, and clear their `wants`.

        For a conflict, `fingerprints` gets the stored event's fingerprint. `chosen` is scratch space with an
        element per event. The other arguments are those of `DedupIndex.judge`.

        Raises:
            IdFileError: a block is damaged; some of the events may have been judged.
        """
        blocks = self._candidate_blocks(keys_lo, keys_hi, wants, chosen)
        many = len(blocks)
        if not many:
            return
        for block in blocks[self._verified[blocks] == 0].tolist():
            self.verify(block, block + 1)
        unverified = np.empty(1, dtype=np.int64)
        done = 0
        while done < many:
            done = core.judge_ids_in_file(
                self._native,
                blocks,
                keys_lo,
                keys_hi,
                fingerprints,
                wants,
                chosen,
                done,
                many,
                floor_offset,
                verdict,
                original,
                unverified,
            )
            if done < many:  # rare: keys with the same low half continue in the next block
                block = int(unverified[0])
                self.verify(block, block + 1)

    def verify(self, first: int, end: int) -> None:
        """Verify the checksums of the blocks [first, end).

        Raises:
            IdFileError: a block is damaged.
        """
        raw = self._entries.view(np.uint8)
        for block in range(first, end):
            if self._verified[block]:
                continue
            part = raw[block * PAGE_BYTES : (block + 1) * PAGE_BYTES]
            if google_crc32c.value(part) != self._checksums[block]:
                raise IdFileError(f"checkpoint file {self.name}: block {block} of its event ids is damaged")
            self._verified[block] = 1

    def entries(self) -> npt.NDArray[Any]:
        """Return a copy of all entries, verified, as `ENTRY_DTYPE`.

        Raises:
            IdFileError: the file is damaged.
        """
        self.verify(0, len(self._fences))
        out = np.empty(self.count, dtype=ENTRY_DTYPE)
        out.view(np.uint64)[:] = self._entries[: self.count * ENTRY_WORDS]
        return out

    def reader(self) -> File:
        """Open the file for ordinary reads, bypassing the mapping. The caller closes it.

        Raises:
            IdFileError: the file is gone.
        """
        try:
            return self._disk.open(self.name)
        except FileMissingError:
            raise IdFileError(f"checkpoint file {self.name} is missing") from None

    def pieces(self) -> Iterator[U64]:
        """Yield all entries, verified, as arrays of words. Keys with equal low halves stay together.

        Raises IdFileError.
        """
        lows = [0, *sorted_distinct(self._fences[MERGE_BLOCKS::MERGE_BLOCKS]).tolist(), 2**64]
        with contextlib.closing(self.reader()) as reader:
            for low, past in itertools.pairwise(lows):
                yield self.read_key_range(reader, low, past)

    def read_key_range(self, reader: File, low: int, past: int) -> U64:
        """Read and verify the entries whose key's low half is in [low, past). Return them as words.

        Raises:
            IdFileError: a block of these entries is damaged.
        """
        # The mapping isn't used, because it would take a page fault for every page, and hold the GIL while
        # waiting for the disk.
        first = max(int(self._fences.searchsorted(np.uint64(low), side="left")) - 1, 0)
        end = len(self._fences)
        if past <= 2**64 - 1:
            end = max(int(self._fences.searchsorted(np.uint64(past), side="left")), first)
        raw = reader.read(PAGE_BYTES * (1 + first), PAGE_BYTES * (end - first))
        for block in range(first, end):
            part = raw[(block - first) * PAGE_BYTES : (block - first + 1) * PAGE_BYTES]
            if google_crc32c.value(part) != self._checksums[block]:
                raise IdFileError(f"checkpoint file {self.name}: block {block} of its event ids is damaged")
        words = raw.view(np.uint64)
        keys = words[::ENTRY_WORDS][: self.count - first * BLOCK_ENTRIES]
        at = int(keys.searchsorted(np.uint64(low), side="left"))
        to = len(keys)
        if past <= 2**64 - 1:
            to = int(keys.searchsorted(np.uint64(past), side="left"))
        return words[at * ENTRY_WORDS : to * ENTRY_WORDS]

    @property
    def has_renewals(self) -> bool:
        """Whether some entries may be renewals: entries for repeats of an id (see `id_index`).

        Raises:
            IdFileError: the file is damaged.
        """
        if self._has_renewals is None:
            self.verify(0, len(self._fences))
            self._has_renewals = core.has_renewed_ids(self._entries, self.count)
        return self._has_renewals

    def digest(
        self, low: int, past: int, skip_entries: Callable[[U64, U8], None] | None = None
    ) -> tuple[int, int]:
        """Return this file's part of a digest: two sums over the entries with `low <= offset < past`.

        `skip_entries(words, wants)` sets `wants` to 0 for the entries in `words` that don't count.

        Raises:
            IdFileError: the file is damaged.
        """
        self.verify(0, len(self._fences))
        end = self.count * ENTRY_WORDS
        step = end if skip_entries is None else _DIGEST_BLOCKS * BLOCK_ENTRIES * ENTRY_WORDS
        wants: U8 | None = None
        sums: U64 = np.zeros(2, dtype=np.uint64)
        for at in range(0, end, step):
            words = self._entries[at : min(at + step, end)]
            if skip_entries is not None:
                wants = np.ones(len(words) // ENTRY_WORDS, dtype=np.uint8)
                skip_entries(words.copy(), wants)
            core.digest_id_entries(words, wants, len(words) // ENTRY_WORDS, low, past, sums)
        return int(sums[0]), int(sums[1])


def open_id_file(disk: Disk, name: str, start: int, end: int) -> IdFile:
    """Open the file that covers [start, end).

    Raises:
        IdFileError: it is missing, covers other offsets, or its header or index is damaged.
    """
    try:
        file = disk.open(name)
    except FileMissingError:
        raise IdFileError(f"checkpoint file {name} is missing") from None
    try:
        size = file.size()
        mapped = file.map() if size >= PAGE_BYTES else np.zeros(0, dtype=np.uint8)
        head = mapped[:PAGE_BYTES].tobytes()
        if head[: len(_MAGIC)] != _MAGIC:
            raise IdFileError(f"checkpoint file {name} holds no event ids")
        if _CRC.unpack(head[-_CRC.size :])[0] != google_crc32c.value(head[: -_CRC.size]):
            raise IdFileError(f"checkpoint file {name}: its header is damaged")
        _, found_start, found_end, count, words, index_crc = _HEAD.unpack(head[: _HEAD.size])
        if (found_start, found_end) != (start, end):
            raise IdFileError(f"checkpoint file {name} holds the ids of [{found_start}, {found_end})")
        blocks = -(-count // BLOCK_ENTRIES)
        index_at = PAGE_BYTES + blocks * PAGE_BYTES
        index_bytes = 12 * blocks + 8 * words
        if not 0 < count <= _COUNT_MAX or not words or words % LINE_WORDS or size != index_at + index_bytes:
            raise IdFileError(f"checkpoint file {name} has {size} bytes, which is not the expected length")
        raw = file.read(index_at, index_bytes)
        if len(raw) != index_bytes or google_crc32c.value(raw) != index_crc:
            raise IdFileError(f"checkpoint file {name}: its index is damaged")
    finally:
        file.close()
    expect_random_reads(mapped)
    fences = raw[: 8 * blocks].view(np.uint64).copy()
    checksums = raw[8 * blocks : 12 * blocks].view(np.uint32).copy()
    bits = _page_aligned_zeros(words)
    bits.view(np.uint8)[:] = raw[12 * blocks :]
    return IdFile(
        disk,
        name,
        start=start,
        end=end,
        count=count,
        entries=mapped[PAGE_BYTES:index_at].view(np.uint64),
        fences=fences,
        checksums=checksums,
        bits=bits,
    )


class IdWriter:
    """Writes an id file in pieces, from at most `capacity` entries that are sorted by key."""

    def __init__(self, disk: Disk, name: str, *, start: int, end: int, capacity: int) -> None:
        self.count = 0
        self._range = (start, end)
        words = -(-capacity * BITS_PER_ID // (64 * LINE_WORDS)) * LINE_WORDS
        self._bits = _page_aligned_zeros(max(words, LINE_WORDS))
        self._fences: list[U64] = []
        self._checksums: list[int] = []
        self._rest: U64 = np.zeros(0, dtype=np.uint64)  # unwritten entries, less than a block
        self._position = PAGE_BYTES
        self._file: File = disk.create(name)
        self._paced = PacedFile(self._file)

    def add(self, words: U64) -> None:
        """Write the next entries. The caller may change the array afterwards."""
        self.count += len(words) // ENTRY_WORDS
        core.fill_id_filter(self._bits, len(self._bits), words, len(words) // ENTRY_WORDS)
        if len(self._rest):
            words = np.concatenate([self._rest, words])
        block_words = BLOCK_ENTRIES * ENTRY_WORDS
        whole = len(words) // block_words * block_words
        self._rest = words[whole:].copy()
        self._write_blocks(words[:whole])

    def _write_blocks(self, words: U64) -> None:
        block_words = BLOCK_ENTRIES * ENTRY_WORDS
        self._fences.append(words[::block_words].copy())
        raw = words.view(np.uint8)
        self._checksums += [
            google_crc32c.value(raw[at : at + PAGE_BYTES]) for at in range(0, len(raw), PAGE_BYTES)
        ]
        self._write(raw)

    def _write(self, raw: U8) -> None:
        self._paced.write(self._position, raw)
        self._position += len(raw)

    def finish(self) -> None:
        """Write the last entries and the index, and sync the file. The caller syncs the folder."""
        assert self.count > 0, "a file without ids is not written"
        if len(self._rest):
            last = np.zeros(BLOCK_ENTRIES * ENTRY_WORDS, dtype=np.uint64)
            last[: len(self._rest)] = self._rest
            self._write_blocks(last)
        index = np.concatenate(
            [
                *(fences.view(np.uint8) for fences in self._fences),
                np.array(self._checksums, dtype=np.uint32).view(np.uint8),
                self._bits.view(np.uint8),
            ]
        )
        self._write(index)
        start, end = self._range
        head = _HEAD.pack(_MAGIC, start, end, self.count, len(self._bits), google_crc32c.value(index))
        head = head.ljust(PAGE_BYTES - _CRC.size, b"\0")
        self._paced.seal(head + _CRC.pack(google_crc32c.value(head)))

    def close(self) -> None:
        """Close the file. It is invalid unless `finish` was called."""
        self._file.close()


def write_id_file(disk: Disk, name: str, entries: npt.NDArray[Any], start: int, end: int) -> None:
    """Write and sync the id file for the offsets [start, end). `entries` is unsorted, and not empty.

    Raises:
        DiskError: a disk operation has failed.
    """
    rows = np.ascontiguousarray(entries).view(np.uint64).reshape(-1, ENTRY_WORDS)
    order = _sorted_newest_rows(rows)
    writer = IdWriter(disk, name, start=start, end=end, capacity=len(order))
    try:
        piece = MERGE_BLOCKS * BLOCK_ENTRIES
        for at in range(0, len(order), piece):
            writer.add(rows.take(order[at : at + piece], axis=0).reshape(-1))
        writer.finish()
    finally:
        writer.close()


def _sorted_newest_rows(rows: U64) -> I64:
    """Return the row of each key's newest entry, sorted by the keys' low halves."""
    keys = rows[:, 0].copy()
    order = np.argsort(keys)
    keys = keys[order]
    if not (keys[1:] == keys[:-1]).any():
        return order
    order = np.lexsort((rows[:, 3], rows[:, 1], rows[:, 0]))
    keys, rest = rows[order, 0], rows[order, 1]
    is_newest = np.ones(len(order), dtype=np.bool_)
    is_newest[:-1] = (keys[1:] != keys[:-1]) | (rest[1:] != rest[:-1])
    return order[is_newest]


class IdMerge:
    """The merge of several neighbouring files into one, in steps of bounded work and memory.

    Call `step` until it returns False, then `close`. Entries below `floor_offset`, and entries that a later
    entry has renewed, are left out. If `count` is 0 at the end, no entry was left, and the output is no valid
    file.

    Raises (also of `step`):
        DiskError: a disk operation has failed.
        IdFileError: one of the files is damaged.
    """

    def __init__(self, disk: Disk, files: Sequence[IdFile], name: str, floor_offset: int) -> None:
        self._files = files
        self._floor = floor_offset
        # Each step merges the keys between two neighbouring values of `_lows`. That is a bounded number of
        # blocks, however the keys are distributed.
        fences = np.sort(np.concatenate([file.fences for file in files]))
        self._lows = sorted_distinct(fences[::MERGE_BLOCKS])
        self._lows[0] = 0
        self._next = 0
        self._out: U64 = np.zeros(0, dtype=np.uint64)  # reused, as page faults cost more than the merge
        self._readers = [file.reader() for file in files]
        self._writer = IdWriter(
            disk,
            name,
            start=files[0].start,
            end=files[-1].end,
            capacity=sum(file.count for file in files),
        )

    @property
    def count(self) -> int:
        """How many entries were written."""
        return self._writer.count

    def step(self) -> bool:
        """Merge the next entries. Return False once the file is synced; the caller syncs the folder."""
        if self._next == len(self._lows):
            if self.count:
                self._writer.finish()
            return False
        low = int(self._lows[self._next])
        self._next += 1
        past = 2**64 if self._next == len(self._lows) else int(self._lows[self._next])
        parts = [
            file.read_key_range(reader, low, past)
            for file, reader in zip(self._files, self._readers, strict=True)
        ]
        ends = np.cumsum([len(part) for part in parts]) // ENTRY_WORDS
        heads = np.concatenate([[0], ends[:-1]]).astype(np.int64)
        source = np.concatenate(parts)
        if len(self._out) < len(source):
            self._out = np.empty(len(source) + len(source) // 8, dtype=np.uint64)
        count = core.merge_ids(source, heads, ends.astype(np.int64), len(heads), self._floor, self._out)
        self._writer.add(self._out[: count * ENTRY_WORDS])
        return True

    def close(self) -> None:
        """Close the files. No other thread may be in `step`."""
        self._writer.close()
        for reader in self._readers:
            reader.close()


def _page_aligned_zeros(words: int) -> U64:
    """Return page-aligned zeros, so that each line of a filter is one cache line."""
    mapping = mmap.mmap(-1, words * 8)
    system_calls.advise(mapping, system_calls.HUGE_PAGES, 0, len(mapping))
    return np.frombuffer(mapping, dtype=np.uint64)
