"""Writes ranges of an archive again, from the log and from the archives and logs in backups.

Those sources may be older than an erasure or than retention. Each new file is therefore redacted, and lacks
every event that the archive's manifest may count as dropped.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from msgspec.structs import replace

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.cut import RowCopyWriter, row_groups
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.parquet_files import offsets_metadata, open_file
from tallymark_store.archive.redaction import Redactor
from tallymark_store.archive.retention import expired_row_mask
from tallymark_store.archive.slices import plan_slice
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import ArchiveFile, Dropped
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.repair.backup_replay import earlier_log
from tallymark_store.repair.context import BackedUpPartition, RepairContext, download
from tallymark_store.verify.archived_files import log_tables
from tallymark_store.wal import Wal

Range = tuple[int, int]  # offsets [start, end)

_TEMPORARY: Final = manifests.INCOMING + "repair-"  # a start removes such files
_DOWNLOAD: Final = _TEMPORARY + "download"


class Recovered(NamedTuple):
    """The result of `EventSources.recover`."""

    files: list[ArchiveFile]  # still under temporary names
    missing: list[Range]  # the offsets that no source has
    dropped: tuple[Dropped, ...]  # the given entries, extended by all that the new files lack
    origins: list[str]  # the sources that were used


class EventSources:
    """The log and the backups of one partition. `scratch` is an empty folder. Methods raise DiskError.

    Attributes:
        backups: this cluster's backups that have an archive, each with its manifest; the newest first.
    """

    def __init__(self, context: RepairContext, scratch: Disk) -> None:
        self._scratch = scratch
        self._context = context
        self._disk = context.folder("archive")
        self.backups: list[tuple[BackedUpPartition, Manifest]] = []
        for backup in context.backups:
            if backup.is_of_this_cluster and backup.archive:
                with contextlib.suppress(ArchiveError):
                    self.backups.append((backup, manifests.decode_json(backup.archive)))

    def recover(
        self, state: Partition, ranges: Sequence[Range], dropped: tuple[Dropped, ...], rewritten: int
    ) -> Recovered:
        """Write the events at sorted ranges of offsets to new files, whose names count `rewritten` rewrites.

        `state` must have folded these offsets. `dropped` has the events that must not return.
        """
        writer = _Writer(self._context, state, dropped, rewritten)
        names = MetricNames(state.fold.schemas)
        found = self._copy_from_log(self._context.wal, names, ranges, writer)
        origins, missing = ["the log"] if found else [], manifests.subtract_ranges(ranges, found)
        for backup, manifest in self.backups:
            found = self._copy_from(backup, manifest, missing, writer)
            if found:
                origins.append(backup.label)
                missing = manifests.subtract_ranges(missing, found)
                writer.lacking += manifests.dropped_within(manifest.dropped, found)
        for backup in self._context.backups:
            if found := self._copy_from_backup_log(backup, names, missing, writer):
                origins.append(f"the log of {backup.label}")
                missing = manifests.subtract_ranges(missing, found)
        more = [replace(item, is_at_most=True) for item in writer.lacking]
        return Recovered(writer.files, missing, manifests.merge_dropped(dropped, more), origins)

    def _copy_from_log(
        self, wal: Wal, names: MetricNames, wanted: Sequence[Range], writer: _Writer
    ) -> list[Range]:
        """Write the wanted events from a log's start on, and return their ranges."""
        number, log = self._context.number, WalSource(wal, self._context.number)
        found = manifests.subtract_ranges(wanted, [(0, log.log_start)])
        for start, end in found:
            at = start
            while at < end and (planned := plan_slice(log, at, end)) is not None:
                slices = log_tables(log, names, number, at, planned.end_offset)
                writer.write(at, planned.end_offset, (table for _, tables in slices for table in tables))
                at = planned.end_offset
            assert at == end, "an archive file ends between two records"
        return found

    def _copy_from_backup_log(
        self, backup: BackedUpPartition, names: MetricNames, wanted: list[Range], writer: _Writer
    ) -> list[Range]:
        """Do the same with a backup's log, if the store's log continues it."""
        log, index = backup.log, self._context.wal.partitions[self._context.number]
        if log is None or not wanted or wanted[-1][1] <= log.start or log.end < index.log_start:
            return []
        with contextlib.ExitStack() as stack:
            try:
                wal = stack.enter_context(earlier_log(log, index, self._scratch))
            except OSError, RemoteProtocolError:
                return []  # this backup is damaged, too
            return [] if wal is None else self._copy_from_log(wal, names, wanted, writer)

    def _copy_from(
        self, backup: BackedUpPartition, manifest: Manifest, wanted: list[Range], writer: _Writer
    ) -> list[Range]:
        """Write the wanted events that a backup has, and return their ranges."""
        found = manifests.subtract_ranges(
            wanted, [(0, manifest.start_offset), *manifest.gaps, (manifest.end_offset, 2**63)]
        )
        for file in manifest.files:
            parts = manifests.subtract_ranges(found, [(0, file.start_offset), (file.end_offset, 2**63)])
            copy = backup.files.get(file.name)
            if not parts:
                continue
            is_listed = copy is not None and (copy.size, copy.crc32c) == (file.bytes, file.crc32c)
            if copy is None or not is_listed or not download(copy, self._disk, _DOWNLOAD):
                found = manifests.subtract_ranges(found, parts)
                continue
            try:
                for start, end in parts:
                    writer.write(start, end, row_groups(open_file(self._disk, _DOWNLOAD)))
            finally:
                self._disk.remove(_DOWNLOAD)
        return found

    def give_names(self, recovered: Recovered) -> None:
        """Give recovered files their final names. Publish a manifest that lists them next."""
        for file in recovered.files:
            self._disk.rename(_TEMPORARY + file.name, file.name)

    def remove_temporary_files(self) -> None:
        """Remove the files that weren't given names, including those of an interrupted repair."""
        for name in self._disk.list():
            if name.startswith(_TEMPORARY):
                self._disk.remove(name)
                self._disk.sync_dir()


