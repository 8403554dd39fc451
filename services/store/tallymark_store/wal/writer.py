"""The log's write path: gives each record its position at once, and syncs the records in groups.

The lifecycle of a group::

    append ... append        take_group         write_group           synced
    open ------------------> in flight ----------------------------------> gone
              a record that doesn't fit closes it: pending

On append, a record gets its position in a preallocated file, with space reserved for a marker after it, so an
accepted record can't fail for lack of space. A record that isn't guaranteed to fit is refused before anything
changes. Each group is one write and one sync, entirely within one segment. In the last segment, events leave
some space for control records (`reserved_space`).

The event loop appends while a thread syncs: the lock is never held during a write or sync of records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any

import google_crc32c
import msgspec

from tallymark_runtime.disk import BytesLike, Disk, DiskError, DiskFullError, File
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.wal.errors import (
    DamagedError,
    LogBusyError,
    LogFailedError,
    LogFullError,
    WouldWaitError,
)
from tallymark_store.wal.format import (
    ENTRY_DAMAGED,
    FLAG_COMPLETE,
    FLAG_MARKER,
    GROUP_BYTES_MAX,
    GROUP_HEADER_BYTES,
    INTERNAL_KINDS,
    PAYLOAD_BYTES_MAX,
    RECORD_ALIGN,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    MarkerEntry,
    Position,
    RecordKind,
    RecordMeta,
    align,
    crc_of_parts,
    marker_bytes,
    pack_group_header,
    pack_marker,
    pack_record_header,
    record_bytes,
    salt_of,
)
from tallymark_store.wal.partition_index import PartitionIndex
from tallymark_store.wal.recovery import Recovered
from tallymark_store.wal.reserved_space import (
    CALLER_KINDS,
    disk_reserve_for,
    reserve_for,
    reserve_for_new_events,
)
from tallymark_store.wal.segments import SegmentStore

BUFFER_BYTES_MAX = by_memory(48 * MIB, 256 * MIB)  # the limit for appended bytes that aren't synced yet
MARKER_SLACK = 8  # a marker's reserved space allows for this many new partitions
_DISK_FULL = "the log's disk is full"
_PADS = tuple(bytes(count) for count in range(8))


class Group(msgspec.Struct, eq=False):
    """Records (or a marker) that are written and synced together."""

    number: int
    segment: int
    salt: int  # the initial value of the segment's checksums
    start: int  # the group's byte position in the segment
    end: int  # the position after the group's last byte, before alignment
    parts: list[Any]  # the group's bytes; `take_group` puts the header first
    flags: int = 0
    table_crc: int = 0
    count: int = 0
    keys: list[tuple[int, int]] = []  # (segment, position) of each record
    log_ends: dict[int, int] = {}  # the log end of each partition with a record in the group

    @property
    def is_marker(self) -> bool:
        """Whether the group is a marker, which holds no records."""
        return bool(self.flags & FLAG_MARKER)

    @property
    def size(self) -> int:
        """How many bytes the group takes on disk."""
        return self.end - self.start


class WalWriter:
    """The part of `log.Wal` that writes.

    Attributes:
        partitions: the partitions' indexes, read-only. A record has its row as soon as it is appended.
        segments: the log's files.
        synced_end: everything below this position is durable.
        buffer_bytes: the size of the appended records that aren't durable yet, which drives back-pressure.
        unproven: damage may have hidden partitions that the log doesn't know.
        failure: is resolved with the error, from any thread, when the log fails.
    """

    def __init__(
        self,
        disk: Disk,
        recovered: Recovered,
        segments: SegmentStore,
        lock: AbstractContextManager[object],
        *,
        segment_bytes: int,
        buffer_bytes_max: int,
    ) -> None:
        end = recovered.end
        self.log_id = recovered.log_id  # 16 random bytes, made with the log's first segment
        self.segments = segments
        self.segment_bytes = segment_bytes  # the size of a full-size segment
        self.partitions = recovered.replay.partitions
        self.synced_end = end
        self.buffer_bytes = 0
        self.unproven = recovered.recovery.unproven
        self.failure: Future[BaseException] = Future()
        self._disk = disk
        self._is_copy_on_write = disk.overwrite_bytes() is not None
        self._lock = lock
        self._segment = end.segment
        self._position = end.position  # where the next byte goes
        # The exclusive end of the space for groups: the copy of the segment's header starts here.
        self._limit = recovered.room - SEGMENT_HEADER_BYTES
        self._salt = salt_of(self.log_id, end.segment)
        self._next_number = recovered.number
        self._marker_due = recovered.marker_due  # the last synced group holds records
        self._damage_due = False  # a partition was flagged as damaged since the last marker
        self._left_segment = -1  # no further group begins in this segment once the next segment is ready
        self._buffer_bytes_max = buffer_bytes_max
        self._failure: BaseException | None = None
        self._open: Group | None = None
        self._pending: deque[Group] = deque()  # closed groups that wait to be written, in order
        self._in_flight: deque[Group] = deque()  # groups that are being written, in order
        self._refused: Group | None = None  # a group whose write found the disk full, and must be repeated
        self._wanted_bytes = 0  # the size of the last payload that was refused for lack of disk space
        self._file: tuple[int, File] | None = None  # the segment that was written last
        # The unsynced records, by (segment, position), so that they can be read.
        self._unsynced: dict[tuple[int, int], tuple[RecordMeta, Sequence[BytesLike]]] = {}
        # By kind of record, how many bytes of the last segment it must leave free.
        self._left_by = {int(kind): reserve_for(kind, segment_bytes) for kind in RecordKind}
        self._marker_partitions = -1  # the number of partitions for which `_marker_bytes` was computed
        self._marker_bytes = 0  # the space reserved for a marker after each record

    # ------------------------------------------------------------ records

    def append(self, meta: RecordMeta, parts: Sequence[BytesLike]) -> None:
        """Append a record. It is readable at once, and durable after the sync of its group.

        `meta.base_offset` must be the partition's log end. `parts`, the payload, must not change until the
        sync.

        Raises:
            LogFullError, LogBusyError: nothing was appended; back off.
            DamagedError: this replica accepts no records until a `reset`.
            LogFailedError: the process must end.
        """
        assert meta.kind not in INTERNAL_KINDS, "truncate and reset write these"
        assert meta.count > 0, "a record takes an offset"
        length = 0
        for part in parts:
            length += len(part)
        try:
            if self._is_copy_on_write:
                self._check_disk(meta.kind, length)
            with self._lock:
                index = self._writable_index(meta.partition)
                log_end = 0 if index is None else index.log_end
                assert meta.base_offset == log_end, f"record at {meta.base_offset}, log end is {log_end}"
                group, position = self._add_to_group(meta, parts, length, index)
                if index is None:
                    index = self.partitions[meta.partition]
                index.append(meta, segment=group.segment, position=position, length=length)
                group.log_ends[meta.partition] = index.log_end
        except DiskError as error:
            self.fail(error)
            raise LogFailedError(f"the log has failed: {error}") from error

    def truncate(self, partition: int, new_end: int, *, epoch: int, append_ns: int) -> None:
        """Truncate a partition's log at the record boundary `new_end`, by writing a TRUNCATION record.

        Raises as `append` does. From then on, only the sync of this group or a later one advances the
        partition's durable end, because earlier groups may hold truncated records
        (`PartitionIndex.cut_group`).
        """
        try:
            if self._is_copy_on_write:
                self._check_disk(RecordKind.TRUNCATION)
            with self._lock:
                index = self._writable_index(partition)
                assert index is not None, "only a log that exists can be cut"
                assert index.log_start <= new_end <= index.log_end, "a log is cut inside itself"
                assert index.is_boundary(new_end), "a log is cut between records"
                meta = RecordMeta(partition, RecordKind.TRUNCATION, epoch, new_end, 0, append_ns)
                group, _ = self._add_to_group(meta, (), 0, index)
                index.truncate(new_end)
                index.cut_group = group.number
                group.log_ends[partition] = new_end
        except DiskError as error:
            self.fail(error)
            raise LogFailedError(f"the log has failed: {error}") from error

    def reset(self, partition: int, log_start: int, *, epoch: int, append_ns: int) -> None:
        """Discard a partition's records, damaged or not. Its log restarts empty at `log_start`.

        `epoch` and `append_ns` are those of the record that ended there; 0 at offset 0. Raises as `append`
        does, except for DamagedError. As with `truncate`, the syncs of earlier groups no longer count.
        """
        try:
            if self._is_copy_on_write:
                self._check_disk(RecordKind.RESET)
            with self._lock:
                self._check_alive()
                meta = RecordMeta(partition, RecordKind.RESET, epoch, log_start, 0, append_ns)
                group, _ = self._add_to_group(meta, (), 0, self.partitions.get(partition))
                index = self.partitions[partition]
                index.reset(log_start, epoch=epoch, append_ns=append_ns)
                index.cut_group = group.number
                group.log_ends[partition] = log_start
        except DiskError as error:
            self.fail(error)
            raise LogFailedError(f"the log has failed: {error}") from error

    def mark_damaged(self, partition: int) -> None:
        """Refuse appends to a replica in which a read found damage. The next marker makes that durable."""
        with self._lock:
            index = self.partitions.get(partition)
            if index is None:
                index = self.partitions[partition] = PartitionIndex(partition)
            index.damaged = True
            self._damage_due = True

    def _busy_error(self) -> LogBusyError:
        return LogBusyError(f"{self.buffer_bytes} bytes are waiting for the log's disk")

    def _writable_index(self, partition: int) -> PartitionIndex | None:
        """Return a partition's index, or None for a new partition. Raise if it accepts no records."""
        if self._failure is not None:
            self._check_alive()
        index = self.partitions.get(partition)
        if index.damaged if index is not None else self.unproven:
            raise DamagedError(f"this replica of partition {partition} is damaged", partition=partition)
        return index

    def _add_to_group(
        self, meta: RecordMeta, parts: Sequence[BytesLike], length: int, index: PartitionIndex | None
    ) -> tuple[Group, int]:
        """Add a record with a payload of `length` bytes to the open group; return the group and position."""
        assert length <= PAYLOAD_BYTES_MAX, f"payload of {length} bytes"
        if self.buffer_bytes + length > self._buffer_bytes_max and self.buffer_bytes:
            raise self._busy_error()
        pad = -length % RECORD_ALIGN
        size = RECORD_HEADER_BYTES + length + pad
        group = self._group_with_space(size, meta.kind)
        position = self._position
        if index is None:
            index = self.partitions[meta.partition] = PartitionIndex(meta.partition)
        header = pack_record_header(
            self._salt, meta, position, index.next_sequence, length, crc_of_parts(self._salt, parts)
        )
        index.next_sequence += 1
        group.parts += (header, *parts, _PADS[pad]) if pad else (header, *parts)
        group.end = self._position = position + size
        group.count += 1
        group.keys.append((self._segment, position))
        self.buffer_bytes += size
        self._unsynced[self._segment, position] = (meta, parts)
        return group, position

    # ------------------------------------------------------------ space

    @property
    def full(self) -> bool:
        """Whether the disk lacks space for another segment, or for writes to the current segment.

        Appends then continue only to the end of the current segment.
        """
        if self.segments.full_reason or self._refused is not None:
            return True
        return self._is_copy_on_write and not self._disk_has_space(RecordKind.EVENTS, self._wanted_bytes)

    def check_room(self, payload_bytes: int, *, may_wait: bool = True) -> None:
        """Raise LogFullError or LogBusyError if the log has no space for new events of this size.

        A leader calls this before it judges events. The check is stricter than that of `append`, so that
        followers have space for the events that a leader accepts. Without `may_wait`, this raises
        WouldWaitError shortly before `append` would block to preallocate the next segment.
        """
        if self.buffer_bytes and self.buffer_bytes + payload_bytes > self._buffer_bytes_max:
            raise self._busy_error()
        if self._refused is not None:
            raise LogFullError(_DISK_FULL)
        if self._is_copy_on_write:
            self._check_disk(RecordKind.EVENTS, payload_bytes)
        if self.segments.full_reason:
            with self._lock:
                reserve = marker_bytes(len(self.partitions) + MARKER_SLACK)
                start = align(self._position) + GROUP_HEADER_BYTES
                left = reserve_for_new_events(self.segment_bytes)
                if start + record_bytes(payload_bytes) + reserve + left > self._limit:
                    raise LogFullError(self.segments.full_reason)
        elif not may_wait and not self.segments.ready:
            reserve = marker_bytes(len(self.partitions) + MARKER_SLACK)
            # For records whose append can't be postponed.
            reserve += reserve_for_new_events(self.segment_bytes)
            if (
                align(self._position) + GROUP_HEADER_BYTES + record_bytes(payload_bytes) + reserve
                > self._limit
            ):
                raise WouldWaitError(self._prepare_or_fail)

    def _prepare_or_fail(self) -> None:
        try:
            self.segments.prepare_ahead()
        except DiskError as error:
            self.fail(error)

    def _check_disk(self, kind: int, payload_bytes: int = 0) -> None:
        """Raise LogFullError if a record wouldn't fit on the disk, or would use reserved space."""
        if not self._disk_has_space(kind, payload_bytes):
            self._wanted_bytes = payload_bytes
            raise LogFullError(_DISK_FULL)

    def _disk_has_space(self, kind: int, payload_bytes: int) -> bool:
        """Return whether a copy-on-write disk has space for a record, besides all unsynced records."""
        room = self._disk.overwrite_bytes()
        if room is None:
            return True
        return room >= self.buffer_bytes + payload_bytes + disk_reserve_for(kind, self.segment_bytes)

    def _group_with_space(self, size: int, kind: int) -> Group:
        """Return an open group with space for a record of `size` bytes, followed by a marker.

        Raises LogFullError, with nothing changed, if there is no space, or if the remaining space is reserved
        for other kinds of record.
        """
        if self._marker_partitions != len(self.partitions):
            self._marker_partitions = len(self.partitions)
            self._marker_bytes = marker_bytes(self._marker_partitions + MARKER_SLACK)
        left = self._left_by.get(kind, 0)
        group = self._open
        if group is not None and (group.end - group.start + size <= GROUP_BYTES_MAX or group.count == 0):
            start = self._position
        else:
            group = None
            start = align(self._position) + GROUP_HEADER_BYTES
        end = start + size + self._marker_bytes
        if end <= self._limit < end + left:
            self.segments.ensure_ready()  # the record may use the reserve only if another segment follows
        if group is not None and end <= self._limit:
            return group
        room = GROUP_HEADER_BYTES + size + self._marker_bytes
        return self._open_group(room, left=left, is_control=kind not in CALLER_KINDS)

    def _open_group(self, room: int, *, left: int = 0, is_control: bool = False) -> Group:
        """Close the open group and begin the next, in a new segment if fewer than `room` bytes remain.

        A new segment is large enough to leave `left` further bytes free.
        """
        start = align(self._position)
        if start + room > self._limit or (self._segment == self._left_segment and self.segments.ready):
            bytes_min = 2 * SEGMENT_HEADER_BYTES + room + left
            segment, segment_size = self.segments.take(bytes_min, is_control=is_control)
            self._segment, self._limit = segment, segment_size - SEGMENT_HEADER_BYTES
            self._salt = salt_of(self.log_id, segment)
            start = SEGMENT_HEADER_BYTES
        if self._open is not None:
            self._close()
        self._position = start + GROUP_HEADER_BYTES
        group = Group(self._next_number, self._segment, self._salt, start, self._position, [b""])
        self._open = group
        self._next_number += 1
        self.buffer_bytes += GROUP_HEADER_BYTES
        return group

    @property
    def segment(self) -> int:
        """The number of the segment that has the newest record."""
        return self._segment

    def leave_segment(self) -> None:
        """Make the next group start a new segment, so that the current segment can be deleted.

        In an idle log, that next group is a marker.
        """
        with self._lock:
            self._left_segment = self._segment
            self._marker_due = True

    def _close(self) -> None:
        if self._open is not None:
            self._pending.append(self._open)
            self._open = None

    # ------------------------------------------------------------ groups: one thread at a time syncs them

    def take_small_group(self, bytes_max: int) -> Group | None:
        """Return the open group for writing if it is small and no other group is waiting; else None.

        No other thread then writes a group meanwhile, provided that only the caller's thread appends.
        """
        group = self._open
        if group is None or group.end - group.start > bytes_max:
            return None
        return None if self._pending or self._in_flight else self.take_group()

    def take_group(self) -> Group | None:
        """Return the next group to write, or None. A group that found the disk full comes first.

        Several groups may be in flight; they are synced in order.
        """
        with self._lock:
            if self._failure is not None:
                self._check_alive()
            if self._refused is not None:
                return self._refused
            if self._pending:
                group = self._pending.popleft()
            elif self._open is not None:
                group, self._open = self._open, None
            else:
                return None
            group.parts[0] = pack_group_header(
                group.salt,
                number=group.number,
                flags=group.flags,
                position=group.start,
                body_bytes=group.end - group.start - GROUP_HEADER_BYTES,
                synced_end=self.synced_end,
                entries=group.count,
                table_crc=group.table_crc,
            )
            self._in_flight.append(group)
            return group

    def write_group(self, group: Group) -> None:
        """Write and sync a group from `take_group`.

        Raises:
            DiskFullError: a copy-on-write disk had no space, and nothing was synced. The log keeps the group:
                call `take_group` again later.
            DiskError: the disk's content is unknown. Call `fail`, as for any other exception.
        """
        if self._file is None or self._file[0] != group.segment:
            before, self._file = self._file, (group.segment, self.segments.open(group.segment))
            if before is not None:
                before[1].close()
        try:
            self._file[1].write_sync(group.start, group.parts)
        except DiskFullError:
            self._refused = group
            raise
        self._refused = None

    def synced(self, group: Group) -> None:
        """Record that the oldest group in flight is durable. Its `log_ends` may now be acknowledged."""
        with self._lock:
            assert self._in_flight, "a group was taken"
            assert self._in_flight[0] is group, "groups are synced in order"
            self._in_flight.popleft()
            self.synced_end = Position(group.segment, align(group.end))
            self.buffer_bytes -= group.end - group.start
            for key in group.keys:
                del self._unsynced[key]
            self._marker_due = not group.flags & FLAG_MARKER

    # ------------------------------------------------------------ markers

    @property
    def idle(self) -> bool:
        """Whether all appended records are durable."""
        return self._open is None and not self._pending and not self._in_flight

    @property
    def needs_marker(self) -> bool:
        """Whether the log is idle and needs a marker after its last group, within 100 ms of that sync."""
        return (self._marker_due or self._damage_due) and self.idle and self._failure is None

    def write_marker(self) -> bool:
        """Queue a marker, which is written like any group. Return False if none is needed or fits."""
        try:
            with self._lock:
                return self._write_marker()
        except DiskError as error:
            self.fail(error)
            raise

    def _write_marker(self) -> bool:
        if not self.needs_marker:
            return False
        entries = [
            MarkerEntry(
                index.partition, ENTRY_DAMAGED if index.damaged else 0, index.log_end, index.next_sequence
            )
            for _, index in sorted(self.partitions.items())
        ]
        table = pack_marker(entries)
        self._marker_due = self._damage_due = False
        try:
            group = self._open_group(GROUP_HEADER_BYTES + len(table))
        except LogFullError:
            return False  # every record reserves space for a marker, so no record lacks its marker
        group.flags = FLAG_MARKER | (0 if self.unproven else FLAG_COMPLETE)
        group.count = len(entries)
        group.table_crc = google_crc32c.extend(self._salt, table)
        group.parts.append(table)
        group.end = self._position = group.end + len(table)
        self.buffer_bytes += len(table)
        self._close()
        return True

    # ------------------------------------------------------------ failure

    @property
    def failed(self) -> bool:
        """Whether a write or sync has failed. The log then accepts no records, and the process must end."""
        return self._failure is not None

    def fail(self, error: BaseException) -> None:
        """Refuse all further records. The first error becomes the log's `failure`."""
        with self._lock:
            first = self._failure is None
            if first:
                self._failure = error
        if first:
            self.failure.set_result(error)

    def _check_alive(self) -> None:
        if self._failure is not None:
            raise LogFailedError(f"the log has failed: {self._failure}") from self._failure
