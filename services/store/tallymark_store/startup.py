"""The first phase of startup: locks the data directory, checks it against the coordinator, and recovers it.

During this phase the store answers no requests, and writes only its own files and its disk version
(`restore_detection`). If the coordinator is being recovered, the phase lasts until that is done
(`coordinator_copy.recovery`).
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import threading
from collections.abc import Callable, Iterable
from typing import NamedTuple

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.auth.access import OUTDATED
from tallymark_runtime.cluster.assignments import FOUNDING
from tallymark_runtime.cluster.epochs import read_base
from tallymark_runtime.cluster.records import CLUSTER, RECOVERY, Cluster, establish_cluster, node_key
from tallymark_runtime.coordinator import Coordinator, Get
from tallymark_runtime.disk import Disk
from tallymark_runtime.disk.reserved import Reserve, ReservedDisk
from tallymark_runtime.recovery.records import HOW_TO_RECOVER, NO_OWN_COPY, Offer
from tallymark_store import memory_budget
from tallymark_store.checkpoints import checkpoint, recovery
from tallymark_store.cluster_id_file import HOW_TO_REFILL, check_cluster, has_cluster_file
from tallymark_store.config import StoreConfig
from tallymark_store.coordinator_copy.file import Copy
from tallymark_store.coordinator_copy.keeper import LOST
from tallymark_store.coordinator_copy.logs import collect_logged
from tallymark_store.coordinator_copy.outdated import mark_if_outdated, mark_outdated
from tallymark_store.coordinator_copy.recovery import StoreRecovery
from tallymark_store.engine.histories import Histories
from tallymark_store.engine.ports import Ports
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.hosted import checkpointed_memberships
from tallymark_store.replication.coordination import founding_of
from tallymark_store.replication.driver import Identity
from tallymark_store.replication.ports import Member, Membership, Verdict
from tallymark_store.replication.promises import NAME as REPLICAS
from tallymark_store.replication.promises import ReplicasFile, ReplicasFileError
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.restore_detection import begin_disk_version
from tallymark_store.wal import Wal, reserved_space


class OpenedData(NamedTuple):
    """An open data directory, and the coordinator's records about it."""

    cluster: Cluster
    identity: Identity
    disk: Disk
    reserve: Reserve | None  # space for overwrites on a copy-on-write file system; else None
    file: ReplicasFile
    recovered: recovery.Recovered
    foundings: dict[int, Membership]  # the first members, by partition
    outdated: frozenset[int]  # partitions whose replicas lack acknowledged records (`restore_detection`)
    histories: Histories
    salt: int  # the random seed of this process's hash tables
    resources: contextlib.ExitStack  # closes the files, and unlocks the directory

    @property
    def token(self) -> int:
        """A number that makes this process's file names unique. It is a hash, as the salt is secret."""
        return int.from_bytes(hashlib.blake2b(self.salt.to_bytes(8), digest_size=8).digest())


async def open_data_directory(config: StoreConfig, ports: Ports) -> OpenedData:
    """Open a store's data directory. Close its `resources` at the end.

    Raises:
        UnavailableError: the directory belongs to another cluster, another store has this node's id, or a
            file is missing.
        LaterFormatError: a later release has marked the directory.
        DiskError: a disk operation has failed, or another process has locked the directory.
    """
    with contextlib.ExitStack() as resources:
        ports.disk.lock("LOCK")  # before recovery, which writes: two processes would corrupt one log
        resources.callback(ports.disk.unlock)
        disk, reserve = await _reserve_space(config, ports)
        recovering = await _unfinished_recovery(config, ports, disk)
        if recovering is None:
            cluster = await _find_or_create_cluster(config, ports)
        else:
            cluster = await recovering.find_cluster(has_data=has_cluster_file(disk))
        check_cluster(disk, cluster)
        _warn_of_ignored_settings(config, ports, cluster)
        identity = Identity(config.node_id, f"{ports.rng.getrandbits(64):016x}", cluster.cluster_id)
        await _wait_for_free_node_id(config, ports.coordinator, disk)
        foundings = await _read_foundings(ports.coordinator, None if recovering is None else recovering.copy)
        file = _open_replicas_file(disk)
        resources.callback(file.close)
        salt = ports.rng.getrandbits(63)
        recovered = _recover_partitions(config, ports, cluster, disk, file, foundings, salt)
        resources.callback(recovered.wal.close)
        if file.is_new and any(recovered.wal.log_end(number) for number in recovered.wal.partitions):
            # With a new, empty file, the next start would treat these replicas as removed.
            raise UnavailableError(
                f"the store's data has no file {REPLICAS}, though its log has records: the epochs that its "
                f"replicas promised are not known; {HOW_TO_REFILL}",
                retriable=False,
            )
        if recovering is not None:
            offer = Offer(
                node_id=config.node_id,
                cluster=cluster,
                has_data=not file.is_new,
                is_protected=bool(ports.mark),
                seen=max(map(Partition.highest_revision, recovered.partitions.values()), default=0),
            )
            await recovering.take_part(offer, collect_logged(recovered))
            foundings = await _read_foundings(ports.coordinator, None)
        if ports.hosts_coordinator:
            # Before the first write, or repeated starts would raise a stale state's revision above the log's.
            await check_revision(ports.coordinator, recovered.partitions.values(), flags_outdated=False)
        file.use_log(recovered.wal.log_id)
        _revise_verdicts(file, recovered, ports.report)
        histories = ports.histories(
            disk,
            recovered.wal.partitions,
            partition_count=cluster.partition_count,
            rng=ports.rng,
            is_host=ports.hosts_coordinator,
        )
        outdated = await begin_disk_version(
            config.node_id, ports.coordinator, file, recovered, foundings, histories, ports.report
        )
        return OpenedData(
            cluster,
            identity,
            disk,
            reserve,
            file,
            recovered,
            foundings,
            outdated,
            histories,
            salt,
            resources.pop_all(),
        )


