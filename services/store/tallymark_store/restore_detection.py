"""Detects a data directory that is older than what the store recorded at the coordinator.

Each start of the store increments its disk version, first on disk and then at the coordinator.
`HostedReplicas.save_watermarks` also increments it periodically. A disk with a lower version than the
coordinator's was therefore restored from a backup, or is an old disk that was attached again. It lacks
records that its replicas acknowledged later, and other stores may rely on those records. Such replicas are
discarded and rebuilt. A partition's only replica continues as it is, with a new history.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.cluster.assignments import Assignment, DiskVersion, assignment_key, disk_version_key
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator
from tallymark_store.checkpoints.recovery import Recovered
from tallymark_store.engine.histories import Histories
from tallymark_store.replicas.hosted import checkpointed_memberships
from tallymark_store.replication.ports import Member, Membership
from tallymark_store.replication.promises import ReplicasFile
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.wal import DamagedError


async def begin_disk_version(
    node_id: str,
    coordinator: Coordinator,
    file: ReplicasFile,
    found: Recovered,
    foundings: Mapping[int, Membership],
    histories: Histories,
    report: Callable[[str], None],
) -> frozenset[int]:
    """Increment this store's disk version. Return the partitions whose replicas lack acknowledged records.

    Raises:
        UnavailableError: the coordinator can't be reached.
        DiskError: a disk operation has failed.
    """
    key = disk_version_key(node_id)
    item = await coordinator.get(key)
    recorded = 0 if item is None else decode_value(DiskVersion, item).number
    outdated: set[int] = set()
    restored: list[int] = []
    if not file.is_new and file.disk_version < recorded:
        for number in sorted(file.states):
            own = (Member(node_id, file.states[number].copy_id),)
            assignment = await coordinator.get(assignment_key(number))
            is_assigned_alone = assignment is not None and decode_value(Assignment, assignment).nodes == (
                node_id,
            )
            if is_assigned_alone and _is_only_replica(number, own, found, foundings):
                report(
                    f"partition {number}: the data directory is older than this store's record at the "
                    "coordinator; there is no other replica, so the events that were acknowledged later "
                    "are lost, unless only the file REPLICAS is older"
                )
                restored.append(number)
            else:
                outdated.add(number)
    if restored:
        histories.record_restore(restored)  # first, because the new disk version hides the restore
    states = {
        number: state.as_damaged() if number in outdated else state for number, state in file.states.items()
    }
    file.begin_disk_version(max(file.disk_version, recorded) + 1, states)
    await coordinator.put(key, msgspec.msgpack.encode(DiskVersion(file.disk_version)))
    return frozenset(outdated)


def _is_only_replica(
    number: int, own: tuple[Member, ...], found: Recovered, foundings: Mapping[int, Membership]
) -> bool:
    """Return whether the log shows that this replica has always been the partition's only member."""
    log = WalLog(found.wal, number)
    try:
        history = log.memberships()
    except DamagedError, RemoteProtocolError:
        return False
    if log.log_start:
        before = checkpointed_memberships(found.manifests.get(number))
        if not before or before[0].offset >= 0:
            return False  # the first members are no longer known
        history = before + history
    if number in foundings:
        history.insert(0, foundings[number])
    return bool(history) and all(membership.members == own for membership in history)
