"""Verifies archive files, on their own and against the log.

Length and checksum show that a file is unchanged. Further checks show that it was written correctly: its rows
are sorted, lie within the file's offset and time ranges, and contain no offset twice. If the log still holds
the offsets, it is archived again in memory, slice by slice, and the sums of the row hashes are compared.
Memory therefore holds one row group, one slice and the offsets of one file. Events that retention may have
dropped are excluded on both sides, and counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.event_columns import SORT_KEY, MalformedError, Slice, file_schema
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import NAME_COLUMN
from tallymark_store.archive.parquet_files import open_file
from tallymark_store.archive.redaction import Redactor
from tallymark_store.archive.retention import expired_row_mask
from tallymark_store.archive.slices import RUN_EVENTS, plan_slice
from tallymark_store.fold.erased_accounts import NOBODY, Erased
from tallymark_store.fold.rules import FIRST, LogRules
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.record_source import RecordSource
from tallymark_store.verify.findings import Report
from tallymark_store.verify.row_hashes import row_hashes
from tallymark_store.wal import DamagedError
from tallymark_store.whole_files import checksum, read_file

NAMED_MAX: Final = 5  # the most differing offsets that one finding lists


class _SliceHashes(NamedTuple):
    """For each slice of the log within a file's range: the number of events and the sum of their hashes."""

    starts: npt.NDArray[np.int64]  # the first offset of each slice, ascending
    rows: npt.NDArray[np.int64]
    sums: npt.NDArray[np.uint64]


