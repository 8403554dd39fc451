"""A cluster of the calls' profile: stores, gateways, a query node and callers around one coordinator."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import msgspec

from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord
from tallymark_store.config import StoreConfig
from tallymark_store.engine.store import Store
from tallymark_store.replication.effects import Role as ReplicaRole
from tallymark_store.wal import WalConfig

from ..world.clock import SimClock
from ..world.coordination import Etcd
from ..world.loop import MILLISECOND
from ..world.process import Process
from .roles import PORT, Caller, Gateway, QueryNode, Role, ServedStore

LEASE_S = 1.0


class Cluster:
    """A cluster.

    Args:
        simulation: the run: its world, network, wires and trace, and `found`, which is told of defects.
        rng: draws everything.
        prefix: begins the names of all processes.
        settings: of the stores, in place of the usual ones.

    Attributes:
        processes: the stores, by name.
        auditor: a caller that never dies.
    """

    def __init__(
        self,
        simulation: Any,
        rng: random.Random,
        *,
        partitions: int,
        stores: int,
        gateways: int,
        callers: int,
        prefix: str = "",
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        self.partition_count = partitions
        self.processes: dict[str, Process] = {}
        self._s = simulation
        self._rng = rng
        self._prefix = prefix
        self._unfinished = -1, False  # by the coordinator's revision
        self.etcd = Etcd(simulation.world, simulation.network, self._new_rng(), simulation.trace)
        config = StoreConfig(
            node_id="",
            partition_count=partitions,
            replication_factor=stores,
            lease_ttl_s=LEASE_S,
            wal=WalConfig(segment_bytes=64 * 1024),
            checkpoint_interval_s=rng.choice((0.5, 600.0)),
        )
        config = msgspec.structs.replace(config, **(settings or {}))
        for number in range(stores):
            self._add_store(f"{prefix}s{number + 1}", config)
        self.gateways = [self.add_role(Gateway, f"gateway{number}") for number in range(gateways)]
        self.query = self.add_role(QueryNode, "query")
        self.callers = [self.add_role(Caller, f"c{number + 1}") for number in range(callers)]
        self.auditor = self.add_role(Caller, "auditor")
        for gateway in self.gateways:
            gateway.query = [f"{self.query.name}:{PORT}"]
        for caller in (*self.callers, self.auditor):
            caller.errands = []
            caller.gateways = [f"{gateway.name}:{PORT}" for gateway in self.gateways]

    def _new_rng(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    def _add_store(self, name: str, config: StoreConfig) -> None:
        simulation, rng = self._s, self._rng
        store = ServedStore(
            name,
            simulation.world,
            simulation.network,
            self.etcd,
            self._new_rng(),
            simulation.trace,
            config=msgspec.structs.replace(config, node_id=name),
            clock=SimClock(simulation.world, drift_ppm=rng.choice((0, rng.randint(-20_000, 20_000)))),
            on_turn=self._turn,
            on_recovered=lambda _process, _wal: None,
            on_defect=simulation.found,
        )
        store.wires = simulation.wires
        store.peers = self.processes
        self.processes[name] = store

    def add_role[R: Role](self, kind: type[R], name: str) -> R:
        """Return a process of a kind, which belongs to nobody yet."""
        simulation = self._s
        return kind(
            f"{self._prefix}{name}",
            simulation.world,
            simulation.wires,
            self.etcd,
            self._new_rng(),
            simulation.trace,
            simulation.found,
            partition_count=self.partition_count,
        )

    @property
    def roles(self) -> list[Role]:
        """All processes but the stores."""
        return [*self.gateways, self.query, *self.callers, self.auditor]

    # ------------------------------------------------------------ life

    def start(self) -> None:
        """Start all processes."""
        for process in self.processes.values():
            process.start()
        for role in self.roles:
            role.start()

    def is_serving(self) -> bool:
        """Return whether all processes but the stores serve: clients wait for stores."""
        return all(role.is_serving for role in self.roles)

    def crash(self) -> None:
        """End all processes at once."""
        for role in self.roles:
            role.kill()
        for process in self.processes.values():
            if process.is_up:
                process.crash("the simulation ends", is_power_lost=False)

    def restart(self, process: Process) -> None:
        """Start a store that is down."""
        if not process.is_up:
            process.start()

    def _turn(self, process: Process, _: Store | None) -> None:
        if process.ended:
            process.ended = False
            self._s.world.after(1, self._end, process, process.life)

    def _end(self, process: Process, life: int) -> None:
        if process.life == life and process.is_up:
            process.crash("it has ended", is_power_lost=False)
            self._s.world.after(self._rng.randint(20, 500) * MILLISECOND, self.restart, process)

    # ------------------------------------------------------------ rest

    def is_at_rest(self) -> bool:
        """Return whether no process has anything left to do for a caller."""
        if not self.is_serving() or any(caller.has_promised for caller in self.callers):
            return False
        for gateway in self.gateways:
            core = gateway.server.core
            if (
                core.open_requests
                or any(core._live)
                or any(one._calls for one in gateway.server._server.connections)
            ):
                return False
        return self._is_committed() and not self.has_operations()

    def has_operations(self) -> bool:
        """Return whether an operation is unfinished."""
        revision = self.etcd.state.revision
        if self._unfinished[0] != revision:
            records = (
                msgspec.msgpack.decode(item.value, type=OperationRecord)
                for item in self.etcd.state.range(RECORDS).items
            )
            self._unfinished = revision, any(record.request is not None for record in records)
        return self._unfinished[1]

    def is_restored(self) -> bool:
        """Return whether a cluster that has started from a backup serves, and has finished the backup's
        operations.
        """
        return self.is_serving() and not self.has_operations()

    def _is_committed(self) -> bool:
        """Return whether all copies of each partition are equal, one of them leads, and no store has anything
        to append.
        """
        stores = [process.store for process in self.processes.values()]
        if any(store is None or store.appends._running for store in stores):
            return False
        for number in range(self.partition_count):
            replicas = [None if store is None else store.replicas.get(number) for store in stores]
            if any(one is None or one.high_watermark != one.log.log_end for one in replicas):
                return False
            roles = sorted(one.role.value for one in replicas if one is not None)
            ends = {one.log.log_end for one in replicas if one is not None}
            followers = [ReplicaRole.FOLLOWER.value] * (len(replicas) - 1)
            if len(ends) > 1 or roles != sorted([ReplicaRole.LEADER.value, *followers]):
                return False
        return True
