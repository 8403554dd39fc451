"""The beginning of a cluster: assignments are planned once, and founding members are complete."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from tallymark_protocol.errors import RemoteProtocolError, UnavailableError
from tallymark_runtime.cluster.assignments import (
    ASSIGNMENTS,
    Assignment,
    Draining,
    Founding,
    ReplicaRecord,
    assignment_key,
    copy_key,
    draining_key,
    founding_key,
)
from tallymark_runtime.cluster.placement import (
    PLACEMENT,
    establish_assignments,
    found_partitions,
    store_nodes,
)
from tallymark_runtime.cluster.records import Node, decode_value, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

encode = msgspec.msgpack.encode


class Cut:
    """A coordinator that fails from its n-th transaction on. That transaction takes effect or not."""

    def __init__(self, inner: MemoryCoordinator, txns: int, *, applies_last: bool) -> None:
        self.inner = inner
        self.left = txns
        self.applies_last = applies_last

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def txn(self, *arguments: Any) -> Any:
        self.left -= 1
        if self.left < 0:
            raise UnavailableError("away")
        result = await self.inner.txn(*arguments)
        if self.left == 0 and self.applies_last:
            raise UnavailableError("the answer was lost")
        return result


@pytest.fixture
async def coordinator() -> AsyncIterator[MemoryCoordinator]:
    made = MemoryCoordinator(ManualClock())
    yield made
    await made.close()


async def add_store(coordinator: Any, name: str, zone: str = "") -> None:
    await coordinator.put(node_key("store", name), encode(Node(name, f"{name}:1", "store", zone)))


async def wishes(coordinator: Any) -> dict[bytes, Assignment]:
    return {item.key: decode_value(Assignment, item) for item in (await coordinator.range(ASSIGNMENTS)).items}


async def test_partitions_are_assigned_once_there_are_enough_stores(coordinator: MemoryCoordinator) -> None:
    """A partition needs as many stores as it has copies."""
    await coordinator.put(node_key("ingest", "g"), encode(Node("g", "g:1", "ingest")))
    for name in "ab":
        await add_store(coordinator, name)
        assert not await establish_assignments(coordinator, 4, 3)
    assert await coordinator.get(PLACEMENT) is None
    await add_store(coordinator, "c")
    assert await establish_assignments(coordinator, 4, 3)
    found = await wishes(coordinator)
    assert set(found) == {assignment_key(p) for p in range(4)}
    assert all(sorted(item.nodes) == ["a", "b", "c"] for item in found.values())


async def test_a_draining_store_gets_no_copies_from_the_beginning(coordinator: MemoryCoordinator) -> None:
    """It doesn't count among the stores that are needed."""
    for name in "abc":
        await add_store(coordinator, name)
    await coordinator.put(draining_key("b"), encode(Draining()))
    assert not await establish_assignments(coordinator, 2, 3)
    assert await establish_assignments(coordinator, 2, 2)
    assert all(sorted(item.nodes) == ["a", "c"] for item in (await wishes(coordinator)).values())


async def test_stores_that_start_together_make_one_plan(coordinator: MemoryCoordinator) -> None:
    """Each assignment is written once, and there are more of them than a transaction takes."""
    for i in range(5):
        await add_store(coordinator, f"s{i}", "xyz"[i % 3])
    done = await asyncio.gather(*(establish_assignments(coordinator, 256, 3) for _ in range(6)))
    assert done == [True] * 6
    items = (await coordinator.range(ASSIGNMENTS)).items
    assert len(items) == 256
    assert {item.version for item in items} == {1}
    before = await wishes(coordinator)
    await add_store(coordinator, "late")
    assert await establish_assignments(coordinator, 256, 3)
    assert await wishes(coordinator) == before


@pytest.mark.parametrize("applies_last", [False, True])
@pytest.mark.parametrize("txns", [1, 2])
async def test_other_stores_complete_an_interrupted_plan(
    coordinator: MemoryCoordinator, txns: int, applies_last: bool
) -> None:
    """The first store ends in the middle.

    The others keep its plan although they would have planned otherwise.
    """
    for name in ("a", "b", "c"):
        await add_store(coordinator, name)
    with pytest.raises(UnavailableError):
        await establish_assignments(Cut(coordinator, txns, applies_last=applies_last), 200, 3)
    began = await coordinator.get(PLACEMENT)
    for name in ("d", "e", "f"):
        await add_store(coordinator, name)
    assert await establish_assignments(coordinator, 200, 3)
    assert await coordinator.get(PLACEMENT) == began
    found = await wishes(coordinator)
    assert len(found) == 200
    assert {name for item in found.values() for name in item.nodes} == {"a", "b", "c"}


