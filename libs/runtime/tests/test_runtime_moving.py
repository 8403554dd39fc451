"""The fence around the keys of a cluster that moves."""

import pytest

from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.cluster.move_switch import MOVE, FencedCoordinator, Stage
from tallymark_runtime.cluster.records import leader_key
from tallymark_runtime.coordinator import Get, MemoryCoordinator, Put, absent
from tallymark_runtime.system.clock import RealClock


@pytest.fixture
async def coordinator():
    inner = MemoryCoordinator(RealClock())
    yield inner
    await inner.close()


@pytest.mark.parametrize("stage", [Stage.NONE, Stage.DRAINING])
async def test_an_open_cluster_changes_keys_as_the_port_says(coordinator, stage: Stage) -> None:
    for _ in range(stage):
        await coordinator.put(MOVE, b"")
    fenced = FencedCoordinator(coordinator)
    revision = await fenced.put(b"metrics/a", b"1")
    item = await fenced.get(b"metrics/a")
    assert item.mod_revision == revision
    failed = await fenced.txn([absent(item.key)], [Put(item.key, b"2")], [Get(item.key)])
    assert (failed.succeeded, failed.results) == (False, [[item]])
    assert [await fenced.delete(item.key) for _ in range(2)] == [True, False]


@pytest.mark.parametrize("stage", [Stage.CLOSED, Stage.MOVED, Stage.ENDED])
async def test_a_closed_cluster_changes_only_keys_that_stay_behind(coordinator, stage: Stage) -> None:
    await coordinator.put(b"metrics/a", b"1")
    for _ in range(stage):
        await coordinator.put(MOVE, b"")
    fenced, before = FencedCoordinator(coordinator), await coordinator.range(b"")
    for change in (
        fenced.put(b"keys/k", b""),
        fenced.delete(b"metrics/a"),
        fenced.txn([], [Put(b"joins/j", b"")]),
    ):
        with pytest.raises(BackpressureError, match="moving"):
            await change
    assert await coordinator.range(b"") == before
    await fenced.put(leader_key(0), b"")
    await fenced.put(b"webhook_owners/w", b"", lease=await fenced.lease_grant(10))
