"""An open-addressing hash index over a dense array: hash -> row number.

An entry is one u64: a 32-bit tag from the hash, and the row number plus one (0 means empty). The key is
stored in the row, and a lookup compares it there if the tag matches, so an entry needs only 8 bytes.

The table has 64 shards, selected by the top 6 bits of the hash. The next 32 bits are the tag, and the tag
alone determines the position within a shard (`tag * capacity >> 32`). A shard can therefore grow without
reading rows, almost sequentially, by a quarter at a time. The load factor stays between 0.4 and 0.5, so that
most lookups end at their first entry (a probe sequence of unpredictable length costs more than the memory),
and no resize moves more than 1/64 of the entries. Shards are `stride` entries apart. At a few thousand
entries the table moves to a reserved address range, where the shards grow in place. The core never grows the
index: it marks the index FULL and stops between two events, or between two rows while it fills an index. The
caller then grows the index and resumes. Deletion leaves no tombstone: the following entries shift back.

No set of keys can fill a shard. A shard is at most half full before each event, because a shard that is due
to grow gains a quarter of its size, and at least twice STEP_MAX, while one event adds at most STEP_MAX
entries. The lookup is in the core's `hash_index.h`.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_store.fold.tables.growing_arrays import Arena

SHARD_BITS = 6
SHARDS = 1 << SHARD_BITS
ROWS_MAX = 2**32 - 2  # entries hold the row number plus one in 32 bits
STEP_MAX = 8  # entries that the core may add between two checks of FULL
_CAPACITY_FIRST = 8 * STEP_MAX  # growing by a quarter then adds room for 2 * STEP_MAX entries
_CAPACITY_SMALL = 1 << 11  # at this size, growing all shards takes under a millisecond
_CAPACITY_LARGE = 1 << 16
# The maximum entries per shard in a reserved address range: 1.4 billion rows in all. It is deliberately not a
# power of two. The TLB and the caches are indexed by low address bits, and if those bits were equal in all
# shards, nearly every lookup would miss the TLB. This stride offsets each shard by two small pages and two
# huge pages.
_STRIDE_RESERVED = (1 << 25) + (1 << 19) + (1 << 10)
# The shards of a small index are packed together. In the reserved range, each shard would use its own page
# and its own page table.
_STRIDE_SMALL = 128
_HUGE_CAPACITY = 1 << 20  # the shard size (8 MiB) from which huge pages are worthwhile

# Columns of an index's `shards` array. The extra row SHARDS describes the whole index.
CAPACITY = 0
COUNT = 1
STRIDE = 0  # a column of the extra row: the distance between shards
FULL = 1  # a column of the extra row: 1 when a shard is due to grow

_BROKEN = 2  # a value of FULL: the core didn't find an entry that must exist


class Index:
    """The arrays of an index, for the core: `table` uint64[], `shards` int64[SHARDS + 1, 2].

    `expected` is an estimate of the number of entries, used to size the index up front.
    """

    def __init__(self, expected: int = 0) -> None:
        # Leave headroom for shards that get more entries than average.
        capacity = max(_CAPACITY_FIRST, int(expected / SHARDS / 0.45) + _CAPACITY_FIRST if expected else 0)
        self.shards: npt.NDArray[np.int64] = np.zeros((SHARDS + 1, 2), dtype=np.int64)
        self.shards[:SHARDS, CAPACITY] = capacity
        self._make_table(capacity)
        self._advised = 0
        if capacity > _CAPACITY_LARGE:
            self.advise()
            # Touch the pages by writing. The core reads an entry before writing it, and a page that is read
            # first faults twice, which interrupts other threads.
            self.table.reshape(SHARDS, -1)[:, :capacity] = 0

    def _make_table(self, capacity: int) -> None:
        """Allocate an empty table in which each shard can hold at least `capacity` entries."""
        stride = _STRIDE_SMALL if capacity <= _STRIDE_SMALL else 2 * capacity
        reserved = _STRIDE_RESERVED if _STRIDE_SMALL < capacity <= _STRIDE_RESERVED else 0
        self._arena = Arena(np.uint64, reserve_rows=reserved * SHARDS, initial_rows=stride * SHARDS)
        self.shards[SHARDS, STRIDE] = reserved if self._arena.reserved else stride

    @property
    def table(self) -> npt.NDArray[np.uint64]:
        """The entries, shard after shard."""
        return self._arena.array

    @property
    def count(self) -> int:
        """The number of entries."""
        return int(self.shards[:SHARDS, COUNT].sum())

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory allocated for entries, whether used or not."""
        return 8 * int(self.shards[:SHARDS, CAPACITY].sum())

    @property
    def is_full(self) -> bool:
        """Whether the core has stopped because a shard must grow; see `make_room`."""
        return bool(self.shards[SHARDS, FULL])

    def make_room(self) -> bool:
        """Grow the overloaded shards, if the core has set FULL.

        Return whether `table` moved.
        """
        if not self.shards[SHARDS, FULL]:
            return False
        self.check()
        self.shards[SHARDS, FULL] = 0
        moved = False
        for shard, (capacity, count) in enumerate(self.shards[:SHARDS].tolist()):
            # Small shards fill at the same rate. Growing them together interrupts the core less often.
            load = 0.5 if capacity > _CAPACITY_SMALL else 0.45
            if count <= load * capacity:
                continue
            larger = capacity + capacity // 4
            if larger > self.shards[SHARDS, STRIDE]:
                self._move_to_larger_table(larger)
                moved = True
            base = shard * int(self.shards[SHARDS, STRIDE])
            entries = self.table[base : base + capacity].copy()
            core.fill_index_shard(self.table[base:], larger, entries, capacity)
            self.shards[shard, CAPACITY] = larger
        return moved

    def check(self) -> None:
        """Fail if the core has reported a missing entry, because the state is then corrupt."""
        assert self.shards[SHARDS, FULL] != _BROKEN, "each row has an entry, and each shard has room"

    def _move_to_larger_table(self, capacity: int) -> None:
        """Move the shards to a new table in which each can hold `capacity` entries."""
        old = self.table.reshape(SHARDS, -1)
        self._make_table(capacity)
        new = self.table.reshape(SHARDS, -1)
        for shard, used in enumerate(self.shards[:SHARDS, CAPACITY].tolist()):
            new[shard, :used] = old[shard, :used]

    def advise(self) -> None:
        """Request huge pages if the shards are large. The call is cheap, so repeat it regularly."""
        largest = int(self.shards[:SHARDS, CAPACITY].max())
        if largest < _HUGE_CAPACITY or largest < self._advised:
            return
        self._advised = largest * 2
        stride = int(self.shards[SHARDS, STRIDE])
        for shard in range(SHARDS):
            self._arena.advise_range(shard * stride, shard * stride + min(self._advised, stride))