class ArchiveCheck:
    """Verifies one partition's archive.

    Args:
        disk: the archive's folder.
        folder: the folder's path in the data directory, for findings.
        number: the partition's number.
        report: collects the findings.
        rules: the partition's rules, which give the partition that first stored each event; None if unknown.

    Attributes:
        manifest: the archive's manifest, or None if it is missing or unreadable.
        remote_only: the names of the files that are only in remote storage.
        is_damaged: whether a file is missing or damaged.
    """

    def __init__(
        self, disk: Disk, folder: str, number: int, report: Report, rules: LogRules | None = FIRST
    ) -> None:
        self._rules = rules
        self.manifest: Manifest | None = None
        self.remote_only: set[str] = set()
        self.is_damaged = False
        self._disk = disk
        self._folder = folder
        self._number = number
        self._report = report
        self._found_before = report.count
        # By metric uid: retention may have dropped events before this time.
        self._cutoffs: dict[int, int] = {}
        # By metric uid: the number of such expired events that are in the log but not in the archive, at the
        # compared offsets.
        self._gone: Counter[int] = Counter()
        self._redactor = Redactor(NOBODY, {})
        names = disk.list()
        if manifests.NAME not in names:
            for name in names:
                report.note(f"{folder}/{name} is listed by no manifest, and is ignored")
            return
        try:
            self.manifest = manifests.decode(read_file(disk, manifests.NAME))
        except ArchiveError as error:
            self._report_damage(manifests.NAME, str(error))
            return
        if self.manifest.partition != number:
            self._add_finding(
                manifests.NAME,
                "the archive belongs to another partition",
                expected=number,
                found=self.manifest.partition,
            )
        self._cutoffs = {item.metric_uid: item.before_ns for item in self.manifest.dropped}
        listed = {manifests.NAME, *(file.local_name for file in self.manifest.files)}
        self.remote_only = {
            file.name for file in self.manifest.files if file.is_remote and file.local_name not in names
        }
        if self.remote_only:
            report.note(
                f"{len(self.remote_only)} files of {folder} are only in remote storage, and were not checked"
            )
        for name in names:
            if name not in listed:
                report.note(f"{folder}/{name} is not listed by the manifest, and is ignored")

    @property
    def is_sound(self) -> bool:
        """Whether the verification has had no finding about this archive so far."""
        return self._report.count == self._found_before

    def _add_finding(self, name: str, sentence: str, *, expected: object = "", found: object = "") -> None:
        self._report.add_finding(
            sentence,
            file=f"{self._folder}/{name}",
            partition=self._number,
            expected=expected,
            found=found,
        )

    def _report_damage(self, name: str, sentence: str, *, expected: object = "", found: object = "") -> None:
        """Add a finding about a missing or damaged file."""
        self.is_damaged = True
        self._add_finding(name, sentence, expected=expected, found=found)

    # ------------------------------------------------------------ each file on its own

    def check_files(self) -> None:
        """Verify each file that the manifest lists, without the log."""
        if self.manifest is None:
            return
        for index, file in enumerate(self.manifest.files):
            if file.name in self.remote_only:
                continue
            self._report.progress(
                f"partition {self._number}: archive file {index + 1} of {len(self.manifest.files)}"
            )
            try:
                self._check_file(file)
            except FileMissingError:
                self._report_damage(file.name, "the file is missing")
            except DiskError as error:
                self._report_damage(file.name, f"the file cannot be read: {error}")
            except (pa.ArrowException, OSError, ValueError) as error:
                self._add_finding(file.name, f"the file cannot be decoded: {error}")
            self._report.count_verified("archive files")

    def _check_file(self, file: ArchiveFile) -> None:
        size, crc = checksum(self._disk, file.local_name)
        if size != file.bytes:
            self._report_damage(file.name, "the file has the wrong length", expected=file.bytes, found=size)
            return
        if crc != file.crc32c:
            self._report_damage(
                file.name, "the file's checksum is wrong", expected=f"{file.crc32c:08x}", found=f"{crc:08x}"
            )
            return
        offsets: list[npt.NDArray[np.int64]] = []
        before: tuple[int, ...] | None = None
        low, high = 2**63 - 1, -(2**63)
        for table in row_group_tables(open_file(self._disk, file.local_name)):
            if not table.schema.equals(file_schema()):
                self._add_finding(file.name, "the file has the wrong columns")
                return
            keys = [table.column(name).to_numpy() for name in SORT_KEY]
            if not _is_sorted(keys, before):
                self._add_finding(file.name, "rows are not in the order of metric, account, time and offset")
            before = tuple(int(key[-1]) for key in keys)
            partitions = table.column("partition").to_numpy()
            if self._rules is not None and (partitions != self._rules.origins(self._number, keys[3])).any():
                self._add_finding(file.name, "rows belong to another partition")
            low, high = min(low, int(keys[2].min())), max(high, int(keys[2].max()))
            offsets.append(keys[3])
        found = np.concatenate(offsets) if offsets else np.empty(0, np.int64)
        if len(found) != file.rows:
            self._add_finding(
                file.name, "the file has the wrong number of rows", expected=file.rows, found=len(found)
            )
            return
        found.sort()
        if found[0] < file.start_offset or found[-1] >= file.end_offset:
            self._add_finding(
                file.name,
                "rows lie outside of the file's offsets",
                expected=f"[{file.start_offset}, {file.end_offset})",
                found=f"{found[0]} to {found[-1]}",
            )
        twice = np.flatnonzero(np.diff(found) == 0)
        if len(twice):
            self._add_finding(
                file.name, f"{len(twice)} events are in the file twice, the first at offset {found[twice[0]]}"
            )
        if (low, high) != (file.min_time_ns, file.max_time_ns):
            self._add_finding(
                file.name,
                "event times don't match the manifest",
                expected=f"{file.min_time_ns} to {file.max_time_ns}",
                found=f"{low} to {high}",
            )
        self._report.count_verified("archived events", len(found))

    # ------------------------------------------------------------ against the log

    def check_against_log(
        self, source: RecordSource, names: MetricNames, log_end: int, erased: Erased = NOBODY
    ) -> None:
        """Compare the files with the log, where the log still has their offsets.

        Call it only if `is_sound`. Erased events are compared by the fields that an erasure keeps, except for
        their dimensions.
        """
        self._redactor = Redactor(erased, {})
        manifest = self.manifest
        if manifest is None:
            return
        if manifest.end_offset > log_end:
            self._add_finding(
                manifests.NAME,
                "the archive holds more than the log",
                expected=f"at most {log_end}",
                found=manifest.end_offset,
            )
            return
        at = manifest.start_offset
        for file in manifest.files:
            self._check_no_events_in_log(source, names, max(at, source.log_start), file.start_offset)
            start = max(file.start_offset, source.log_start)
            if start < file.end_offset and file.name not in self.remote_only:
                self._report.progress(f"partition {self._number}: archive against log from offset {start} on")
                self._compare_file_with_log(file, source, names, start)
            at = file.end_offset
        self._check_no_events_in_log(source, names, max(at, source.log_start), manifest.end_offset)
        for item in manifest.dropped:
            gone = self._gone[item.metric_uid]
            # The manifest's count must match exactly if all offsets were compared. Otherwise it is an upper
            # bound.
            is_all = source.log_start <= item.start_offset and not item.is_at_most and not self.remote_only
            if gone > item.events or (is_all and gone < item.events):
                self._add_finding(
                    manifests.NAME,
                    f"the number of missing events of metric {item.metric!r} differs from the number "
                    "recorded as dropped",
                    expected=item.events,
                    found=gone,
                )

    def _without_expired(self, table: pa.Table, sign: int) -> pa.Table:
        """Return the table without the events that retention may have dropped.

        Those events are counted in `_gone` with `sign`: 1 for the log, -1 for the archive, 0 to not count
        them.
        """
        if self._redactor.erased_row_mask(table).any():
            table = self._redactor.redacted(table)
        if not self._cutoffs:
            return table
        old = expired_row_mask(table, self._cutoffs)
        for uid, count in zip(
            *np.unique(table.column("metric_uid").to_numpy()[old], return_counts=True), strict=True
        ):
            self._gone[int(uid)] += sign * int(count)
        return table.filter(pa.array(~old))

    def _check_no_events_in_log(self, source: RecordSource, names: MetricNames, start: int, end: int) -> None:
        """Verify that the log accepted no event in a range of offsets that no file covers."""
        for first, tables in log_tables(source, names, self._number, start, end):
            rows = sum(self._without_expired(table, 1).num_rows for table in tables)
            if rows:
                self._add_finding(
                    manifests.NAME,
                    f"no file has the {rows} events that the log accepted from offset {first} on",
                )

    def _compare_file_with_log(
        self, file: ArchiveFile, source: RecordSource, names: MetricNames, start: int
    ) -> None:
        logged_sums = self._hash_log_slices(source, names, start, file.end_offset)
        rows: npt.NDArray[np.int64] = np.zeros(len(logged_sums.starts), np.int64)
        sums: npt.NDArray[np.uint64] = np.zeros(len(logged_sums.starts), np.uint64)
        for whole in row_group_tables(open_file(self._disk, file.local_name)):
            known_here = whole.filter(pa.array(whole.column("offset").to_numpy() >= start))
            table = self._without_expired(known_here, -1)
            offsets = table.column("offset").to_numpy()
            index = np.searchsorted(logged_sums.starts, offsets, side="right") - 1
            rows += np.bincount(index, minlength=len(rows))
            np.add.at(sums, index, row_hashes(table))
        self._report.count_verified("archived events compared with the log", int(logged_sums.rows.sum()))
        different = np.flatnonzero((rows != logged_sums.rows) | (sums != logged_sums.sums))
        if not len(different):
            return
        first = int(logged_sums.starts[different[0]])
        more = len(logged_sums.starts) > different[0] + 1
        end = int(logged_sums.starts[different[0] + 1]) if more else file.end_offset
        named = self._differing_offsets(file, source, names, first, end)
        self._add_finding(
            file.name,
            f"its events from offset {first} up to {end} differ from those that the log accepted: offsets "
            f"{', '.join(map(str, named[:NAMED_MAX])) or 'unknown'}",
            expected=f"{int(logged_sums.rows[different[0]])} events",
            found=f"{int(rows[different[0]])} events",
        )

    def _hash_log_slices(
        self, source: RecordSource, names: MetricNames, start: int, end: int
    ) -> _SliceHashes:
        starts, rows, sums = [], [], []
        for first, tables in log_tables(source, names, self._number, start, end):
            hashes = [row_hashes(self._without_expired(table, 1)) for table in tables]
            starts.append(first)
            rows.append(sum(map(len, hashes)))
            sums.append(np.concatenate([np.zeros(1, np.uint64), *hashes]).sum(dtype=np.uint64))
        return _SliceHashes(np.array(starts, np.int64), np.array(rows, np.int64), np.array(sums, np.uint64))

    def _differing_offsets(
        self, file: ArchiveFile, source: RecordSource, names: MetricNames, start: int, end: int
    ) -> list[int]:
        """Return the offsets of [start, end) whose events differ."""
        held: dict[int, int] = {}
        for whole in row_group_tables(open_file(self._disk, file.local_name)):
            table = self._without_expired(whole, 0)
            offsets = table.column("offset").to_numpy()
            chosen = (offsets >= start) & (offsets < end)
            if chosen.any():
                held.update(zip(offsets[chosen].tolist(), row_hashes(table)[chosen].tolist(), strict=True))
        tables = (table for _, part in log_tables(source, names, self._number, start, end) for table in part)
        for whole in tables:
            logged = self._without_expired(whole, 0)
            offsets = logged.column("offset").to_numpy().tolist()
            for offset, digest in zip(offsets, row_hashes(logged).tolist(), strict=True):
                if held.get(offset) == digest:
                    del held[offset]
                else:
                    held[offset] = digest
        return sorted(held)


