"""The write-ahead log's public interface: one object per store process, for all its partitions.

`open_wal` recovers the existing files and returns a `Wal`, which appends and syncs as a `WalWriter`, reads
records back, and drops old segments. `threads.WalThreads` syncs it off the event loop; a driver without
threads, such as a simulator, calls `sync_all` instead.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence

import google_crc32c
import msgspec
import numpy as np

from tallymark_runtime.disk import BytesLike, Disk, DiskError, DiskFullError, FileMissingError
from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_store.wal.errors import DamagedError
from tallymark_store.wal.format import (
    LOG_ID_BYTES,
    RECORD_HEADER_BYTES,
    SEGMENT_BYTES_DEFAULT,
    SEGMENT_HEADER_BYTES,
    ByteArray,
    Position,
    RecordMeta,
    align,
    parse_record_header,
    salt_of,
    segment_name,
)
from tallymark_store.wal.partition_index import PartitionIndex, Row
from tallymark_store.wal.recovery import Recovered, Recovery, WalStart, recover
from tallymark_store.wal.segments import SegmentStore
from tallymark_store.wal.writer import BUFFER_BYTES_MAX, Group, WalWriter


class WalConfig(msgspec.Struct, frozen=True):
    """Settings of a log."""

    segment_bytes: int = SEGMENT_BYTES_DEFAULT
    log_bytes_max: int | None = None  # the limit for all segment files together; None for no limit
    buffer_bytes_max: int = BUFFER_BYTES_MAX  # the limit for appended bytes that aren't synced yet


def open_wal(
    disk: Disk, *, new_log_id: bytes, config: WalConfig | None = None, start: WalStart | None = None
) -> tuple[Wal, Recovery]:
    """Open or create the log in its own folder, and return it with the findings of its recovery.

    `new_log_id` is 16 random bytes, used if the folder is empty. `start` comes from the newest checkpoint, if
    there is one. The caller must check `Recovery.is_damaged` before it uses a partition's replica. Raises
    DiskError if the disk fails, and LogVersionError if the log has another format version.
    """
    assert len(new_log_id) == LOG_ID_BYTES, "a log id has 16 bytes"
    config = config or WalConfig()
    recovered = recover(disk, new_log_id=new_log_id, start=start)
    wal = Wal(disk, recovered, config)
    wal.begin()
    return wal, recovered.recovery


class Wal(WalWriter):
    """An open log, as `open_wal` returns it.

    Attributes:
        sync_ns: a histogram of the time to write and sync a group, updated by the syncing thread.
        synced_bytes: the total of written and synced bytes, updated by the same thread.
    """

    def __init__(self, disk: Disk, recovered: Recovered, config: WalConfig) -> None:
        segments = SegmentStore(
            disk, recovered.log_id, segment_bytes=config.segment_bytes, log_bytes_max=config.log_bytes_max
        )
        segments.adopt(recovered.sizes, recovered.ready, recovered.next_segment)
        super().__init__(
            disk,
            recovered,
            segments,
            threading.Lock(),
            segment_bytes=config.segment_bytes,
            buffer_bytes_max=config.buffer_bytes_max,
        )
        self.sync_ns = Histogram()
        self.synced_bytes = 0
        self._needs_segment = recovered.room == SEGMENT_HEADER_BYTES

    def begin(self) -> None:
        """Finish opening: prepare a segment if needed, and write a marker at the recovered end."""
        if self._needs_segment:
            self.segments.prepare_first()
        self.write_marker()
        with contextlib.suppress(DiskFullError):  # like any group, the marker is retried once there is space
            self.sync_all()

    def sync_all(self) -> list[Group]:
        """Write and sync all appended records on the calling thread, and return their groups.

        Raises DiskError as `write_group` does.
        """
        groups: list[Group] = []
        while (group := self.take_group()) is not None:
            try:
                self.write_group(group)
            except DiskFullError:
                raise
            except DiskError as error:
                self.fail(error)
                raise
            self.synced(group)
            groups.append(group)
        return groups

    # ------------------------------------------------------------ space

    @property
    def total_bytes(self) -> int:
        """The size of all segment files."""
        return self.segments.total_bytes

    def prepare_ahead(self) -> None:
        """Preallocate the next segment unless it exists. Blocks, so call it in a thread. Raises DiskError.

        A full log accepts records again after a call that has found space.
        """
        self.segments.prepare_ahead()

    def trim(self, segment: int) -> None:
        """Drop the records below `segment` from the indexes, as the first step of deleting them."""
        with self._lock:
            for index in self.partitions.values():
                index.trim(segment)

    def remove_segments_before(self, segment: int) -> int:
        """Delete the segment files below `segment`, and return the freed bytes.

        Call `trim(segment)` first. Then take a `snapshot` at or after `segment`, and make its checkpoint
        durable: without that checkpoint, the remaining log can't be opened. The deletion doesn't hold the
        log's lock, since nothing refers to these files any more.
        """
        with self._lock:
            floor = min(segment, self.synced_end.segment)
            for index in self.partitions.values():
                rows = index.column("segment", 0, min(1, len(index)))
                assert not len(rows) or rows[0] >= floor, "trimmed first"
        return self.segments.remove_before(floor)

    # ------------------------------------------------------------ reading

    def log_end(self, partition: int) -> int:
        """Return the partition's log end offset; 0 if nothing was ever written."""
        index = self.partitions.get(partition)
        return 0 if index is None else index.log_end

    def read(self, partition: int, offset: int) -> tuple[RecordMeta, ByteArray] | None:
        """Return the record that covers `offset`, synced or not, or None if the log doesn't have it.

        Raises DamagedError as `read_record` does.
        """
        index = self.partitions.get(partition)
        # Lock, because backups read in a thread while an append may move the index to larger arrays.
        with self._lock:
            row = -1 if index is None else index.find(offset)
        return None if row < 0 else self.read_record(partition, row)

    def verify_records(self, partition: int) -> None:
        """Read all of a partition's records. Raises as `read_record`."""
        for row in range(len(self.partitions.get(partition, ()))):
            self.read_parts(partition, row)

    def read_record(self, partition: int, row: int) -> tuple[RecordMeta, ByteArray]:
        """Return the metadata and payload of the record in a row of the partition's index.

        The payload is a read-only view that stays valid while the caller keeps it. Every read verifies the
        checksum.

        Raises:
            DamagedError: the record is damaged; call `mark_damaged`.
            DiskError: the disk can't be read.
        """
        meta, parts = self.read_parts(partition, row)
        if len(parts) == 1 and isinstance(parts[0], np.ndarray) and not parts[0].flags.writeable:
            return meta, parts[0]
        return meta, np.frombuffer(b"".join(bytes(part) for part in parts), np.uint8)

    def read_parts(self, partition: int, row: int) -> tuple[RecordMeta, Sequence[BytesLike]]:
        """Like `read_record`, but return an unsynced record's payload as its appended parts, uncopied."""
        index = self.partitions[partition]
        with self._lock:
            location = index.row(row)
            waiting = self._unsynced.get((location.segment, location.position))
        if waiting is not None:
            return waiting
        meta, payload = self.read_synced(partition, location)
        return meta, (payload,)

    def read_synced(self, partition: int, location: Row) -> tuple[RecordMeta, ByteArray]:
        """Like `read_record`, for a synced record. It doesn't use the index, which may change meanwhile."""
        try:
            data = self.segments.map(location.segment)
        except FileMissingError as error:
            raise self._damaged(
                partition, location.segment, location.position, "its file is missing"
            ) from error
        salt = salt_of(self.log_id, location.segment)
        header = parse_record_header(salt, data, location.position, own=location.position)
        # A valid header that disagrees with the index can only come from a programming error, but is treated
        # as damage too.
        if header is None or (header.meta.partition, header.meta.base_offset, header.payload_bytes) != (
            partition,
            location.base_offset,
            location.length,
        ):
            raise self._damaged(partition, location.segment, location.position, "its header is bad")
        start = location.position + RECORD_HEADER_BYTES
        payload = data[start : start + location.length]
        if len(payload) != location.length or google_crc32c.extend(salt, payload) != header.payload_crc:
            raise self._damaged(partition, location.segment, location.position, "its checksum is wrong")
        return header.meta, payload

    @staticmethod
    def _damaged(partition: int, segment: int, position: int, what: str) -> DamagedError:
        return DamagedError(
            f"partition {partition}: a record at {segment_name(segment)}:{position} is damaged: {what}",
            partition=partition,
            segment=segment,
            position=position,
        )

    def open_segment_map(self, segment: int) -> ByteArray:
        """Return a read-only view of a whole segment file, for scans that locate records by the index.

        The view isn't verified, and may lack records that aren't synced yet.
        """
        return self.segments.map(segment)

    def snapshot(self) -> WalStart:
        """Return the log's state after all appends so far, for a checkpoint.

        A checkpoint with this state may be published only once `is_synced(start.position)`.
        """
        with self._lock:
            self._close()  # so that the next group starts after the checkpoint's position
            position = Position(self._segment, align(self._position))
            copies = {
                partition: PartitionIndex.from_arrays(index.to_arrays())
                for partition, index in self.partitions.items()
            }
            return WalStart(self.log_id, position, self._next_number, copies, self.unproven)

    def is_synced(self, position: Position) -> bool:
        """Return whether everything below `position` is durable."""
        with self._lock:
            return self.synced_end >= position

    def close(self) -> None:
        """Close the files. Records that aren't synced are lost."""
        if self._file is not None:
            self._file[1].close()
            self._file = None
        self.segments.close()
