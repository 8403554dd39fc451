"""The catalogs of a cluster: metrics, leaders, nodes and assignments, followed in the coordinator."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from tallymark_protocol.definitions.metrics import MetricRecord, encode_record, make_record
from tallymark_protocol.errors import NotFoundError, RemoteProtocolError, UnavailableError
from tallymark_protocol.model import MetricSchema
from tallymark_runtime.catalogs.metrics import MetricCatalog, UnitsCatalog
from tallymark_runtime.cluster import catalog
from tallymark_runtime.cluster.assignments import Assignment, assignment_key
from tallymark_runtime.cluster.catalog import LeaderCatalog, NodeCatalog, register
from tallymark_runtime.cluster.records import (
    Cluster,
    Leader,
    Units,
    establish_cluster,
    leader_key,
    metric_key,
    node_key,
    read_cluster,
    units_key,
)
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

Change = tuple[str, int, bool]  # code, uid, deleted


class Deaf:
    """A coordinator whose watches are silent, so that a catalog learns only from its own reads."""

    def __init__(self, inner: MemoryCoordinator) -> None:
        self.inner = inner
        self.failing: type[Exception] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def range(self, prefix: bytes) -> Any:
        if self.failing is not None:
            raise self.failing("asked in vain")
        return await self.inner.range(prefix)

    async def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[Any]:
        await asyncio.Event().wait()
        yield []


@pytest.fixture
async def coordinator() -> AsyncIterator[MemoryCoordinator]:
    made = MemoryCoordinator(ManualClock())
    yield made
    await made.close()


async def put(coordinator: Any, code: str, version: int = 1) -> int:
    record = msgspec.structs.replace(make_record(0, MetricSchema(code=code)), version=version)
    return int(await coordinator.put(metric_key(code), encode_record(record)))


def watched(coordinator: Any) -> tuple[MetricCatalog, list[Change]]:
    """Return a catalog, and the list of its reported changes."""
    seen: list[Change] = []
    return MetricCatalog(coordinator, lambda r: seen.append((r.schema.code, r.uid, r.deleted))), seen


async def test_a_catalog_follows_metrics(coordinator: MemoryCoordinator) -> None:
    """It reports each creation, update and deletion once and in order."""
    first = await put(coordinator, "a")
    metrics, seen = watched(coordinator)
    await metrics.start()
    assert seen == [("a", first, False)]
    await put(coordinator, "a", 2)
    second = await put(coordinator, "b")
    await coordinator.delete(metric_key("a"))
    third = await put(coordinator, "a")
    await metrics.wait_revision(third)
    assert seen == [
        ("a", first, False),
        ("a", first, False),
        ("b", second, False),
        ("a", first, True),
        ("a", third, False),
    ]
    assert [record.uid for record in metrics.all()] == [third, second]
    assert metrics.get("a") is not None
    assert metrics.get("c") is None
    await metrics.close()


async def test_waiting_for_a_revision_reads_the_metrics(coordinator: MemoryCoordinator) -> None:
    """The watch is silent.

    A metric that was replaced ends first, and revisions of other keys count as known.
    """
    first = await put(coordinator, "a")
    metrics, seen = watched(Deaf(coordinator))
    await metrics.start()
    await coordinator.delete(metric_key("a"))
    third = await put(coordinator, "a")
    other = await coordinator.put(b"leaders/0", b"x")
    await metrics.wait_revision(other)
    assert seen == [("a", first, False), ("a", first, True), ("a", third, False)]
    assert metrics.revision == other
    await coordinator.delete(metric_key("a"))
    await metrics.wait_revision(coordinator.revision)
    assert seen[-1] == ("a", third, True)
    assert metrics.all() == []
    await metrics.close()


async def test_waiting_for_a_revision_that_does_not_exist_fails(coordinator: MemoryCoordinator) -> None:
    """The caller must not wait for ever."""
    metrics = MetricCatalog(coordinator)
    await metrics.start()
    with pytest.raises(UnavailableError, match="before 1000000"):
        await metrics.wait_revision(1_000_000)
    await metrics.close()


async def test_fetch_finds_a_new_metric(coordinator: MemoryCoordinator) -> None:
    """The catalog reports the metric's deletion, too, although its watch is silent."""
    metrics, seen = watched(Deaf(coordinator))
    await metrics.start()
    uid = await put(coordinator, "a")
    found = await metrics.fetch("a")
    assert found is not None
    assert found.uid == uid
    assert await metrics.fetch("b") is None
    await coordinator.delete(metric_key("a"))
    assert await metrics.fetch("a") is None
    await metrics.wait_revision(coordinator.revision)
    assert seen == [("a", uid, False), ("a", uid, True)]
    await metrics.close()


async def test_fetch_does_not_bring_a_deleted_metric_back(coordinator: MemoryCoordinator) -> None:
    """The deletion is known before the older answer arrives."""
    uid = await put(coordinator, "a")
    deaf = Deaf(coordinator)
    metrics = MetricCatalog(deaf)  # type: ignore[arg-type]
    await metrics.start()
    asked = deaf.txn

    async def txn(*arguments: Any) -> Any:
        answer = await asked(*arguments)
        await coordinator.delete(metric_key("a"))
        await metrics.wait_revision(coordinator.revision)
        return answer

    deaf.txn = txn  # type: ignore[attr-defined]
    known = metrics.get("a")
    assert known is not None
    assert known.uid == uid
    assert await metrics.fetch("a") is None
    await metrics.close()


