"""Verifies the files of the write-ahead log, byte by byte.

Every byte of a segment belongs to one of the two headers, to a group, to the zeros between groups, or to the
zeros after the last group, and is checked. Group headers, record headers, payloads and marker tables have
checksums. All segments are read, including those that startup skips. Recovery then checks that the records
are consistent with each other (`directory`).
"""

from __future__ import annotations

import contextlib
from collections import Counter

import numpy as np

from tallymark_runtime.disk import Disk
from tallymark_store.verify.findings import Report
from tallymark_store.wal.format import (
    ALIGN,
    GROUP_HEADER_BYTES,
    GROUP_MAGIC,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    VERSION,
    ByteArray,
    SegmentHeader,
    align,
    parse_segment_header,
    record_bytes,
    salt_of,
    segment_name,
    segment_number,
)
from tallymark_store.wal.group_scan import FoundGroup, first_nonzero, read_group


class LogFiles:
    """Verifies all segments in one pass.

    Args:
        disk: the log's folder.
        folder: its path in the data directory, for findings.
        report: collects the findings.
    """

    def __init__(self, disk: Disk, folder: str, report: Report) -> None:
        self._disk = disk
        self._folder = folder
        self._report = report
        self._expected = -1  # the expected number of the next group; -1: unknown
        # The file and position of unreadable bytes. They are a torn tail, unless a valid group follows.
        self._unreadable_tail: tuple[str, int] | None = None

    @property
    def has_unreadable_tail(self) -> bool:
        """Whether `check` found bytes at the log's end that aren't a complete group."""
        return self._unreadable_tail is not None

    def check(self) -> None:
        """Verify every byte. Raises DiskError if the disk can't be read."""
        numbers = []
        for name in self._disk.list():
            number = segment_number(name)
            if number is None:
                self._report.note(f"{self._folder}/{name} is not a segment of the log, and is ignored")
            else:
                numbers.append(number)
        numbers.sort()
        log_id = self._most_common_log_id(numbers)
        for index, number in enumerate(numbers):
            if index and number != numbers[index - 1] + 1:
                self._add_finding(
                    number, 0, f"the segments from {numbers[index - 1] + 1} up to {number} are missing"
                )
            self._report.progress(f"log: segment {index + 1} of {len(numbers)}")
            self._check_segment(number, log_id)
            self._report.count_verified("segments")
        if self._unreadable_tail is not None:
            name, position = self._unreadable_tail
            self._report.add_finding(
                "bytes at the end of the log are not a complete group: either a write that a crash "
                "interrupted (then nothing acknowledged is in them, and the next start drops them), or "
                "damage",
                file=name,
                position=position,
            )

    def _add_finding(self, segment: int, position: int, sentence: str) -> None:
        self._report.add_finding(sentence, file=f"{self._folder}/{segment_name(segment)}", position=position)

    def _map_segment(self, number: int) -> ByteArray:
        with contextlib.closing(self._disk.open(segment_name(number))) as file:
            return file.map()

    def _parse_both_headers(self, data: ByteArray) -> tuple[SegmentHeader | None, SegmentHeader | None]:
        front = parse_segment_header(data[:SEGMENT_HEADER_BYTES])
        back = None
        if len(data) >= 2 * SEGMENT_HEADER_BYTES:
            back = parse_segment_header(data[len(data) - SEGMENT_HEADER_BYTES :])
        return front, back

    def _most_common_log_id(self, numbers: list[int]) -> bytes:
        votes: Counter[bytes] = Counter()
        for number in numbers:
            for header in self._parse_both_headers(self._map_segment(number)):
                if header is not None:
                    votes[header.log_id] += 1
        return max(votes, key=votes.__getitem__, default=bytes(16))

    def _check_segment(self, number: int, log_id: bytes) -> None:
        data = self._map_segment(number)
        size = len(data)
        front, back = self._parse_both_headers(data)
        for header, position in ((front, 0), (back, max(size - SEGMENT_HEADER_BYTES, 0))):
            if header is None:
                self._add_finding(number, position, "the segment's header is bad")
            elif header.version != VERSION:
                self._add_finding(
                    number, position, f"the segment has version {header.version}, not {VERSION}"
                )
                return
            elif (header.segment, header.log_id, header.size) != (number, log_id, size):
                self._add_finding(
                    number, position, "the segment's header has the wrong segment number, log id or length"
                )
        known = front or back
        limit = size if known is None else min(size, known.size - SEGMENT_HEADER_BYTES)
        salt = salt_of(log_id, number)
        position = SEGMENT_HEADER_BYTES
        while True:
            group = read_group(salt, data, number, position, limit)
            if group is None:
                bad = first_nonzero(data, position, limit)
                if bad == limit:
                    return
                group = self._find_next_group(
                    salt, data, number, max(position + ALIGN, bad // ALIGN * ALIGN), limit
                )
                self._report_unreadable_tail()
                if group is None:
                    # Most likely the header of a group that begins here is damaged.
                    self._unreadable_tail = (f"{self._folder}/{segment_name(number)}", bad)
                    return
                self._add_finding(
                    number,
                    bad,
                    f"the data between position {position} and the group at {group.header.position} cannot "
                    "be read",
                )
            self._report_unreadable_tail()
            self._check_group(number, data, group)
            position = group.header.end

    def _report_unreadable_tail(self) -> None:
        """Report pending unreadable bytes as damage: more data follows, so they aren't a torn tail."""
        if self._unreadable_tail is not None:
            name, position = self._unreadable_tail
            self._report.add_finding("the rest of the segment cannot be read", file=name, position=position)
            self._unreadable_tail = None

    @staticmethod
    def _find_next_group(
        salt: int, data: ByteArray, number: int, start: int, limit: int
    ) -> FoundGroup | None:
        usable = max(0, limit - start) // ALIGN * ALIGN
        words = data[start : start + usable].view("<u4")[:: ALIGN // 4]
        for word in np.flatnonzero(words == GROUP_MAGIC).tolist():
            group = read_group(salt, data, number, start + word * ALIGN, limit)
            if group is not None:
                return group
        return None

    def _check_group(self, number: int, data: ByteArray, group: FoundGroup) -> None:
        header = group.header
        if self._expected >= 0 and header.number != self._expected:
            # An earlier startup skipped damage here. Recovery reports which replicas are affected.
            self._report.note(
                f"{self._folder}/{segment_name(number)} at {header.position}: group {header.number} follows "
                f"group {self._expected - 1}"
            )
        self._expected = header.number + 1
        self._report.count_verified("groups")
        self._report.count_verified("records", len(group.records))
        for record, at in group.records:
            end = at + RECORD_HEADER_BYTES + record.payload_bytes
            self._check_zeros(number, data, end, at + record_bytes(record.payload_bytes))
        end = header.position + GROUP_HEADER_BYTES + header.body_bytes
        self._check_zeros(number, data, end, align(end))

    def _check_zeros(self, number: int, data: ByteArray, start: int, end: int) -> None:
        if start < end and data[start:end].any():
            self._add_finding(number, first_nonzero(data, start, end), "a byte between records is not zero")
