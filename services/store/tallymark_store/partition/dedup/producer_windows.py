"""Deduplicates chunks: tracks the (producer id, sequence) of every logged chunk that may be retried.

There is one entry per chunk, about 80 bytes, in open-addressing tables of a `ShardArena` that are sharded by
producer. Verdicts follow from the rules below, regardless of any dead entries left in the table, so replicas
agree even if they cleaned their tables at different times. At a time `now`, with retention R and window W:

- an entry is **expired** if its `append_ns < now - R`;
- a producer's **highest** is the highest sequence among its unexpired entries;
- an entry is **live** if it is not expired and its `sequence > highest - W`;
- a chunk without a live entry is **unknown** if `sequence <= highest - W` or
  `first_sent_ns < now - CHUNK_RETRY_NS_MAX`, because its entry may have been forgotten. Otherwise the chunk
  is new.

No chunk is therefore judged new twice, provided that its first-sent time is at most R - CHUNK_RETRY_NS_MAX
after the append time of its record. There are three cases:

- The chunk's entry is live.
- The entry fell out of the window. The sequence that pushed it out keeps the chunk unknown until that
  sequence's own entry expires. The chunk's entry was appended earlier, so it expires first.
- The entry expired. The chunk was then first sent too long ago for a retry to be allowed.

The proviso limits clock skew: the client's clock may be ahead, and a new leader's clock may be behind that of
a leader whose log suffix was truncated, by that amount in total. With more skew, only the client's own
measure of the time since the first send prevents a late retry.

Entries that are dead by these rules stay in the table until that is final. The time and the highest sequence
come from records that may still be truncated, and truncation revives the entries that those records made
dead. Cleaning therefore uses the last state that `advance` declared committed.

Log time may be ahead of the clocks, and then doesn't show how long ago a chunk was sent. A leader that
detects this judges at `NOTHING_EXPIRED_NS`, at which every entry in the table counts. `Partition` keeps
entries for R of real time (`elapsed_time`), and `judge` computes the age of chunks from the clock.
"""

from typing import Any

import numpy as np
import numpy.typing as npt

from tallymark_core.library import NO_MEMORY, Structure, core
from tallymark_protocol.limits import PRODUCER_RETENTION_NS, PRODUCER_WINDOW
from tallymark_store.partition.dedup.shard_arena import ShardArena

NEW = 0
"""The chunk is not in the log: append it, then `ProducerWindows.insert` it."""
REPEAT = 1
"""The log already has an equal chunk, and the retry gets the same response."""
REUSED = 2
"""The producer has used this sequence for another chunk, which is an error of the client."""
UNKNOWN = 3
"""The chunk is too old for the windows to know whether it was stored."""

SHARD_COUNT = 16
CHUNK_WORDS = 6
"""The number of words in a remembered chunk. `tm_chunk` in the core names them."""

_STAMP_BIAS = 2  # a table slot stores the offset of its chunk's first event plus this bias

ENTRY_DTYPE = np.dtype(
    [
        ("producer", "<u8"),
        ("sequence", "<u8"),
        ("checksum", "<u4"),
        ("count", "<u4"),
        ("first_offset", "<i8"),
        ("record_base", "<i8"),
        ("append_ns", "<i8"),
    ]
)
"""One remembered chunk, as checkpoints store it."""

NOTHING_EXPIRED_NS = PRODUCER_RETENTION_NS
"""A value of `now_ns` at which no entry has expired. A chunk with this first-sent time counts as new."""

_LOAD_MAX = 0.70
_GROWTH = 1.5
_REFILL_MAX = 0.60
_SLOTS_MAX = 2**27  # 6 GiB of address space
_NEVER = 2**63 - 1
# For each word of a table slot: the word of the chunk table's entry that it is copied from. The last three
# are placeholders that `chunk_entries` overwrites.
_SLOT_OF_ENTRY = np.array([0, 1, 3, 0, 0, 0])
U64 = npt.NDArray[np.uint64]
I64 = npt.NDArray[np.int64]
U8 = npt.NDArray[np.uint8]


