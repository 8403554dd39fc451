"""Finds the chunks of a folder's log that clients have retried at the server that has the bucket.

Events without ids are recognised only by their chunk's producer and sequence number, which the log has, and
the archive doesn't.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

import numpy as np

from tallymark_node.backup.continuous.chain import Chain, in_order
from tallymark_node.backup.continuous.replay import READS_MAX
from tallymark_node.backup.continuous.set_aside.fork import Fork
from tallymark_node.backup.layout import DamagedObjectError
from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import COLUMNS, OK, explain, locate_payload
from tallymark_runtime.disk import ByteArray
from tallymark_runtime.system.memory import by_memory
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.partition.chunk_table import (
    CHECKSUM_WORD,
    PRODUCER_WORD,
    SEQUENCE_WORD,
    chunk_event_counts,
    chunk_words,
)
from tallymark_store.replicas.packed_records import unpack_records
from tallymark_store.wal import RecordKind, RecordMeta, Wal
from tallymark_store.wal.format import parse_batch

_INCREMENTS_MAX: Final = 20_000
_CHUNKS_MAX: Final = by_memory(100_000, 2_000_000)

_Chunk = tuple[int, ...]  # partition, producer, sequence number, checksum


async def retried_offsets(chain: Chain, fork: Fork, wal: Wal) -> dict[int, set[int]]:
    """Return by partition the offsets of the events whose chunks the bucket has too. Raises OSError."""
    own = await wait_despite_cancel(asyncio.to_thread(_last_chunks, fork, wal))
    last_ns = max((index.last_append_ns() for index in wal.partitions.values()), default=0)
    offsets = defaultdict[int, set[int]](set)

    def search(partition: int, data: bytes) -> None:
        for meta, body in unpack_records(partition, memoryview(data)):
            for chunk, _ in _chunks(meta, np.frombuffer(body, np.uint8)):
                offsets[partition].update(own.get(chunk, ()))

    with contextlib.suppress(DamagedObjectError):  # the increments may have expired
        async with in_order(map(chain.read, fork.later[: _INCREMENTS_MAX if own else 0]), READS_MAX) as found:
            async for one in found:
                for records in one.records:
                    search(records.partition, records.data)
                for part in one.parts:
                    search(part.partition, await chain.read_part(one, part))
                if one.contents and one.contents.cut_ns > last_ns + limits.CHUNK_RETRY_NS_MAX:
                    break
    return offsets


def _last_chunks(fork: Fork, wal: Wal) -> dict[_Chunk, range]:
    found: dict[_Chunk, range] = {}
    for number, index in wal.partitions.items():
        start, end = max(fork.first_offset(number), index.log_start), index.log_end
        count_max = len(found) + _CHUNKS_MAX // len(wal.partitions)
        for offset in index.column("base_offset", *index.rows_of(start, end))[::-1] if start < end else ():
            if len(found) >= count_max or (record := wal.read(number, int(offset))) is None:
                break
            found.update(_chunks(*record))
    return found


def _chunks(meta: RecordMeta, body: ByteArray) -> Iterator[tuple[_Chunk, range]]:
    if meta.kind != RecordKind.EVENTS:
        return
    view, columns = parse_batch(body, 0, len(body)), np.zeros(COLUMNS, np.int64)
    if (status := locate_payload(view.data, view.payload_base, view.payload_length, columns)) != OK:
        raise explain(status, "logged payload")
    words, offset = chunk_words(view.data, columns), meta.base_offset
    identities = words[:, [PRODUCER_WORD, SEQUENCE_WORD, CHECKSUM_WORD]].tolist()
    for identity, count in zip(identities, chunk_event_counts(words).tolist(), strict=True):
        yield (meta.partition, *identity), range(offset, offset + count)
        offset += count
