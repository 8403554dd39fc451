"""A store is ready only when the next store may be stopped."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.readiness import readiness_problem
from tallymark_store.replication import membership_changes

from .cluster_driver import Cluster, SetClock
from .payload_builder import event

pytestmark = pytest.mark.ci


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster()
    await cluster.create()
    yield cluster
    await cluster.close()


def problem(cluster: Cluster, name: str) -> str:
    return readiness_problem(cluster.nodes[name])


async def all_ready(cluster: Cluster) -> None:
    await cluster.wait_leader()
    await cluster.until(lambda: not any(problem(cluster, name) for name in cluster.nodes))


async def emptied(cluster: Cluster) -> str:
    """Store an event, then stop a follower and empty its disk. Return its name."""
    await cluster.start()
    await cluster.append_anywhere([event(1, "sum", value=1)], (1, 0))
    await all_ready(cluster)
    name = next(name for name in sorted(cluster.nodes) if name != cluster.leader())
    cluster.kill(name)
    cluster.wipe(name)
    return name


async def test_an_emptied_store_is_not_ready_before_it_is_refilled(cluster: Cluster) -> None:
    """The other stores are out of reach at first. The store is asked in every turn of the loop."""
    name = await emptied(cluster)
    cluster.isolate(name)
    await cluster.start(name)
    assert problem(cluster, name) == "partition 0 is assigned to this store, which has no replica of it yet"
    while "its files are gone" not in (words := problem(cluster, name)):
        assert words
        await asyncio.sleep(0)
    cluster.cut.clear()
    await all_ready(cluster)
    assert cluster.nodes[name].store.replicas[0].is_member


async def test_a_refilled_store_is_ready_only_once_it_counts_for_the_quorum(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = await emptied(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(membership_changes, "next_membership", lambda *_: None)
        await cluster.start(name)
        replicas = cluster.nodes[name].store.replicas
        await cluster.until(lambda: replicas and replicas[0].has_caught_up)
        assert problem(cluster, name).endswith("makes this replica a member")
    await cluster.until(lambda: not problem(cluster, name))
    cluster.kill(next(other for other in sorted(cluster.nodes) if other != name))
    await cluster.append_anywhere([event(1, "sum", value=1)], (1, 1))
    assert await cluster.count(await cluster.wait_leader(), 1) == 2


async def test_a_new_cluster_and_an_added_store_become_ready(cluster: Cluster) -> None:
    """The first store doesn't wait for the others, which may be started only once it is ready."""
    await cluster.start("a")
    assert problem(cluster, "a") == ""
    await cluster.start("b", "c")
    await all_ready(cluster)
    cluster.disks["d"], cluster.clocks["d"] = MemoryDisk(), SetClock(cluster.clock)
    await cluster.start("d")
    assert problem(cluster, "d") == ""
    await cluster.assign(0, "a", "b", "d")
    await cluster.until(lambda: cluster.registered(0) == ["a", "b", "d"])
    await all_ready(cluster)
