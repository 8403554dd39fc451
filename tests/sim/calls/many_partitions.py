"""What many partitions cost three stores: bundles at rest, and calls of the coordinator in a failover.

usage: python -m tests.sim.calls.many_partitions PARTITIONS...

Each copy reserves address space, so one process has no room for three copies of 128 partitions.
"""

from __future__ import annotations

import sys
from typing import Any, NamedTuple
from unittest import mock

from tallymark import Event, MetricSchema, PeriodType, current_period
from tallymark_store.replication import leased_keys

from ..profile import undisturbed
from ..world.loop import SECOND, SimulationError
from .simulation import CallSimulation, Options

_ACCOUNTS = 1_000
_QUIET_S = 2
_TIMEOUT_S = 30.0


class Costs(NamedTuple):
    """The figures of a run."""

    bundles: float  # that all stores send in a second at rest
    orphaned: int  # partitions whose leader was killed
    attempts: int  # to create their leader keys
    attempts_at_once: int  # the most of all stores together


class _Run(CallSimulation):
    """A cluster rests, and then loses a store between two batches."""

    costs: Costs

    def _run(self) -> None:
        world, cluster = self.world, self.cluster
        cluster.start()
        self._go(self._is_at_rest, "at rest")
        client = cluster.auditor.client
        schema = MetricSchema(code="calls", period_type=PeriodType.LIFETIME)
        events = [Event(account, "calls") for account in range(_ACCOUNTS)]
        self._do(cluster, client.metrics.create(schema, timeout=_TIMEOUT_S))
        self._do(cluster, client.ingest(events, timeout=_TIMEOUT_S))
        world.run(world.now_ns + SECOND)
        bundles = sum(process.bundles for process in self.processes.values())
        world.run(world.now_ns + _QUIET_S * SECOND)
        bundles = sum(process.bundles for process in self.processes.values()) - bundles
        victim = next(iter(self.processes.values()))
        orphaned = sum(replica.accepts_appends for replica in victim.store.replicas.values())
        create, running, peaks = leased_keys.create_leader_key, list[None](), list[int]()

        async def counted(*arguments: Any) -> int:
            running.append(None)
            peaks.append(len(running))
            try:
                return await create(*arguments)
            finally:
                running.pop()

        async def check() -> None:
            await client.ingest(events, timeout=_TIMEOUT_S)
            total = (await client.query(None, "calls", current_period(), timeout=_TIMEOUT_S)).total
            if total != 2 * _ACCOUNTS:
                raise SimulationError(f"{total} events count, not {2 * _ACCOUNTS}")

        with mock.patch.object(leased_keys, "create_leader_key", counted):
            victim.crash("killed", is_power_lost=False)
            self._do(cluster, check())
        self.costs = Costs(bundles / _QUIET_S, orphaned, len(peaks), max(peaks))


def costs_of(partitions: int, seed: int = 0) -> Costs:
    """Run a cluster with so many partitions. Raises Failure."""
    with undisturbed():
        run = _Run(seed, Options(stores=3, faults=False, partitions=partitions))
        run.run()
        costs = run.costs
        del run  # its coroutines are collected while their errors are passed over
        return costs


if __name__ == "__main__":
    for count in map(int, sys.argv[1:]):
        print(count, costs_of(count))