async def test_simultaneous_callers_share_a_read(coordinator: MemoryCoordinator) -> None:
    """A hundred callers need two reads at most, and each gets an answer from after its call."""
    deaf = Deaf(coordinator)
    metrics = MetricCatalog(deaf)  # type: ignore[arg-type]
    await metrics.start()
    await put(coordinator, "late")
    asked = deaf.txn
    questions = 0

    async def txn(*arguments: Any) -> Any:
        nonlocal questions
        questions += 1
        return await asked(*arguments)

    deaf.txn = txn  # type: ignore[attr-defined]
    await asyncio.gather(*(metrics.catch_up() for _ in range(100)))
    assert metrics.get("late") is not None
    assert 1 <= questions <= 2
    await metrics.close()


@pytest.mark.ci
async def test_a_late_error_without_a_caller_is_ignored(coordinator: MemoryCoordinator) -> None:
    """All callers were cancelled before the error came."""
    deaf = Deaf(coordinator)
    metrics = MetricCatalog(deaf)  # type: ignore[arg-type]
    await metrics.start()
    asked, answer = asyncio.Event(), asyncio.Event()

    async def txn(*arguments: Any) -> Any:
        asked.set()
        await answer.wait()
        raise UnavailableError("too late")

    deaf.txn = txn  # type: ignore[attr-defined]
    complaints: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(context))
    asking = asyncio.create_task(metrics.catch_up())
    await asked.wait()
    asking.cancel()
    await asyncio.gather(asking, return_exceptions=True)
    answer.set()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    gc.collect()
    assert complaints == []
    await metrics.close()


