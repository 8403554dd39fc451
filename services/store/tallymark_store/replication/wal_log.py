"""The production implementation of the `Log` port: one partition's records in the write-ahead log.

The log's index records how much of the log is durable (`PartitionIndex.durable_end`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tallymark_store.replication.membership import decode_members
from tallymark_store.replication.messages import Record, Tail
from tallymark_store.replication.ports import Membership
from tallymark_store.wal import PartitionIndex, RecordKind, Wal
from tallymark_store.wal.format import record_bytes


class WalLog:
    """The log of one partition; see the `Log` port for what its methods promise."""

    def __init__(self, wal: Wal, partition: int, on_written: Callable[[], None] = lambda: None) -> None:
        self._wal = wal
        self._indexes = wal.partitions
        self._on_written = on_written  # schedules a sync
        self._partition = partition
        self._empty = PartitionIndex(partition)

    @property
    def _index(self) -> PartitionIndex:
        return self._indexes.get(self._partition, self._empty)

    @property
    def log_start(self) -> int:
        """The first offset in the log."""
        return self._index.log_start

    @property
    def log_end(self) -> int:
        """The next offset to be written."""
        return self._index.log_end

    def tail(self, below: int, count: int) -> Tail:
        """See `ports.Log`."""
        index = self._index
        row = index.find(min(below, index.log_end) - 1)
        epochs, bases = index.column("epoch"), index.column("base_offset")
        found: Tail = []
        end = min(below, index.log_end)
        while row >= 0 and len(found) < count:
            epoch = int(epochs[row])
            found.append((epoch, end))
            first = int(epochs[: row + 1].searchsorted(epoch, side="left"))  # epochs never fall
            end = int(bases[first])
            row = first - 1
        start = index.log_start
        if 0 < start <= below and len(found) < count and (not found or found[-1][0] != index.start_epoch):
            found.append((index.start_epoch, start))
        found.reverse()
        return found

    def epoch_before(self, offset: int) -> int:
        """See `ports.Log`."""
        return self._index.epoch_before(offset)

    def append(self, records: Sequence[Record]) -> None:
        """Write records at the log's end.

        Raises:
            BackpressureError: the log is full. A prefix of the records may have been written.
            DamagedError: this replica accepts no records until it is reset.
        """
        for record in records:
            self._wal.append(record.meta, record.parts)
            self._on_written()

    def truncate(self, new_end: int) -> None:
        """Truncate the log at a record boundary. Raises as `append` does."""
        index = self._index
        # A truncation record doesn't use its epoch and time. The last record's keep it deterministic.
        self._wal.truncate(
            self._partition, new_end, epoch=index.last_epoch(), append_ns=index.last_append_ns()
        )
        self._on_written()

    def reset(self, log_start: int = 0, *, epoch: int = 0, append_ns: int = 0) -> None:
        """Discard the replica's records: the log restarts empty and undamaged at `log_start`.

        `epoch` and `append_ns` are those of the record that ended there. Raises as `append` does.
        """
        self._wal.reset(self._partition, log_start, epoch=epoch, append_ns=append_ns)
        self._on_written()

    def read(self, start: int, bytes_max: int) -> list[Record]:
        """Read the records from the boundary `start` on that fit in `bytes_max`, but at least one.

        The result is empty if no record begins at `start`, since the offset may come from a peer. The payload
        of an unsynced record consists of the appended parts; that of a synced record is a view of the log's
        file.

        Raises:
            DamagedError: a record of this replica is damaged.
        """
        index = self._index
        row = index.find(start)
        records: list[Record] = []
        if row < 0 or index.column("base_offset", row, row + 1).item(0) != start:
            return records
        lengths = index.column("length")
        left = bytes_max
        while row < len(lengths):
            left -= record_bytes(lengths.item(row))
            if left < 0 and records:
                break
            meta, parts = self._wal.read_parts(self._partition, row)
            records.append(Record(meta, parts))
            row += 1
        return records

    def memberships(self) -> list[Membership]:
        """Read all membership records of the log, oldest first.

        A checkpoint has the memberships before the log's start.

        Raises:
            DamagedError: a record can't be read.
            RemoteProtocolError: a record is malformed.
        """
        index = self._index
        found = []
        kinds = index.column("kind")
        for row in (kinds == int(RecordKind.MEMBERSHIP)).nonzero()[0].tolist():
            meta, body = self._wal.read_record(self._partition, row)
            found.append(Membership(decode_members(body.tobytes()), meta.base_offset))
        return found
