"""A move to more partitions by the real mover. Only the mover's folder is on a real disk."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Mapping
from pathlib import Path
from typing import Any

from tallymark_node.move.old_cluster import OldCluster
from tallymark_node.move.steps import Mover, MoveTarget
from tallymark_protocol.errors import ErrorCode, RemoteProtocolError, ServerError, UnavailableError
from tallymark_runtime.coordinator.state import CoordinatorState
from tallymark_runtime.coordinator.state_file import read_image
from tallymark_store.archive import manifest as archives

from ..calls.backups import successor_cluster
from ..calls.cluster import Cluster
from ..world.coordination import SimCoordinator
from ..world.loop import SimulationError

_ATTEMPTS = 20


class _WaitingMover(Mover):
    """Switches only after the callers have ended, because they don't know the new cluster."""

    calls: asyncio.Future[Any]

    async def _catch_up_for_switch(self) -> None:
        await self.calls
        await super()._catch_up_for_switch()


async def move(simulation: Any, folder: Path, settings: Mapping[str, Any], calls: Awaitable[Any]) -> Cluster:
    """Move a simulation's cluster to twice its partitions, during some calls.

    Return the new cluster, which doesn't run yet.
    """
    auditor, count = simulation.cluster.auditor, 2 * simulation.cluster.partition_count
    cluster, store, rng = successor_cluster(simulation, "moved-", count, settings)
    target = MoveTarget(folder / "data", count, store.name, store.config.wal.segment_bytes)
    running = asyncio.ensure_future(calls)
    for _ in range(_ATTEMPTS):
        if await _attempt(simulation, auditor, target, rng, running):
            break
        await asyncio.sleep(1)
    else:
        raise SimulationError(f"LIVE-1: {_ATTEMPTS} moves have met a damaged replica")
    for path in sorted((target.data_dir / "store").rglob("*")):
        if path.is_file():
            disk = store.disk
            *folders, name = path.relative_to(target.data_dir / "store").parts
            for one in folders:
                disk = disk.at(one)
            disk.create(name).write_sync(0, [path.read_bytes()])
            disk.sync_dir()
    cluster.etcd.state = CoordinatorState.restart(read_image(target.data_dir / "coordinator"))
    return cluster


async def _attempt(
    simulation: Any, auditor: Any, target: MoveTarget, rng: random.Random, calls: asyncio.Future[Any]
) -> bool:
    """Run the command once. Return False where it has met damage, which the cluster or the operator mends."""

    async def connect() -> SimCoordinator:
        return SimCoordinator(simulation.etcd, auditor.name, auditor.loop)

    def progress(step: str) -> None:
        simulation.trace("mover", step)

    old = OldCluster(connect, rng, timeout_s=3.0, progress=progress)
    mover = _WaitingMover(old, target, auditor._clock, rng, progress)
    mover.calls = calls
    try:
        await mover.move()
    except UnavailableError as error:
        if error.code != ErrorCode.PARTITION_DAMAGED:
            raise
        return False
    except (ServerError, RemoteProtocolError) as error:
        # The archive's problem names a damaged manifest in words.
        message = error.message.replace("the archive's manifest", archives.NAME)
        if not simulation.faults.files.is_named_in(message):
            raise
        progress(f"is refused: {error.message}")
        return False
    finally:
        await old.close()
    return True
