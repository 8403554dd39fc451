"""A store's checkpoints at a stop, and after one that has failed."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints import checkpointer, schedule

from ..cluster_driver import Cluster
from ..payload_builder import event

pytestmark = pytest.mark.ci


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(checkpointer, "POLL_S", 0.005)
    cluster = Cluster(["a"], replication_factor=1)
    await cluster.create()
    await cluster.start()
    await cluster.append_anywhere([event(1, "sum", value=1)], (1, 1))
    assert await cluster.count("a", 1) == 1
    yield cluster
    await cluster.close()


async def test_a_stop_takes_a_checkpoint_unless_the_log_is_short(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk that refuses the checkpoint doesn't fail the stop."""
    node = cluster.nodes["a"]
    await node.take_last_checkpoints()
    assert not node.manifests
    monkeypatch.setattr(checkpointer, "STOP_LOG_BYTES", 100)
    cluster.disks["a"].fail_next("create", name="state-")
    await node.take_last_checkpoints()
    assert not node.manifests
    await node.take_last_checkpoints()
    assert node.manifests[0].offset == node.store.partitions[0].log_end


async def test_a_failed_checkpoint_is_overdue_until_another_succeeds(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next attempt doesn't wait for the interval, nor for more log."""
    node = cluster.nodes["a"]
    await node.checkpointer.take()
    await cluster.append_anywhere([event(1, "sum", value=1)], (1, 2))
    assert await cluster.count("a", 1) == 2
    assert node.checkpointer.overdue_ns() == 0
    cluster.disks["a"].fail_next("create", name="state-")
    with pytest.raises(DiskError):
        await node.checkpointer.take()
    await cluster.until(node.checkpointer.overdue_ns)
    monkeypatch.setattr(schedule, "STATE_DIVISOR", 1)
    monkeypatch.setattr(checkpointer, "spacing_ns", lambda _: 1)
    await cluster.until(lambda: node.checkpointer.overdue_ns() == 0)
    assert node.manifests[0].offset == node.store.partitions[0].log_end
