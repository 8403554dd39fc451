"""A restored cluster's keys in a coordinator that runs already."""

from __future__ import annotations

import msgspec
import pytest

from tallymark_node.backup.keys import write_keys
from tallymark_protocol.definitions.features import Feature, FeatureRecord, encode_feature
from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_runtime.cluster.records import (
    CLUSTER,
    EPOCH_BASE,
    FEATURES,
    METRICS,
    Cluster,
    feature_key,
    feature_of,
    metric_key,
    metric_of,
)
from tallymark_runtime.coordinator import KeyValue, MemoryCoordinator, Put
from tallymark_runtime.system.clock import RealClock


async def test_metrics_keep_their_uids_from_one_restore_to_the_next() -> None:
    """Logs refer to metrics by their uids.

    A coordinator in use gives high revisions, and a new one low ones.
    """
    clock = RealClock()
    schema = MetricSchema(code="m", agg_type=AggType.SUM)
    items = [
        KeyValue(CLUSTER, msgspec.msgpack.encode(Cluster(1, cluster_id="c")), 1, 1, 1),
        KeyValue(metric_key("m"), encode_record(make_record(0, schema)), 5, 5, 1),
    ]
    for changes in (100, 0):
        coordinator = MemoryCoordinator(clock)
        for _ in range(changes):
            await coordinator.put(metric_key("m"), b"")  # earlier restores wrote the key
        await write_keys(coordinator, items, seen=5, now_ns=clock.now_ns())
        items = (await coordinator.range(b"")).items
        assert [metric_of(item).uid for item in items if item.key.startswith(METRICS)] == [5]
        await coordinator.close()


async def test_features_keep_their_uids() -> None:
    """The ledger knows a feature by its uid: under another one, every grant would be gone."""
    clock = RealClock()
    record = FeatureRecord(0, 1, Feature("seats"), [], make_record(0, MetricSchema(code="m")).zone)
    items = [*cluster_keys("c"), KeyValue(feature_key("seats"), encode_feature(record), 50, 50, 1)]
    coordinator = MemoryCoordinator(clock)
    await write_keys(coordinator, items, seen=50, now_ns=clock.now_ns())
    assert [feature_of(item).uid for item in (await coordinator.range(FEATURES)).items] == [50]
    await coordinator.close()


def cluster_keys(cluster_id: str) -> list[KeyValue]:
    value = msgspec.msgpack.encode(Cluster(1, cluster_id=cluster_id))
    return [KeyValue(CLUSTER, value, 2, 2, 1), KeyValue(b"webhook_total", b"0", 1, 1, 1)]


async def test_a_restore_never_deletes_another_clusters_keys() -> None:
    """Another cluster's prefix may begin with this cluster's. Keys of an earlier restore are no obstacle."""
    clock = RealClock()
    coordinator = MemoryCoordinator(clock)
    await coordinator.put(b"webhook_total", b"1")
    await coordinator.put(b"prod/cluster", b"theirs")
    before = await coordinator.range(b"")
    with pytest.raises(InvalidRequestError, match="the key 'prod/cluster'"):
        await write_keys(coordinator, cluster_keys("c"), seen=0, now_ns=clock.now_ns())
    assert await coordinator.range(b"") == before
    await coordinator.delete(b"prod/cluster")
    lease = await coordinator.lease_grant(10)
    await coordinator.put(b"nodes/query/q1", b"", lease=lease)
    with pytest.raises(InvalidRequestError, match=r"still uses .* 'nodes/query/q1'; stop"):
        await write_keys(coordinator, cluster_keys("c"), seen=0, now_ns=clock.now_ns())
    await coordinator.lease_revoke(lease)
    await write_keys(coordinator, cluster_keys("c"), seen=0, now_ns=clock.now_ns())
    assert [item.key for item in (await coordinator.range(b"")).items] == [
        CLUSTER,
        EPOCH_BASE,
        b"webhook_total",
    ]
    await coordinator.close()


@pytest.mark.parametrize("arrives", [True, False])
async def test_a_restore_survives_a_lost_answer_of_the_coordinator(arrives: bool) -> None:
    """The restore goes on if the cluster's key was written. Otherwise the user can repeat the command."""

    class Lossy(MemoryCoordinator):
        is_lossy = True

        async def txn(self, compares, success, failure=()):
            is_lost = self.is_lossy and any(isinstance(one, Put) and one.key == CLUSTER for one in success)
            if arrives or not is_lost:
                result = await super().txn(compares, success, failure)
            if is_lost:
                raise UnavailableError("no answer")
            return result

    clock = RealClock()
    coordinator = Lossy(clock)
    if not arrives:
        with pytest.raises(UnavailableError, match="no answer"):
            await write_keys(coordinator, cluster_keys("first"), seen=0, now_ns=clock.now_ns())
        coordinator.is_lossy = False
    items = cluster_keys("second")
    # The second restore is later: the epoch base rises with the time.
    await write_keys(coordinator, items, seen=0, now_ns=clock.now_ns() + 10**9)
    found = await coordinator.get(CLUSTER)
    assert found is not None
    assert found.value == items[0].value
    await coordinator.close()
