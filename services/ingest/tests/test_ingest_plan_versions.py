"""A plan can be changed without end: earlier versions that have no subscribers make room."""

import msgspec
import pytest

from tallymark_ingest.definitions.plans import PlanAdmin
from tallymark_protocol import limits
from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import PlanCreate, PlanDelete, PlanUpdate
from tallymark_protocol.model import Plan
from tallymark_runtime.catalogs.plans import plan_key, read_plans
from tallymark_runtime.cluster.records import Node, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock


class Plans:
    def __init__(self):
        self.coordinator = MemoryCoordinator(ManualClock())
        self.subscribers = {}
        self.admin = PlanAdmin(self.coordinator, self._subscribers)

    async def _subscribers(self):
        return self.subscribers

    async def change(self, code, times=1, description=""):
        for _ in range(times):
            old = (await read_plans(self.coordinator, code)).current(code)
            version = old.plan.version if old else 0
            plan = Plan(code, name=f"after {version}", description=description, version=version)
            await self.admin.store(PlanUpdate(plan) if old else PlanCreate(plan))

    async def versions(self, code):
        return [plan.version for plan in await self.admin.listed(code)]


@pytest.fixture
def plans(monkeypatch):
    monkeypatch.setattr(limits, "PLAN_VERSIONS_MAX", 4)
    return Plans()


async def test_the_oldest_versions_without_subscribers_make_room(plans):
    plans.subscribers = {"pro": {2: 1}}
    await plans.change("free", 2)
    await plans.change("pro", 20)
    assert (await plans.versions("free"), await plans.versions("pro")) == ([1, 2], [2, 18, 19, 20])
    known = await read_plans(plans.coordinator)
    assert [known.find("pro", version).plan.version for version in (2, 18, None)] == [2, 18, 20]
    with pytest.raises(NotFoundError, match="no version 3"):
        known.find("pro", 3)


async def test_large_versions_make_room_sooner(plans, monkeypatch):
    monkeypatch.setattr(limits, "PLAN_VERSIONS_BYTES_MAX", 1_500)
    await plans.change("pro", 9, description="x" * 1_000)
    assert await plans.versions("pro") == [7, 8, 9]


async def test_a_deleted_plan_keeps_only_its_number(plans):
    for code in "abcdefgh":
        await plans.change(code, 2)
        await plans.admin.delete(PlanDelete(code, 2))
    assert len((await read_plans(plans.coordinator)).earlier()) == 4
    await plans.change("a")
    assert (await plans.versions("a"))[-1] == 4


async def test_versions_with_subscribers_are_never_removed(plans):
    plans.subscribers = {"pro": dict.fromkeys(range(1, 6), 1)}
    await plans.change("pro", 5)
    with pytest.raises(InvalidRequestError, match="migrate some"):
        await plans.change("pro")
    del plans.subscribers["pro"][3]
    await plans.change("pro")
    assert await plans.versions("pro") == [1, 2, 4, 5, 6]


async def test_no_gap_is_made_while_a_gateway_finds_versions_by_position(plans):
    await plans.change("pro", 5)
    older = Node("old", "127.0.0.1:1", "ingest", knows_operations=True)
    await plans.coordinator.put(node_key("ingest", "old"), msgspec.msgpack.encode(older))
    with pytest.raises(UnavailableError, match="finish the upgrade"):
        await plans.change("pro")
    assert await plans.versions("pro") == [1, 2, 3, 4, 5]


async def test_version_numbers_outgrow_the_digits_of_their_keys(plans):
    record = PlanRecord(Plan("pro", version=999_999), {})
    await plans.coordinator.put(plan_key("pro", 999_999), msgspec.msgpack.encode(record))
    await plans.change("pro", 2)
    assert await plans.versions("pro") == [999_999, 1_000_000, 1_000_001]
