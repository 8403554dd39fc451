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
        self._on_written = on_written  # something waits for a sync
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
        """Return where the last `count` epochs end, of the part of the log below offset `below`, oldest first.

        Of the records before the log's start the last one's epoch is known.
        """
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
        """Return the epoch of the record that ends at `offset`; 0 at offset 0; -1 if no record is known to end there."""
        return self._index.epoch_before(offset)

    def append(self, records: Sequence[Record]) -> None:
        """Write records at the log's end.

        Raises:
            BackpressureError: there is no room; nothing, or only the first of them, was written.
            DamagedError: this copy takes nothing before it is reset.
        """
        for record in records:
            self._wal.append(record.meta, record.parts)
            self._on_written()

    def truncate(self, new_end: int) -> None:
        """Cut the log at a record boundary. Raises as `append` does."""
        index = self._index
        # Epoch and time mean nothing here; they are the same on every run.
        self._wal.truncate(
            self._partition, new_end, epoch=index.last_epoch(), append_ns=index.last_append_ns()
        )
        self._on_written()

    def reset(self, log_start: int = 0, *, epoch: int = 0, append_ns: int = 0) -> None:
        """Discard the copy: an empty log, undamaged, from `log_start` on. Raises as `append` does.

        `epoch` and `append_ns` are those of the record that ended there.
        """
        self._wal.reset(self._partition, log_start, epoch=epoch, append_ns=append_ns)
        self._on_written()

    def read(self, start: int, bytes_max: int) -> list[Record]:
        """Read records from the boundary `start` on: at least one if there is one, and no more than fit `bytes_max`.

        The result is empty where no record begins at `start`, as other nodes send such offsets, too. A
        record's payload comes in the pieces that were appended before its sync, and as a view of the log's
        files after it.

        Raises:
            DamagedError: a record of this copy is damaged.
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
        """Read all membership records of the log, ascending.

        A checkpoint has the memberships before the log's start.

        Raises:
            DamagedError: a record can't be read.
            RemoteProtocolError: a record makes no sense.
        """
        index = self._index
        found = []
        kinds = index.column("kind")
        for row in (kinds == int(RecordKind.MEMBERSHIP)).nonzero()[0].tolist():
            meta, body = self._wal.read_record(self._partition, row)
            found.append(Membership(decode_members(body.tobytes()), meta.base_offset))
        return found
