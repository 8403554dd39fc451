"""Verifies a stopped store's data directory: files match their checksums, and totals their events.

It checks CLUSTER and REPLICAS, the log files byte by byte (`log_files`), and the result of recovering the log
(`overlay_disk`). Then, for each partition, it checks the checkpoint and the archive files (`archived_files`),
and recounts the totals.

If the log still holds a partition's first record, the recount folds the whole log and compares the entire
state with the newest checkpoint. Cells that don't fit in memory are spilled (`scratch_files`). If the start
of the log was dropped, the recount covers only billing period totals, from the archive and the log
(`recount`). Day cells, dimension sets and the ids of dropped records are then taken from the checkpoint
unchecked.

Nothing on disk is changed. Damage is reported as a finding, never raised; only an unreadable disk raises
DiskError.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable

from tallymark_protocol import limits
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.disk import Disk, DiskError, FileMissingError, reserved
from tallymark_store.checkpoints import checkpoint, wal_start
from tallymark_store.cluster_id_file import NAME as _CLUSTER_FILE
from tallymark_store.cluster_id_file import decode_cluster_file
from tallymark_store.coordinator_copy import file as coordinator_copy
from tallymark_store.engine.histories import NAME as RESTORED
from tallymark_store.replication.ports import DurableState, Verdict
from tallymark_store.replication.promises import NAME as REPLICAS
from tallymark_store.replication.promises import SLOT_BYTES, _Body, _parse
from tallymark_store.verify import advice
from tallymark_store.verify.findings import Report
from tallymark_store.verify.log_files import LogFiles
from tallymark_store.verify.overlay_disk import OverlayDisk
from tallymark_store.verify.partition_check import CheckedStore, PartitionCheck
from tallymark_store.verify.scratch_files import Scratch
from tallymark_store.wal import Wal, WalConfig, WalStart, open_wal
from tallymark_store.wal.errors import LogVersionError
from tallymark_store.wal.recovery import MixedLogError, Recovery
from tallymark_store.whole_files import read_file

_CLUSTER_ID = re.compile(rb"[0-9a-f]{32}")
_STORE_FILES = frozenset(
    {
        REPLICAS,
        RESTORED,
        _CLUSTER_FILE,
        "LOCK",
        "BACKUP",
        coordinator_copy.NAME,
        reserved.NAME,
        "CAPACITY",
        "CAPACITY.new",
    }
)
# Opening a log may create a segment, which the overlay keeps in memory.
_SCRATCH_LOG = WalConfig(segment_bytes=1 << 20)


class StoreDirectory:
    """Verifies one store's folder.

    Args:
        disk: the store's folder.
        report: collects the findings.
        cluster: the cluster's constants, if they are known.
        prefix: the folder's path in the data directory, for findings; "" or ending in a slash.
        dedup_window_ns: the cluster's dedup window, used if `cluster` is None.
        scratch: temporary space for recounted cells that don't fit in memory; None: they stay in memory.
    """

    def __init__(
        self,
        disk: Disk,
        report: Report,
        *,
        cluster: Cluster | None,
        prefix: str = "",
        dedup_window_ns: int = limits.DEDUP_WINDOW_NS,
        scratch: Scratch | None = None,
    ) -> None:
        self.highest_revision = 0  # of the coordinator, as far as the logs show; set by `verify`
        self.scratch = scratch
        self.disk = disk
        self.report = report
        self._cluster = cluster
        self.prefix = prefix
        self.window_ns = dedup_window_ns if cluster is None else cluster.dedup_window_ns
        self._replica_ids: dict[int, str] = {}  # replica ids by partition, from the file REPLICAS
        self._verdicts: dict[int, DurableState] = {}  # by partition: the replicas recorded as damaged
        self._has_refused = False  # whether startup would refuse to serve any replica

    def verify(self) -> None:
        """Verify the folder.

        Raises:
            DiskError: the disk can't be read.
        """
        report = self.report
        for name in self.disk.list():
            if name not in _STORE_FILES:
                report.note(f"{self.prefix}{name} is not one of the store's files, and is ignored")
        self._check_cluster_file()
        self._check_replicas()
        count = report.count
        start = self._read_wal_start()
        is_start_sound = report.count == count
        count = report.count
        files = LogFiles(self.disk.at("wal"), f"{self.prefix}wal", report)
        files.check()
        report.progress("log: replaying the records")
        try:
            wal, found = open_wal(
                OverlayDisk(self.disk.at("wal")), new_log_id=bytes(16), config=_SCRATCH_LOG, start=start
            )
        except (LogVersionError, MixedLogError) as error:
            report.add_finding(error.message, file=f"{self.prefix}wal")
            report.advise(advice.VERSION if isinstance(error, LogVersionError) else advice.MIXED)
            return
        try:
            self._report_recovery_damage(found)
            is_log_sound = report.count == count
            self._report_verdicts(found)
            numbers = self._partition_numbers(wal)
            store = CheckedStore(
                self.disk, report, self.prefix, self.window_ns, self.scratch, self._replica_ids, numbers
            )
            for number in numbers:
                report.count_partition(number)
                check = PartitionCheck(store, wal, found, number)
                check.run()
                self._has_refused |= check.is_refused
                self.highest_revision = max(self.highest_revision, check.highest_revision)
        finally:
            wal.close()
        if self._has_refused:
            return
        if not is_start_sound:
            report.advise(advice.WAL_START)
        if not is_log_sound:
            report.advise(advice.TAIL if files.has_unreadable_tail else advice.UNNEEDED)

    # ------------------------------------------------------------ small files

    def _read_if_present(self, name: str) -> bytes | None:
        try:
            return read_file(self.disk, name)
        except FileMissingError:
            return None

    def _check_cluster_file(self) -> None:
        content = self._read_if_present(_CLUSTER_FILE)
        found = None if content is None else decode_cluster_file(content).cluster_id
        path = f"{self.prefix}{_CLUSTER_FILE}"
        count = self.report.count
        self._compare_cluster_file(found, path)
        if self.report.count == count:
            if self._cluster is None and found is not None:
                self._compare_with_coordinator_copy(found.decode(), path)
        elif self._cluster is None or _CLUSTER_ID.fullmatch(found or b""):
            self.report.advise(advice.DIRECTORY)
        else:
            self.report.advise(advice.REPAIR)

    def _compare_cluster_file(self, found: bytes | None, path: str) -> None:
        if found is None:
            self.report.add_finding("the file is missing", file=path)
        elif self._cluster is not None:
            if found != self._cluster.cluster_id.encode():
                self.report.add_finding(
                    "the store's data and the coordinator's state belong to different clusters",
                    file=path,
                    expected=self._cluster.cluster_id,
                    found=found.decode(errors="replace"),
                )
        elif not _CLUSTER_ID.fullmatch(found):
            self.report.add_finding("the file holds no cluster id", file=path)

    def _compare_with_coordinator_copy(self, cluster_id: str, path: str) -> None:
        copy = coordinator_copy.read_copy(self.disk, self.report.note)
        if copy is not None and copy.cluster.cluster_id != cluster_id:
            self.report.add_finding(
                f"this file and the file {coordinator_copy.NAME} name different clusters",
                file=path,
                expected=copy.cluster.cluster_id,
                found=cluster_id,
            )
            self.report.advise(advice.TWO_CLUSTERS)

    def _check_replicas(self) -> None:
        path = f"{self.prefix}{REPLICAS}"
        data = self._read_if_present(REPLICAS)
        if data is None:
            self.report.add_finding("the file is missing", file=path)
            self.report.advise(advice.DIRECTORY)
            return
        if len(data) < 2 * SLOT_BYTES:
            self.report.add_finding(
                "the file is truncated",
                file=path,
                expected=f"{2 * SLOT_BYTES} bytes",
                found=f"{len(data)} bytes",
            )
        slots = [_parse(data[at : at + SLOT_BYTES]) for at in (0, SLOT_BYTES)]
        for index, slot in enumerate(slots):
            if slot is None:
                self.report.add_finding(
                    f"slot {index} of 2 is damaged; startup uses the other slot, if that slot is intact",
                    file=path,
                    position=index * SLOT_BYTES,
                )
        whole = [slot for slot in slots if slot is not None]
        if not whole:
            self.report.advise(advice.DIRECTORY)
            return
        if len(whole) < len(slots) or len(data) < 2 * SLOT_BYTES:
            self.report.advise(advice.REPLICAS)
        if len(whole) == 2 and whole[0][0] != whole[1][0]:
            self.report.note(
                f"{path}: a save was interrupted between its two slots; the next start finishes it"
            )
        body: _Body = max(whole, key=lambda item: item[0])[1]
        self._replica_ids = {entry.partition: entry.state.copy_id for entry in body.entries}
        self._verdicts = {entry.partition: entry.state for entry in body.entries if entry.state.is_damaged}

    def _report_verdicts(self, found: Recovery) -> None:
        path = f"{self.prefix}{REPLICAS}"
        for number, state in sorted(self._verdicts.items()):
            is_suspected = number in found.suspected and state.verdict is not Verdict.FINAL
            if (state.is_provisional or is_suspected) and not found.is_damaged(number):
                self.report.note(
                    f"partition {number} is recorded as damaged; a start lifts that if its log is intact"
                )
            else:
                self.report.add_finding("this replica is recorded as damaged", file=path, partition=number)
                self.report.advise(advice.for_refused_partition(number))
                self._has_refused = True

    def _read_wal_start(self) -> WalStart | None:
        folder, start = self.disk.at("checkpoints"), None
        with contextlib.suppress(checkpoint.CheckpointError, DiskError, LogVersionError):
            start = wal_start.load_wal_start(folder, OverlayDisk(self.disk.at("wal")))
        for name, sentence in wal_start.damaged_copies(folder, start).items():
            self.report.add_finding(sentence, file=f"{self.prefix}checkpoints/{name}")
        return start

    def _report_recovery_damage(self, found: Recovery) -> None:
        for damage in (*found.damages.values(), *found.findings):
            self.report.add_finding(
                damage.sentence,
                file=f"{self.prefix}wal/{damage.file}" if damage.file else "",
                position=damage.position,
                partition=-1 if damage.partition is None else damage.partition,
            )
        if found.unproven:
            self.report.add_finding(
                "the log may have held partitions of which no trace is left", file=f"{self.prefix}wal"
            )

    def _partition_numbers(self, wal: Wal) -> list[int]:
        """Return the partitions known from the log, the file REPLICAS or the cluster."""
        known = {*wal.partitions, *self._replica_ids}
        if self._cluster is not None:
            known |= set(range(self._cluster.partition_count))
        return sorted(known)


def verify_store(
    disk: Disk,
    *,
    cluster: Cluster | None = None,
    prefix: str = "",
    progress: Callable[[str], None] = lambda _: None,
    scratch: Scratch | None = None,
) -> Report:
    """Verify the folder of a stopped store, which the caller has locked.

    Raises:
        DiskError: the disk can't be read.
    """
    report = Report(progress)
    StoreDirectory(disk, report, cluster=cluster, prefix=prefix, scratch=scratch).verify()
    return report
