"""Runs the steps of a move.

    copy      copy and split each partition, then follow its log, while the old cluster keeps running
    switch    close the old cluster, split the remaining log, complete the new folder, and mark the old
              cluster as moved
    publish   write the keys to etcd if the new cluster uses etcd, and give the new folder its final name
    end       tell the old cluster's processes to exit

Marking the old cluster as moved is the point of no return. After any earlier failure the old cluster resumes
service, and the next run starts over. The marker file MOVED is written to the new folder just before that
point, so that the next run can recognise a folder that only needs to be published.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_alerts.senders.records import Sender
from tallymark_ingest.cluster.node_releases import ALL_ROLES, OlderReleaseError, check_nodes
from tallymark_node.backup import new_cluster
from tallymark_node.backup.keys import check_free, write_keys
from tallymark_node.backup.new_cluster import NewCluster
from tallymark_node.data_folder import enclosing_data_dir
from tallymark_node.move import switch as switching
from tallymark_node.move.follower import Follower
from tallymark_node.move.old_cluster import OldCluster
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, ServerError, UnavailableError
from tallymark_protocol.values.partitions import Move
from tallymark_runtime.catalogs.erasures import PACKED, Erasure, is_record
from tallymark_runtime.cluster.clock_record import check_no_test_clock
from tallymark_runtime.cluster.move_switch import Stage, Switch
from tallymark_runtime.cluster.records import (
    CLUSTER,
    MOVED_VERSION,
    SENDERS,
    Cluster,
    decode_value,
    read_cluster,
)
from tallymark_runtime.coordinator import Coordinator, FileCoordinator, KeyValue
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import DiskError, RealDisk
from tallymark_runtime.recovery.erased import requested_in, with_erasures
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store.replication.ports import Member
from tallymark_store.split.successors import Successors
from tallymark_store.wal import Wal

MARKER: Final = "MOVED"
COPIES_MAX: Final = 2  # partitions copied at once: each briefly has all its cells in memory
FOLLOW_S: Final = 1.0  # between polls of a copied partition while others are still copied
NEAR_S: Final = 0.5  # a catch-up pass this short is close enough to begin the switch
ROUND_S_MAX: Final = 20.0  # a switch after a slower pass would refuse calls for too long
_SPEEDUP_RATIO: Final = 0.8
_CLOCKS_APART_NS: Final = limits.TIME_FUTURE_NS_MAX  # at most: those of a gateway and a store
_END_S: Final = 5.0  # how long to retry telling the old cluster to exit


class MoveTarget(NamedTuple):
    """Where a cluster moves to."""

    data_dir: Path  # absolute
    partition_count: int
    node_id: str  # the id of the new cluster's first store
    segment_bytes: int  # the size of its log's segments
    coordinator: Coordinator | None = None  # the new cluster's; None: a file in the data directory


class MoveMarker(msgspec.Struct, frozen=True):
    """The content of the file MOVED, which marks a new folder as complete."""

    successor: str  # the new cluster's id
    partition_count: int
    old_partition_count: int
    seen: int  # the highest epoch or uid


class Outcome(NamedTuple):
    """The result of one run of the command."""

    marker: MoveMarker
    # How long the old cluster had been refusing calls when the run ended; None if an earlier run switched.
    closed_s: float | None
    has_ended: bool  # whether the old cluster was told to exit


class Mover:
    """Moves one cluster, or finishes an interrupted move.

    Args:
        old: the old cluster.
        plan: describes the new cluster.
        clock: for the switch's lease and the new epoch base.
        rng: generates ids.
        progress: called with a description of the current step.
    """

    def __init__(
        self,
        old: OldCluster,
        plan: MoveTarget,
        clock: Clock,
        rng: random.Random,
        progress: Callable[[str], None],
    ) -> None:
        self._old = old
        self._plan = plan
        self._clock = clock
        self._rng = rng
        self._progress = progress
        self._work = plan.data_dir.with_name(f".{plan.data_dir.name}.moving")
        self._made = self._work / "data"  # becomes the data directory
        self._followers: list[Follower] = []
        self._began_at = 0.0  # when the copy began, in event loop time
        self._closed_at: float | None = None  # when the old cluster was closed, in event loop time

    async def move(self) -> Outcome:
        """Run all remaining steps.

        Raises:
            InvalidRequestError: the folder is in use, or the number of partitions is invalid.
            TallymarkError: the old cluster stays unavailable, or is damaged.
            DiskError, OSError: a disk operation failed.
        """
        marker = _marker_in(self._plan.data_dir)
        if marker is None:
            self._check_new_folder()
        else:
            await self._check_finished_folder(marker)
        async with contextlib.AsyncExitStack() as stack:
            self._lock(stack)
            stack.callback(self._clean)
            stack.push_async_callback(self._close_followers)
            if marker is None:
                marker = await self._earlier_switch() or await self._copy_and_switch()
                await self._publish(marker)
            has_ended = await self._end(marker)
            closed_s = (
                None if self._closed_at is None else asyncio.get_running_loop().time() - self._closed_at
            )
        return Outcome(marker, closed_s, has_ended)

    def _check_new_folder(self) -> None:
        new_cluster.check_unused(self._plan.data_dir, "move")
        if (enclosing := enclosing_data_dir(self._plan.data_dir)) is not None:
            raise InvalidRequestError(
                f"{self._plan.data_dir} is inside the data directory {enclosing}, and would be deleted with "
                "it: move "
                "into a folder beside it"
            )

    async def _check_finished_folder(self, marker: MoveMarker) -> None:
        """Check that an already finished folder is the old cluster's successor, if that cluster responds."""
        is_successor = marker.partition_count == self._plan.partition_count
        with contextlib.suppress(UnavailableError):
            if (await read_cluster(await self._old.coordinator())).cluster_id == marker.successor:
                raise InvalidRequestError(f"the server has already moved, and runs on {self._plan.data_dir}")
            is_successor = is_successor and await self._has_moved(marker.successor)
        if not is_successor:
            raise InvalidRequestError(
                f"{self._plan.data_dir} holds the data of another move, or of a move that was rolled back: "
                "move into a new folder"
            )

    def _lock(self, stack: contextlib.AsyncExitStack) -> None:
        disk = RealDisk(self._work)
        try:
            disk.lock("LOCK")
        except DiskError:
            raise InvalidRequestError(f"another move into {self._plan.data_dir} is running") from None
        stack.callback(disk.unlock)

    async def _close_followers(self) -> None:
        await asyncio.gather(*(follower.close() for follower in self._followers))

    def _clean(self) -> None:
        """Remove the work folder, unless it has a marker: the old cluster may then have moved into it."""
        if _marker_in(self._made) is None:
            shutil.rmtree(self._work, ignore_errors=True)

    async def _earlier_switch(self) -> MoveMarker | None:
        """Return the marker of an earlier run that completed the switch; else remove earlier runs' files."""
        marker = _marker_in(self._made)
        await self._old.with_retries(self._old.coordinator, 0.0)  # a wrong address fails after a few attempts
        if await self._old.with_retries(partial(self._has_moved, "" if marker is None else marker.successor)):
            return marker
        (self._made / MARKER).unlink(missing_ok=True)
        for path in self._work.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
        return None

    async def _has_moved(self, successor: str) -> bool:
        return await switching.has_moved(await self._old.coordinator(), successor)

    # ------------------------------------------------------------ copy

    async def _copy_and_switch(self) -> MoveMarker:
        if self._plan.coordinator is not None:
            if await self._plan.coordinator.get(CLUSTER) is not None:
                raise InvalidRequestError(
                    "the new coordinator already has a cluster: give an unused prefix with "
                    "--new-coordinator-prefix, or another etcd"
                )
            await check_free(self._plan.coordinator, [])
            await check_no_test_clock(await self._old.coordinator())
        self._began_at = asyncio.get_running_loop().time()
        cluster, began = await self._old.with_retries(self._checked_cluster)
        count = self._plan.partition_count
        wanted = msgspec.structs.replace(cluster, partition_count=count, format_version=MOVED_VERSION)
        new = NewCluster(wanted, self._plan.node_id, self._rng)
        RealDisk(self._made / "store")
        for number in range(cluster.partition_count):
            successors = Successors(number, old_count=cluster.partition_count, new_count=count)
            folders = self._work / f"old-{number}", self._made / "store"
            follower = Follower(
                self._old,
                successors,
                *folders,
                dedup_window_ns=cluster.dedup_window_ns,
                rng=self._rng,
                progress=self._progress,
            )
            self._followers.append(follower)
        await self._copy()
        return await self._old.with_retries(partial(self._switch, cluster, new, began))

    async def _checked_cluster(self) -> tuple[Cluster, int]:
        """Return the old cluster's constants and its coordinator's revision, if the cluster can move."""
        coordinator = await self._old.coordinator()
        cluster = await read_cluster(coordinator)
        old, new = cluster.partition_count, self._plan.partition_count
        if new <= old or new % old:
            raise InvalidRequestError(
                f"the cluster has {old} partitions, and can't move to {new}: the new number must be a larger "
                "multiple "
                f"of {old}, and at most {limits.PARTITIONS_MAX}"
            )
        await _check_nodes(coordinator)
        return cluster, (await coordinator.range(CLUSTER)).revision

    async def _copy(self) -> None:
        """Copy all partitions, a few at a time.

        Partitions that are already copied keep following their logs, so that the stores can drop old
        segments.
        """
        copy_slots, left = asyncio.Semaphore(COPIES_MAX), set(self._followers)
        are_copied = asyncio.Event()

        async def follow(follower: Follower) -> None:
            async with copy_slots:
                await self._old.with_retries(follower.catch_up)
            left.remove(follower)
            if not left:
                are_copied.set()
            while not are_copied.is_set():
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(are_copied.wait(), FOLLOW_S)
                await self._old.with_retries(follower.catch_up)

        await _gather(map(follow, self._followers))

    async def _catch_up_for_switch(self) -> None:
        """Catch up in passes, until a pass is short or no longer gets shorter.

        Raises ServerError if the passes stay too long for a switch.
        """
        loop, before_s = asyncio.get_running_loop(), float("inf")
        while True:
            began = loop.time()
            await _gather(follower.catch_up(flushes=True) for follower in self._followers)
            round_s = loop.time() - began
            if round_s > _SPEEDUP_RATIO * before_s and round_s > ROUND_S_MAX:
                raise ServerError(
                    "events arrive about as fast as this command can split them: retry the move when traffic "
                    "is lower"
                )
            if round_s <= NEAR_S or round_s > _SPEEDUP_RATIO * before_s:
                return
            before_s = round_s

    # ------------------------------------------------------------ switch

    async def _switch(self, cluster: Cluster, new: NewCluster, began: int) -> MoveMarker:
        """Make one attempt at the switch. `began` is the old coordinator's revision when the move began."""
        successor = new.cluster.cluster_id
        if await self._has_moved(successor):  # the last attempt succeeded, and only its response was lost
            marker = _marker_in(self._made)
            assert marker is not None, "the marker is written before the stage MOVED"
            return marker
        (self._made / MARKER).unlink(missing_ok=True)
        with contextlib.closing(await asyncio.to_thread(self._new_log, new)) as wal:
            await self._catch_up_for_switch()
            coordinator, loop = await self._old.coordinator(), asyncio.get_running_loop()
            self._progress("switching")
            self._closed_at = loop.time()
            switch = Switch(Stage.NONE, successor, str(self._plan.data_dir))
            async with switching.closed(coordinator, switch, self._clock) as closing:
                await _check_nodes(coordinator)
                if (await read_cluster(coordinator)).cluster_id != cluster.cluster_id:
                    raise ServerError("another cluster has taken the old cluster's place")
                stored = await coordinator.range(b"")
                copies = {number: Member(self._plan.node_id, one) for number, one in new.copy_ids.items()}
                ends = await _gather(follower.finish(copies) for follower in self._followers)
                # Leaders store chunks until they see the switch, so the move's time must follow them all.
                now_ns = int(loop.time() * 1e9) + min(follower.clock_ahead_ns for follower in self._followers)
                moved_ns = max(now_ns, *(end.append_ns + 1 for end in ends))
                move = Move(tuple(end.offset for end in ends), moved_ns)
                new.cluster = msgspec.structs.replace(new.cluster, moves=(*cluster.moves, move))
                for number in new.copy_ids:
                    end = ends[number % len(ends)]
                    wal.reset(number, end.offset, epoch=end.epoch, append_ns=end.append_ns)
                items = [_adapted_key(item, cluster.cluster_id, successor, began) for item in stored.items]
                items = self._with_repeated_erasures(items, new, stored.revision, now_ns)
                marker = await asyncio.to_thread(self._complete_folder, new, wal, items, stored.revision)
                await closing.enter(Stage.MOVED)
        return marker

    def _with_repeated_erasures(
        self, items: list[KeyValue], new: NewCluster, revision: int, now_ns: int
    ) -> list[KeyValue]:
        """Return the keys with packed erasures by new partition, and with those that were filed meanwhile.

        Files may have been copied before such an erasure cleared them. `now_ns` is the stores' time.
        """
        began_ns = now_ns - int((asyncio.get_running_loop().time() - self._began_at) * 1e9)
        filed: dict[int, int] = {}
        for follower in self._followers:
            filed |= follower.filed_since(began_ns - _CLOCKS_APART_NS)
        for account in requested_in(items):
            filed.pop(account, None)
        requested = filed | requested_in(item for item in items if item.key.startswith(PACKED))
        return with_erasures(items, requested, revision, new.cluster.partition_count) if requested else items

    def _new_log(self, new: NewCluster) -> Wal:
        """Remove an earlier attempt's files, except the partitions' data, and create the new log."""
        store = self._made / "store"
        for folder in (store / "wal", self._made / "coordinator"):
            if folder.exists():
                shutil.rmtree(folder)
        disk = RealDisk(store)
        for name in disk.list():
            disk.remove(name)
        return new.open_log(disk, self._plan.segment_bytes)

    def _complete_folder(
        self, new: NewCluster, wal: Wal, stored: list[KeyValue], revision: int
    ) -> MoveMarker:
        """Finish the new log, and durably write the keys and the marker."""
        new.end_log(RealDisk(self._made / "store"), wal)
        revision, items = new.keys(stored, revision)
        new_cluster.write_coordinator(self._made, Image(revision, 1, items))
        marker = MoveMarker(
            new.cluster.cluster_id, new.cluster.partition_count, len(self._followers), new.seen
        )
        disk = RealDisk(self._made)
        with contextlib.closing(disk.create(f"{MARKER}.new")) as file:
            file.write_sync(0, [msgspec.json.encode(marker)])
        disk.rename(f"{MARKER}.new", MARKER)
        disk.sync_dir()
        return marker

    # ------------------------------------------------------------ publish and end

    async def _publish(self, marker: MoveMarker) -> None:
        coordinator, keys = self._plan.coordinator, self._made / "coordinator"
        if coordinator is not None and keys.exists():
            found = await coordinator.get(CLUSTER)
            if found is None or decode_value(Cluster, found).cluster_id != marker.successor:
                written = FileCoordinator(keys, self._clock)
                try:
                    items = (await written.range(b"")).items
                finally:
                    await written.close()
                await write_keys(coordinator, items, seen=marker.seen, now_ns=self._clock.now_ns())
            keys.rename(self._work / "written-keys")
        new_cluster.publish(self._made, self._plan.data_dir)

    async def _end(self, marker: MoveMarker) -> bool:
        async def end() -> None:
            await switching.end(await self._old.coordinator(), marker.successor)

        try:
            await self._old.with_retries(end, 0.0 if self._closed_at is None else _END_S)
        except UnavailableError:
            return False
        return True


