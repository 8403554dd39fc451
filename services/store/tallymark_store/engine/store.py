"""The driver of a store: owns the partitions and their log, and handles the start and end of each leadership.

Everything except log writes runs on the event loop. Slices of work are short, so that reads and lease
renewals can run between them. `appends` is the write path for events, `control_records` writes all other
records, `fold_scheduler` applies the log to the totals, and `replication.driver` runs the replicas.

An append waits until the events in its response are committed. A read waits until the fold reaches the high
watermark as of the read's arrival.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import NamedTuple, Protocol

from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import BackpressureError, ErrorCode, UnavailableError, WireError, to_wire
from tallymark_runtime.catalogs.metrics import FeatureCatalog, MetricCatalog, SourceCatalog
from tallymark_store.dedicated_threads import DedicatedThreads
from tallymark_store.engine.alert_tail import AlertTail
from tallymark_store.engine.appends import Appends
from tallymark_store.engine.control_records import ControlRecords
from tallymark_store.engine.derived_metrics import DerivedMetrics
from tallymark_store.engine.estimates import Estimates
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.histories import Histories
from tallymark_store.engine.ledger_keeper import LedgerKeeper
from tallymark_store.engine.pace_watch import PaceWatch
from tallymark_store.engine.ports import Ports
from tallymark_store.engine.rebuilds import TotalsRebuilds
from tallymark_store.engine.store_counters import StoreCounters
from tallymark_store.fold.files.month_files import MonthFileDamagedError
from tallymark_store.fold.rules import V2_HISTORIES, RaiseVersion
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.totals_lock import LOCKED_PARTITIONS_MAX
from tallymark_store.replication.driver import Identity, Replicating, SnapshotPort
from tallymark_store.replication.effects import Role
from tallymark_store.replication.key_requests import KeyRequests
from tallymark_store.replication.ports import Membership, ReplicaConfig
from tallymark_store.replication.promises import ReplicasFile
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import DamagedError, Position, Wal

_log = logging.getLogger(__name__)

CLOCKS_S = 0.02  # how often it is looked whether all members' clocks are known
DAMAGED_FILE_ADVICE = (
    "stop the server, and replace the file with the object in your backup whose name ends in the same way"
)
DAMAGE_ADVICE = (
    "the files on disk were left unchanged. A partition with replicas on other stores recovers from them "
    "automatically; if this is "
    "the only replica, restore the whole data directory from a backup. Until then the partition is "
    "unavailable"
)


class Checkpoints(Protocol):
    """The newest checkpoints of all partitions: `checkpoints.manifests.Manifests`."""

    def discard(self, number: int) -> None:
        """Remove a partition's checkpoint: the copy is discarded."""
        ...

    async def withdraw(self, number: int) -> None:
        """Have the next start count a partition again from its log, which is whole."""
        ...


class StoreData(NamedTuple):
    """A store's data directory, as a start has recovered it (see `checkpoints.recovery`)."""

    identity: Identity
    wal: Wal
    partitions: dict[int, Partition]  # by number
    file: ReplicasFile  # the promises that the replicas must not forget
    histories: Histories  # says with which record a leadership has to begin


class Definitions(NamedTuple):
    """The metrics and features, which a store follows from the coordinator."""

    metrics: MetricCatalog
    sources: SourceCatalog
    features: FeatureCatalog
    derived_metrics: DerivedMetrics  # follows from the sources


