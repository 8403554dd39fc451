"""The index of a partition's remembered event ids, and the window during which they are remembered.

The index is a set of entries (128-bit key, payload fingerprint, offset), sharded by hash. Each shard is an
open-addressing table with linear probing in a `ShardArena`. `DedupIndex` knows nothing of records or time: it
sees the window as an offset.

Offsets alone decide which entries count, regardless of any old entries left in the table, so replicas agree
even if their tables grew differently:

- an entry is **live** for a judgement if its offset is at or above the judgement's floor;
- an entry is **spent** if its offset is below `keep_offset`. Only `sweep` raises `keep_offset`, to the floor
  of a committed record, which is final. Only spent entries are overwritten or dropped.

Between the two offsets are entries that an uncommitted record pushed out of the window. They are kept,
alongside any newer entry with the same key: if that record is truncated, the floor moves back and they are
live again.

**Renewals.** A repeated id is remembered under its own offset (`renew`), which keeps the id for another full
window. A renewal is an entry with the fingerprint of the stored event, plus an **origin** that holds that
event's offset. Several entries with one key may therefore be live at once, and they all agree. Only the
newest entry determines how long the id is remembered. Once a checkpoint covers the newest entry, the older
entries are removed by a sweep, or when files are written and merged. Digests ignore them.

**The window** of remembered ids begins at the first record of a **step** of append time, which is 1/`STEPS`
of the window's length. An id is therefore remembered for the whole window and up to one step longer.
`WindowTimes` finds the window's first offset as a pure function of the log. For records that the log has
dropped, it keeps the first offset of each step.

Entries below `spilled_end` are looked up in files (`id_file`), which hold every entry in [keep_offset,
spilled_end). Such entries count as spent if they are still in the table. No result depends on where an entry
is stored.
"""

import itertools
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from tallymark_core.library import Structure, core
from tallymark_store.partition.dedup.id_file import ENTRY_DTYPE, IdFile
from tallymark_store.partition.dedup.shard_arena import ShardArena, TableFullError
from tallymark_store.wal import PartitionIndex
from tallymark_store.wal.pages import PageCheck, Pages

LOOK_UP_AND_REMEMBER = 1
"""A value of `wants` in `DedupIndex.judge`: the event will be stored unless its id is known."""
LOOK_UP_ONLY = 2
"""A value of `wants` in `DedupIndex.judge`: the event won't be stored, so its id isn't remembered."""

DUPLICATE = 1
"""Verdict of `DedupIndex.judge`: the id is remembered, and the event has the same content."""
CONFLICT = 2
"""Verdict of `DedupIndex.judge`: the id is remembered, but the event has other content."""

SHARD_COUNT = 64
IDS_PER_ITERATION = 64  # the most ids that one loop iteration reads from several small shards
STEPS = 4096  # the number of steps into which the window is divided
_SLOT_WORDS = 4
_STAMP_BIAS = 2  # a table slot stores its event's offset plus this bias; the sum is called its stamp
# A renewal's origin entry (see above) has the renewal's key, with this bit of the high half flipped.
_ORIGIN = np.uint64(1 << 63)

_LOAD_MAX = 0.82
_GROWTH = 1.25
# A small shard doubles, by at most so many entries: each rebuild takes its payload off the judge's fast path.
_SMALL_GROWTH_MAX = 128
_REFILL_MAX = 0.92
_SLOTS_MAX = 2**31  # 64 GiB of address space; it costs nothing until it is used
_SWEEP_SPENT_MIN = 16  # a sweep rebuilds a shard if one in this many of its entries can be dropped
_PAUSED_ENTRIES_MIN = 16_384  # with fewer entries per shard, `pause_s` returns 0
_PAUSE_S_PER_ENTRY = 60e-9  # about twice the time that reading an entry takes
_NEVER = 2**64 - 1  # greater than every stored offset plus `_STAMP_BIAS`
_OFFSET_WORD = 3  # the index of the word that holds the offset, in a table slot and in `ENTRY_DTYPE`