class ProducerWindows:
    """The chunks that a partition remembers, and the verdict on each arriving chunk.

    For each append the leader calls `judge`, which changes nothing, and then `insert` with the record's new
    chunks. Followers and recovery only `insert`. `truncate` removes the chunks of truncated records, and
    `advance` allows old chunks to be dropped.

    `salt` (any 64 bits, random in production) seeds the hash of producers. No result depends on it.

    Attributes:
        native: the table, for functions of the core.
    """

    def __init__(self, *, salt: int = 0, slots_max: int = _SLOTS_MAX) -> None:
        self._arena = ShardArena(
            shards=SHARD_COUNT,
            slot_words=CHUNK_WORDS,
            load_max=_LOAD_MAX,
            growth=_GROWTH,
            refill_max=_REFILL_MAX,
            slots_max=slots_max,
            salt=salt,
        )
        self.native: Structure = self._arena.native
        self._committed_end = 0  # exclusive; every record below this offset is committed
        self._committed_ns = 0  # the append time of the last committed record
        self._kept_ns = _NEVER  # entries appended at or after this time are kept, even if expired
        # Holds a shard's entries while the shard is rebuilt.
        self._scratch: U64 = np.empty((0, CHUNK_WORDS), dtype=np.uint64)

    def advance(self, committed_end: int, committed_ns: int, kept_ns: int = _NEVER) -> None:
        """Record that the log is committed below `committed_end`, up to the append time `committed_ns`.

        Entries that are dead by then may be dropped whenever their shard is full. Values below those of an
        earlier call are ignored. Expired entries are kept if they were appended at `kept_ns` or later.
        """
        self._kept_ns = kept_ns
        self._committed_end = max(self._committed_end, committed_end)
        self._committed_ns = max(self._committed_ns, committed_ns)

    def judge(
        self,
        chunks: U64,
        now_ns: int,
        record_base: int,
        verdict: U8,
        first_offset: I64,
        original_base: I64,
    ) -> int:
        """Judge the chunks of one append in order. Return how many are `NEW`.

        `chunks` has four words per chunk: producer, sequence, checksum | count << 32, and first-sent time.
        `now_ns` is the append time that the record would get, not below that of the log's last record.
        `record_base` is the log end. The outputs have an element per chunk:

        - `verdict`: `NEW`, `REPEAT`, `REUSED` or `UNKNOWN`;
        - `first_offset`: the offset of its first event. For `NEW` it is `record_base` plus the events of the
          new chunks before it. For `REPEAT` and `REUSED` it is that of the remembered chunk. Otherwise it is
          -1;
        - `original_base`: base offset of the record that holds it, `record_base` for new chunks. Else -1.

        A repeat of a new chunk in the same call gets that chunk's offsets. A first-sent time in the future
        counts as `now_ns`. Nothing is remembered.

        Raises:
            TableFullError: the reserved range is exhausted; nothing has changed but the outputs.
        """
        n = len(chunks)
        assert now_ns >= self._committed_ns or now_ns == NOTHING_EXPIRED_NS, "append time never decreases"
        assert record_base >= self._committed_end
        arena = self._arena
        spare = 64
        while True:
            new = core.judge_chunks(
                arena.native, chunks, n, now_ns, record_base, verdict, first_offset, original_base
            )
            if new >= 0:
                return new
            if new == NO_MEMORY:
                raise MemoryError("there is no memory to judge the chunks of an append")
            full_shard = -1 - new  # the core returns a full shard as a negative number
            # Two slots per chunk always suffice, and most calls need far fewer.
            self._rebuild_shard(full_shard, spare=min(spare, 2 * n))
            spare *= 4

    def insert(self, chunks: U64, first_offset: I64, record_base: int, append_ns: int) -> None:
        """Remember the chunks of one record of the log; records come in log order.

        `chunks` are rows of a payload's chunk table, as words. Chunks that are already remembered, because
        the record was applied before, are ignored.

        Raises:
            TableFullError: the reserved range is exhausted; the chunks before are remembered.
        """
        assert record_base >= 0
        assert append_ns >= 0
        self.insert_slots(chunk_entries(chunks, first_offset, record_base, append_ns))

    def insert_slots(self, rows: U64) -> None:
        """Like `insert`, for the chunks of any number of records, as rows from `chunk_entries`."""
        arena = self._arena
        done = 0
        while True:
            done = core.insert_chunks(arena.native, rows, done, len(rows))
            if done == len(rows):
                return
            self._rebuild_shard(core.chunk_shard(arena.native, int(rows[done, 0])), spare=2)

    def truncate(self, log_end: int) -> None:
        """Forget the chunks of the uncommitted records from `log_end` on, which is a record boundary."""
        assert log_end >= self._committed_end, "committed records are never truncated"
        for shard in self._arena.nonempty_shards():
            self._rebuild_shard(shard, log_end=log_end)

    def entries(self, max_offset: int, now_ns: int | None = None) -> npt.NDArray[Any]:
        """Return the chunks of records below `max_offset`, as `ENTRY_DTYPE`, in log order.

        With `now_ns`, the result has only the entries that are live at that time, and is the same on every
        replica. Without it, the result has all entries in the table, which give the same verdicts. An entry
        that was live at `max_offset` may be missing if later committed records have made it dead.
        """
        filled = self._arena.nonempty_shards()
        out = np.empty(sum(filled.values()), dtype=ENTRY_DTYPE)
        rows = out.view(np.uint64).reshape(-1, CHUNK_WORDS)
        done = 0
        for shard in filled:
            count, _ = self._copy_kept_chunks(shard, rows[done:], log_end=max_offset)
            done += count
        out = out[:done]
        out["first_offset"] -= _STAMP_BIAS
        if now_ns is not None:
            out = out[out["append_ns"] >= now_ns - PRODUCER_RETENTION_NS]
            _, inverse = np.unique(out["producer"], return_inverse=True)
            highest = np.zeros(len(out), dtype=np.uint64)
            np.maximum.at(highest, inverse, out["sequence"])
            highest = highest[inverse]
            window = np.uint64(PRODUCER_WINDOW)
            out = out[(highest < window) | (out["sequence"] > highest - np.minimum(highest, window))]
        return out[np.lexsort((out["sequence"], out["producer"], out["first_offset"], out["record_base"]))]

    def checksum_and_count_of(self, producer: int, sequence: int) -> tuple[int, int]:
        """Return the checksum and the number of events of a remembered chunk. This reads a whole shard."""
        shard = core.chunk_shard(self._arena.native, producer)
        found = np.empty(int(self._arena.used[shard]), dtype=ENTRY_DTYPE)
        count, _ = self._copy_kept_chunks(shard, found.view(np.uint64).reshape(-1, CHUNK_WORDS), _NEVER)
        found = found[:count]
        found = found[(found["producer"] == producer) & (found["sequence"] == sequence)]
        newest = found[found["record_base"].argmax()]
        return int(newest["checksum"]), int(newest["count"])

    def load(self, entries: npt.NDArray[Any]) -> None:
        """Add the entries of a checkpoint, or some of them, to the remembered chunks.

        The entries come from the method `entries`, on any replica. The caller has verified their checksum.
        """
        held = self.entries(2**63 - 1)
        merged = np.concatenate([held, entries.astype(ENTRY_DTYPE)])
        merged = merged[np.lexsort((merged["first_offset"], merged["record_base"]))]
        # The slot with each producer's highest sequence is built by inserting its chunks in log order, so the
        # table is emptied and refilled.
        for shard in self._arena.nonempty_shards():
            self._rebuild_shard(shard, log_end=-1)
        rows = merged.view(np.uint64).reshape(-1, CHUNK_WORDS)
        self.insert_slots(rows)

    def digest(self, end_offset: int, now_ns: int) -> int:
        """Return a 128-bit digest of the chunks of records below `end_offset` that are live at `now_ns`.

        `end_offset` must not be below the committed end last given to `advance`, nor `now_ns` below its time.
        """
        assert end_offset >= self._committed_end, "entries that were live then may have been dropped"
        rows = self.entries(end_offset, now_ns).view(np.uint64).reshape(-1, CHUNK_WORDS)
        sums: U64 = np.zeros(2, dtype=np.uint64)
        core.digest_chunks(rows, len(rows), sums)
        return int(sums[0]) << 64 | int(sums[1])

    @property
    def memory_bytes(self) -> int:
        """The memory in use, rounded up to whole pages."""
        return self._arena.memory_bytes + self._scratch.nbytes

    def __len__(self) -> int:
        """Return the number of used table slots: one for each chunk, even if expired, and each producer."""
        return int(self._arena.used.sum())

    def _copy_kept_chunks(self, shard: int, out: U64, log_end: int) -> tuple[int, int]:
        heads: I64 = np.empty(1, dtype=np.int64)
        count = core.collect_chunks(
            self._arena.native,
            shard,
            self._committed_end,
            self._committed_ns,
            self._kept_ns,
            log_end,
            out,
            heads,
        )
        return count, int(heads[0])

    def _rebuild_shard(self, shard: int, *, spare: int = 0, log_end: int = 2**63 - 1) -> None:
        """Rebuild a shard without the entries that may be dropped, with space for `spare` more."""
        arena = self._arena
        used = int(arena.used[shard])
        if len(self._scratch) < used:
            # The buffer is reused, because page faults on a new buffer would take longer than the rebuild.
            self._scratch = np.empty((used + used // 4, CHUNK_WORDS), dtype=np.uint64)
        kept = self._scratch
        count, heads = self._copy_kept_chunks(shard, kept, log_end)
        arena.resize(shard, arena.capacity_index_for(shard, count + min(count, heads), spare))
        arena.used[shard] = core.refill_chunks(arena.native, shard, kept, count)


def chunk_entries(chunks: U64, first_offset: I64, record_base: int, append_ns: int) -> U64:
    """Return a record's chunks as rows for `insert_slots`. The arguments are those of `insert`."""
    rows: U64 = chunks.take(_SLOT_OF_ENTRY, axis=1)
    rows[:, 3] = first_offset
    rows[:, 4] = record_base
    rows[:, 5] = append_ns
    return rows