class Store:
    """The partitions of one process and their log.

    Args:
        data: the log and the partitions.
        definitions: the metrics and features.
        ports: the surroundings.
        config: of the replicas.
        keys: takes requests for leader keys.
        checkpoints: discards the checkpoints of copies that begin anew.
        snapshots: returns the sender and installer of snapshots; called once the store runs, as that object
            needs the store.
        stopped: set when the log has failed: the process must end.
    """

    def __init__(
        self,
        data: StoreData,
        definitions: Definitions,
        ports: Ports,
        config: ReplicaConfig,
        *,
        keys: KeyRequests,
        checkpoints: Checkpoints,
        snapshots: Callable[[], SnapshotPort],
        stopped: asyncio.Event,
    ) -> None:
        self.wal = wal = data.wal
        self.partitions = partitions = data.partitions
        self.catalog = definitions.metrics
        self.features = definitions.features
        self.derived_metrics = definitions.derived_metrics
        self.clock = clock = ports.clock
        self.stopped = stopped
        self.moving = ports.moving
        # By partition: how often a leadership, or a copy, has ended here.
        self.generations: dict[int, int] = {}
        self.counters = StoreCounters()
        self._histories = data.histories
        self.offload = ports.offload
        self.check_pages = ports.check_pages
        self.reads_in_progress = 0  # that wait or run in steps
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._checkpoints = checkpoints
        self._snapshots = snapshots
        self._report = ports.report
        self._halted = False
        self.waiters: list[asyncio.Future[None]] = []  # for the next sync or commit
        self.appends = Appends(self, ports.threads)
        self.control_records = ControlRecords(self)
        self.ledger_keeper = LedgerKeeper(self)
        self.replicating = Replicating(
            wal,
            partitions,
            clock,
            identity=data.identity,
            config=config,
            file=data.file,
            transport=ports.transport,
            keys=keys,
            leadership=self,
            commits=self.appends,
            snapshots=snapshots,
            new_copy_id=ports.new_id,
        )
        self.replicas = self.replicating.replicas  # by partition; those with a copy here
        self._hold_threads = DedicatedThreads(LOCKED_PARTITIONS_MAX, "totals")
        # It is made below.
        self.tail = AlertTail(
            self.serving,
            lambda partition: self.folding.alerts_soon(partition),  # noqa: PLW0108
            ports.offload,
        )
        self.folding = Folding(
            wal,
            partitions,
            clock,
            pause_reading=ports.pause_reading,
            on_damage=self.report_damage,
            on_failed=self.log_failed,
            on_folded=self.tail.folded,
            watched=self.tail.watching,
            totals_offload=self._hold_threads if ports.dedicated_offload is None else ports.dedicated_offload,
            check_pages=ports.check_pages,
            offload=ports.offload,
        )
        self.estimates = Estimates(self.folding, clock, ports.check_pages, ports.offload)
        self.pace_watch = PaceWatch(
            self.ledger_keeper.led, self.ledger_keeper.write_alerts, self.estimates, clock
        )
        self.rebuilds = TotalsRebuilds(self, checkpoints.withdraw, ports.offload)

    # ------------------------------------------------------------ requests

    @property
    def backlog_bytes(self) -> int:
        """Payload bytes that this store has appended and not folded."""
        return self.folding.backlog_bytes

    @property
    def events_folded(self) -> int:
        """Events that were folded since the start."""
        return self.folding.events_folded

    def serving(self, number: int, *, also_closed: bool = False) -> Partition:
        """Return a partition that this process leads.

        Raises:
            UnavailableError: it does not, the partition's copy here is damaged, or the cluster is closed for
                a move and `also_closed` isn't set.
        """
        if self.moving.is_closed and not also_closed:
            raise UnavailableError(self.moving.refusal().message)
        partition = self.partitions.get(number)
        if partition is None or partition.error is not None or partition.epoch == 0:
            raise self.refusal(number)
        return partition

    def refusal(self, number: int) -> UnavailableError:
        """Return why this process doesn't serve a partition."""
        partition = self.partitions.get(number)
        if partition is not None and partition.error is not None:
            error = partition.error
            return UnavailableError(error.message, code=error.code, retriable=error.retriable)
        return UnavailableError(f"partition {number} is not led by this store", code=ErrorCode.NOT_LEADER)

    def begin_history(self, partition: Partition) -> None:
        """Write that a new history begins, if one does, before the first event of this leadership.

        Raises:
            BackpressureError: there is no room for the record.
            UnavailableError: this node's clock must not stamp.
        """
        change = self._histories.next(
            partition,
            is_only_member=self.replicas[partition.partition].is_only_member,
            epoch_base=self.replicating.keys.epoch_base,
            now_ns=self.clock.now_ns(),
        )
        if change is not None:
            if self.replicating.fitness.rules_version(partition.partition) < V2_HISTORIES:
                return  # a store with a copy couldn't read the record yet
            if partition.judged.rules.version < V2_HISTORIES:
                self.control_records.append_rules(partition, RaiseVersion(V2_HISTORIES))
            self.control_records.append_rules(partition, change)
        partition.history_due = False

    def report_damage(self, partition: Partition, error: DamagedError) -> None:
        """Refuse a partition in which a read has found damage; its copy counts for nothing, also after a restart.

        The exception is an only copy with damaged totals: its log has them, and they are counted again
        (`rebuilds`). Without that log, a damaged month file fails only the calls that need it.
        """
        if isinstance(error, MonthFileDamagedError) and not self.can_restore(partition):
            self.note_damaged_file(partition, error.file_name, error.message)
            return
        _log.error("%s", error.message)
        if self.partitions.get(partition.partition) is not partition:
            return  # the damaged copy was discarded meanwhile, and the new one has none of its bytes
        if self.rebuilds.begin(partition, error):
            self.tail.changed(partition.partition)
            return
        replica = self.replicas.get(partition.partition)
        if partition.error is None:
            partition.error = self.damage_error(partition.partition, to_wire(error))
        self.tail.changed(partition.partition)
        if replica is not None and replica.role is not Role.DAMAGED:
            self.replicating.call(partition.partition, replica.damaged, error.message)
        self.wal.mark_damaged(partition.partition)
        self.appends.mark()

    def can_restore(self, partition: Partition) -> bool:
        """Return whether other replicas or a complete log have what a partition's files have."""
        replica = self.replicas.get(partition.partition)
        return replica is None or len(replica.membership.members) > 1 or partition.index.log_start == 0

    def note_damaged_file(self, partition: Partition, name: str, message: str) -> None:
        """Tell the operator of a damaged file that only a backup has. The partition goes on serving."""
        if name not in partition.damaged_files:
            partition.damaged_files[name] = f"{message}; {DAMAGED_FILE_ADVICE}"
            _log.error("%s", partition.damaged_files[name])

    def damage_error(self, number: int, error: WireError) -> WireError:
        """Return the error for requests to a damaged copy: it sends them to another copy, if there is one."""
        replica = self.replicas.get(number)
        if replica is None or len(replica.membership.members) > 1:
            return WireError(int(ErrorCode.NOT_LEADER), True, error.message, error.details)
        message = error.message if DAMAGE_ADVICE in error.message else f"{error.message}; {DAMAGE_ADVICE}"
        return WireError(error.code, False, message, error.details)

    def on_metric_change(self, record: MetricRecord) -> None:
        """Take notice that a metric was created, changed or deleted."""
        if not self._halted:
            self.control_records.on_metric_change(record)

    def on_features(self) -> None:
        """Take notice that features were created, changed or deleted."""
        if not self._halted:
            self.control_records.on_features()

    # ------------------------------------------------------------ what replicas ask for

    def begin_epoch(self, partition: Partition, epoch: int) -> None:
        """Bring the judge to the log's end, then append the epoch start."""
        number = partition.partition
        decide_ns = self.clock.monotonic_ns() + self._config.lease_ns // 2

        def start() -> None:
            replica = self.replicas.get(number)
            if self._halted or replica is None or replica.role is not Role.STARTING or replica.epoch != epoch:
                return
            must_decide = self.clock.monotonic_ns() >= decide_ns
            if not self.replicating.fitness.may_begin(number, must_decide=must_decide):
                if replica.role is Role.STARTING and replica.epoch == epoch:
                    self._loop.call_later(CLOCKS_S, start)
                return
            try:
                self.control_records.start_epoch(partition, epoch)
            except BackpressureError as error:
                self._begin_without_room(partition, replica, epoch, error)

        self.folding.promote(partition, start)

    def _begin_without_room(
        self, partition: Partition, replica: Replica, epoch: int, error: BackpressureError
    ) -> None:
        """Try again to write the epoch's first record, for which the log has no room: with appends, and each second."""
        _log.warning(
            "partition %d: the log has no space to begin epoch %d: %s", partition.partition, epoch, error
        )
        if len(replica.membership.members) == 1:
            # The only copy has every acknowledged event, so it can serve reads without an epoch start.
            partition.epoch = epoch
            partition.epoch_due = True
            self.notify()
        elif self.replicating.fitness.others_have_room(partition.partition):
            self.replicating.call(
                partition.partition, replica.resign, "the log has no space to begin the epoch"
            )
            return

        def again() -> None:
            is_starting = replica.role is Role.STARTING and replica.epoch == epoch and not self._halted
            if is_starting and (partition.epoch_due or partition.epoch == 0):
                partition.epoch_due = False
                self.begin_epoch(partition, epoch)

        self._loop.call_later(1.0, again)

    def append_membership(self, partition: Partition, epoch: int, membership: Membership) -> None:
        """Append a membership record. Raises BackpressureError, DamagedError."""
        self.control_records.append_membership(partition, epoch, membership)

    def serve(self, partition: Partition, epoch: int) -> None:
        """Take appends and reads: the epoch's start is committed."""
        partition.begin_to_serve(epoch, self.clock.now_ns())
        number = partition.partition
        self.counters.leadership_changed(
            number, "gained", epoch=epoch, reason=self.replicas[number].why, log_end=partition.log_end
        )
        self.control_records.try_refresh_schemas(partition)
        self.raise_rules(partition)
        try:
            self.begin_history(partition)
        except (BackpressureError, UnavailableError) as error:
            _log.warning("partition %d: writing its new history is delayed: %s", number, error)
        if partition.judged.ledger.features:
            self.ledger_keeper.watch()
            if not partition.history_due and self.replicas[number].accepts_appends:
                self.ledger_keeper.post(partition)
        self.notify()

    def raise_rules(self, partition: Partition) -> None:
        """Have a partition that is led here follow the newest rules that every store with a copy knows."""
        if self.replicas[partition.partition].accepts_appends and partition.error is None:
            self.control_records.raise_rules(
                partition, self.replicating.fitness.rules_version(partition.partition)
            )

    def step_down(self, partition: Partition, epoch: int, reason: str) -> None:
        """Lead a partition no longer: refuse the appends that wait, and take the judge's state back to the fold's offset."""
        number = partition.partition
        self.counters.leadership_changed(
            number, "lost" if partition.epoch else "failed", epoch=epoch, reason=reason
        )
        self.folding.stop_promoting(number)
        self.end_generation(number)
        self.folding.drop(number)
        self.estimates.forget(number)
        partition.demote()
        self.appends.deposed(number)
        self.tail.changed(number)
        self.folding.soon()
        self.notify()

    def discarded(self, partition: Partition, copy_id: str) -> None:
        """Discard all that a copy had, and register the copy that begins in its place."""
        number = partition.partition
        self._report(f"partition {number}: this replica restarts empty")
        self.forget(number)
        self.replicating.keys.register_copy(number, copy_id)
        self.tail.changed(number)
        self.notify()

    def forget(self, number: int) -> None:
        """Discard a copy's checkpoint and state; the caller empties its log."""
        self._snapshots().forget(number)
        self._checkpoints.discard(number)
        before = self.partitions[number]
        fresh = Partition(
            number, dedup_window_ns=before.dedup_window_ns, indexes=self.wal.partitions, salt=before.salt
        )
        fresh.high_watermark = 0
        self.partitions[number] = fresh
        self.end_generation(number)

    # ------------------------------------------------------------ waiting for syncs and commits

    def start(self) -> None:
        """Start the log's threads."""
        self.appends.start()
        self.folding.soon()

    def notify(self) -> None:
        """Wake the coroutines in `wait_progress`."""
        waiting, self.waiters = self.waiters, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    async def wait_progress(self) -> None:
        """Wait for the next sync, commit, or change of a leadership.

        Raises:
            UnavailableError: the log has failed.
        """
        if self.stopped.is_set():
            raise UnavailableError("the log has failed")
        future = self._loop.create_future()
        self.waiters.append(future)
        await future

    async def wait_synced(self, position: Position) -> None:
        """Wait until everything of the log below `position` is durable."""
        while not self.wal.is_synced(position):
            self.appends.threads.wake()
            await self.wait_progress()

    def generation(self, number: int) -> int:
        """Return a number that rises whenever a leadership of this store, or a copy, ends: its uncommitted records may go."""
        return self.generations.get(number, 0)

    def end_generation(self, number: int) -> None:
        """Note that a leadership, or a copy, has ended."""
        self.generations[number] = self.generations.get(number, 0) + 1

    async def wait_committed(self, partition: Partition, offset: int, generation: int | None = None) -> None:
        """Wait until everything of a partition below `offset` is committed.

        Raises:
            UnavailableError: the leadership has ended (since `generation`), so these records may never be
                committed.
        """
        number = partition.partition
        if generation is None:
            generation = self.generation(number)
        self._check_generation(number, generation)
        while partition.high_watermark < offset:
            self.appends.threads.wake()
            await self.wait_progress()
            self._check_generation(number, generation)

    async def wait_durable(self, partition: Partition, offset: int) -> None:
        """Wait until everything of a partition below `offset`, which is committed, is on this store's disk as well.

        Raises:
            UnavailableError: the copy was discarded.
        """
        number = partition.partition
        while True:
            if self.partitions.get(number) is not partition:
                raise UnavailableError(f"this replica of partition {number} was discarded")
            replica = self.replicas.get(number)
            if replica is None or replica.durable_end >= offset:
                return
            self.appends.threads.wake()
            await self.wait_progress()

    def _check_generation(self, number: int, generation: int) -> None:
        if self.generation(number) != generation:
            raise UnavailableError(
                f"the leadership of partition {number} has ended", code=ErrorCode.NOT_LEADER
            )

    async def wait_applied(self, partition: Partition) -> None:
        """Wait until the fold has reached the high watermark as it is now. Raises DamagedError."""
        await self.folding.wait_applied(partition)

    def log_failed(self, error: BaseException) -> None:
        """Answer nothing more and end the process: the log has failed, and the disk's content is unknown."""
        if self._halted:
            return
        _log.critical("the log failed", exc_info=error)
        wire = to_wire(error)
        for partition in self.partitions.values():
            partition.error = WireError(int(ErrorCode.PARTITION_UNAVAILABLE), True, wire.message)
        self.appends.forget_waiting()
        self.stopped.set()
        self.tail.close()
        self.replicating.close()
        self.notify()  # the waiting coroutines find that the log has failed

    # ------------------------------------------------------------ end

    def halt(self) -> None:
        """Stop at once, as in a crash: write, send and answer nothing more."""
        self._halted = True
        self.ledger_keeper.close()
        self.rebuilds.halt()
        self.folding.close()
        self.appends.halt()
        self.replicating.close()

    async def close(self) -> None:
        """Sync the log's buffer, mark the log, and stop."""
        self.ledger_keeper.close()
        await self.rebuilds.close()
        self.tail.close()
        await self.appends.close(self.offload)
        self.replicating.close()
        self.folding.close()
        self.folding.finish(self.partitions.values())
        self._hold_threads.close()
