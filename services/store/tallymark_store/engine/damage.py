"""Decides what damage costs a running store. Every finding of damage passes through here.

    damage in                      costs
    an immutable file              the answers that need the file. The replica still votes and acknowledges
    a file that the fold needs     the replica's state: it stops serving, but still votes and acknowledges
    the log                        the replica: it may have lost records, so it counts for no quorum

Only damage in the log is recorded on disk, so the next start checks each file again. A replica with a damaged
file hands its leadership to an undamaged member, and that member has it rebuilt (`replication.fitness`). An
only replica with a complete log recounts its totals (`rebuilds`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from tallymark_protocol.errors import ErrorCode, WireError, to_wire
from tallymark_store.engine.committer import Committer
from tallymark_store.engine.rebuilds import TotalsRebuilds
from tallymark_store.immutable_files import REPAIR_ADVICE, FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.effects import Role
from tallymark_store.wal import DamagedError, Wal

_log = logging.getLogger(__name__)

DAMAGE_ADVICE: Final = (
    "the files on disk were left unchanged. A partition with replicas on other stores recovers from them "
    "automatically; if this is the only replica, stop the server and run `tallymark check data --repair`, "
    "which says if you must restore a backup. Until then the partition is unavailable"
)


class Damage:
    """Handles the damage that reads find. `wake_calls` ends the calls that wait for a partition's alerts.

    Attributes:
        found: is set when a file is found damaged, for `checkpoints.file_verifier`.
    """

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        committer: Committer,
        rebuilds: TotalsRebuilds,
        wake_calls: Callable[[int], None],
    ) -> None:
        self.found = asyncio.Event()
        self._wal = wal
        self._partitions = partitions
        self._committer = committer
        self._replicating = committer.replicating
        self._replicas = committer.replicating.replicas
        self._rebuilds = rebuilds
        self._wake_calls = wake_calls

    def _is_current(self, partition: Partition) -> bool:
        return self._partitions.get(partition.partition) is partition

    def report(self, partition: Partition, error: DamagedError) -> None:
        """Handle damage that a read has found. The replica's state in memory is intact."""
        if not self._is_current(partition):
            return  # the replica was replaced, and its files are gone
        if not isinstance(error, FileDamagedError):
            self._withdraw_replica(partition, error)
            return
        if error.file_name not in partition.damaged_files:
            _log.error("%s; %s", error.message, REPAIR_ADVICE)
            self.found.set()
        partition.damaged_files[error.file_name] = error.message
        if self._rebuilds.begin(partition, error):
            self._wake_calls(partition.partition)

    def report_unapplied(self, partition: Partition, error: DamagedError) -> None:
        """Handle damage that keeps a committed record from being applied. No record is ever skipped."""
        self.report(partition, error)
        number = partition.partition
        if not self._is_current(partition) or partition.error is not None:
            return
        _log.error("partition %d: it stops, because its next record needs the damaged file", number)
        partition.error = self.error_for_calls(number, to_wire(error))
        self._wake_calls(number)
        replica = self._replicas.get(number)
        if replica is not None and len(replica.membership.members) > 1:
            self._replicating.call(number, replica.stop_leading_for_good, error.message)

    def _withdraw_replica(self, partition: Partition, error: DamagedError) -> None:
        number = partition.partition
        _log.error("%s", error.message)
        if self._rebuilds.is_running(number):
            return  # the recount reads the whole log, and finds the damage too
        replica = self._replicas.get(number)
        if partition.error is None:
            partition.error = self.error_for_calls(number, to_wire(error))
        self._wake_calls(number)
        if replica is not None and replica.role is not Role.DAMAGED:
            self._replicating.call(number, replica.damaged, error.message)
        self._wal.mark_damaged(number)
        self._committer.write_marker()

    def confirm(self, partition: Partition) -> None:
        """Tell the other replicas that a file of this replica is damaged, and not just failed to be read."""
        replica = self._replicas.get(partition.partition)
        if replica is not None and self._is_current(partition):
            replica.has_damaged_files = True

    def clear(self, partition: Partition) -> None:
        """Tell the other replicas that all files of this replica are intact."""
        replica = self._replicas.get(partition.partition)
        if replica is not None and self._is_current(partition) and partition.error is None:
            replica.has_damaged_files = False

    def can_fail_over(self, number: int) -> bool:
        """Return whether another replica may be able to give the answers that this replica's damage costs."""
        return self._replicating.fitness.has_undamaged_peer(number)

    def error_for_calls(self, number: int, error: WireError) -> WireError:
        """Return the error for requests to a replica that isn't served. It is retriable if others exist."""
        replica = self._replicas.get(number)
        if replica is None or len(replica.membership.members) > 1:
            return WireError(int(ErrorCode.NOT_LEADER), True, error.message, error.details)
        message = error.message if DAMAGE_ADVICE in error.message else f"{error.message}; {DAMAGE_ADVICE}"
        return WireError(error.code, False, message, error.details)
