"""Stores that share a loop keep their leases while the loop is held up."""

from __future__ import annotations

import time

from .cluster_driver import Cluster


async def test_a_hold_up_of_the_loop_costs_no_lease() -> None:
    """The loop stands still for longer than a lease lasts, as on a busy machine.

    The leader goes on leading.
    """
    cluster = Cluster(lease_ttl_s=0.3)
    await cluster.create()
    await cluster.start()
    leader = await cluster.wait_leader()

    def leases() -> dict[str, int]:
        return {
            name: node.parts.lease.lease  # type: ignore[union-attr]
            for name, node in cluster.nodes.items()
        }

    before = leases()
    began_ns = cluster.clock.monotonic_ns()
    time.sleep(0.6)  # noqa: ASYNC251 - holds up the loop
    assert cluster.clock.monotonic_ns() < began_ns + 200_000_000
    await cluster.until(lambda: cluster.clock.monotonic_ns() > began_ns + 400_000_000)
    assert leases() == before
    assert cluster.leader() == leader
    await cluster.close()
