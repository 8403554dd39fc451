"""Runs of records: small event batches of one partition that are folded together.

The records' bytes are contiguous in one buffer, and each step of the judge and the fold processes all of them
in one call. The result is the same as processing them one at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from tallymark_core.layouts import Batch, Chunk
from tallymark_core.library import core
from tallymark_protocol.chunks.payload import C_CHUNKS, C_EVENTS, COLUMNS, OK, explain
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.partition.prepared import Bytes, FoldItem, Ints, Words
from tallymark_store.wal import RecordMeta
from tallymark_store.wal.format import BATCH_PREFIX_BYTES, parse_batch

RUN_RECORDS_MAX: Final = 64
RUN_BYTES_MAX: Final = 256 * 1024  # the records' total size; folding that much takes a few milliseconds
RUN_BODY_BYTES_MAX: Final = 32 * 1024  # a larger record is folded alone, because a run would save nothing


class Run(NamedTuple):
    """A run of records in one buffer, with the positions of each payload's columns."""

    data: Bytes
    columns: Ints  # the column positions, a row for each batch
    batches: Ints  # a `Batch` row for each batch: its positions in `data`, its offset and its append time
    end_offset: int
    append_ns: int  # the append time of the last batch
    events: int
    payload_bytes: int
    originals: Sequence[Ints] = ()  # each batch's offsets of originals; empty for a run from the backlog

    def chunks(self) -> Words:
        """Return the run's chunks as entries for the producer windows.

        Raises:
            RemoteProtocolError: a chunk table is inconsistent.
        """
        rows = np.empty((int(self.columns[:, C_CHUNKS].sum()), Chunk.WORDS), dtype=np.uint64)
        count = core.chunks_of_run(self.data, self.batches, len(self.batches), self.columns, rows)
        if count < 0:
            raise RemoteProtocolError("malformed logged payload: its chunk table does not add up")
        return rows[:count]

    def verdicts(self, number: int) -> Bytes | None:
        """Return a copy of a batch's verdicts; None: all its events are accepted."""
        _, _, start, end = self.batches[number, : Batch.VERDICTS_END + 1].tolist()
        return None if start == end else self.data[start:end].copy()


def run_from_log(records: Sequence[tuple[RecordMeta, Bytes]]) -> Run:
    """Build a run from event batches that were read from the log.

    Raises:
        RemoteProtocolError: this release can't decode a batch.
    """
    batches: list[tuple[int, ...]] = []
    start = 0
    counts = []
    originals = []
    for meta, body in records:
        view = parse_batch(body, 0, len(body))
        if view.event_count != meta.count:
            raise RemoteProtocolError(
                f"the batch at offset {meta.base_offset} does not hold {meta.count} events"
            )
        counts.append(meta.count)
        originals.append(view.originals)
        verdicts_start = start + BATCH_PREFIX_BYTES
        verdicts_end = verdicts_start if view.verdicts is None else verdicts_start + view.event_count
        batches.append(
            (
                start + view.payload_base,
                view.payload_length,
                verdicts_start,
                verdicts_end,
                *_batch_offset_and_time(meta),
            ),
        )
        start += len(body)
    return _build_run(b"".join([body.data for _, body in records]), batches, counts)._replace(
        originals=originals
    )


def run_from_backlog(items: Sequence[FoldItem]) -> Run:
    """Build a run from event batches in the leader's backlog."""
    batches: list[tuple[int, ...]] = []
    parts: list[Any] = []  # buffers of bytes
    start = 0
    counts = []
    for item in items:
        size = len(item.data)
        parts.append(item.data)
        verdicts_start = verdicts_end = start + size
        if item.verdicts is not None:
            parts.append(item.verdicts)
            verdicts_end = verdicts_start + len(item.verdicts)
        batches.append((start, size, verdicts_start, verdicts_end, *_batch_offset_and_time(item)))
        counts.append(item.end_offset - item.base_offset)
        start = verdicts_end
    return _build_run(b"".join(parts), batches, counts)


def _batch_offset_and_time(record: RecordMeta | FoldItem) -> tuple[int, int, int, int]:
    """Return the last fields of a `Batch` row: the base offset, the append time, and two zeros."""
    return record.base_offset, record.append_ns, 0, 0


def _build_run(data: bytes, batches: list[tuple[int, ...]], counts: list[int]) -> Run:
    table = np.array(batches, dtype=np.int64)
    assert table.shape[1] == Batch.WORDS
    columns = np.zeros((len(batches), COLUMNS), dtype=np.int64)
    buffer = np.frombuffer(data, dtype=np.uint8)
    status = core.locate_run_columns(buffer, len(buffer), table, len(table), columns)
    if status != OK:
        raise explain(status, "logged payload")
    if columns[:, C_EVENTS].tolist() != counts:
        raise RemoteProtocolError(
            f"the batches from offset {batches[0][Batch.BASE_OFFSET]} on do not hold the events that their "
            "records say"
        )
    return Run(
        buffer,
        columns,
        table,
        batches[-1][Batch.BASE_OFFSET] + counts[-1],
        batches[-1][Batch.APPEND_NS],
        sum(counts),
        sum([batch[Batch.PAYLOAD_BYTES] for batch in batches]),
    )


assert (Batch.PAYLOAD, Batch.PAYLOAD_BYTES, Batch.VERDICTS, Batch.VERDICTS_END) == (0, 1, 2, 3)
