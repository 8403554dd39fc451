"""Checks that this store leads a partition, and writes the records that must precede a leader's appends."""

from __future__ import annotations

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_runtime.cluster.move_switch import Moving
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.control_records import ControlRecords
from tallymark_store.engine.histories import Histories
from tallymark_store.fold.rules import V2_HISTORIES, RaiseVersion
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.driver import Replicating


class LedPartitions:
    """Looks up the partitions that this store leads: `serving` for reads, and `leading` for writes.

    Attributes:
        refusal: while not empty, the reason why no partition is served.
    """

    def __init__(
        self,
        partitions: dict[int, Partition],
        replicating: Replicating,
        records: ControlRecords,
        histories: Histories,
        clock: Clock,
        moving: Moving,
    ) -> None:
        self.refusal = ""
        self._partitions = partitions
        self._replicating = replicating
        self._replicas = replicating.replicas
        self._records = records
        self._histories = histories
        self._clock = clock
        self._moving = moving

    def serving(self, number: int, *, also_closed: bool = False) -> Partition:
        """Return a partition that this store leads.

        Raises:
            UnavailableError: the store doesn't lead the partition, its replica is damaged, or the cluster is
                closed for a move and `also_closed` isn't set.
        """
        if self._moving.is_closed and not also_closed:
            raise UnavailableError(self._moving.refusal().message)
        if self.refusal:
            raise UnavailableError(self.refusal)
        partition = self._partitions.get(number)
        if partition is not None and (error := partition.error) is not None:
            raise UnavailableError(error.message, code=error.code, retriable=error.retriable)
        if partition is None or partition.epoch == 0:
            raise UnavailableError(f"partition {number} is not led by this store", code=ErrorCode.NOT_LEADER)
        return partition

    def leading(self, number: int) -> Partition:
        """Return a partition to which this store may append, after writing its overdue control records.

        Raises:
            UnavailableError: as `serving`, or the leadership is changing.
            BackpressureError: the log still has no space for the epoch's first record.
        """
        partition = self._partitions.get(number)
        if (
            partition is None
            or partition.error is not None
            or partition.epoch == 0
            or self._moving.is_closed
            or self.refusal
        ):
            partition = self.serving(number)  # raises the matching error
        if partition.epoch_due:
            self._records.start_epoch(partition, partition.epoch)
            partition.epoch_due = False
        replica = self._replicas.get(number)
        if replica is None or not replica.accepts_appends:
            raise UnavailableError(
                f"the leadership of partition {number} is changing", code=ErrorCode.NOT_LEADER
            )
        if partition.history_due:
            self.begin_history(partition)
        return partition

    def begin_history(self, partition: Partition) -> None:
        """Write a `BeginHistory` record before this leadership's first event, if `histories` asks for it.

        Raises:
            BackpressureError: the log has no space for the record.
            UnavailableError: this node's clock is too far from the clocks of a majority.
        """
        change = self._histories.next(
            partition,
            is_only_member=self._replicas[partition.partition].is_only_member,
            epoch_base=self._replicating.keys.epoch_base,
            now_ns=self._clock.now_ns(),
        )
        if change is not None:
            if self._replicating.fitness.rules_version(partition.partition) < V2_HISTORIES:
                return  # another replica's store may run a release that can't read the record
            if partition.judged.rules.version < V2_HISTORIES:
                self._records.append_rules(partition, RaiseVersion(V2_HISTORIES))
            self._records.append_rules(partition, change)
        partition.history_due = False

    def raise_rules(self, partition: Partition) -> None:
        """Raise a partition's rules version to the newest that the stores of all its replicas support."""
        if self._replicas[partition.partition].accepts_appends and partition.error is None:
            self._records.raise_rules(partition, self._replicating.fitness.rules_version(partition.partition))
