"""Reads records from the log for folding: at startup, and whenever they aren't in the backlog."""

from __future__ import annotations

import numpy as np

from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes
from tallymark_store.partition.record_runs import RUN_BODY_BYTES_MAX, RUN_BYTES_MAX, RUN_RECORDS_MAX
from tallymark_store.wal import DamagedError, RecordKind, RecordMeta, Wal

_EVENTS = int(RecordKind.EVENTS)


def replay(wal: Wal, partition: Partition, upto: int | None = None) -> int:
    """Fold a partition's log from `applied` to `upto`, or to its end. Return the number of records.

    Raises:
        DamagedError: a record is damaged.
        RemoteProtocolError: this release can't decode a record.
    """
    count = 0
    end = partition.index.log_end if upto is None else upto
    columns = np.zeros(COLUMNS, dtype=np.int64)
    while partition.applied < end:
        records = read_run(wal, partition, end)
        partition.apply_logged_run(records, columns)
        count += len(records)
    return count


def read_run(wal: Wal, partition: Partition, end: int) -> list[tuple[RecordMeta, Bytes]]:
    """Read the next run to fold: the record at `partition.applied`, and small later ones below `end`.

    Raises:
        DamagedError: the first record is damaged.
    """
    number = partition.partition
    index = partition.index
    row = index.find(partition.applied)
    assert row >= 0, "the log has every record that is not folded"
    if partition.judged.end > partition.applied:
        end = min(end, partition.judged.end)  # the judge must have applied the whole run, or none of it
    last = index.find(end - 1) + 1
    last = min(last, row + RUN_RECORDS_MAX)
    lengths = index.column("length", row, last).tolist()
    kinds = index.column("kind", row, last).tolist()
    assert last > row, "the log has every record that is not folded"
    records: list[tuple[RecordMeta, Bytes]] = []
    size = 0
    for kind, length in zip(kinds, lengths, strict=True):
        size += length
        fits = kind == _EVENTS and length <= RUN_BODY_BYTES_MAX and size <= RUN_BYTES_MAX
        if records and not fits:
            break
        try:
            records.append(wal.read_record(number, row))
        except DamagedError:
            if not records:
                raise
            break  # a later call begins with this record, and raises the error
        row += 1
        if not fits:
            break
    return records
