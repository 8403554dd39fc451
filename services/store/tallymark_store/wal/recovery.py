"""Opens a log: turns the files left by a crash, or by anything else, into a log that accepts records.

Recovery changes no synced bytes. It runs these steps, each durable before the next:

1. Valid groups that may not be durable are rewritten in place: their bytes may be only in the page cache, and
   the store is about to rely on them.
2. Files after the log's end are removed.
3. A torn tail is overwritten with zeros.

A crash at any point leaves a log that recovers to the same state.

Files that may belong to another log are never removed or overwritten. A `WalStart` is used only if the
segments carry its log id. If they carry several ids, or no id is readable, invalid bytes are left in place.
"""

from __future__ import annotations

import contextlib
from collections import Counter

import msgspec
import numpy as np

from tallymark_protocol.errors import ServerError
from tallymark_runtime.disk import Disk, File
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.wal.errors import LogVersionError
from tallymark_store.wal.format import (
    SEGMENT_HEADER_BYTES,
    VERSION,
    ByteArray,
    Position,
    SegmentHeader,
    parse_segment_header,
    segment_name,
    segment_number,
)
from tallymark_store.wal.group_scan import Scan, ScanEnd, end_of_nonzero
from tallymark_store.wal.partition_index import IntArray, PartitionIndex
from tallymark_store.wal.replay import Damage, Replay

_ZEROS = bytes(1024 * 1024)


class MixedLogError(ServerError):
    """The folder holds segments of several logs, and opening one log could destroy another.

    Nothing was changed.
    """


class WalStart(msgspec.Struct):
    """A log's state at one position, from which recovery can start without reading the log before it.

    A checkpoint with this state may be published only once the log is synced up to `position`.
    """

    log_id: bytes
    position: Position
    number: int  # the number of the group that begins at `position`
    partitions: dict[int, PartitionIndex]
    unproven: bool = False  # damage may have hidden partitions that `partitions` doesn't list

    def to_arrays(self) -> dict[str, IntArray]:
        """Return everything as arrays, for a checkpoint."""
        state = (*self.position, self.number, int(self.unproven), *self.log_id)
        arrays = {"wal": np.array(state, np.int64)}
        for partition, index in self.partitions.items():
            for name, column in index.to_arrays().items():
                arrays[f"{partition}.{name}"] = column
        return arrays

    @classmethod
    def from_arrays(cls, arrays: dict[str, IntArray]) -> WalStart:
        """Rebuild the state from the arrays of `to_arrays`.

        Raises ValueError if they can't be those of a log.
        """
        grouped: dict[int, dict[str, IntArray]] = {}
        try:
            segment, position, number, unproven, *log_id = (int(value) for value in arrays["wal"])
            for name, column in arrays.items():
                if name != "wal":
                    partition, _, inner = name.partition(".")
                    grouped.setdefault(int(partition), {})[inner] = column
            partitions = {number: PartitionIndex.from_arrays(columns) for number, columns in grouped.items()}
            return cls(bytes(log_id), Position(segment, position), number, partitions, bool(unproven))
        except (KeyError, TypeError) as error:
            raise ValueError(f"not the state of a log: {error}") from error


class Recovery(msgspec.Struct, frozen=True):
    """The findings of a recovery. Check `is_damaged` before you rely on a partition's replica."""

    damages: dict[int, Damage]  # by partition
    findings: list[Damage]  # damage that cost no partition any record
    unproven: bool  # damage may have hidden partitions that aren't in `known`
    known: frozenset[int]  # partitions in the log
    end: Position  # where the next group will be written
    tail_bytes: int  # the size of the dropped torn tail, none of which was acknowledged
    start_ignored: bool = False  # the checkpoint's `WalStart` belonged to another log
    # The partitions that were recorded as damaged, and have lost no record. `Wal.verify_records` decides.
    suspected: frozenset[int] = frozenset()

    def is_damaged(self, partition: int) -> bool:
        """Return whether a partition's replica in this log is damaged, or may be."""
        return partition in self.damages or (self.unproven and partition not in self.known)


class Recovered(msgspec.Struct):
    """The parts from which `log.Wal` is made."""

    log_id: bytes
    replay: Replay
    recovery: Recovery
    sizes: dict[int, int]  # the size of each segment file, by number
    ready: list[int]  # segments that hold nothing yet
    next_segment: int
    end: Position  # everything below is durable
    room: int  # the size of the segment that has `end`; SEGMENT_HEADER_BYTES if a new segment is needed
    number: int  # the number of the next group
    marker_due: bool


