"""Faults of the processes that stand before the stores: gateways, the query node and callers."""

from __future__ import annotations

import random
from typing import Any

from ..world.loop import MILLISECOND
from .roles import Caller, Role


class RoleFaults:
    """Kills, freezes and cuts off what is no store, for a `CallSimulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self.counts: dict[str, int] = {}
        self._s = simulation
        self._rng = rng
        self._is_healed = False

    def plan(self, start_ns: int, end_ns: int, count: int) -> None:
        """Draw the times of faults."""
        for _ in range(count):
            self._s.world.at(self._rng.randint(start_ns, end_ns), self._happen)

    def _happen(self) -> None:
        rng, simulation = self._rng, self._s
        cluster = simulation.cluster
        role: Role = rng.choice([*cluster.gateways, cluster.query, *cluster.callers])
        kind = rng.choice(("kill_role", "freeze_role", "cut_role"))
        self.counts[kind] = self.counts.get(kind, 0) + 1
        lasts_ns = rng.choice((rng.randint(1, 100), rng.randint(100, 2_000))) * MILLISECOND
        if kind == "kill_role":
            role.kill()
            if isinstance(role, Caller):
                simulation.orphan(role)
            simulation.world.after(lasts_ns, role.start)
        elif kind == "freeze_role":
            role.freeze()
            simulation.world.after(lasts_ns, role.thaw)
        else:
            others = [other.name for other in (*cluster.gateways, cluster.query) if other is not role]
            if not isinstance(role, Caller):
                others += [caller.name for caller in cluster.callers] + [*cluster.processes, "etcd"]
            other = rng.choice(others)
            pair = (role.name, other) if rng.random() < 0.5 else (other, role.name)
            simulation.trace("faults", "cuts %s -> %s", *pair)
            simulation.network.cut(*pair)
            simulation.world.after(lasts_ns, simulation.network.mend, *pair)

    def heal(self) -> None:
        """End all faults."""
        for role in self._s.cluster.roles:
            role.thaw()
            role.start()