async def test_a_catalog_goes_on_after_a_failing_callback(
    coordinator: MemoryCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each change is reported once, also after an error of the callback."""
    monkeypatch.setattr(catalog, "RETRY_S", 0.001)
    told: list[str] = []

    def refuse(record: MetricRecord) -> None:
        told.append(record.schema.code)
        if record.schema.code == "a":
            raise UnavailableError("not now")

    metrics = MetricCatalog(coordinator, refuse)
    await metrics.start()
    await put(coordinator, "a")
    await metrics.wait_revision(await put(coordinator, "b"))
    assert told == ["a", "b"]
    assert [record.schema.code for record in metrics.all()] == ["a", "b"]
    await metrics.close()


async def test_waiting_for_a_revision_reports_the_coordinators_error(coordinator: MemoryCoordinator) -> None:
    """No task is left behind."""
    deaf = Deaf(coordinator)
    metrics = MetricCatalog(deaf)  # type: ignore[arg-type]
    await metrics.start()
    deaf.failing = UnavailableError
    with pytest.raises(UnavailableError, match="in vain"):
        await metrics.wait_revision(100)
    await metrics.close()


async def test_the_first_store_sets_the_clusters_constants(coordinator: MemoryCoordinator) -> None:
    """Later nodes get the same constants, whatever their settings are. A newer format is refused."""
    with pytest.raises(UnavailableError, match="no store has created"):
        await read_cluster(coordinator)
    assert await establish_cluster(coordinator, Cluster(4)) == Cluster(4)
    assert await read_cluster(coordinator) == Cluster(4)
    assert await establish_cluster(coordinator, Cluster(12)) == Cluster(4)
    await coordinator.put(b"cluster", msgspec.msgpack.encode(Cluster(4, format_version=9)))
    with pytest.raises(RemoteProtocolError, match="version 9"):
        await establish_cluster(coordinator, Cluster(4))
    await coordinator.put(b"cluster", b"\xc1")
    with pytest.raises(RemoteProtocolError, match="malformed"):
        await establish_cluster(coordinator, Cluster(4))


async def test_catalogs_find_leaders_by_partition_and_nodes_by_role(coordinator: MemoryCoordinator) -> None:
    """An entry ends with its key."""
    leaders, nodes = LeaderCatalog(coordinator), NodeCatalog(coordinator)
    await leaders.start()
    await nodes.start()
    assert leaders.address(1) is None
    await coordinator.put(leader_key(1), msgspec.msgpack.encode(Leader("n", "h:1", "i")))
    await coordinator.put(leader_key(11), msgspec.msgpack.encode(Leader("n", "h:11", "i")))
    for name in ("b", "a"):
        inside = "a.inside:1" if name == "a" else ""
        value = msgspec.msgpack.encode(catalog.Node(name, f"{name}:1", "query", inside=inside))
        await coordinator.put(node_key("query", name), value)
    for found in (leaders, nodes):
        await found.wait_revision(coordinator.revision)
    assert (leaders.address(1), leaders.address(11), leaders.address(2)) == ("h:1", "h:11", None)
    assert nodes.addresses("query") == ["a:1", "b:1"]
    assert nodes.addresses("ingest") == []
    assert [nodes.inside(address) for address in ("a:1", "b:1", "c:1")] == ["a.inside:1", "b:1", "c:1"]
    await coordinator.delete(leader_key(1))
    await leaders.wait_revision(coordinator.revision)
    assert leaders.address(1) is None
    await leaders.close()
    await nodes.close()


async def test_a_node_registers_again_after_its_lease_has_expired(coordinator: MemoryCoordinator) -> None:
    """It tries again if the coordinator is away."""
    calls: list[str] = []

    class Flaky:
        def __getattr__(self, name: str) -> Any:
            return getattr(coordinator, name)

        async def lease_keepalive(self, lease: int) -> float:
            calls.append("keepalive")
            raise NotFoundError("run out")

        async def lease_grant(self, ttl_s: float) -> int:
            calls.append("grant")
            if calls.count("grant") == 2:
                raise UnavailableError("not now")
            if calls.count("grant") == 4:
                done.set()
            return await coordinator.lease_grant(ttl_s)

    done = asyncio.Event()
    task = await register(Flaky(), "query", "n", "h:1", 0.003)  # type: ignore[arg-type]
    key = node_key("query", "n")
    assert await coordinator.get(key) is not None
    async with asyncio.timeout(20):
        await done.wait()
    assert not task.done()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_catalog_reports_each_change_of_a_leader(
    coordinator: MemoryCoordinator,
) -> None:
    """A malformed leader key counts as no leader, and unknown keys are ignored."""
    told: list[tuple[int, str | None]] = []
    leaders = LeaderCatalog(coordinator, lambda number: told.append((number, leaders.address(number))))
    await coordinator.put(leader_key(3), msgspec.msgpack.encode(Leader("a", "h:1", "i")))
    await leaders.start()
    await coordinator.put(leader_key(3), msgspec.msgpack.encode(Leader("b", "h:2", "j")))
    for garbage in (b"", b"\xc1", b"\xa1\xff", msgspec.msgpack.encode({"address": "h:3"})):
        await coordinator.put(leader_key(3), garbage)
    await coordinator.put(b"leaders/x", msgspec.msgpack.encode(Leader("b", "h:2", "j")))
    await coordinator.put(leader_key(3), msgspec.msgpack.encode(Leader("c", "h:4", "k")))
    await coordinator.delete(leader_key(3))
    await leaders.wait_revision(coordinator.revision)
    assert told == [(3, "h:1"), (3, "h:2"), (3, None), (3, "h:4"), (3, None)]
    assert leaders.addresses() == set()
    assert leaders.leader(3) is None
    await leaders.close()


async def test_a_catalog_follows_assignments(coordinator: MemoryCoordinator) -> None:
    """A partition with a missing or malformed assignment has no nodes."""
    assignments = catalog.AssignmentCatalog(coordinator)
    await assignments.start()
    await coordinator.put(assignment_key(1), msgspec.msgpack.encode(Assignment(("a", "b"))))
    await coordinator.put(assignment_key(2), b"garbage")
    await assignments.wait_revision(coordinator.revision)
    assert [assignments.nodes(partition) for partition in range(3)] == [(), ("a", "b"), ()]
    await coordinator.delete(assignment_key(1))
    await assignments.wait_revision(coordinator.revision)
    assert assignments.nodes(1) == ()
    await assignments.close()


async def test_a_catalog_reports_nodes_that_come_and_go(coordinator: MemoryCoordinator) -> None:
    """A node with a malformed key is not listed."""
    told: list[list[str]] = []
    nodes = NodeCatalog(coordinator, lambda: told.append(nodes.addresses("store")))
    await nodes.start()
    await coordinator.put(node_key("store", "a"), msgspec.msgpack.encode(catalog.Node("a", "h:1", "store")))
    await coordinator.put(node_key("store", "b"), b"garbage")
    await coordinator.delete(node_key("store", "a"))
    await nodes.wait_revision(coordinator.revision)
    assert told == [["h:1"], ["h:1"], []]
    assert nodes.address("store", "a") is None
    await nodes.close()


class Slow(Deaf):
    """A coordinator whose first answer about a metric's units arrives after the units were set, and the watch
    has said so.
    """

    units: UnitsCatalog | None = None

    async def get(self, key: bytes) -> Any:
        item = await self.inner.get(key)
        if key == units_key("a") and self.units is not None:
            units, self.units = self.units, None
            await units.wait_revision(await self.inner.put(key, msgspec.msgpack.encode(Units(3))))
        return item

    def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[Any]:
        return self.inner.watch(prefix, from_revision)


async def test_units_that_are_set_during_a_read_are_known(coordinator: MemoryCoordinator) -> None:
    """An older answer isn't kept: each later value would be off by the units' power of ten."""
    await put(coordinator, "a")
    metrics, _ = watched(coordinator)
    await metrics.start()
    slow = Slow(coordinator)
    units = slow.units = UnitsCatalog(slow)  # type: ignore[arg-type]
    await units.start()
    record = metrics.get("a")
    assert record is not None
    assert (await units.read(record)).schema.decimals == 3
    await units.close()
    await metrics.close()