class _Segment(msgspec.Struct):
    """A segment file as recovery finds it."""

    number: int
    size: int
    front: SegmentHeader | None  # the header at the start, if it is intact
    back: SegmentHeader | None  # the header's copy at the end, if it is intact

    @property
    def header(self) -> SegmentHeader | None:
        return self.front or self.back

    @property
    def good(self) -> bool:
        """Whether the file has its original length, and both headers are intact."""
        return self.front is not None and self.back is not None and self.front.size == self.size

    @property
    def limit(self) -> int:
        """The end of the space for groups."""
        return self.size if self.header is None else min(self.size, self.header.size - SEGMENT_HEADER_BYTES)


def recover(disk: Disk, *, new_log_id: bytes, start: WalStart | None = None) -> Recovered:
    """Read the log in `disk`, and make it ready for new records.

    `new_log_id` becomes the log's id if there is no log yet. With a `start` from a checkpoint, which this
    function modifies, the log is read from that position on, and must have every record that `start` lists. A
    `start` of another log is ignored. Raises DiskError if the disk fails, LogVersionError, and MixedLogError.
    """
    segments = _list_segments(disk)
    ids = _log_ids(segments)
    foreign = start is not None and bool(ids) and start.log_id not in ids
    if foreign:
        start = None
    log_id = start.log_id if start is not None else max(ids, key=ids.__getitem__, default=new_log_id)
    # `mixed`: some files have another log's id, or may have.
    headers = [segment.header for segment in segments.values()]
    mixed = any(header.log_id != log_id for header in headers if header) or (foreign and None in headers)
    unnamed = bool(segments) and not ids
    for segment in segments.values():
        segment.front = _header_if_own(segment.front, segment.number, log_id)
        segment.back = _header_if_own(segment.back, segment.number, log_id)
    limits = {number: segment.limit for number, segment in segments.items()}
    replay = Replay({} if start is None else start.partitions, unproven=start is not None and start.unproven)
    if start is None:
        location, number = Position(min(segments, default=0), SEGMENT_HEADER_BYTES), 0
    else:
        location, number = start.position, start.number
        _check_checkpointed_records(replay, limits)
    end = Scan(disk, log_id, limits, location, number, replay).run()
    if unnamed and not end.damaged and (end.dirty or start is not None):
        # No header is readable, so these files may be an entire log. Keep them, and treat every partition as
        # damaged.
        replay.gap(location, "no segment's header is readable")
        replay.finish()
        end = msgspec.structs.replace(end, damaged=True)
    if mixed and not end.damaged:
        _check_tail_is_own(segments, log_id, end)
    if foreign:
        where = Position(min(segments), 0)
        replay.finding(
            where, "the saved start state (wal-start) belongs to another log; the whole log was read instead"
        )
    for segment in segments.values():
        broken = segment.number < end.end.segment or (
            segment.number == end.end.segment
            and end.end.position > SEGMENT_HEADER_BYTES
            and segment.front is None
        )
        if broken and segment.number >= location.segment and not segment.good:
            replay.finding(Position(segment.number, 0), "the segment's header or length is bad")
    recovered = _repair_files(disk, log_id, segments, replay, end)
    recovered.recovery = msgspec.structs.replace(recovered.recovery, start_ignored=foreign)
    return recovered


def log_ids_in(disk: Disk) -> set[bytes]:
    """Return the log ids in the headers of a folder's segments. Raises DiskError and LogVersionError."""
    return set(_log_ids(_list_segments(disk)))


def _list_segments(disk: Disk) -> dict[int, _Segment]:
    segments: dict[int, _Segment] = {}
    for name in disk.list():
        number = segment_number(name)
        if number is None:
            if name.startswith("wal-") and name.endswith(".tmp"):
                disk.remove(name)  # a segment whose preallocation was interrupted
            continue
        with contextlib.closing(disk.open(name)) as file:
            size = file.size()
            front = parse_segment_header(file.read(0, SEGMENT_HEADER_BYTES))
            back = None
            if size >= 2 * SEGMENT_HEADER_BYTES:
                back = parse_segment_header(file.read(size - SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES))
        segments[number] = _Segment(number, size, front, back)
    return segments


def _log_ids(segments: dict[int, _Segment]) -> Counter[bytes]:
    """Count the segments by the log id in their headers."""
    votes: Counter[bytes] = Counter()
    for segment in segments.values():
        header = segment.header
        if header is not None and header.segment == segment.number:
            if header.version != VERSION:
                raise LogVersionError(
                    f"the log has format version {header.version}; this software reads version {VERSION}"
                )
            votes[header.log_id] += 1
    return votes


def _check_tail_is_own(segments: dict[int, _Segment], log_id: bytes, end: ScanEnd) -> None:
    """Raise MixedLogError if the bytes that recovery would delete may belong to another log."""
    # `_header_if_own` has already replaced the headers of other logs with None.
    strange = [number for number, segment in segments.items() if segment.header is None]
    if end.dirty or any(number >= end.end.segment for number in strange):
        names = ", ".join(segment_name(number) for number in sorted(strange)[:10])
        raise MixedLogError(
            f"the folder of the log {log_id.hex()} holds segments of another log, or unidentifiable "
            "segments: "
            f"{names or 'none of them intact'}; nothing was changed: move away the segments that do not "
            "belong here, "
            "and start again"
        )


