"""Splits chunks by partition, and merges the chunks of many callers into one payload per partition.

A malformed chunk is skipped entirely. No event is validated or dropped, and the events of a chunk keep their
order within each partition. The split is a pure function of the chunk's bytes and the partition count: a
retried chunk is split into the same parts, under the same identity.

One call takes as many chunks as fit within BATCH_EVENTS_MAX, BATCH_BYTES_MAX, BATCH_METRICS_MAX and
APPEND_CHUNKS_MAX; `sizes_of` reads these sizes from a chunk's header. A payload therefore always fits into an
APPEND frame, and its metric index into 16 bits. A single chunk always fits.
"""

from __future__ import annotations

import itertools
import struct
from typing import Any, Final

import google_crc32c
import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.library import NO_MEMORY, core
from tallymark_protocol import limits
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.sections import packed
from tallymark_protocol.errors import ErrorCode, RemoteProtocolError

PARTITIONS_MAX: Final = limits.PARTITIONS_MAX

# One call's bounds. At 39 bytes an event in the widest columns, the chunks' own bytes and 40 bytes a chunk, a
# payload of several chunks stays below APPEND_BYTES_MAX; a chunk above the bounds goes alone, and grows by
# 8 bytes an event at most (its account column).
BATCH_EVENTS_MAX: Final = 131_072
BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
# The leader may add a code for each derived metric that counts the events.
BATCH_METRICS_MAX: Final = 65_535 // (1 + limits.SOURCE_METRICS_MAX)
assert (
    BATCH_EVENTS_MAX * 39 + BATCH_BYTES_MAX + limits.APPEND_CHUNKS_MAX * lay.CHUNK_ENTRY_BYTES + 4_096
    < limits.APPEND_BYTES_MAX
)
assert limits.REQUEST_BYTES_MAX + limits.REQUEST_EVENTS_MAX * 8 + 4_096 < limits.APPEND_BYTES_MAX
assert BATCH_EVENTS_MAX * (1 + limits.SOURCE_METRICS_MAX) <= limits.APPEND_EVENTS_MAX

_SIZES = struct.Struct("<4xI4xI28xHH")  # of a chunk's header: checksum, event count, flags, metric count
_SLICE_BYTES_MAX = 64 * 1024  # above it, looking through numpy is cheaper than copying

# Splits up to this size are made in memory that is kept, and their payloads are `bytes`.
_FEW_BYTES_MAX: Final = 32 * 1024
_FEW_EVENTS_MAX: Final = 1_024


Parts = npt.NDArray[np.uint16] | bytes
"""The partition of each event of a split."""


class Payload(msgspec.Struct, frozen=True):
    """One partition's events of a call, and the chunks that they come from."""

    partition: int
    # An array is a view of the call's output, which nobody writes again.
    data: npt.NDArray[np.uint8] | bytes
    event_count: int
    chunks: list[int]  # the chunks in it, in the order of its chunk table, numbered as they were passed
    counts: list[int]  # how many events of each


class Split(msgspec.Struct, frozen=True):
    """The result of a call."""

    status: list[int]  # per chunk `payload.OK` or a BAD_ code; those that aren't OK are in no payload
    payloads: list[Payload]  # of the partitions that have events, ascending
    part: Parts  # the partition of each event, chunk after chunk
    firsts: list[int]  # where each chunk's events begin in `part`

    def indexes(self, chunk: int, partition: int) -> npt.NDArray[np.int64]:
        """See `event_indexes`."""
        return event_indexes(self.part, self.firsts, chunk, partition)

    def spread(self) -> list[int]:
        """Return the chunks that have events of several partitions, ascending."""
        part = _as_numbers(self.part)
        ranges = itertools.pairwise(self.firsts)
        return [
            chunk
            for chunk, (first, end) in enumerate(ranges)
            if first < end and (part[first:end] != part[first]).any()
        ]


def event_indexes(part: Parts, firsts: list[int], chunk: int, partition: int) -> npt.NDArray[np.int64]:
    """Return the positions in a chunk of its events for a partition, in the order of the payload.

    Args:
        part: of a `Split`.
        firsts: of the same `Split`.
        chunk: as it was numbered in the call.
        partition: which one.
    """
    return np.flatnonzero(_as_numbers(part)[firsts[chunk] : firsts[chunk + 1]] == partition)


def partitions_of(part: Parts, firsts: list[int], chunk: int) -> npt.NDArray[np.int64]:
    """Return the partition of each event of a chunk; the arguments are those of `event_indexes`."""
    return _as_numbers(part)[firsts[chunk] : firsts[chunk + 1]].astype(np.int64)


def first_sent_ns(body: bytes) -> int:
    """Return when a chunk was first sent; `sizes_of` has checked it."""
    time_ns: int = lay.CHUNK_HEADER.unpack_from(body)[6]
    return time_ns


def _as_numbers(part: Parts) -> npt.NDArray[np.uint16]:
    return np.frombuffer(part, np.uint16) if isinstance(part, bytes) else part