async def _unfinished_recovery(config: StoreConfig, ports: Ports, disk: Disk) -> StoreRecovery | None:
    """Return a `StoreRecovery` if a recovery of the coordinator is unfinished. Raises as its `is_due`."""
    if not config.copies_coordinator:
        return None
    recovery = StoreRecovery(config.node_id, ports, disk)
    await mark_if_outdated(ports.coordinator, recovery.copy)
    if await recovery.is_due():
        return recovery
    if has_cluster_file(disk) and await ports.coordinator.get(CLUSTER) is None:
        # If this store created a new cluster now, the other roles would start without requiring API keys.
        raise UnavailableError(NO_OWN_COPY if recovery.copy is None else LOST, retriable=False)
    if await ports.coordinator.get(OUTDATED) is not None:
        # The store would copy etcd's outdated records, and a recovery would treat that copy as the newest.
        raise UnavailableError(
            f"a store has found that etcd has gone back to an earlier state: {HOW_TO_RECOVER}",
            retriable=False,
        )
    return None


async def _find_or_create_cluster(config: StoreConfig, ports: Ports) -> Cluster:
    wanted = Cluster(
        config.partition_count, cluster_id=ports.new_id(), dedup_window_ns=config.dedup_window_ns
    )
    return await establish_cluster(ports.coordinator, wanted)


async def _read_foundings(coordinator: Coordinator, copy: Copy | None) -> dict[int, Membership]:
    """Return the first members by partition. During a recovery, only the store's copy may have them."""
    items = [*(await coordinator.range(FOUNDING)).items, *([] if copy is None else copy.items)]
    return {
        int(item.key[len(FOUNDING) :]): founding_of(item) for item in items if item.key.startswith(FOUNDING)
    }


async def check_revision(
    coordinator: Coordinator, partitions: Iterable[Partition], *, flags_outdated: bool
) -> None:
    """Refuse a coordinator whose revision is behind the log: its state was lost, or restored from a backup.

    Such a coordinator would give new metrics the uids that other metrics have in the log. With
    `flags_outdated`, the function also flags the coordinator as outdated for the other roles. That is only
    right if the log is known to belong to the coordinator's cluster.

    Raises UnavailableError if the coordinator is behind, or can't be reached.
    """
    seen = max((partition.highest_revision() for partition in partitions), default=0)
    # The transaction includes a read, because a lagging etcd member may answer an empty transaction by
    # itself.
    now = await coordinator.txn([], [Get(RECOVERY)])
    revision = now.revision + (await read_base(coordinator)).base
    if revision < seen:
        if flags_outdated:
            await mark_outdated(coordinator, next(iter(now.results[0]), None))
        raise UnavailableError(
            f"the coordinator is at revision {revision}, but the log has seen {seen}: the coordinator's "
            f"state was lost or belongs to another store; with etcd, {HOW_TO_RECOVER}; otherwise put the "
            "newest coordinator/coordinator.state back, or restore a backup",
            retriable=False,
        )