def log_tables(
    source: RecordSource, names: MetricNames, number: int, start: int, end: int
) -> Iterator[tuple[int, Iterator[pa.Table]]]:
    """Yield the accepted events of [start, end) in slices: each slice's first offset and sorted tables.

    Raises:
        DamagedError: a record is unreadable or malformed.
    """
    while start < end:
        planned = plan_slice(source, start, end)
        if planned is None:
            return
        taken = Slice(number, names, planned.events)
        while (run := planned.cursor.next_run(RUN_EVENTS)) is not None:
            try:
                taken.add_records(*run)
            except MalformedError as error:
                raise DamagedError(
                    f"partition {number}: a record from offset {start} on is malformed: {error}",
                    partition=number,
                ) from error
        yield start, taken.tables()
        start = planned.end_offset


def row_group_tables(file: pq.ParquetFile) -> Iterator[pa.Table]:
    """Yield a file's row groups as tables, without account names, which the log's events don't have."""
    for group in range(file.num_row_groups):
        table = file.read_row_group(group, use_threads=False)
        if NAME_COLUMN in table.column_names:
            table = table.drop_columns([NAME_COLUMN])
        if table.num_rows:
            yield table


def _is_sorted(keys: list[npt.NDArray[np.generic]], before: tuple[int, ...] | None) -> bool:
    if before is not None and before >= tuple(int(key[0]) for key in keys):
        return False
    ordered = np.zeros(len(keys[0]) - 1, np.bool_)
    for key in reversed(keys):
        ordered = (key[:-1] < key[1:]) | ((key[:-1] == key[1:]) & ordered)
    return bool(ordered.all())
