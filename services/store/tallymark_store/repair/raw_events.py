"""Reads a stopped partition's accepted events in the order of their offsets, or says which are missing.

The log supplies every offset that it still has, and the archive the earlier offsets. An archive file is
sorted by metric and account, so the wanted rows of one file are in memory together while they are sorted by
offset.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from tallymark_protocol.definitions.metrics import shared_record
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk
from tallymark_store.archive.cut import row_groups
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.archive.manifest import ArchiveError, Manifest, subtract_ranges
from tallymark_store.archive.merge import concat_tables
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.parquet_files import compact_dictionaries
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.verify.archived_files import log_tables
from tallymark_store.wal import DamagedError, RecordKind, Wal

# By metric uid, a half-open range of event times.
TimeRanges = Mapping[int, tuple[int, int]]

# The most events in one table. With the largest property sets, their bytes still fit 32-bit positions.
TABLE_EVENTS: Final = 16_384


class RawEvents:
    """The accepted events of one replica of a stopped store.

    Args:
        partition: the replica, restored from its checkpoint.
        wal: the store's open log.
        archive: the partition's archive folder.
        manifest: the archive's manifest. None if there is none, or if it belongs to another replica.
    """

    def __init__(self, partition: Partition, wal: Wal, archive: Disk, manifest: Manifest | None) -> None:
        assert manifest is None or manifest.partition == partition.partition, "the partition's own archive"
        self._partition = partition
        self._wal = wal
        self._archive = archive
        self._manifest = manifest or Manifest(partition.partition, "")

    def tables(
        self, start: int, end: int, names: Sequence[str], times: TimeRanges | None = None
    ) -> Iterator[pa.Table]:
        """Yield the events at the offsets [start, end), ascending, in tables of up to `TABLE_EVENTS` rows.

        Args:
            start: the first offset of a record.
            end: the end offset of a record.
            names: the archive's columns that are wanted, with `offset`.
            times: selects the events of these metrics and event times; None: all events.

        Raises:
            RecountImpossibleError: some of the events may be missing, or can't be read.
            DiskError: a disk operation failed.
        """
        logged = min(max(start, self._partition.index.log_start), end)
        try:
            for file in self._needed_files(start, logged, times):
                groups = row_groups(StoredFile(self._archive, self._partition.partition, file).verified())
                yield from _by_offset([_selected(group, start, logged, names, times) for group in groups])
            if logged < end:
                number = self._partition.partition
                source, metrics = WalSource(self._wal, number), self._metric_names(end)
                for _, tables in log_tables(source, metrics, number, logged, end):
                    yield from _by_offset([_selected(table, logged, end, names, times) for table in tables])
        except (ArchiveError, DamagedError, RemoteProtocolError) as error:
            raise RecountImpossibleError(f"raw events that are needed can't be read: {error}") from error

    def _needed_files(self, start: int, end: int, times: TimeRanges | None) -> list[ArchiveFile]:
        """Return the archive files that may have wanted events, after checking that none is missing."""
        manifest = self._manifest
        if start >= end:
            return []
        if gaps := subtract_ranges([(start, end)], manifest.covered_ranges(end)):
            raise RecountImpossibleError(
                f"neither the archive nor the log has the events from offset {gaps[0][0]} up to {gaps[0][1]}"
            )
        for one in manifest.dropped:
            low, high = (one.start_ns, one.end_ns) if times is None else times.get(one.metric_uid, (0, 0))
            if one.start_offset < end and start < one.end_offset and one.start_ns < high and low < one.end_ns:
                raise RecountImpossibleError(
                    f"retention has dropped raw events of metric {one.metric!r} that may be needed"
                )
        files = [
            file
            for file in manifest.files
            if file.start_offset < end
            and start < file.end_offset
            and (
                times is None
                or any(low <= file.max_time_ns and file.min_time_ns < high for low, high in times.values())
            )
        ]
        local = set(self._archive.list())
        for file in files:
            if file.is_remote and file.local_name not in local:
                raise RecountImpossibleError(
                    f"the archive's file {file.name} is needed, and is only in remote storage"
                )
        return files

    def _metric_names(self, end: int) -> MetricNames:
        """Return the metrics as of the offset `end`, which may lie after the checkpoint."""
        partition, index = self._partition, self._partition.index
        schemas = partition.fold.schemas.copy()
        first, last = index.rows_of(partition.applied, end)
        for row in np.flatnonzero(index.column("kind", first, last) == RecordKind.SCHEMA).tolist():
            meta, body = self._wal.read_record(partition.partition, first + row)
            schemas.put(shared_record(body.tobytes()), meta.base_offset)
        return MetricNames(schemas)


def _selected(
    table: pa.Table, start: int, end: int, names: Sequence[str], times: TimeRanges | None
) -> pa.Table:
    """Return the wanted rows and columns of a table that is sorted by metric."""
    offsets = table.column("offset").to_numpy()
    is_wanted = (start <= offsets) & (offsets < end)
    if times is not None:
        uids, counts = np.unique(table.column("metric_uid").to_numpy(), return_counts=True)
        ranges = np.array([times.get(uid, (0, 0)) for uid in uids.tolist()], np.int64).reshape(-1, 2)
        low, high = ranges.repeat(counts, axis=0).T
        event_times = table.column("time_ns").to_numpy()
        is_wanted &= (low <= event_times) & (event_times < high)
    return table.select(names).filter(pa.array(is_wanted))


def _by_offset(tables: list[pa.Table]) -> Iterator[pa.Table]:
    if not (filled := [table for table in tables if table.num_rows]):
        return
    whole = concat_tables(filled)
    order = whole.column("offset").to_numpy().argsort()
    for first in range(0, len(order), TABLE_EVENTS):
        yield compact_dictionaries(whole.take(order[first : first + TABLE_EVENTS]))