async def _reserve_space(config: StoreConfig, ports: Ports) -> tuple[Disk, Reserve | None]:
    """On a copy-on-write file system, reserve space for the writes that must succeed on a full disk."""
    if ports.disk.overwrite_bytes() is None:
        return ports.disk, None
    reserve = Reserve(ports.disk, reserved_space.disk_bytes(config.wal.segment_bytes))
    await ports.offload(reserve.restore)
    return ReservedDisk(ports.disk, reserve), reserve


def _warn_of_ignored_settings(config: StoreConfig, ports: Ports, cluster: Cluster) -> None:
    """Warn of the settings that are ignored because the cluster was created with other values."""
    if config.is_partition_count_set and cluster.partition_count != config.partition_count:
        ports.report(
            f"this cluster was created with {cluster.partition_count} partitions, and keeps them: the "
            f"setting of {config.partition_count} is ignored; `tallymark cluster move` gives a cluster more "
            "partitions"
        )
    if config.is_dedup_window_set and cluster.dedup_window_ns != config.dedup_window_ns:
        ports.report(
            f"this cluster was created to remember event ids for {cluster.dedup_window_ns // 10**9} s, and "
            f"keeps that window: the setting of {config.dedup_window_ns // 10**9} s is ignored"
        )


async def _wait_for_free_node_id(config: StoreConfig, coordinator: Coordinator, disk: Disk) -> None:
    """If the data directory is empty, wait until no store with this node id is registered.

    A dead process's registration expires with its lease. A live process would lose its partitions to this
    empty store.

    Raises:
        UnavailableError: a live store has the same node id.
    """
    if disk.at("wal").list():
        return
    key = node_key("store", config.node_id)
    deadline = asyncio.get_running_loop().time() + 1.5 * config.lease_ttl_s
    while await coordinator.get(key) is not None:
        if asyncio.get_running_loop().time() > deadline:
            raise UnavailableError(
                f"the partitions of the node {config.node_id!r} are led by another store with the same "
                "name: give this store a different node_id",
                retriable=False,
            )
        await asyncio.sleep(config.lease_ttl_s / 20)


def _open_replicas_file(disk: Disk) -> ReplicasFile:
    try:
        return ReplicasFile(disk, threading.Lock())
    except ReplicasFileError as error:
        # Without the file, the epochs that the replicas have promised are unknown. The replicas must restart
        # empty, or the file must be restored.
        raise UnavailableError(f"{error}; {HOW_TO_REFILL}", retriable=False) from error


def _recover_partitions(
    config: StoreConfig,
    ports: Ports,
    cluster: Cluster,
    disk: Disk,
    file: ReplicasFile,
    foundings: dict[int, Membership],
    salt: int,
) -> recovery.Recovered:
    """Load the partitions, and fold their logs as far as they are known to be committed."""

    def committed_end(wal: Wal, number: int, manifest: checkpoint.Manifest | None) -> int:
        log = WalLog(wal, number)
        state = file.states.get(number)
        memberships = checkpointed_memberships(manifest) + log.memberships()
        current = memberships[-1] if memberships else foundings.get(number)
        if state is None or current is None:
            return log.log_end if state is None and current is None else 0
        if current.members == (Member(config.node_id, state.copy_id),):
            return log.log_end
        return min(state.high_watermark, log.log_end)

    return recovery.recover(
        disk,
        partition_count=cluster.partition_count,
        dedup_window_ns=cluster.dedup_window_ns,
        wal_config=config.wal,
        new_log_id=ports.rng.randbytes(16),
        salt=salt,
        report=ports.report,
        committed_end=committed_end,
        id_bytes=memory_budget.event_id_budget(config.memory_bytes),
        threads=ports.recovery_threads,
        suspected=[number for number, state in file.states.items() if state.is_provisional],
    )


def _revise_verdicts(
    file: ReplicasFile, recovered: recovery.Recovered, report: Callable[[str], None]
) -> None:
    """Record which replicas are damaged for good, and which are undamaged again. The caller saves the file.

    A release before format 14 didn't record why a replica was damaged. But only damage that a read had found
    is also flagged in the log, which makes the partition suspected.
    """
    for number, state in sorted(file.states.items()):
        index = recovered.wal.partitions.get(number)
        is_intact = index is not None and not index.damaged and not file.is_lost(number)
        if number in recovered.shortened:
            file.states[number] = state.as_damaged()
        elif number in recovered.recovery.suspected and is_intact and state.verdict is not Verdict.FINAL:
            file.states[number] = state.as_undamaged()
            report(f"partition {number}: its replica was recorded as damaged, but its log is intact")
