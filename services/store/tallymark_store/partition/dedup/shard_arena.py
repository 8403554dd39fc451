"""Memory for a sharded hash table: one reserved address range in which every shard grows in place.

An arena owns the mapping and each shard's capacity; the table built on it defines what the slots mean. The
range is reserved once, and pages cost nothing until they are touched. The core therefore gets one flat array
that never moves, a shard grows without touching other shards, and memory use matches the shards' capacities
to within a page.

Capacities are staggered: shard i takes the sizes `BASE * growth^(k + i / shards)`. Shards are chosen by hash
and fill evenly, so at any moment some have just grown and some are nearly full. The average load factor
hardly depends on the number of entries, and the pauses for growth are spread out instead of coming all at
once.
"""

import errno
import functools
import gc
import mmap

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_runtime.system import system_calls

WORD_BYTES = 8
_BASE_SLOTS = 64
_HUGE_BYTES = 2 * 1024 * 1024


class TableFullError(MemoryError):
    """A shard would outgrow the address range reserved for it."""


class ShardArena:
    """Reserved memory for `shards` tables of fixed-size slots.

    `table` is the whole range as uint64 words: shard `s` begins at word `s * stride_words` and has
    `capacity[s]` slots of `slot_words` words. At most `limit[s]` slots may be filled. The core's table
    functions take `native`, and keep `used[s]` up to date. `salt` seeds the hash of keys. After a rebuild a
    shard is filled to at most `refill_max` of its limit, so that many inserts pass before the next rebuild.
    """

    def __init__(
        self,
        *,
        shards: int,
        slot_words: int,
        load_max: float,
        growth: float,
        refill_max: float,
        slots_max: int,
        salt: int,
    ) -> None:
        assert shards & (shards - 1) == 0
        assert growth > 1.0
        assert 0.0 < load_max < 1.0
        self.shards = shards
        self.slot_words = slot_words
        slot_bytes = slot_words * WORD_BYTES
        stride_bytes = -(-max(slots_max // shards, 2 * _BASE_SLOTS) * slot_bytes // _HUGE_BYTES) * _HUGE_BYTES
        self._map = _reserve_address_range(stride_bytes * shards)
        self.stride_words = stride_bytes // WORD_BYTES
        self.table: npt.NDArray[np.uint64] = np.frombuffer(self._map, dtype=np.uint64)
        self._slots = _shard_capacities(shards, growth, max(slots_max // shards, 2 * _BASE_SLOTS))
        self._load_max = load_max
        self._refill_max = refill_max
        self._huge_end = [0] * shards  # for each shard, how many of its first bytes are in huge pages
        self.capacity = np.array([sizes[0] for sizes in self._slots], dtype=np.int64)
        self.limit = (self.capacity * load_max).astype(np.int64)
        self.used = np.zeros(shards, dtype=np.int64)
        self.native = core.structures["shards"](
            words=self.table,
            stride=self.stride_words,
            capacity=self.capacity,
            limit=self.limit,
            used=self.used,
            salt=salt,
        )

    def base(self, shard: int) -> int:
        """Return the index in `table` of a shard's first word."""
        return shard * self.stride_words

    def nonempty_shards(self, first: int = 0, end: int | None = None) -> dict[int, int]:
        """Return the number of used slots for each shard in [first, end) that isn't empty.

        Callers skip empty shards, because reading an empty shard would cause a page fault.
        """
        return {shard: used for shard, used in enumerate(self.used[first:end].tolist(), first) if used}

    def capacity_index_for(self, shard: int, entries: int, spare: int) -> int:
        """Return the index of a shard's smallest capacity for `entries`, with slack, plus `spare` more.

        Raises:
            TableFullError: the reserved address range is too small.
        """
        for step, slots in enumerate(self._slots[shard]):
            limit = int(slots * self._load_max)
            if entries + spare <= limit and entries <= limit * self._refill_max:
                return step
        raise TableFullError(f"{entries + spare} entries do not fit into one shard of the table")

    def resize(self, shard: int, step: int) -> None:
        """Set a shard's capacity. The caller has saved the old slots, and then writes every new slot."""
        slot_bytes = self.slot_words * WORD_BYTES
        start = shard * self.stride_words * WORD_BYTES
        old_end = _round_up(int(self.capacity[shard]) * slot_bytes, mmap.PAGESIZE)
        slots = self._slots[shard][step]
        new_end = _round_up(slots * slot_bytes, mmap.PAGESIZE)
        if new_end < old_end:
            system_calls.advise(self._map, system_calls.NOT_NEEDED, start + new_end, old_end - new_end)
        # Only completely used huge pages are requested, because a partly used huge page would waste memory.
        huge_end = new_end // _HUGE_BYTES * _HUGE_BYTES
        if huge_end > self._huge_end[shard]:
            fresh = start + self._huge_end[shard]
            length = huge_end - self._huge_end[shard]
            system_calls.advise(self._map, system_calls.HUGE_PAGES, fresh, length)
            # Pages that were already touched are small, and the kernel would take minutes to merge them by
            # itself.
            system_calls.advise(self._map, system_calls.HUGE_PAGES_NOW, fresh, length)
        self._huge_end[shard] = huge_end
        self.capacity[shard] = slots
        self.limit[shard] = int(slots * self._load_max)

    @property
    def memory_bytes(self) -> int:
        """The memory of all table slots once they are touched, rounded up to whole pages."""
        pages = -(-self.capacity * self.slot_words * WORD_BYTES // mmap.PAGESIZE)
        return int(pages.sum()) * mmap.PAGESIZE


@functools.lru_cache(maxsize=8)  # a process has only two kinds of table: event ids and chunks
def _shard_capacities(shards: int, growth: float, slots_max: int) -> tuple[tuple[int, ...], ...]:
    """Return each shard's possible capacities, ascending. All tables of one kind have the same."""
    found = []
    for shard in range(shards):
        sizes = []
        size = _BASE_SLOTS * growth ** (shard / shards)
        while size <= slots_max:
            sizes.append(int(size))
            size *= growth
        found.append(tuple(sizes))
    return tuple(found)


def _reserve_address_range(length: int) -> mmap.mmap:
    try:
        mapping = system_calls.reserve(length)
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        # The garbage collector counts objects, not their address ranges. About 2,000 discarded tables in
        # reference cycles use up the whole address space without triggering a collection.
        gc.collect()
        mapping = system_calls.reserve(length)
    # With transparent huge pages always on, a shard of a few kilobytes would otherwise take two megabytes.
    system_calls.advise(mapping, system_calls.SMALL_PAGES, 0, length)
    return mapping


def _round_up(value: int, unit: int) -> int:
    return -(-value // unit) * unit
