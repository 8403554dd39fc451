"""The clock changes of metrics: they follow the newest time zone data of any node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from tallymark_protocol.definitions.metrics import MetricRecord, encode_record
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import MetricSchema, PeriodType
from tallymark_protocol.periods.boundaries import period_of, period_starts, to_ns
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_runtime.catalogs.metrics import MetricCatalog
from tallymark_runtime.catalogs.zones import ZoneKeeper, keep_sealed, raise_version
from tallymark_runtime.cluster.records import metric_key
from tallymark_runtime.coordinator import MemoryCoordinator, TxnResult
from tallymark_runtime.system.clock import ManualClock

NOW = to_ns("2026-12-20T12:00:00Z")
HOURS = {"2026a.1": 6, "2026b.1": 5, "2027a.1": 4}  # hours east of UTC, by the version of the data


class World:
    """A coordinator with two metrics of one zone, and nodes with several versions of time zone data."""

    def __init__(self) -> None:
        self.coordinator = MemoryCoordinator(ManualClock())
        self.catalog = MetricCatalog(self.coordinator)
        self.is_ready = True
        self.reads = 0

    def table(self, version: str, name: str = "Asia/Almaty") -> ZoneTable:
        self.reads += 1
        if name != "Asia/Almaty":
            raise InvalidRequestError("no such zone")
        return ZoneTable(name, [], [HOURS[version] * 3_600])

    def node(self, version: str) -> ZoneKeeper:
        return ZoneKeeper(
            self.coordinator,
            self.catalog,
            lambda: self.is_ready,
            lambda: NOW,
            version_of=lambda: version,
            table_of=lambda name: self.table(version, name),
        )

    async def create(self, code: str, zone: ZoneTable) -> None:
        record = MetricRecord(0, 1, MetricSchema(code=code, time_zone=zone.name), zone)
        await self.catalog.wait_revision(await self.coordinator.put(metric_key(code), encode_record(record)))

    async def check(self, node: ZoneKeeper) -> dict[str, tuple[int, int]]:
        """Have a node check the metrics; return each one's version, and its hours east of UTC."""
        await node.check()
        await self.catalog.catch_up()
        return {r.schema.code: (r.version, r.zone.offsets[0] // 3_600) for r in self.catalog.all()}


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = World()
    await made.catalog.start()
    await made.create("a", made.table("2026a.1"))
    await made.create("b", made.table("2026a.1"))
    yield made
    await made.catalog.close()
    await made.coordinator.close()


async def test_older_time_zone_data_never_replaces_newer(world: World) -> None:
    """Nodes with three versions check in any order. Each newer version changes each metric once."""
    old, new, newest = (world.node(version) for version in HOURS)
    assert await world.check(old) == {"a": (1, 6), "b": (1, 6)}
    for node in (new, old, new):
        assert await world.check(node) == {"a": (2, 5), "b": (2, 5)}
    for node in (newest, new, old, newest):
        assert await world.check(node) == {"a": (3, 4), "b": (3, 4)}
    uids = {record.schema.code: record.uid for record in world.catalog.all()}
    item = world.catalog.item(metric_key("a"))
    assert item is not None
    assert uids["a"] == item.create_revision < uids["b"]


async def test_a_metric_with_older_time_zone_data_is_updated(world: World) -> None:
    """A gateway with an older package has created it."""
    new = world.node("2026b.1")
    await world.check(new)
    await world.create("c", world.table("2026a.1"))
    assert (await world.check(world.node("2026a.1")))["c"] == (1, 6)
    assert (await world.check(new))["c"] == (2, 5)


async def test_a_metric_keeps_the_newer_time_zone_data_of_its_gateway(world: World) -> None:
    """The gateway raises the cluster's version before it creates the metric."""
    assert await raise_version(world.coordinator, "2026b.1") is not None
    await world.create("c", world.table("2026b.1"))
    assert await raise_version(world.coordinator, "2026a.1") is None
    assert (await world.check(world.node("2026a.1")))["c"] == (1, 5)


async def test_new_clock_changes_overwrite_no_update_of_a_metric(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An administrator updates the metric at the same time."""
    node, real = world.node("2026b.1"), world.coordinator.txn
    await raise_version(world.coordinator, "2026b.1")
    schema = MetricSchema(code="a", time_zone="Asia/Almaty", description="said meanwhile")
    record = MetricRecord(0, 2, schema, world.table("2026a.1"))

    async def txn(*args: Any) -> TxnResult:
        monkeypatch.undo()
        await world.coordinator.put(metric_key("a"), encode_record(record))
        return await real(*args)

    monkeypatch.setattr(world.coordinator, "txn", txn)
    assert await world.check(node) == {"a": (2, 6), "b": (2, 5)}
    assert await world.check(node) == {"a": (3, 5), "b": (2, 5)}
    found = world.catalog.get("a")
    assert found is not None
    assert found.schema == schema


async def test_a_package_that_is_replaced_during_a_check_is_read_again(world: World) -> None:
    """New tables under the old version would be replaced by other nodes again and again."""
    versions = iter(["2026a.1", "2026b.1", "2026b.1", "2026b.1"])
    node = ZoneKeeper(
        world.coordinator,
        world.catalog,
        lambda: True,
        lambda: NOW,
        version_of=lambda: next(versions),
        table_of=lambda name: world.table("2026b.1", name),
    )
    assert await world.check(node) == {"a": (1, 6), "b": (1, 6)}
    assert await world.check(node) == {"a": (2, 5), "b": (2, 5)}


async def test_metrics_are_checked_only_when_needed(world: World) -> None:
    """The first check waits for all stores.

    A metric is checked once after each change, and one of an unknown zone stays.
    """
    node = world.node("2026b.1")
    world.is_ready = False
    assert (await world.check(node))["a"] == (1, 6)
    world.is_ready = True
    await world.create("c", ZoneTable("Mars/Olympus", [], [0]))
    assert (await world.check(node))["c"] == (1, 0)
    await world.check(node)
    reads = world.reads
    await world.check(node)
    assert world.reads == reads


@pytest.mark.parametrize(("old_hours", "new_hours"), [(-8, -7), (-7, -8), (5, 6)])
def test_a_sealed_month_keeps_its_end_after_clock_changes(old_hours: int, new_hours: int) -> None:
    """The next month begins there, so that no hour is in two invoices or in none."""
    old = ZoneTable("America/Vancouver", [], [old_hours * 3_600])
    new = ZoneTable(
        "America/Vancouver", [to_ns("2026-11-01T09:00:00Z") // 10**9], [old_hours * 3_600, new_hours * 3_600]
    )
    schema = MetricSchema(code="m", period_type=PeriodType.CALENDAR, time_zone=old.name, grace_seconds=86_400)
    joined = keep_sealed(MetricRecord(1, 1, schema, old), new, NOW)
    assert joined.problem() is None
    until = to_ns("2027-06-01T00:00:00Z")
    starts, before, after = (
        period_starts(PeriodType.CALENDAR, 1, zone, until) for zone in (joined, old, new)
    )
    december = period_of(to_ns("2026-12-10T00:00:00Z"), PeriodType.CALENDAR, 1, old).start_ns
    place = before.index(december)
    assert starts[: place + 1] == before[: place + 1]
    assert starts[place + 1 :] == after[place + 1 :]
    assert keep_sealed(MetricRecord(1, 2, schema, joined), new, NOW) == joined, "it is written once"
    assert (
        keep_sealed(MetricRecord(1, 1, msgspec.structs.replace(schema, grace_seconds=None), old), new, NOW)
        == new
    )
