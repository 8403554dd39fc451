"""Verifies one partition of a stopped store: its checkpoint, its archive and its totals."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.manifest_check import StoppedStore, evidence_of_archive
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.checkpoints.loader import restore
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.verify import advice
from tallymark_store.verify.findings import Report
from tallymark_store.verify.scratch_files import Scratch
from tallymark_store.wal import DamagedError, Wal
from tallymark_store.wal.recovery import Recovery

if TYPE_CHECKING:
    from tallymark_store.verify.archived_files import ArchiveCheck

_OTHER_INDEX = "the saved start state (wal-start) disagrees with a record in the log"
_PASS_CELLS = 4_000_000  # totals that are recounted in one pass over the archive


class CheckedStore(NamedTuple):
    """The facts about a store that the check of each partition needs; see `StoreDirectory`."""

    disk: Disk
    report: Report
    prefix: str
    window_ns: int  # the dedup window
    scratch: Scratch | None
    replica_ids: Mapping[int, str]  # by partition
    numbers: Sequence[int]  # the numbers of all partitions


class PartitionCheck:
    """Checks one partition's checkpoint and archive, and recounts its totals; see `directory`."""

    def __init__(self, store: CheckedStore, wal: Wal, found: Recovery, number: int) -> None:
        self.highest_revision = 0  # of the coordinator, as far as the log shows
        self.is_refused = False  # whether startup would refuse to serve the replica
        self._store = store
        self._report = store.report
        self._wal = wal
        self._number = number
        self._scratch = store.scratch
        self._is_damaged = found.is_damaged(number)
        self._has_lost_records = False  # whether the log ends below the checkpoint
        self._damaged_files = 0  # of those that the checkpoint lists
        self._disk = store.disk
        self._checkpoints = f"{store.prefix}checkpoints/{folder(number)}"
        self._archive = f"{store.prefix}archive/{folder(number)}"
        self._log = f"{store.prefix}wal"

    def _report_replica_refused(self) -> None:
        self.is_refused = True
        self._report.advise(advice.for_refused_partition(self._number))

    def _empty_partition(self) -> Partition:
        return Partition(
            self._number,
            dedup_window_ns=self._store.window_ns,
            indexes=self._wal.partitions,
        )

    def run(self) -> None:
        """Check the partition, and add the findings to the report."""
        count = self._report.count
        running = self._load_checkpoint()
        index = self._wal.partitions.get(self._number)
        is_sound = self._report.count == count
        recounted: Partition | None = None
        if self._is_damaged or index is None:
            if index is not None:
                self._report.note(f"partition {self._number} was not recounted: its log is damaged")
        elif index.log_start == 0:
            recounted = self._recount_whole_log(running)
        elif running is None and not self._damaged_files:
            self._report.add_finding(
                f"the log begins at offset {index.log_start}, and no usable checkpoint holds the earlier "
                "state",
                file=f"{self._checkpoints}/MANIFEST",
                partition=self._number,
            )
        if self._is_damaged or self._has_lost_records:
            self._report_replica_refused()
        elif not self.is_refused and (
            not is_sound or (running is None and index is not None and index.log_start)
        ):
            self._report.advise(advice.REPAIR)
        newest = recounted
        if newest is None and running is not None and not self._is_damaged and index is not None:
            newest = self._replay_after_checkpoint(running)
        self.highest_revision = 0 if newest is None else newest.highest_revision()
        names = set(self._disk.at("archive").at(folder(self._number)).list())
        if names:
            has_log = not self._is_damaged and index is not None
            self._check_archive(newest, running, has_log=has_log)
        if index is None or index.log_start == 0 or manifests.NAME in names:
            return
        lost = evidence_of_archive(
            self._number,
            self._store.replica_ids.get(self._number),
            "" if running is None else running.archived_by,
            StoppedStore(self._disk, self._store.numbers),
        )
        if lost:
            self._report.add_finding(
                f"the log begins at offset {index.log_start}, and the archive of the earlier events is "
                f"gone: {lost}",
                file=self._archive,
                partition=self._number,
            )
            self._report.advise(advice.REPAIR)
        else:
            self._report.note(
                f"partition {self._number} was not recounted: its log begins at offset {index.log_start}, "
                "and there is no archive"
            )

    # ------------------------------------------------------------ checkpoint

    def _load_checkpoint(self) -> Partition | None:
        """Verify and load the newest checkpoint. Return None if it is missing or damaged."""
        disk = self._disk.at("checkpoints").at(folder(self._number))
        report, number = self._report, self._number
        names = disk.list()
        report.progress(f"partition {number}: checkpoint")
        try:
            manifest = checkpoint.load_manifest(disk)
            listed: set[str] = set()
            if manifest is not None:
                listed = {"MANIFEST", *checkpoint.files_of(manifest)}
            for name in names:
                if name not in listed and name != "MANIFEST":
                    report.note(
                        f"{self._checkpoints}/{name} is not listed by the manifest: it is finished, or "
                        "removed, at the next start"
                    )
            if manifest is None:
                return None
            report.count_verified("checkpoints")
            index = self._wal.partitions.get(number)
            if manifest.partition != number:
                raise checkpoint.CheckpointError(f"the manifest belongs to partition {manifest.partition}")
            if index is not None and manifest.offset < index.log_start:
                raise checkpoint.CheckpointError(
                    f"the file MANIFEST is stale: it is of offset {manifest.offset}, and the log begins at "
                    f"offset {index.log_start}"
                )
            log_end = 0 if index is None else index.log_end
            if manifest.offset > log_end and not self._is_damaged:
                self._has_lost_records = True
                report.add_finding(
                    "the log ends below the checkpoint: acknowledged records are missing",
                    file=self._log,
                    partition=number,
                    expected=f"at least {manifest.offset}",
                    found=log_end,
                )
            if not self._verify_listed_files(disk, manifest):
                return None
            partition = self._empty_partition()
            restore(partition, disk, manifest)
        except (checkpoint.CheckpointError, RemoteProtocolError, FileDamagedError) as error:
            report.add_finding(str(error), file=self._checkpoints, partition=number)
            return None
        except DiskError, MemoryError:
            raise
        except Exception as error:  # damaged bytes can cause any exception
            report.add_finding(
                f"the checkpoint cannot be read: {type(error).__name__} {error}",
                file=self._checkpoints,
                partition=number,
            )
            return None
        return partition

    def _verify_listed_files(self, disk: Disk, manifest: checkpoint.Manifest) -> bool:
        """Verify every byte of a checkpoint's files; damage is a finding. Return whether all are intact."""
        files = ListedFiles(disk, manifest)
        for name in checkpoint.files_of(manifest):
            self._report.progress(f"partition {self._number}: {name}")
            try:
                files.named(name).verify()
            except FileDamagedError as error:
                self._damaged_files += 1
                self._report.add_finding(
                    f"the file is damaged: {error.reason}",
                    file=f"{self._checkpoints}/{name}",
                    position=error.position,
                    partition=self._number,
                )
            if name in manifest.month_files:
                self._report.count_verified("month files")
            elif name.startswith(checkpoint.SPILLED):
                self._report.count_verified("files of cells and alerts")
        return not self._damaged_files

    # ------------------------------------------------------------ the log from its first record

    def _fold_log(self, partition: Partition, upto: int) -> bool:
        """Fold the log up to an offset. If a record can't be folded, add a finding and return False."""
        columns = np.zeros(COLUMNS, dtype=np.int64)
        index = partition.index
        while partition.applied < upto:
            row = index.find(partition.applied)
            entry = index.row(row)
            try:
                meta, body = self._wal.read_record(self._number, row)
                if meta != index.meta(row):
                    self._report.add_finding(
                        _OTHER_INDEX,
                        file=f"{self._log}/wal-{entry.segment:016d}.seg",
                        position=entry.position,
                        partition=self._number,
                        expected=meta,
                        found=index.meta(row),
                    )
                partition.apply_logged(meta, body, columns)
                if self._scratch is not None:
                    self._scratch.enforce_budget(partition)
            except (DamagedError, RemoteProtocolError) as error:
                self._report.add_finding(
                    error.message,
                    file=f"{self._log}/wal-{entry.segment:016d}.seg",
                    position=entry.position,
                    partition=self._number,
                )
                self._report_replica_refused()
                return False
            if row % 1_000 == 0:
                self._report.progress(
                    f"partition {self._number}: recounting, offset {partition.applied} of {upto}"
                )
        return True

    def _recount_whole_log(self, running: Partition | None) -> Partition | None:
        """Fold the whole log and return the state. At the checkpoint's offset, compare the two states."""
        partition = self._empty_partition()
        end = partition.index.log_end
        stop = end if running is None else min(running.applied, end)
        if not self._fold_log(partition, stop):
            return None
        if running is not None and running.applied == partition.applied:
            self._compare_with_recount(running, partition)
        if not self._fold_log(partition, end):
            return None
        self._report.count_verified("offsets folded again", end)
        return partition

    def _compare_with_recount(self, running: Partition, recounted: Partition) -> None:
        from tallymark_store.verify.differences import report_differences

        if running.digest() != recounted.digest():
            report_differences(running, recounted, self._checkpoints, self._report)
            self._report.advise(advice.DEFECT)
        self._report.count_verified("totals compared", recounted.fold.state.cell_count)

    def _replay_after_checkpoint(self, running: Partition) -> Partition | None:
        """Return the checkpoint's state with the later log applied. `running` is unchanged."""
        disk = self._disk.at("checkpoints").at(folder(self._number))
        manifest = checkpoint.load_manifest(disk)
        assert manifest is not None, "it was restored a moment ago"
        partition = self._empty_partition()
        restore(partition, disk, manifest)
        self._check_log_index(partition.index.log_start, running.applied)
        return partition if self._fold_log(partition, partition.index.log_end) else None

    def _check_log_index(self, start: int, end: int) -> None:
        """Compare the records that the recount doesn't fold with the log's index."""
        index = self._wal.partitions[self._number]
        first, last = index.rows_of(start, end)
        for row in range(first, last):
            entry = index.row(row)
            try:
                meta, _ = self._wal.read_record(self._number, row)
                problem = "" if meta == index.meta(row) else _OTHER_INDEX
            except DamagedError as error:
                problem = error.message
            if problem:
                self._report.add_finding(
                    problem,
                    file=f"{self._log}/wal-{entry.segment:016d}.seg",
                    position=entry.position,
                    partition=self._number,
                )
                self._report_replica_refused()

    # ------------------------------------------------------------ the archive

    def _check_archive(self, newest: Partition | None, running: Partition | None, *, has_log: bool) -> None:
        # This imports pyarrow, which a store without an archive needn't have.
        from tallymark_store.verify.archived_files import ArchiveCheck

        report, number = self._report, self._number
        disk = self._disk.at("archive").at(folder(number))
        count, state = report.count, newest or running
        files = ArchiveCheck(disk, self._archive, number, report, None if state is None else state.fold.rules)
        files.check_files()
        if files.is_damaged and not self.is_refused:
            report.advise(advice.REPAIR)
        elif not files.is_damaged and report.count > count:
            report.advise(advice.DEFECT)
        manifest = files.manifest
        if manifest is None:
            return
        copy_id = self._store.replica_ids.get(number)
        if copy_id is not None and copy_id != manifest.copy_id:
            report.note(f"{self._archive} belongs to an earlier replica: the next start replaces it")
            return
        if not files.is_sound or newest is None or not has_log:
            return
        self._compare_and_recount(files, manifest, newest, running)

    def _compare_and_recount(
        self, files: ArchiveCheck, manifest: manifests.Manifest, newest: Partition, running: Partition | None
    ) -> None:
        """Compare an intact archive with the log.

        If the start of the log was dropped, also recount the totals from the archive and the log.
        """
        from tallymark_store.archive.metric_names import MetricNames
        from tallymark_store.archive.parquet_files import open_file
        from tallymark_store.verify.archived_files import log_tables, row_group_tables
        from tallymark_store.verify.recount import (
            PeriodTotals,
            UnrecountableTotals,
            adjust_for_deleted_periods,
            diff_totals,
            period_cell_count,
            running_totals,
            without_deleted_periods,
            zero_erased_sets,
        )

        report, number = self._report, self._number
        disk = self._disk.at("archive").at(folder(number))
        index = newest.index
        source = WalSource(self._wal, number)
        names = MetricNames(newest.fold.schemas)
        count = report.count
        try:
            files.check_against_log(source, names, index.log_end, newest.fold.erased)
            if manifest.end_offset > index.log_end:
                report.advise(advice.OTHER)  # the archive has events that the log has lost
            elif report.count > count:
                report.advise(advice.DEFECT)
            if index.log_start == 0 or running is None or not files.is_sound:
                return
            if manifest.end_offset < index.log_start:
                report.add_finding(
                    "the archive lacks some events that were dropped from the log",
                    file=f"{self._archive}/MANIFEST.json",
                    partition=number,
                    expected=f"at least {index.log_start}",
                    found=manifest.end_offset,
                )
                report.advise(advice.REPAIR)
                return
            if manifest.covered_ranges(index.log_start) != [(0, index.log_start)]:
                report.note(
                    f"partition {number} was not recounted: its archive begins at offset "
                    f"{manifest.start_offset}, or has gaps"
                )
                return
            if files.remote_only:
                report.note(
                    f"partition {number} was not recounted: files of its archive are in remote storage"
                )
                return
            dropped = adjust_for_deleted_periods(manifest.dropped, running.fold)
            unrecountable = UnrecountableTotals(
                running.fold.schemas, dropped, running.applied, len(running.fold.corrections.excluded)
            )
            passes = max(1, -(-period_cell_count(running.fold) // _PASS_CELLS))
            for part in range(passes):
                report.progress(f"partition {number}: recounting from the archive, {part + 1} of {passes}")
                counted = PeriodTotals(
                    running.fold.schemas,
                    running.applied,
                    (part, passes),
                    running.fold.rules,
                    running.fold.corrections.excluded,
                )
                for file in manifest.files:
                    if file.start_offset < running.applied:
                        for table in row_group_tables(open_file(disk, file.local_name)):
                            counted.add_events(table)
                for _, tables in log_tables(source, names, number, manifest.end_offset, running.applied):
                    for table in tables:
                        counted.add_events(table)
                for uid in sorted(counted.unknown):
                    report.add_finding(
                        f"archived events belong to a metric with uid {uid}, which is not in the checkpoint",
                        file=self._archive,
                        partition=number,
                    )
                recounted = without_deleted_periods(counted.result(), running.fold)
                stored = running_totals(running.fold, (part, passes))
                for totals in (stored, recounted):
                    zero_erased_sets(totals, running.fold.schemas, newest.fold.erased)
                unrecountable.count_missing_events(stored, recounted)
                unrecountable.unseen -= counted.taken_out
                for total in diff_totals(
                    running.fold.schemas,
                    unrecountable.only_recountable(stored),
                    unrecountable.only_recountable(recounted),
                ):
                    report.add_finding(
                        f"the running total of account {total.account}, metric {total.code!r}, in the "
                        f"period from {total.start_ns} ns doesn't match the archive and the log",
                        file=self._checkpoints,
                        partition=number,
                        expected=total.recounted,
                        found=total.running,
                    )
                report.count_verified("totals compared", len(recounted))
            for item, missing in unrecountable.count_mismatches():
                report.add_finding(
                    f"the number of missing events of metric {item.metric!r} differs from the number "
                    "recorded as dropped",
                    file=f"{self._archive}/MANIFEST.json",
                    partition=number,
                    expected=item.events,
                    found=missing,
                )
            if report.count > count:
                report.advise(advice.DEFECT)
            if unrecountable.skipped:
                report.note(
                    f"partition {number}: totals of {unrecountable.skipped} billing periods were compared "
                    "by event count only, as raw events of "
                    f"{', '.join(item.metric for item in manifest.dropped)} were dropped"
                )
        except DamagedError as error:
            report.add_finding(error.message, file=self._log, partition=number)
            self._report_replica_refused()
