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
verified at every lookup, so a damaged block raises `FileDamagedError` and never affects a verdict. A file
holds only the newest entry for each key. An id in a file takes 34 bytes of disk and 2.1 bytes of memory.
"""

from __future__ import annotations

import itertools
import mmap
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_core.library import Structure, core
from tallymark_runtime.disk import Disk, File
from tallymark_runtime.disk.mappings import expect_random_reads
from tallymark_runtime.disk.paced import PacedFile
from tallymark_runtime.system import system_calls
from tallymark_runtime.system.memory import by_memory
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.immutable_files import FileDamagedError, ImmutableFile
from tallymark_store.wal.pages import Pages

ENTRY_DTYPE = np.dtype([("lo", "<u8"), ("hi", "<u8"), ("fingerprint", "<u8"), ("offset", "<i8")])
"""One remembered event id, as checkpoints store it."""

PAGE_BYTES = 4_096
ENTRY_WORDS = 4
BLOCK_ENTRIES = 128
LINE_WORDS = 8  # the words in one cache line of the Bloom filter
BITS_PER_ID = 16
MERGE_BLOCKS = by_memory(256, 4_096)  # the blocks that one step of a merge reads; it holds them three times
_ENTRY_BYTES = ENTRY_DTYPE.itemsize
_MAGIC = b"TMKIDS01"
_HEAD = struct.Struct("<8sqqQQI")
_CRC = struct.Struct("<I")
_COUNT_MAX = 1 << 40
_CHECKED_BLOCKS = 256  # blocks that a verification reads at a time
_DIGEST_BLOCKS = 512  # blocks of entries that a digest checks for renewals in one step

U64 = npt.NDArray[np.uint64]
U32 = npt.NDArray[np.uint32]
I64 = npt.NDArray[np.int64]
U8 = npt.NDArray[np.uint8]

assert BLOCK_ENTRIES * _ENTRY_BYTES == PAGE_BYTES


class _Contents(NamedTuple):
    """The mapped entries of an open file, and its index."""

    entries: U64  # padded to whole blocks
    fences: U64  # the low 64 bits of the first key of each block, for binary search
    checksums: U32
    bits: U64
    verified: U8  # by block: whether the present lookup has verified it
    native: Structure


class IdFile(ImmutableFile):
    """A file of event ids. Until `open` has read its index, every use raises FileDamagedError.

    Attributes:
        start: the first offset that the file covers.
        end: the end of the offsets that it covers, exclusive.
        count: the number of entries.
    """

    HEAD_BYTES = _HEAD.size

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "event ids"

    def _parse_head(self, head: bytes) -> int:
        if len(head) != _HEAD.size or not head.startswith(_MAGIC):
            raise self.damage("its header is corrupt", 0)
        _, start, end, count, words, index_crc = _HEAD.unpack(head)
        if not 0 < count <= _COUNT_MAX or not words or words % LINE_WORDS:
            raise self.damage("its header is corrupt", 0)
        self.start: int = start
        self.end: int = end
        self.count: int = count
        self._blocks: int = -(-count // BLOCK_ENTRIES)
        self._index_at = PAGE_BYTES * (1 + self._blocks)
        self._index_crc: int = index_crc
        self._open: _Contents | None = None
        self._has_renewals: bool | None = None  # None until `has_renewals` has scanned the file
        self.size = int(self._index_at + 12 * self._blocks + 8 * words)
        if self.entry is None:
            self._check_first_page()  # the header has no checksum of its own
        return self.size

    def _check_first_page(self) -> None:
        page = self.read(0, PAGE_BYTES).tobytes()
        if page[-_CRC.size :] != _CRC.pack(google_crc32c.value(page[: -_CRC.size])):
            raise self.damage("its header is corrupt", 0)

    def _read_index(self, file: File) -> U8:
        raw = file.read(self._index_at, self.size - self._index_at)
        if google_crc32c.value(raw) != self._index_crc:
            raise self.damage(position=self._index_at)
        return raw

    def _attach(self, file: File, *, has_head: bool) -> None:  # noqa: ARG002
        raw, mapped, blocks = self._read_index(file), file.map(), self._blocks
        expect_random_reads(mapped)
        entries = mapped[PAGE_BYTES : self._index_at].view(np.uint64)
        fences = raw[: 8 * blocks].view(np.uint64).copy()
        checksums = raw[8 * blocks : 12 * blocks].view(np.uint32).copy()
        bits = _page_aligned_zeros((len(raw) - 12 * blocks) // 8)
        bits.view(np.uint8)[:] = raw[12 * blocks :]
        verified = np.zeros(blocks, dtype=np.uint8)
        native = core.structures["id_file"](
            entries=entries, count=self.count, fences=fences, blocks=blocks, verified=verified
        )
        self._open = _Contents(entries, fences, checksums, bits, verified, native)

    def _check_blocks(self) -> None:
        self._check_first_page()
        with self.reading() as file:
            checksums = self._read_index(file)[8 * self._blocks : 12 * self._blocks].view(np.uint32)
            for first in range(0, self._blocks, _CHECKED_BLOCKS):
                count = min(_CHECKED_BLOCKS, self._blocks - first)
                raw = file.read(PAGE_BYTES * (1 + first), PAGE_BYTES * count)
                self._verify(raw, first, range(first, first + count), checksums)

    def _verify(self, raw: U8, first: int, blocks: Iterable[int], checksums: U32) -> None:
        """Verify blocks in `raw`, which begins with the block `first`."""
        for block in blocks:
            at = (block - first) * PAGE_BYTES
            if google_crc32c.value(raw[at : at + PAGE_BYTES]) != checksums[block]:
                raise self.damage(position=PAGE_BYTES * (1 + block))

    def _verify_mapped(self, blocks: Iterable[int] | None = None) -> _Contents:
        """Verify these blocks of the mapping, or all."""
        own = self._contents
        blocks = range(self._blocks) if blocks is None else blocks
        self._verify(own.entries.view(np.uint8), 0, blocks, own.checksums)
        return own

    @property
    def _contents(self) -> _Contents:
        if self._open is None:
            raise self.damage("it is missing, cut or another file")
        return self._open

    @property
    def memory_bytes(self) -> int:
        """The memory that the open file uses, excluding its mapped blocks."""
        own = self._open
        return 0 if own is None else sum(part.nbytes for part in own[1:-1])

    @property
    def fences(self) -> U64:
        """The low 64 bits of the first key of each block, for binary search."""
        return self._contents.fences

    def close(self) -> None:
        """Stop reading the file."""
        self._open = None

    def list_pages(self, keys_lo: U64, keys_hi: U64, wants: U8, chosen: I64, pages: Pages) -> bool:
        """Add to `pages` the blocks that `judge` would read. Return whether `judge` is needed."""
        if self._open is None:
            return True
        blocks = _candidate_blocks(self._open, keys_lo, keys_hi, wants, chosen)
        if len(blocks):
            pages.add(self._open.entries, blocks * PAGE_BYTES, (blocks + 1) * PAGE_BYTES)
        return len(blocks) > 0

    def unreadable_keys(self, keys_lo: U64, keys_hi: U64, wants: U8) -> I64:
        """Return the indexes of the wanted keys that can't be looked up, because they need damaged bytes."""
        if self._open is None:
            return np.flatnonzero(wants)
        chosen = np.empty(len(wants), dtype=np.int64)
        blocks = _candidate_blocks(self._open, keys_lo, keys_hi, wants, chosen)
        damaged = []
        for block in sorted_distinct(blocks).tolist():
            try:
                self._verify_mapped([block])
            except FileDamagedError:
                damaged.append(block)
        return chosen[: len(blocks)][np.isin(blocks, damaged)]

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
            FileDamagedError: a block is damaged; some of the events may have been judged.
        """
        if not wants.any():
            return
        own = self._contents
        blocks = _candidate_blocks(own, keys_lo, keys_hi, wants, chosen)
        many, done = len(blocks), 0
        needed = sorted_distinct(blocks).tolist() if many else []
        verified, unverified = list[int](), np.empty(1, dtype=np.int64)
        try:
            while done < many:
                self._verify_mapped(needed)
                verified += needed
                own.verified[needed] = 1
                done = core.judge_ids_in_file(
                    own.native, blocks, keys_lo, keys_hi, fingerprints, wants, chosen, done, many,
                    floor_offset, verdict, original, unverified,
                )  # fmt: skip
                needed = unverified.tolist()  # rare: keys with the same low half continue in the next block
        finally:
            own.verified[verified] = 0  # the file may change under the mapping

    def entries(self) -> npt.NDArray[Any]:
        """Return a copy of all entries, verified, as `ENTRY_DTYPE`."""
        out = np.empty(self.count, dtype=ENTRY_DTYPE)
        out.view(np.uint64)[:] = self._verify_mapped().entries[: self.count * ENTRY_WORDS]
        return out

    def pieces(self) -> Iterator[U64]:
        """Yield all entries, verified, as arrays of words. Keys with equal low halves stay together."""
        lows = [0, *sorted_distinct(self.fences[MERGE_BLOCKS::MERGE_BLOCKS]).tolist(), 2**64]
        for low, past in itertools.pairwise(lows):
            yield self.read_key_range(low, past)

    def read_key_range(self, low: int, past: int) -> U64:
        """Read and verify the entries whose key's low half is in [low, past). Return them as words."""
        # The mapping isn't used, because it would take a page fault for every page, and hold the GIL while
        # waiting for the disk.
        own = self._contents
        first = max(int(own.fences.searchsorted(np.uint64(low), side="left")) - 1, 0)
        end = self._blocks
        if past <= 2**64 - 1:
            end = max(int(own.fences.searchsorted(np.uint64(past), side="left")), first)
        with self.reading() as file:
            raw = file.read(PAGE_BYTES * (1 + first), PAGE_BYTES * (end - first))
        self._verify(raw, first, range(first, end), own.checksums)
        words = raw.view(np.uint64)
        keys = words[::ENTRY_WORDS][: self.count - first * BLOCK_ENTRIES]
        at = int(keys.searchsorted(np.uint64(low), side="left"))
        to = len(keys)
        if past <= 2**64 - 1:
            to = int(keys.searchsorted(np.uint64(past), side="left"))
        return words[at * ENTRY_WORDS : to * ENTRY_WORDS]

    @property
    def has_renewals(self) -> bool:
        """Whether some entries may be renewals: entries for repeats of an id (see `id_index`)."""
        if self._has_renewals is None:
            self._has_renewals = core.has_renewed_ids(self._verify_mapped().entries, self.count)
        return self._has_renewals

    def digest(
        self, low: int, past: int, skip_entries: Callable[[U64, U8], None] | None = None
    ) -> tuple[int, int]:
        """Return this file's part of a digest: two sums over the entries with `low <= offset < past`.

        `skip_entries(words, wants)` sets `wants` to 0 for the entries in `words` that don't count.
        """
        entries = self._verify_mapped().entries
        end = self.count * ENTRY_WORDS
        step = end if skip_entries is None else _DIGEST_BLOCKS * BLOCK_ENTRIES * ENTRY_WORDS
        wants: U8 | None = None
        sums: U64 = np.zeros(2, dtype=np.uint64)
        for at in range(0, end, step):
            words = entries[at : min(at + step, end)]
            if skip_entries is not None:
                wants = np.ones(len(words) // ENTRY_WORDS, dtype=np.uint8)
                skip_entries(words.copy(), wants)
            core.digest_id_entries(words, wants, len(words) // ENTRY_WORDS, low, past, sums)
        return int(sums[0]), int(sums[1])


def _candidate_blocks(own: _Contents, keys_lo: U64, keys_hi: U64, wants: U8, chosen: I64) -> I64:
    """Put the indexes of wanted keys that pass the Bloom filter in `chosen`. Return their blocks."""
    many = core.pass_id_filter(own.bits, len(own.bits), keys_lo, keys_hi, wants, len(wants), chosen)
    blocks = np.empty(many, dtype=np.int64)
    if many:
        core.locate_ids(own.fences, len(own.fences), keys_lo, chosen, many, blocks)
    return blocks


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
        FileDamagedError: one of the files is damaged.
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
        parts = [file.read_key_range(low, past) for file in self._files]
        ends = np.cumsum([len(part) for part in parts]) // ENTRY_WORDS
        heads = np.concatenate([[0], ends[:-1]]).astype(np.int64)
        source = np.concatenate(parts)
        if len(self._out) < len(source):
            self._out = np.empty(len(source) + len(source) // 8, dtype=np.uint64)
        count = core.merge_ids(source, heads, ends.astype(np.int64), len(heads), self._floor, self._out)
        self._writer.add(self._out[: count * ENTRY_WORDS])
        return True

    def close(self) -> None:
        """Close the output. No other thread may be in `step`."""
        self._writer.close()


def _page_aligned_zeros(words: int) -> U64:
    """Return page-aligned zeros, so that each line of a filter is one cache line."""
    mapping = mmap.mmap(-1, words * 8)
    system_calls.advise(mapping, system_calls.HUGE_PAGES, 0, len(mapping))
    return np.frombuffer(mapping, dtype=np.uint64)