class _Writer:
    """Writes new files without erased data and dropped events."""

    def __init__(
        self, context: RepairContext, state: Partition, dropped: tuple[Dropped, ...], rewritten: int
    ) -> None:
        self.files: list[ArchiveFile] = []
        self.lacking: list[Dropped] = []  # the events that the new files lack
        self._context = context
        self._dropped = dropped
        self._rewritten = rewritten
        self._redactor = Redactor.of(state.fold.erased, state.fold.schemas)
        names = state.judged.names.table()
        self._accounts = AccountNameLookup(names) if names is not None and len(names.numbers) else None

    def write(self, start: int, end: int, tables: Iterable[pa.Table]) -> None:
        """Write the events of sorted tables that have offsets in [start, end), if there are any."""
        name = manifests.file_name(start, end, self._rewritten)
        entry = ArchiveFile(
            name, start, end, 0, 0, 0, 0, 0, rewritten=self._rewritten, erased_below=self._redactor.erased.end
        )
        disk, metadata = self._context.folder("archive"), offsets_metadata(self._context.number, start, end)
        with RowCopyWriter(disk, entry, _TEMPORARY + name, metadata, self._accounts) as writer:
            for table in self._kept_rows(start, end, tables):
                writer.add(self._redactor.redacted(table))
            if (written := writer.finish()) is not None:
                self.files.append(written)

    def _kept_rows(self, start: int, end: int, tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
        for table in tables:
            offsets, times = table.column("offset").to_numpy(), table.column("time_ns").to_numpy()
            is_kept: npt.NDArray[np.bool_] = (offsets >= start) & (offsets < end)
            for item in self._dropped:
                is_gone = is_kept & expired_row_mask(table, {item.metric_uid: item.before_ns})
                is_gone &= (offsets >= item.start_offset) & (offsets < item.end_offset)
                is_gone &= (times >= item.start_ns) & (times < item.end_ns)
                if is_gone.any():
                    self.lacking.append(replace(item, events=int(is_gone.sum())))
                    is_kept &= ~is_gone
            if is_kept.any():
                yield table.filter(pa.array(is_kept))