def _header_if_own(header: SegmentHeader | None, number: int, log_id: bytes) -> SegmentHeader | None:
    """Return the header if it belongs to this segment of this log."""
    return header if header is not None and (header.segment, header.log_id) == (number, log_id) else None


def _check_checkpointed_records(replay: Replay, limits: dict[int, int]) -> None:
    """Flag as damaged each partition whose checkpointed records are in missing or truncated files."""
    for index in replay.partitions.values():
        rows = index.column("segment")
        ends = index.column("position") + index.column("length")
        gone = np.zeros(len(index), np.bool_)
        for segment in sorted_distinct(rows).tolist():
            gone |= (rows == segment) & (ends > limits.get(segment, 0))
        if gone.any():
            row = index.row(int(gone.argmax()))
            index.truncate(row.base_offset)
            location = Position(row.segment, row.position)
            replay.damage(index, location, "the file that holds its records is missing or truncated")


def _repair_files(
    disk: Disk, log_id: bytes, segments: dict[int, _Segment], replay: Replay, end: ScanEnd
) -> Recovered:
    """Repair the files according to the scan, in the order given in the module's docstring."""
    for segment, first, last in end.kept:
        with contextlib.closing(disk.open(segment_name(segment))) as file:
            file.write(first, [file.read(first, last - first)])
            file.sync()
    last_segment = segments.get(end.end.segment)
    tail_bytes = 0
    if end.damaged:
        ready = _trailing_empty(segments, end)
    else:
        ready = _remove_after_end(disk, segments, end)
        if end.dirty and last_segment is not None:
            tail_bytes = _zero_torn_tail(disk, end.end, last_segment)
    used = [number for number in segments if number not in ready]
    goes_on = (
        last_segment is not None and last_segment.good and last_segment.number in used and not end.damaged
    )
    location, number = end.end, end.number
    if end.damaged:
        # Continue in a new segment after the damage, and skip group numbers, so that every later recovery
        # detects the damage too.
        location = Position(max([location.segment, *used]) + 1, 0)
        number += 2
    return Recovered(
        log_id=log_id,
        replay=replay,
        recovery=Recovery(
            damages=dict(replay.damages),
            findings=list(replay.findings),
            unproven=replay.unproven,
            known=frozenset(replay.partitions),
            end=location,
            tail_bytes=tail_bytes,
            suspected=frozenset(replay.suspected - replay.damages.keys()),
        ),
        sizes={number: segment.size for number, segment in segments.items()},
        ready=ready,
        next_segment=max([end.end.segment if end.damaged else -1, *segments]) + 1,
        end=location,
        room=last_segment.size if last_segment is not None and goes_on else SEGMENT_HEADER_BYTES,
        number=number,
        marker_due=end.damaged or (end.number > 0 and (bool(replay.damages) or not end.marker_last)),
    )


def _trailing_empty(segments: dict[int, _Segment], end: ScanEnd) -> list[int]:
    """Return the intact, empty segments at the end of the log."""
    ready: list[int] = []
    for number in sorted(segments, reverse=True):
        if number <= end.end.segment or number not in end.empty or not segments[number].good:
            break
        ready.insert(0, number)
    return ready


def _remove_after_end(disk: Disk, segments: dict[int, _Segment], end: ScanEnd) -> list[int]:
    """Delete the files after the log's end, but keep and return the empty ones that directly follow it."""
    ready: list[int] = []
    following = end.end.segment + 1
    if end.number == 0 and end.end.segment in segments and end.end.segment in end.empty:
        following = end.end.segment  # nothing was ever written
    while following in end.empty and segments[following].good:
        ready.append(following)
        following += 1
    # Delete from the last file backwards, so that a crash leaves no gap in the segment numbers.
    for number in sorted(segments, reverse=True):
        if number >= following:
            disk.remove(segment_name(number))
            disk.sync_dir()
            del segments[number]
    return ready


def _zero_torn_tail(disk: Disk, end: Position, segment: _Segment) -> int:
    """Overwrite a torn tail with zeros, durably; return its length."""
    with contextlib.closing(disk.open(segment_name(segment.number))) as file:
        behind = _tail_end(file, end.position, segment.limit)
        for at in range(end.position, behind, len(_ZEROS)):
            file.write(at, [_ZEROS[: min(len(_ZEROS), behind - at)]])
        if behind > end.position:
            file.sync()
        return max(0, behind - end.position)


def _tail_end(file: File, start: int, limit: int) -> int:
    data: ByteArray = file.read(start, max(0, limit - start))
    return start + end_of_nonzero(data, 0, len(data))