def _marker_in(folder: Path) -> MoveMarker | None:
    try:
        return msgspec.json.decode((folder / MARKER).read_bytes(), type=MoveMarker)
    except FileNotFoundError, NotADirectoryError, msgspec.DecodeError:
        return None


def _adapted_key(item: KeyValue, old_id: str, new_id: str, began: int) -> KeyValue:
    """Return one of the old cluster's keys, adapted for the new cluster."""
    changed: msgspec.Struct | None = None
    if item.key.startswith(SENDERS) and (sender := decode_value(Sender, item)).cluster_id == old_id:
        # The sender may continue in the new cluster: unlike after a restore, its report log is up to date.
        changed = msgspec.structs.replace(sender, cluster_id=new_id)
    elif is_record(item.key) and item.mod_revision > began:
        # Files may have been copied before the erasure cleared them, so the new stores clear them again.
        changed = msgspec.structs.replace(decode_value(Erasure, item), finished_ns=0)
    return item if changed is None else msgspec.structs.replace(item, value=msgspec.msgpack.encode(changed))


async def _check_nodes(coordinator: Coordinator) -> None:
    try:
        await check_nodes(
            coordinator, lambda node: node.knows_moves, "can't stop for a move", (*ALL_ROLES, "api")
        )
    except OlderReleaseError as error:
        raise ServerError(error.message) from None


async def _gather[T](steps: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run steps concurrently. If one fails, cancel the others and wait for them before raising its error."""
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await stop_tasks(*tasks)