U64 = npt.NDArray[np.uint64]
I64 = npt.NDArray[np.int64]
U8 = npt.NDArray[np.uint8]


class DedupIndex:
    """The event ids that a partition remembers. From 100,000 ids on, each takes at most 48 bytes.

    Attributes:
        native: the table, for functions of the core.
        spilled_end: entries below this offset are in `files` only; exclusive. It only rises.
        has_renewals: whether the table may have renewals.

    `salt` (any 64 bits, random in production) seeds the hash of keys, so that nobody can choose event ids
    that collide. No result depends on it. `slots_max` bounds the reserved address range.
    """

    def __init__(self, *, salt: int = 0, slots_max: int = _SLOTS_MAX) -> None:
        self._arena = ShardArena(
            shards=SHARD_COUNT,
            slot_words=_SLOT_WORDS,
            load_max=_LOAD_MAX,
            growth=_GROWTH,
            refill_max=_REFILL_MAX,
            slots_max=slots_max,
            salt=salt,
        )
        self.native: Structure = self._arena.native
        self._keep_offset = 0
        self.spilled_end = 0
        self._files: tuple[IdFile, ...] = ()  # sorted by offset
        self._scratch: U64 = np.empty(0, dtype=np.uint64)  # see `_scratch_buffer`
        self._sweep_next = 0  # the shard that the next sweep begins with
        self.has_renewals = False
        # For each shard: the renewals below this offset have had the entries that they replace dropped.
        self._dropped_end: I64 = np.zeros(SHARD_COUNT, dtype=np.int64)

    @property
    def keep_offset(self) -> int:
        """Entries below this offset have expired for good, and may be dropped. It never decreases."""
        return self._keep_offset

    @property
    def files(self) -> tuple[IdFile, ...]:
        """The files in which entries are looked up, sorted by offset."""
        return self._files

    @property
    def table_low(self) -> int:
        """The lowest offset that counts in the table: entries below it have expired or are in files."""
        return max(self._keep_offset, self.spilled_end)

    def shards_per_iteration(self) -> int:
        """Return how many shards to read in one loop iteration: one, unless the shards are nearly empty."""
        return min(max(SHARD_COUNT * IDS_PER_ITERATION // max(len(self), 1), 1), SHARD_COUNT)

    def pause_s(self) -> float:
        """Return how long to sleep between two shards of a sweep or a checkpoint.

        A request needs several loop iterations. Without the sleep, it would wait for a large shard in each.
        """
        entries = len(self) // SHARD_COUNT
        return entries * _PAUSE_S_PER_ENTRY if entries >= _PAUSED_ENTRIES_MIN else 0.0

    def spill(self, end: int, files: Sequence[IdFile]) -> None:
        """From now on, look up the entries below the offset `end` in `files`. `sweep` frees their memory.

        The files hold every entry of [keep_offset, end), all of them committed; they may hold entries from
        `end` on as well. To exchange files for others with the same entries, call it with the present end.
        """
        assert end >= self.spilled_end, "entries never come back from files into the table"
        assert all(a.end <= b.start for a, b in itertools.pairwise(files)), "each id is in one file"
        self._files = tuple(files)
        self.spilled_end = end

    def judge(
        self,
        keys_lo: U64,
        keys_hi: U64,
        fingerprints: U64,
        wants: U8,
        base_offset: int,
        floor_offset: int,
        verdict: U8,
        original: I64,
        check: PageCheck | None = None,
    ) -> U64:
        """Look up and remember the ids of one batch, in order; event i has offset `base_offset + i`.

        `wants[i]` is 0 to skip the event, `LOOK_UP_AND_REMEMBER`, or `LOOK_UP_ONLY` for an event that will be
        rejected unless it repeats an earlier event. If the key has a live entry (its offset is at least
        `floor_offset`), even from this same batch, `verdict[i]` becomes `DUPLICATE` or `CONFLICT`, and
        `original[i]` the stored event's offset. Otherwise both are unchanged, and the id is remembered if
        `wants[i]` says so.

        Returns the fingerprints for `renew`: the given fingerprints, but the stored event's for each
        conflict.

        `base_offset` is the log end. The floor must not be below `keep_offset`. To undo the call, use
        `truncate(base_offset)`.

        Raises:
            TableFullError: the reserved range is exhausted; nothing of the batch is remembered, but
                `verdict` and `original` may have been written.
            FileDamagedError: a file is damaged; the same holds for the batch.
            WouldWaitError: raised by `check`, which is called with the file blocks before they are read.
                Nothing has changed.
        """
        assert floor_offset >= self._keep_offset, "a floor below what has been swept"
        assert base_offset >= floor_offset
        n = len(wants)
        keys_lo, keys_hi, fingerprints = _contiguous(keys_lo), _contiguous(keys_hi), fingerprints.copy()
        wants = _contiguous(wants)
        assert len(keys_lo) == len(keys_hi) == len(fingerprints) == n
        assert len(verdict) == len(original) == n
        table_low = self.table_low
        if floor_offset < self.spilled_end and n:
            # All live entries of a key agree, so an id that is found in a file needs no lookup in the table.
            wants = wants.copy()
            chosen = np.empty(n, dtype=np.int64)
            files = [file for file in self._files if file.end > floor_offset]
            if check is not None:
                pages = Pages()
                files = [file for file in files if file.list_pages(keys_lo, keys_hi, wants, chosen, pages)]
                check(pages)
            for file in files:
                file.judge(keys_lo, keys_hi, fingerprints, wants, floor_offset, verdict, original, chosen)
        arena = self._arena
        done = 0
        while True:
            done = core.judge_ids(
                arena.native,
                keys_lo,
                keys_hi,
                fingerprints,
                wants,
                done,
                n,
                base_offset,
                max(floor_offset, table_low),
                table_low,
                verdict,
                original,
            )
            if done == n:
                return fingerprints
            try:
                shard = self._shard_of_key(int(keys_lo[done]))
                self._rebuild_shard(shard, min(int(self._arena.used[shard]), _SMALL_GROWTH_MAX) or 1)
            except TableFullError:
                self.truncate(base_offset)
                raise

    def apply(self, keys_lo: U64, keys_hi: U64, fingerprints: U64, offsets: I64) -> None:
        """Remember the ids of logged events, whose verdicts are known.

        Pass only accepted events that have an id, in any order. Entries that the index already has are
        ignored.

        Raises:
            TableFullError: the reserved range is exhausted; the entries before are remembered.
        """
        n = len(offsets)
        keys_lo, keys_hi, fingerprints = _contiguous(keys_lo), _contiguous(keys_hi), _contiguous(fingerprints)
        offsets = _contiguous(offsets)
        assert len(keys_lo) == len(keys_hi) == len(fingerprints) == n
        arena = self._arena
        done = 0
        while True:
            done = core.insert_ids(
                arena.native, keys_lo, keys_hi, fingerprints, offsets, done, n, self.table_low
            )
            if done == n:
                return
            self._rebuild_shard(self._shard_of_key(int(keys_lo[done])))

    def renew(self, keys_lo: U64, keys_hi: U64, fingerprints: U64, offsets: I64, originals: I64) -> None:
        """Remember repeated ids again, as if their events had been stored at the repeats' `offsets`.

        `fingerprints` are those of the stored events, whose offsets are `originals`. Renewals that the index
        already has are ignored.

        Raises:
            TableFullError: the reserved range is exhausted; some may be remembered.
        """
        self.has_renewals = True
        self.apply(
            np.concatenate([keys_lo, keys_lo]),
            np.concatenate([keys_hi, keys_hi ^ _ORIGIN]),
            np.concatenate([fingerprints, originals.astype(np.uint64)]),
            np.concatenate([offsets, offsets]),
        )

    def renew_record(
        self, keys_lo: U64, keys_hi: U64, fingerprints: U64, offsets: I64, originals: I64
    ) -> None:
        """Like `renew`, for the repeats in one record, with only one renewal for each id.

        Windows, truncations and checkpoints never divide a record, so an id's last repeat is enough. All
        entries of an id lie in one probe sequence, and many of them would take quadratic time.
        """
        if np.diff(np.sort(keys_lo)).all():
            self.renew(keys_lo, keys_hi, fingerprints, offsets, originals)
            return
        order = np.lexsort((offsets, keys_hi, keys_lo))
        last = order[np.append((np.diff(keys_lo[order]) | np.diff(keys_hi[order])) != 0, True)]
        self.renew(keys_lo[last], keys_hi[last], fingerprints[last], offsets[last], originals[last])

    def reserve(self, n: int) -> None:
        """Grow the table for about `n` more ids before a bulk load. `judge` and `apply` grow it as needed."""
        spare = n // SHARD_COUNT
        for shard in np.flatnonzero(self._arena.used + spare > self._arena.limit).tolist():
            self._rebuild_shard(shard, spare=spare)

    def truncate(self, log_end: int) -> int:
        """Forget the entries with `offset >= log_end`; return how many. Reads the whole table."""
        assert log_end >= self.spilled_end, "entries in files are committed"
        arena = self._arena
        lowest = _biased_offset(max(log_end, 0))
        return sum(core.truncate_ids(arena.native, shard, lowest) for shard in arena.nonempty_shards())

    def sweep(self, floor_offset: int, max_shards: int, settled_end: int = 0) -> int:
        """Drop the expired and spilled entries of the next `max_shards` shards. Return their number.

        `floor_offset` becomes the new `keep_offset` if it is higher. It must be the floor of a *committed*
        record, because dropped entries can't come back when an uncommitted record is truncated. An entry is
        also dropped if a renewal below `settled_end` replaces it. A checkpoint must cover the log below
        `settled_end`.
        """
        self._keep_offset = max(self._keep_offset, floor_offset)
        arena = self._arena
        dropped = 0
        for _ in range(min(max_shards, SHARD_COUNT)):
            shard = self._sweep_next
            self._sweep_next = (shard + 1) % SHARD_COUNT
            used = int(arena.used[shard])
            if used == 0:
                continue
            if self.has_renewals and settled_end > self._dropped_end[shard]:
                core.drop_renewed_ids(
                    arena.native,
                    shard,
                    _biased_offset(int(self._dropped_end[shard])),
                    _biased_offset(settled_end),
                )
                self._dropped_end[shard] = settled_end
            kept = self._count_entries(shard, self.table_low, None)
            if (used - kept) * _SWEEP_SPENT_MIN >= max(used, 1):
                self._rebuild_shard(shard)
                dropped += used - kept
        return dropped

    def entries(self, shard: int, min_offset: int, max_offset: int, *, shards: int = 1) -> npt.NDArray[Any]:
        """Return the entries in [min_offset, max_offset) of `shards` shards from `shard` on, unsorted.

        Entries never change, so reading shard by shard while ingest goes on yields exactly the entries as of
        `max_offset`, as long as `keep_offset` does not pass `min_offset` meanwhile. Spilled entries are not
        returned.
        """
        assert min_offset >= self.spilled_end, "these entries are in files"
        arena = self._arena
        low, past = _biased_offset(max(min_offset, self._keep_offset)), _biased_offset(max(max_offset, 0))
        filled = arena.nonempty_shards(shard, shard + shards) if low < past else {}
        buffer, end = self._scratch_buffer(sum(filled.values())), 0
        for number in filled:
            end += _SLOT_WORDS * core.collect_ids(arena.native, number, low, past, buffer[end:])
        words = buffer[:end].copy()
        words[_OFFSET_WORD::_SLOT_WORDS] -= np.uint64(_STAMP_BIAS)
        return words.view(ENTRY_DTYPE)

    def load(self, entries: npt.NDArray[Any]) -> None:
        """Add entries that the method `entries` has returned, on any replica and for any shard.

        The array comes from a checkpoint whose checksum the caller has verified.
        """
        # A file's entries are sorted by the low half of their key, which a renewal and its origin have in
        # common. Strictly ascending low halves therefore mean that there is no renewal.
        if not (entries["lo"][1:] > entries["lo"][:-1]).all():
            self.has_renewals = True
            self._dropped_end[:] = 0
        self.reserve(len(entries))
        self.apply(entries["lo"], entries["hi"], entries["fingerprint"], entries["offset"])

    def digest(self, floor_offset: int, end_offset: int) -> int:
        """Return a 128-bit digest of the entries in [floor_offset, end_offset), in the table and in files.

        Only the newest entry of each key counts. The end must not be below a `settled_end` that `sweep` was
        given.

        Raises:
            FileDamagedError: a file is damaged.
        """
        arena = self._arena
        low = _biased_offset(max(floor_offset, self.table_low))
        past = _biased_offset(max(end_offset, 0))
        a = b = 0
        has_renewals = self.has_renewals or any(file.has_renewals for file in self._files)
        for number, file in enumerate(self._files):
            skip_entries = (
                partial(self._skip_renewed_entries, self._files[number + 1 :], past) if has_renewals else None
            )
            sums = file.digest(
                max(floor_offset, self._keep_offset), min(end_offset, self.spilled_end), skip_entries
            )
            a += sums[0]
            b += sums[1]
        in_table: U64 = np.zeros(2, dtype=np.uint64)
        for shard in arena.nonempty_shards():
            core.digest_ids(arena.native, shard, low, past, self.has_renewals, in_table)
        a += int(in_table[0])
        b += int(in_table[1])
        return (a % 2**64) << 64 | b % 2**64

    def _skip_renewed_entries(self, later: Sequence[IdFile], past: int, words: U64, wants: U8) -> None:
        """Clear `wants` for entries that are renewed in a `later` file, or in the table below `past`."""
        n = len(wants)
        lo, hi, fingerprints = (words[word::_SLOT_WORDS].copy() for word in range(3))
        verdict, original, chosen = np.zeros(n, np.uint8), np.zeros(n, np.int64), np.zeros(n, np.int64)
        for file in later:
            file.judge(lo, hi, fingerprints, wants, 0, verdict, original, chosen)
        arena, low = self._arena, _biased_offset(self.table_low)
        if past > low:
            core.skip_renewed_ids(arena.native, words, wants, n, low, past)

    @property
    def memory_bytes(self) -> int:
        """The memory in use, rounded up to whole pages, excluding mapped files."""
        return self._arena.memory_bytes + self._scratch.nbytes + self.file_memory_bytes

    @property
    def file_memory_bytes(self) -> int:
        """The memory that the open id files use."""
        return sum(file.memory_bytes for file in self._files)

    @property
    def spilled_count(self) -> int:
        """The number of entries in files, including expired entries and those that the table has too."""
        return sum(file.count for file in self._files)

    def __len__(self) -> int:
        """Return the number of entries in the table, including spent entries that aren't swept yet."""
        return sum(self._arena.used.tolist())

    def _shard_of_key(self, lo: int) -> int:
        return core.id_shard(self._arena.native, lo)

    def _count_entries(self, shard: int, min_offset: int, max_offset: int | None) -> int:
        past = _NEVER if max_offset is None else _biased_offset(max(max_offset, 0))
        return core.count_ids(self._arena.native, shard, _biased_offset(min_offset), past)

    def _rebuild_shard(self, shard: int, spare: int = 1) -> None:
        """Rebuild a shard without its expired and spilled entries, with space for `spare` more entries."""
        arena = self._arena
        kept = self._scratch_buffer(int(arena.used[shard]))
        count = core.collect_ids(arena.native, shard, _biased_offset(self.table_low), _NEVER, kept)
        step = arena.capacity_index_for(shard, count, spare)
        arena.resize(shard, step)
        core.refill_ids(arena.native, shard, kept, count)
        arena.used[shard] = count

    def _scratch_buffer(self, entries: int) -> U64:
        """Return a buffer for a shard's entries.

        The buffer is reused, because page faults on a new buffer would take longer than the rebuild.
        """
        if len(self._scratch) < entries * _SLOT_WORDS:
            self._scratch = np.empty(int(entries * 1.1) * _SLOT_WORDS, dtype=np.uint64)
        return self._scratch


class WindowTimes:
    """Finds the first offset of a partition's dedup window, also after the log has dropped that record."""

    def __init__(self, window_ns: int, step_starts: I64 | None = None) -> None:
        self._window_ns = window_ns
        self._step_ns = max(window_ns // STEPS, 1)
        # A step is 1/STEPS of the window. Each row is (step number, first offset appended in that step), in
        # ascending order. The last rows may overlap the log.
        self._step_starts: I64 = np.empty((0, 2), np.int64) if step_starts is None else step_starts

    def floor(self, index: PartitionIndex, append_ns: int) -> int:
        """Return the first offset in the window that ends at `append_ns`; the log's end if there is none."""
        step = (append_ns - self._window_ns) // self._step_ns
        if index.log_start == 0 and step * self._step_ns <= index.first_append_ns():
            return 0  # the window covers the whole log
        times = index.column("append_ns")
        row = int(times.searchsorted(step * self._step_ns, side="left"))
        if row == 0 and index.log_start > 0:
            at = int(self._step_starts[:, 0].searchsorted(step, side="left"))
            if at < len(self._step_starts):
                return min(int(self._step_starts[at, 1]), index.log_start)
        return int(index.column("base_offset")[row]) if row < len(times) else index.log_end

    def step_starts_below(self, index: PartitionIndex, offset: int) -> I64:
        """Return the rows of `_step_starts` that `floor` needs if the log begins at the record `offset`."""
        rows = index.rows_of(index.log_start, offset)[1]
        times, bases = index.column("append_ns", 0, rows), index.column("base_offset", 0, rows)
        steps, first = np.unique(times // self._step_ns, return_index=True)
        fresh = np.stack((steps, bases[first]), axis=1)
        kept = self._step_starts[self._step_starts[:, 1] < index.log_start]
        if len(kept) and len(fresh) and kept[-1, 0] == fresh[0, 0]:
            fresh = fresh[1:]
        oldest = (index.append_ns_before(offset) - self._window_ns) // self._step_ns
        step_starts = np.concatenate((kept, fresh))
        return step_starts[step_starts[:, 0] >= oldest]

    def drop(self, index: PartitionIndex, offset: int) -> None:
        """Save each time step's first offset, before the log drops the committed records below `offset`."""
        self._step_starts = self.step_starts_below(index, offset)


def stored_offsets(entries: npt.NDArray[Any]) -> I64:
    """Return for each entry of a file the offset of the stored event.

    That is the entry's own offset, unless the entry is a renewal or a renewal's origin.
    """
    offsets: I64 = entries["offset"].copy()
    first, second = entries[:-1], entries[1:]
    pairs = np.flatnonzero((first["lo"] == second["lo"]) & (first["hi"] ^ second["hi"] == _ORIGIN))
    # In a pair, the origin's fingerprint field holds the stored event's offset, which is below the pair's
    # offset. If the renewal's real fingerprint is below the pair's offset too, the two entries can't be told
    # apart, and the pair keeps its own offset.
    low, high = np.sort(entries["fingerprint"][[pairs, pairs + 1]], axis=0)
    is_clear = high >= offsets[pairs].astype(np.uint64)
    offsets[[pairs[is_clear], pairs[is_clear] + 1]] = low[is_clear]
    return offsets


def _contiguous[Scalar: np.generic](array: npt.NDArray[Scalar]) -> npt.NDArray[Scalar]:
    """Return the array, or a copy if it is strided."""
    return array if array.flags.c_contiguous else array.copy()


def _biased_offset(offset: int) -> int:
    return offset + _STAMP_BIAS
