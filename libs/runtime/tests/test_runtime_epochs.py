"""Epochs and uids are revisions plus a base.

None repeats, even after the coordinator was restored from an old backup.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError, UnavailableError
from tallymark_protocol.model import MetricSchema
from tallymark_runtime.catalogs.metrics import MetricCatalog
from tallymark_runtime.cluster.epochs import (
    EPOCH_BASE,
    EPOCH_BASE_MAX,
    EpochBase,
    create_leader_key,
    epoch_of,
    raise_base,
    read_base,
)
from tallymark_runtime.cluster.records import Leader, leader_key, metric_key, metric_of
from tallymark_runtime.coordinator import KeyValue, MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

ME = Leader("n", "n:1", "life")
NOW_NS = 1_800_000_000 * 10**9  # in January 2027
BASE = NOW_NS // 1000


@pytest.fixture
async def coordinator() -> AsyncIterator[MemoryCoordinator]:
    made = MemoryCoordinator(ManualClock())
    yield made
    await made.close()


async def lead(coordinator: Any, partition: int = 0) -> int:
    return await create_leader_key(coordinator, partition, ME, await coordinator.lease_grant(10.0))


async def stored(coordinator: Any, key: bytes) -> KeyValue:
    item = await coordinator.get(key)
    assert item is not None
    return item


async def put_metric(coordinator: Any, code: str, base: int) -> int:
    record = msgspec.structs.replace(make_record(0, MetricSchema(code=code)), uid=base)
    return int(await coordinator.put(metric_key(code), encode_record(record)))


async def test_an_epoch_is_the_create_revision_of_the_leader_key(coordinator: MemoryCoordinator) -> None:
    """The base is 0 as long as the coordinator has lost no history."""
    epoch = await lead(coordinator)
    item = await stored(coordinator, leader_key(0))
    assert epoch == item.create_revision == epoch_of(item)
    assert (await read_base(coordinator)).base == 0


async def test_a_leader_key_can_be_created_once(coordinator: MemoryCoordinator) -> None:
    """A second attempt returns 0 and leaves the key as it is."""
    assert await lead(coordinator) > 0
    before = await stored(coordinator, leader_key(0))
    assert await lead(coordinator) == 0
    assert await stored(coordinator, leader_key(0)) == before


async def test_epochs_after_a_raised_base_are_higher_than_all_before(coordinator: MemoryCoordinator) -> None:
    """A leader key from before keeps its epoch."""
    old = await lead(coordinator, 0)
    assert await raise_base(coordinator, NOW_NS, seen=old) == (0, BASE)
    assert epoch_of(await stored(coordinator, leader_key(0))) == old
    new = await lead(coordinator, 1)
    item = await stored(coordinator, leader_key(1))
    assert new == epoch_of(item) == BASE + item.create_revision
    assert new > old


async def test_a_new_base_is_above_a_lost_one() -> None:
    """The restored backup is older than the last recovery, so the coordinator doesn't know that recovery's
    base.
    """
    first = MemoryCoordinator(ManualClock())
    await raise_base(first, NOW_NS)
    for i in range(100):
        await first.put(b"x", str(i).encode())
    lost = await lead(first)
    await first.close()
    restored = MemoryCoordinator(ManualClock())
    _, base = await raise_base(restored, NOW_NS + 60 * 10**9)
    assert base > lost
    assert await lead(restored) > lost
    await restored.close()


@pytest.mark.parametrize("seen", [BASE, BASE + 1, 2**61])
async def test_a_base_below_a_known_epoch_is_refused(coordinator: MemoryCoordinator, seen: int) -> None:
    """A store knows a higher epoch than the clock gives, so the clock is wrong."""
    with pytest.raises(InvalidRequestError, match="clock is wrong"):
        await raise_base(coordinator, NOW_NS, seen=seen)
    assert await coordinator.get(EPOCH_BASE) is None


async def test_the_epoch_base_only_rises(coordinator: MemoryCoordinator) -> None:
    """A second recovery at the same time, or by a clock that is behind, is refused."""
    await raise_base(coordinator, NOW_NS)
    for now_ns in (NOW_NS, NOW_NS - 10**9):
        with pytest.raises(InvalidRequestError, match="clock is wrong"):
            await raise_base(coordinator, now_ns)
    assert (await read_base(coordinator)).base == BASE
    with pytest.raises(InvalidRequestError, match="clock is wrong"):
        await raise_base(coordinator, (EPOCH_BASE_MAX + 1) * 1000)


class Racing:
    """A coordinator in which the base is raised right before the next transactions."""

    def __init__(self, inner: MemoryCoordinator, times: int) -> None:
        self.inner = inner
        self.times = times

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def txn(self, *arguments: Any) -> Any:
        if self.times:
            self.times -= 1
            base = BASE + (await self.inner.txn([], [])).revision
            await self.inner.put(EPOCH_BASE, msgspec.msgpack.encode(EpochBase(base)))
        return await self.inner.txn(*arguments)


async def test_a_leader_key_is_created_under_the_present_base(coordinator: MemoryCoordinator) -> None:
    """The base is raised between the read and the transaction, so the client tries again."""
    epoch = await lead(Racing(coordinator, 3))
    base = (await read_base(coordinator)).base
    assert epoch > base > BASE
    with pytest.raises(UnavailableError, match="keeps changing"):
        await lead(Racing(coordinator, 1_000), 1)
    assert await coordinator.get(leader_key(1)) is None


async def test_simultaneous_recoveries_raise_the_base_in_order(coordinator: MemoryCoordinator) -> None:
    """A recovery whose base is not above the present one is refused."""
    results = await asyncio.gather(
        *(raise_base(coordinator, NOW_NS + i * 1_000) for i in range(3)), return_exceptions=True
    )
    raised = [result[1] for result in results if isinstance(result, tuple)]
    assert raised
    assert (await read_base(coordinator)).base == max(raised)
    refused = [result for result in results if not isinstance(result, tuple)]
    assert all(isinstance(error, InvalidRequestError) for error in refused)


async def test_a_malformed_leader_key_has_no_epoch(coordinator: MemoryCoordinator) -> None:
    """It is an error."""
    await coordinator.put(leader_key(0), b"\xc1")
    with pytest.raises(RemoteProtocolError):
        epoch_of(await stored(coordinator, leader_key(0)))


async def test_a_leader_key_without_a_base_is_read(coordinator: MemoryCoordinator) -> None:
    """An earlier version has written it, and its base is 0."""
    old = {"node_id": "n", "address": "n:1", "instance": "i"}
    revision = await coordinator.put(leader_key(0), msgspec.msgpack.encode(old))
    assert epoch_of(await stored(coordinator, leader_key(0))) == revision


async def test_uids_after_a_raised_base_are_higher_than_all_before(coordinator: MemoryCoordinator) -> None:
    """A metric from before keeps its uid."""
    old = await put_metric(coordinator, "old", 0)
    metrics = MetricCatalog(coordinator)
    await metrics.start()
    _, base = await raise_base(coordinator, NOW_NS)
    revision = await put_metric(coordinator, "new", base)
    found = await metrics.fetch("new")
    assert found is not None
    assert found.uid == base + revision == metric_of(await stored(coordinator, metric_key("new"))).uid
    kept = metrics.get("old")
    assert kept is not None
    assert kept.uid == old
    assert metrics.newest_uid >= found.uid
    await metrics.close()


async def test_a_catalog_tells_deleted_metrics_from_unknown_ones(coordinator: MemoryCoordinator) -> None:
    """It compares the uid with `newest_uid`, which includes the base."""
    _, base = await raise_base(coordinator, NOW_NS)
    gone = base + await put_metric(coordinator, "gone", base)
    await coordinator.delete(metric_key("gone"))
    metrics = MetricCatalog(coordinator)
    await metrics.start()
    assert metrics.get("gone") is None
    assert gone <= metrics.newest_uid < gone + 1_000
    await metrics.close()


async def test_a_catalog_can_wait_for_a_uid(coordinator: MemoryCoordinator) -> None:
    """A uid below the base is known at once. A uid that doesn't exist is an error."""
    metrics = MetricCatalog(coordinator)
    await metrics.start()
    _, base = await raise_base(coordinator, NOW_NS)  # after the catalog has read the base
    uid = base + await put_metric(coordinator, "m", base)
    await metrics.wait_uid(uid)
    assert metrics.get("m") is not None
    await metrics.wait_uid(base - 5)
    with pytest.raises(UnavailableError):
        await metrics.wait_uid(base + 10**6)
    await metrics.close()
