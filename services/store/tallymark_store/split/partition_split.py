"""Splits one old partition: keeps a replica that follows its log, and writes the successors' files.

Each step may take long. Run the steps in a thread, one at a time:

    add_archived    once for each file of the old archive
    begin           starts from the old checkpoint
    apply           applies log records; called repeatedly
    split_cold      once: writes the cells of past periods and days to the successors
    flush           writes raw events and event ids to the successors; `apply` calls it when many are pending
    finish          writes the successors' checkpoints and manifests; repeat it after further records

`finish` therefore writes only the active state, however old the partition is. A successor gets no records of
the old log: its own log begins at the end of the checkpoint.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk
from tallymark_store.archive import manifest as archives
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.slices import SLICE_EVENTS, plan_slice, write_slice
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.checkpoint_contents import judge_parts, totals_parts
from tallymark_store.checkpoints.id_files import open_ids, range_of
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.checkpoints.loader import restore
from tallymark_store.checkpoints.log_recycler import recycle_floor, trim_log
from tallymark_store.checkpoints.spilled_files import write_alerts
from tallymark_store.engine.histories import new_history_name
from tallymark_store.engine.logged_runs import replay
from tallymark_store.fold.alerts.alert_positions import AlertPositions
from tallymark_store.fold.rules import Predecessor, encode_rules
from tallymark_store.fold.snapshots import encode_fold_meta, snapshot_of
from tallymark_store.partition.dedup import IdFile, write_id_file
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.replication.ports import Member
from tallymark_store.split.account_state import AccountState
from tallymark_store.split.event_ids import IdSplit
from tallymark_store.split.month_records import MonthsSplit
from tallymark_store.split.raw_events import ArchiveSplit
from tallymark_store.split.successors import Owners, Successors
from tallymark_store.split.totals import SuccessorTotals, TotalsSplit
from tallymark_store.verify.scratch_files import spill_ended_time
from tallymark_store.wal import RecordMeta, WalConfig, open_wal

_WAL: Final = WalConfig(segment_bytes=8 * 1024 * 1024)
_SYNC_BYTES: Final = 4 * 1024 * 1024  # log bytes written between two syncs
_FLUSH_OFFSETS: Final = 4 * SLICE_EVENTS  # flush after this many offsets, to limit memory and disk use
# The checkpoint parts that every successor gets unchanged. `finish` asserts that all others are split.
_UNSPLIT_PARTS: Final = (
    "windows", "outcomes", "times", "keeps-chunks", "fold.fold_schemas", "fold.cell_floors",
    "ledger.features", "ledger.posted", "ledger.zones",
    "ledger.versions", "ledger.backdated_rates",
)  # fmt: skip


class RecordEnd(NamedTuple):
    """An offset at which a record ends, with that record's epoch and append time.

    Two logs that agree in these three values are identical below the offset.
    """

    offset: int
    epoch: int
    append_ns: int


class PartitionSplit:
    """Splits one partition. Call `close` at the end.

    Args:
        successors: the partition's successors.
        scratch: an empty folder for the temporary replica of the old partition.
        store: the new store's folder, which has no files of these successors yet.
        dedup_window_ns: the cluster's deduplication window.
        rng: generates ids and names.

    Attributes:
        archive_folder: where the caller puts each old archive file before `add_archived`.
        checkpoint_folder: where the caller puts the old checkpoint's files before `begin`.
        partition: the temporary replica.
    """

    def __init__(
        self, successors: Successors, scratch: Disk, store: Disk, *, dedup_window_ns: int, rng: random.Random
    ) -> None:
        number = successors.partition
        self.archive_folder = scratch.at("archive")
        self.checkpoint_folder = scratch.at("checkpoints").at(folder(number))
        self._successors = successors
        self._scratch = scratch
        self._rng = rng
        self._checkpoints = [store.at("checkpoints").at(folder(new)) for new in successors.numbers]
        self._wal, _ = open_wal(scratch.at("wal"), new_log_id=rng.randbytes(16), config=_WAL)
        self.partition = Partition(
            number, dedup_window_ns=dedup_window_ns, indexes=self._wal.partitions, salt=rng.getrandbits(63)
        )
        self._owners = Owners(scratch)
        self._raw_events = ArchiveSplit(
            successors, [store.at("archive").at(folder(new)) for new in successors.numbers], self._owners
        )
        self._ids = IdSplit(successors, self._checkpoints, self._owners)
        self._totals = TotalsSplit(successors, self._checkpoints)
        self._months = MonthsSplit(successors, self._checkpoints)
        self._archive = archives.Manifest(number, "")  # the raw events below its end offset are split
        self._split_ids_end = 0  # the successors have the event ids below this offset

    def close(self) -> None:
        """Close the temporary replica's files."""
        self._owners.close()
        self._wal.close()

    # ------------------------------------------------------------ following

    def add_archived(self, file: ArchiveFile) -> None:
        """Split the next file of the archive, and remove it. Raises ArchiveError, DiskError."""
        self._raw_events.add(self.archive_folder, file)
        self.archive_folder.remove(file.name)

    def begin(
        self, manifest: checkpoint.Manifest | None, archive: archives.Manifest | None, log_start: RecordEnd
    ) -> None:
        """Load the old partition's checkpoint. If it has no archive, its raw events begin at `log_start`.

        Raises:
            CheckpointError, RemoteProtocolError: the checkpoint is damaged.
        """
        number, start = self.partition.partition, log_start.offset
        if start:
            self._wal.reset(number, start, epoch=log_start.epoch, append_ns=log_start.append_ns)
        self._archive = archive or archives.Manifest(number, "", end_offset=start, start_offset=start)
        if self._archive.end_offset < start:
            self._archive = archives.extend_with_gap(self._archive, start)
        if manifest is not None:
            restore(self.partition, self.checkpoint_folder, manifest, id_bytes=0)
            self.partition.judged.dedup.spill(
                manifest.offset, open_ids(self.checkpoint_folder, manifest, manifest.id_files)
            )

    @property
    def log_end(self) -> RecordEnd:
        """The end of the log records that were applied so far."""
        index = self.partition.index
        return RecordEnd(index.log_end, index.last_epoch(), index.last_append_ns())

    def apply(self, records: Iterable[tuple[RecordMeta, bytes]]) -> None:
        """Apply the next committed records.

        Raises RemoteProtocolError if they don't continue the log, and DiskError.
        """
        partition, waiting = self.partition, 0
        for meta, payload in records:
            if meta.base_offset != partition.log_end:
                raise RemoteProtocolError(
                    f"partition {meta.partition}: a record at offset {meta.base_offset} follows the end at "
                    f"{partition.log_end}"
                )
            self._wal.append(meta, [payload])
            waiting += len(payload)
            if waiting >= _SYNC_BYTES:
                self._wal.sync_all()
                waiting = 0
        self._wal.sync_all()
        replay(self._wal, partition)
        if partition.applied <= partition.log_end and partition.applied - self._flushed_end >= _FLUSH_OFFSETS:
            self.flush()

    @property
    def _flushed_end(self) -> int:
        return min(self._archive.end_offset, self._split_ids_end)

    def split_past_periods(self) -> None:
        """Write the cells, alert records and month records of past periods and days to the successors.

        Raises DamagedError, DiskError.
        """
        fold = self.partition.fold
        spill_ended_time(self.partition, self._scratch.at("checkpoints"))
        self._totals.split_files(fold, self._scratch)
        self._months.split(fold, self.checkpoint_folder)
        for file in fold.alerts.files.files:  # the first successor keeps all alerts
            records = (rows for _, rows in file.pieces(file.start, file.end))
            write_alerts(
                self._checkpoints[0], file.name, fold.partition, file.start, records, file.end - file.start
            )

    def flush(self) -> None:
        """Write the raw events and the event ids up to the log's end to the successors.

        Raises DamagedError, DiskError.
        """
        partition = self.partition
        assert partition.applied == partition.log_end, "the log reaches the checkpoint, and is folded"
        self._flush_events()
        self._flush_ids()
        self._totals.resplit_after_erasures(partition.fold, self._scratch)
        floor = recycle_floor(
            self._wal.partitions, {partition.partition: partition.applied}, self._wal.synced_end.segment
        )
        trim_log(self._wal, {partition.partition: partition}, floor)
        self._wal.remove_segments_before(floor)

    def _flush_events(self) -> None:
        partition = self.partition
        source, metrics = WalSource(self._wal, partition.partition), MetricNames(partition.fold.schemas)
        names = partition.judged.names.table()
        accounts = AccountNameLookup(names) if len(names.numbers) else None
        while self._archive.end_offset < partition.applied:
            planned = plan_slice(source, self._archive.end_offset, partition.applied)
            assert planned is not None, "the log has the records that the archive lacks"
            file = write_slice(self.archive_folder, partition.partition, metrics, planned, accounts=accounts)
            if file is not None:
                self.add_archived(file)
            self._archive = msgspec.structs.replace(self._archive, end_offset=planned.end_offset)

    def _flush_ids(self) -> None:
        partition, disk = self.partition, self.checkpoint_folder
        dedup, floor = partition.judged.dedup, partition.committed_dedup_floor()
        start, end, files = dedup.spilled_end, partition.applied, list(dedup.files)
        if len(entries := dedup.entries(0, start, end, shards=SHARD_COUNT)):
            name = checkpoint.ids_name(start, end)
            write_id_file(disk, name, entries, start, end)
            files += [IdFile.written(disk, partition.partition, name)]
        dedup.spill(end, files)
        dedup.sweep(floor, SHARD_COUNT, end)
        for file in files:
            if file.start >= self._split_ids_end and file.end > floor:
                self._ids.limit_files()
                self._ids.add(file)
        self._split_ids_end = end

    # ------------------------------------------------------------ the successors' checkpoints

    def finish(self, copies: Mapping[int, Member]) -> None:
        """Write the successors' checkpoints and archive manifests, as of the log's end.

        Args:
            copies: the only replica of each new partition.

        Raises:
            InvalidRequestError: a name would lose its number.
            DamagedError, DiskError: a file can't be read or written.
        """
        self.flush()
        fold = self.partition.fold
        manifest, parts = judge_parts(self.partition)
        snapshot = snapshot_of(fold)
        parts |= totals_parts(snapshot)
        month_files = self._months.split(fold, self.checkpoint_folder)
        lost = [file for file in fold.month_records.files if file.is_lost]
        accounts = AccountState(self._successors, self._owners, parts, fold)
        for successor, totals in enumerate(self._totals.split_memory(fold, snapshot)):
            number, disk = self._successors.numbers[successor], self._checkpoints[successor]
            copy = copies[number]
            own = {name: parts[name] for name in _UNSPLIT_PARTS if name in parts}
            changed = accounts.parts_of(successor) | totals_parts(
                self._successor_fold_parts(number, totals, snapshot)
            )
            assert not parts.keys() - own.keys() - changed.keys(), (
                "every part of a checkpoint is split or shared"
            )
            state = {name: part for name, part in (own | changed).items() if part is not None}
            listed = msgspec.structs.replace(
                manifest,
                format_version=checkpoint.CELLS_FORMAT_VERSION,
                partition=number,
                state_file=checkpoint.state_name(manifest.offset),
                # Another store accepts a checkpoint as a snapshot only if it lists members.
                memberships=[(-1, [(copy.node_id, copy.copy_id)])],
                id_files=[range_of(file) for file in self._ids.files[successor]],
                entries={file.name: file.entry_of_lost_part(number) for file in lost},
                cell_files=totals.cell_files,
                dimension_file="",
                alert_files=manifest.alert_files if number == fold.partition else [],
            )
            listed = checkpoint.with_month_files(listed, month_files[successor])
            checkpoint.write_container(disk, listed.state_file, state)
            checkpoint.publish(disk, verified(disk, listed, listed.lost_files))
            if earlier := checkpoint.unlisted_files(disk.list(), listed):
                checkpoint.remove(disk, earlier)
            self._raw_events.publish(successor, self._archive, copy.copy_id)

    def _successor_fold_parts(
        self, number: int, totals: SuccessorTotals, snapshot: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return a successor's parts of the fold's snapshot, except the parts that `AccountState` splits."""
        fold = self.partition.fold
        predecessors = (*fold.rules.predecessors, Predecessor(fold.partition, fold.applied))
        rules = msgspec.structs.replace(fold.rules, predecessors=predecessors)
        alerts, positions, spilled_alerts = snapshot["alerts"], fold.alerts.positions, fold.alerts.files.end
        if number != fold.partition:
            # Start a new alert history with a random name, so that two moves of the same old cluster never
            # give their alerts the same ids.
            alerts, positions, spilled_alerts = alerts[:0], AlertPositions(), 0
            positions.begin(new_history_name(self._rng), self.partition.judged.last_append_ns, 0)
        without_file = dict.fromkeys(fold.dimensions.snapshot())
        return (
            without_file
            | totals.tables
            | {
                "fold_meta": encode_fold_meta(
                    number, fold.applied, rules, (*totals.spilled, spilled_alerts), is_whole=False
                ),
                "fold_rules": encode_rules(rules),
                "alerts": alerts,
                "first_alert": snapshot.get("first_alert") if number == fold.partition else None,
                "alert_positions": msgspec.msgpack.encode(positions.starts),
            }
        )