async def test_completing_a_plan_overwrites_no_newer_assignment(coordinator: MemoryCoordinator) -> None:
    """The assignment has changed since the plan was made."""
    for name in ("a", "b", "c"):
        await add_store(coordinator, name)
    await establish_assignments(coordinator, 3, 1)
    newer = Assignment(("z",))
    await coordinator.put(assignment_key(1), encode(newer))
    await establish_assignments(coordinator, 3, 1)
    assert (await wishes(coordinator))[assignment_key(1)] == newer


async def test_a_store_with_another_number_of_partitions_is_refused(coordinator: MemoryCoordinator) -> None:
    """The error has both numbers."""
    await add_store(coordinator, "a")
    assert await establish_assignments(coordinator, 4, 1)
    with pytest.raises(RemoteProtocolError, match="4 partitions, not 8"):
        await establish_assignments(coordinator, 8, 1)


async def test_a_partition_is_founded_once_all_its_copies_are_registered(
    coordinator: MemoryCoordinator,
) -> None:
    """It doesn't wait for copies of other partitions."""
    for name in ("a", "b", "c"):
        await add_store(coordinator, name)
    assert await found_partitions(coordinator, 2) == [0, 1]
    await establish_assignments(coordinator, 2, 3)
    for name in ("a", "b"):
        for p in range(2):
            await coordinator.put(copy_key(p, name), encode(ReplicaRecord(f"{name}{p}")))
    assert await found_partitions(coordinator, 2) == [0, 1]
    await coordinator.put(copy_key(1, "c"), encode(ReplicaRecord("c1")))
    assert await found_partitions(coordinator, 2) == [0]
    item = await coordinator.get(founding_key(1))
    assert item is not None
    members = msgspec.msgpack.decode(item.value, type=Founding).members
    assert sorted(members) == [("a", "a1"), ("b", "b1"), ("c", "c1")]
    await coordinator.put(copy_key(0, "c"), encode(ReplicaRecord("c0")))
    assert await found_partitions(coordinator, 2) == []


async def test_the_founding_members_of_a_partition_never_change(coordinator: MemoryCoordinator) -> None:
    """Several stores may found it at once, and a copy may be renewed later."""
    await add_store(coordinator, "a")
    await establish_assignments(coordinator, 3, 1)
    for p in range(3):
        await coordinator.put(copy_key(p, "a"), encode(ReplicaRecord(f"first{p}")))
    await asyncio.gather(*(found_partitions(coordinator, 3) for _ in range(5)))
    await coordinator.put(copy_key(1, "a"), encode(ReplicaRecord("second")))
    assert await found_partitions(coordinator, 3) == []
    for p in range(3):
        item = await coordinator.get(founding_key(p))
        assert item is not None
        assert item.version == 1
        assert msgspec.msgpack.decode(item.value, type=Founding).members == (("a", f"first{p}"),)


class Interfering:
    """A coordinator in which a key changes right before each transaction."""

    def __init__(self, inner: MemoryCoordinator, key: bytes, value: bytes) -> None:
        self.inner = inner
        self.key = key
        self.value = value

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def txn(self, *arguments: Any) -> Any:
        await self.inner.put(self.key, self.value)
        return await self.inner.txn(*arguments)


@pytest.mark.parametrize(
    ("key", "value"),
    [(copy_key(0, "a"), encode(ReplicaRecord("renewed"))), (assignment_key(0), encode(Assignment(("b",))))],
)
async def test_a_partition_is_not_founded_on_outdated_copies(
    coordinator: MemoryCoordinator, key: bytes, value: bytes
) -> None:
    """A copy or the assignment changes between the read and the transaction."""
    await add_store(coordinator, "a")
    await establish_assignments(coordinator, 1, 1)
    await coordinator.put(copy_key(0, "a"), encode(ReplicaRecord("old")))
    assert await found_partitions(Interfering(coordinator, key, value), 1) == [0]
    assert await coordinator.get(founding_key(0)) is None


async def test_stores_are_listed_with_their_zone_and_drain(coordinator: MemoryCoordinator) -> None:
    """A store that is to be drained is listed even if it is gone."""
    await add_store(coordinator, "b", "z2")
    await add_store(coordinator, "a", "z1")
    for name in ("b", "gone"):
        await coordinator.put(draining_key(name), encode(Draining()))
    stores, nodes = await store_nodes(coordinator)
    assert [(s.node_id, s.zone, s.is_draining, s.is_alive) for s in stores] == [
        ("a", "z1", False, True),
        ("b", "z2", True, True),
        ("gone", "", True, False),
    ]
    assert sorted(nodes) == ["a", "b"]