def sizes_of(body: bytes) -> tuple[int, int, int]:
    """Return the number of events, the flags, and the number of metrics of a chunk with a right checksum.

    The rest of its header, and its content, are checked when it is split.

    Raises:
        RemoteProtocolError: the bytes can't be a chunk, or they have changed on their way. MALFORMED,
            TOO_LARGE.
    """
    size = len(body)
    if size > limits.REQUEST_BYTES_MAX:
        message = f"a chunk of {size} bytes: at most {limits.REQUEST_BYTES_MAX} are allowed"
        raise RemoteProtocolError(message, code=ErrorCode.TOO_LARGE)
    if size >= lay.CHUNK_HEADER_BYTES:
        checksum, events, flags, metrics = _SIZES.unpack_from(body)
        content = body[8:] if size <= _SLICE_BYTES_MAX else np.frombuffer(body, dtype=np.uint8, offset=8)
        if google_crc32c.value(content) != checksum:
            raise RemoteProtocolError("malformed chunk: its checksum does not match")
        if 0 < events <= limits.REQUEST_EVENTS_MAX and 0 < metrics <= limits.CHUNK_METRICS_MAX:
            return events, flags, metrics
    raise RemoteProtocolError("malformed chunk: its header is invalid")


class Splitter:
    """Splits chunks for one number of partitions.

    Args:
        partition_count: of the cluster.
        seed: 63 bits that callers don't know, so that none can send property sets whose hashes collide. It
            has no influence on the result.
    """

    def __init__(self, partition_count: int, seed: int = 0) -> None:
        assert 1 <= partition_count <= PARTITIONS_MAX
        self._partition_count = partition_count
        self._seed = seed
        # A few chunks are split in memory that is kept, and that Python reads without numpy: most calls have
        # one event.
        memory = _SplitMemory(_FEW_BYTES_MAX, _FEW_EVENTS_MAX, _FEW_EVENTS_MAX, partition_count)
        self._native = core.structures["splitter"](
            partition_count=partition_count,
            seed=seed,
            summary=memory.facts,
            event_partitions=memory.part,
            out=memory.out,
            out_size=len(memory.out),
        )
        self._facts, self._out = memory.facts.data, memory.out.data
        self._part = memory.part.data.cast("B")

    def split(self, bodies: list[bytes]) -> Split:
        """Split chunks into a payload for each partition that has events; `sizes_of` has checked them."""
        count = len(bodies)
        data = bodies[0] if count == 1 else b"".join(bodies)
        size = len(data)
        # Nobody has checked the headers yet, so their counts only say how much memory there has to be.
        events = 0
        for body in bodies:
            events += min(int.from_bytes(body[12:16], "little"), limits.REQUEST_EVENTS_MAX)
        if size <= _FEW_BYTES_MAX and events <= _FEW_EVENTS_MAX and count <= _FEW_EVENTS_MAX:
            bounds = None if count == 1 else _bounds_of(bodies)
            used = core.split_small_chunks(self._native.address, data, size, bounds, count)
            if used > 0:  # else the payloads repeat long tables
                # The next split writes this memory again, so no payload may be a view of it.
                facts = self._facts[:used].tolist()
                return _read(facts, count, bytes(self._part[: 2 * events]), self._out, len(self._out))
        memory = _SplitMemory(size, events, count, self._partition_count)
        used = memory.split(data, _bounds_of(bodies), self._partition_count, self._seed)
        if used == NO_MEMORY:
            raise MemoryError("there is not enough memory to split the request")
        return _read(memory.facts[:used].tolist(), count, memory.part, memory.out, limits.FRESH_BYTES_MAX)


def _read(facts: list[int], count: int, part: Parts, out: Any, copied_bytes_max: int) -> Split:
    """Return the core's result of a split of `count` chunks.

    Payloads above `copied_bytes_max` are views of `out`, and the others are copies.
    """
    at = 2 * count + 2
    payload_count = facts[at - 1]
    chunks_at = at + 5 * payload_count
    counts_at = (chunks_at + len(facts)) // 2
    payloads = []
    for _ in range(payload_count):
        partition, events, entries, start, end = facts[at : at + 5]
        chunks = facts[chunks_at : chunks_at + entries]
        counts = facts[counts_at : counts_at + entries]
        data = out[start:end]
        data = bytes(data) if end - start <= copied_bytes_max else np.asarray(data)
        payloads.append(Payload(partition, data, events, chunks, counts))
        at += 5
        chunks_at += entries
        counts_at += entries
    return Split(facts[:count], payloads, part, facts[count : 2 * count + 1])


def split(bodies: list[bytes], partition_count: int, seed: int = 0) -> Split:
    """Split chunks once; see `Splitter`."""
    return Splitter(partition_count, seed).split(bodies)


def _bounds_of(bodies: list[bytes]) -> bytes:
    """Return where each chunk begins, and where the last one ends, as words of the core."""
    return packed("q", [0, *itertools.accumulate(map(len, bodies))])


class _SplitMemory:
    """The memory that a split writes to: `tm_split_chunks` in the core says what.

    Memory that nothing touches costs nothing.
    """

    def __init__(self, size: int, events: int, chunk_count: int, partition_count: int) -> None:
        entries = min(chunk_count * partition_count, events)
        self.facts = np.empty(2 * chunk_count + 2 + 5 * partition_count + 2 * entries, dtype=np.int64)
        self.part = np.empty(events, dtype=np.uint16)
        # Payloads repeat tables that several partitions use.
        self.out = np.empty(
            2 * size + 40 * events + (chunk_count + 4) * lay.CHUNK_ENTRY_BYTES * partition_count,
            dtype=np.uint8,
        )

    def split(self, data: bytes, bounds: bytes, partition_count: int, seed: int) -> int:
        """Split chunks, with as much memory as that needs; return the number of facts, or NO_MEMORY."""
        while True:
            used = core.split_chunks(
                data, len(data), bounds, len(bounds) // 8 - 1, partition_count, seed,
                self.facts, self.part, self.out, len(self.out),
            )  # fmt: skip
            if used > 0 or used == NO_MEMORY:
                return used
            self.out = np.empty(-used, dtype=np.uint8)
