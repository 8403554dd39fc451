"""The loss of a simulated cluster's etcd, and the operator who recovers it."""

from __future__ import annotations

import asyncio
import functools
import random
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.coordinator.state import CoordinatorState, Image, Leases
from tallymark_runtime.recovery.records import (
    Recovery,
    Step,
    begin_recovery,
    last_recovery,
    next_step,
    recovery_in,
)
from tallymark_runtime.recovery.saved_changes import SavedCoordinator
from tallymark_store.engine.ports import Ports

from ..calls.cluster import Cluster
from ..world.coordination import SimCoordinator

SETTINGS = {"copies_coordinator": True}  # of the stores
SECRET = "the secret of the simulated cluster"


class Outage:
    """Wires a cluster's processes as `tallymark run` does with etcd, and takes etcd's state away.

    Attributes:
        secrets: the stores' cluster secrets.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.secrets: Sequence[str] = [SECRET]
        self._cluster = cluster
        self._etcd = cluster.etcd
        self._losses = 0
        for store in cluster.processes.values():
            store._ports = functools.partial(self._with_secrets, store._ports)
        for role in (*cluster.gateways, cluster.query):
            role._serve = functools.partial(_serve_after_recovery, role._serve)

    def _with_secrets(self, ports: Callable[[SimCoordinator], Ports], coordinator: SimCoordinator) -> Ports:
        return msgspec.structs.replace(ports(coordinator), secrets=lambda: self.secrets)

    def snapshot(self) -> Image:
        """Return etcd's present state."""
        return self._etcd.state.image()

    def lose(self, snapshot: Image | None, *, is_power_lost: bool = True) -> None:
        """End all servers at once, and put etcd back to a snapshot, or empty it."""
        for role in (*self._cluster.gateways, self._cluster.query):
            role.kill()
        for store in self._cluster.processes.values():
            store.crash("etcd is lost", is_power_lost=is_power_lost)
        self._losses += 1
        self._etcd.state = CoordinatorState() if snapshot is None else CoordinatorState.restart(snapshot)
        self._etcd.leases = Leases(1 + self._losses)
        self._etcd.watches.clear()

    async def begin(self, **choices: Any) -> int:
        """Do what `tallymark cluster recover` does first, in the auditor's loop.

        Return the new epoch base.
        """
        auditor = self._cluster.auditor
        coordinator = SimCoordinator(self._etcd, auditor.name, auditor.loop)
        return await begin_recovery(coordinator, auditor._clock.now_ns(), **choices)

    def start(self, but: Sequence[str] = ()) -> None:
        """Start the servers. A running server restarts, as `tallymark run` does when it sees a recovery."""
        for name, store in self._cluster.processes.items():
            if name not in but:
                store.crash("it starts again", is_power_lost=False)
                self._cluster.restart(store)
        for role in (*self._cluster.gateways, self._cluster.query):
            role.kill()
            role.start()

    @property
    def recovery(self) -> Recovery | None:
        """The last recovery."""
        return recovery_in(self._etcd.state.range(b"recovery").items)

    @property
    def step(self) -> Step:
        """How the unfinished recovery goes on."""
        return next_step(self.recovery, self.snapshot().items)


async def _serve_after_recovery(serve: Any, coordinator: SimCoordinator, rng: random.Random) -> None:
    recovery = await last_recovery(coordinator)
    if recovery is not None and not recovery.is_done:
        await asyncio.sleep(0.1)
        raise UnavailableError("etcd's records are being recovered")
    await serve(SavedCoordinator(coordinator), rng)
