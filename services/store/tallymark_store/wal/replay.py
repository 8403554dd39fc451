"""Rebuilds the partitions' indexes from a log's records and markers, and finds the damaged replicas.

`group_scan` passes records and markers to `Replay` in log order. `Replay` knows nothing about files, and
trusts no replica without proof. A partition's records are numbered: if no number is missing and all checksums
match, the replica is intact. Where the log is unreadable and records may be lost (a **gap**), each
partition's next record, or its entry in the next marker, shows whether it lost any. A partition with neither
after the gap counts as damaged. A damaged replica keeps the rows before the damage, and accepts no records
until a reset discards it.
"""

from __future__ import annotations

import msgspec

from tallymark_store.wal.format import (
    ENTRY_DAMAGED,
    MarkerEntry,
    Position,
    RecordHeader,
    RecordKind,
    segment_name,
)
from tallymark_store.wal.partition_index import PartitionIndex


class Damage(msgspec.Struct, frozen=True):
    """Bytes of the log that were synced and have changed since."""

    partition: int | None  # the damaged partition; None if all records in the file could be verified
    segment: int
    file: str
    position: int  # where the bad bytes begin in the file
    offset: int  # the partition's replica is intact below this offset
    sentence: str  # a description for the operator


class Replay:
    """The state of a log after the records and markers that were replayed so far.

    `partitions` may come from a checkpoint, and is modified. `unproven` says that damage may have removed
    every trace of further partitions.
    """

    def __init__(self, partitions: dict[int, PartitionIndex], *, unproven: bool = False) -> None:
        self.partitions = partitions
        self.unproven = unproven
        self.damages: dict[int, Damage] = {}  # by partition
        self.findings: list[Damage] = []  # damage that cost no partition any record
        # The partitions that a marker calls damaged, although the log shows no loss of their records.
        self.suspected: set[int] = set()
        self._gaps: list[tuple[Position, str]] = []  # where records may be lost, with a description
        # By partition, how many of the gaps are known to have cost it no record.
        self._proven: dict[int, int] = {}
        for index in partitions.values():
            if index.damaged:
                self.damage(index, Position(-1, 0), "was known to be damaged at the checkpoint")

    def gap(self, location: Position, sentence: str) -> None:
        """Record that records may be lost at `location`."""
        self._gaps.append((location, sentence))
        self.unproven = True

    def finding(self, location: Position, sentence: str) -> None:
        """Note damage that has cost no record."""
        self.findings.append(
            Damage(None, location.segment, segment_name(location.segment), location.position, 0, sentence)
        )

    def damage(self, index: PartitionIndex, location: Position, sentence: str) -> None:
        """Flag a partition's replica as damaged from its current end on. The first reason is kept."""
        index.damaged = True
        if index.partition not in self.damages:
            name = segment_name(location.segment) if location.segment >= 0 else ""
            self.damages[index.partition] = Damage(
                index.partition,
                location.segment,
                name,
                location.position,
                index.log_end,
                f"partition {index.partition}: {sentence}",
            )

    def record(self, header: RecordHeader, location: Position, *, payload_good: bool) -> None:
        """Replay a record whose header is intact."""
        meta = header.meta
        index = self.partitions.get(meta.partition)
        if index is None:
            index = self.partitions[meta.partition] = PartitionIndex(meta.partition)
        if meta.kind == RecordKind.RESET:
            index.reset(meta.base_offset, epoch=meta.epoch, append_ns=meta.append_ns)
            index.next_sequence = header.sequence + 1
            self.damages.pop(meta.partition, None)
            self.suspected.discard(meta.partition)
            self._proven[meta.partition] = len(self._gaps)
            return
        if index.damaged:
            return
        problem = self._record_problem(index, header, payload_good)
        if problem:
            self._flag_lost_records(index, location, problem)
            return
        index.next_sequence += 1
        self._proven[meta.partition] = len(self._gaps)
        if meta.kind == RecordKind.TRUNCATION:
            index.truncate(meta.base_offset)
        else:
            index.append(
                meta, segment=location.segment, position=location.position, length=header.payload_bytes
            )

    @staticmethod
    def _record_problem(index: PartitionIndex, header: RecordHeader, payload_good: bool) -> str:
        meta = header.meta
        if header.sequence != index.next_sequence:
            return (
                f"record {header.sequence} (offset {meta.base_offset}) follows record "
                f"{index.next_sequence - 1}, "
                f"which ended at offset {index.log_end}: the records between them are missing"
            )
        if not payload_good:
            end = meta.base_offset + meta.count
            return f"the record of offsets [{meta.base_offset}, {end}) fails its checksum"
        if meta.kind == RecordKind.TRUNCATION:
            inside = index.log_start <= meta.base_offset <= index.log_end and index.is_boundary(
                meta.base_offset
            )
            return (
                "" if inside else f"a truncation to offset {meta.base_offset} doesn't fit the log before it"
            )
        if meta.base_offset != index.log_end or meta.count < 1:
            return f"a record at offset {meta.base_offset} follows the end at offset {index.log_end}"
        return ""

    def marker(self, entries: list[MarkerEntry], location: Position, *, complete: bool) -> None:
        """Check each partition's end against its entry in a marker.

        An entry's flag of damage proves no loss, because the right bytes may be back. If no gap comes before
        it, and the log has all records that it counts, the partition is only suspected.
        """
        for entry in entries:
            index = self.partitions.get(entry.partition)
            if index is None:
                index = self.partitions[entry.partition] = PartitionIndex(entry.partition)
            if index.damaged:
                continue
            if entry.flags & ENTRY_DAMAGED:
                has_no_gap = self._proven.get(entry.partition, 0) == len(self._gaps)
                if has_no_gap and index.next_sequence >= entry.next_sequence:
                    self.suspected.add(entry.partition)
                else:
                    self.damage(index, location, "was recorded as damaged before")
            elif (entry.next_sequence, entry.log_end) != (index.next_sequence, index.log_end):
                self._flag_lost_records(
                    index,
                    location,
                    f"the log was recorded to end at offset {entry.log_end} and record "
                    f"{entry.next_sequence}, and "
                    f"ends at offset {index.log_end} and record {index.next_sequence}",
                )
            else:
                self._proven[entry.partition] = len(self._gaps)
                self.suspected.discard(entry.partition)
        self.unproven = not complete

    def finish(self) -> None:
        """Flag as damaged each partition that isn't proven intact. Call it once, at the log's end."""
        for index in self.partitions.values():
            if not index.damaged and self._proven.get(index.partition, 0) < len(self._gaps):
                self._flag_lost_records(
                    index,
                    self._gaps[-1][0],
                    f"nothing proves that no record after offset {index.log_end} was lost",
                )

    def _flag_lost_records(self, index: PartitionIndex, location: Position, sentence: str) -> None:
        """Flag a partition as damaged, at the first gap since it was proven intact, or else at `location`."""
        proven = self._proven.get(index.partition, 0)
        if proven < len(self._gaps):
            gap, reason = self._gaps[proven]
            self.damage(index, gap, f"{sentence}; {reason}")
        else:
            self.damage(index, location, sentence)
