"""A query node between the SDK's calls and stores: which store it asks, and when it asks again."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest

from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    AlertsResult,
    EventsPage,
    EventsResult,
    QueryAlerts,
    QueryEvents,
    QueryRealtime,
    QueryTop,
    QueryTotals,
    RealtimeResult,
    Row,
    Stats,
    StoreAlerts,
    StoreEvents,
    StoreRealtime,
    StoreTotals,
    TotalsResult,
    Welcome,
)
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query import service as query
from tallymark_runtime.cluster.records import Leader, leader_key, metric_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase
from tallymark_runtime.stores import requests as asking_module
from tallymark_runtime.system.clock import ManualClock

COUNT = 2
ACCOUNT = 42
AT = partition_of(ACCOUNT, COUNT)


class Store(HandlerBase):
    """Answers as it is told; remembers what it was asked."""

    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.answer: Callable[[Any], Any] = self.answer_as_usual
        self.uid = 0
        self.server = FrameServer(
            self, lambda: Welcome(version=PROTOCOL_VERSION, node_id="s", role="store", now_ns=0)
        )

    async def on_call(self, connection: Any, call: Any) -> Any:
        self.asked.append(call)
        return self.answer(call)

    def answer_as_usual(self, call: Any) -> Any:
        match call:
            case StoreRealtime():
                return RealtimeResult(Stats(count=3), 5, 9, 70, call.partition)
            case StoreTotals():
                return TotalsResult(
                    [Row(Stats(count=4), account_id=call.partition)], 71, call.partition, self.uid
                )
            case StoreEvents():
                return EventsResult([], 80 if call.from_offset < 80 else None, 72)
            case StoreAlerts():
                return AlertsResult([], 6, more=False)


class World:
    """A coordinator, one store that leads both partitions, a query node and a client of it."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.coordinator = MemoryCoordinator(self.clock)
        self.store = Store()
        self.client: PeerClient
        self.service: query.QueryService

    async def start(self) -> None:
        await self.store.server.start()
        for partition in range(COUNT):
            await self.lead(partition, self.store.server.address)
        self.store.uid = await self.create()
        config = query.QueryConfig(node_id="q", partition_count=COUNT)
        self.service = await query.serve(config, self.coordinator, self.clock, random.Random(1))
        self.client = PeerClient(self.service.address, rng=random.Random(2))

    async def close(self) -> None:
        await self.client.close()
        await self.service.close()
        await self.store.server.close()
        await self.coordinator.close()

    async def create(self, agg: AggType = AggType.COUNT) -> int:
        schema = MetricSchema(code="m", agg_type=agg)
        return await self.coordinator.put(metric_key("m"), encode_record(make_record(0, schema)))

    async def lead(self, partition: int, address: str) -> None:
        await self.coordinator.put(leader_key(partition), msgspec.msgpack.encode(Leader("s", address, "i")))

    async def ask(self, call: Any, timeout_s: float = 20) -> Any:
        kinds = {
            QueryEvents: EventsPage,
            QueryAlerts: query.plan.AlertsPage,
        }
        return await self.client.call(
            call, kinds.get(type(call), query.plan.QueryResult), timeout_s=timeout_s
        )


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    await world.start()
    yield world
    await world.close()


async def test_each_question_goes_to_the_stores_concerned(world: World) -> None:
    """A question about an account goes to one partition, a ranking to all, and answers have their offsets."""
    realtime = await world.ask(QueryRealtime(ACCOUNT, "m"))
    assert (realtime.rows[0].stats.count, realtime.as_of) == (3, {AT: 70})
    totals = await world.ask(QueryTotals(ACCOUNT, "m", Period(5, 9)))
    assert (totals.rows[0].stats.count, totals.as_of) == (4, {AT: 71})
    events = await world.ask(QueryEvents(ACCOUNT, 5, 9, "m"))
    assert (await world.ask(QueryEvents(ACCOUNT, 5, 9, "m", events.cursor))).cursor == ""
    assert [call.partition for call in world.store.asked] == [AT] * 4
    world.store.asked.clear()
    top = await world.ask(QueryTop("m", Period(5, 9)))
    assert [row.account_id for row in top.rows] == [0, 1]
    alerts = await world.ask(QueryAlerts())
    assert alerts.next == {0: 6, 1: 6}
    assert sorted(call.partition for call in world.store.asked) == [0, 0, 1, 1]


async def test_a_series_over_no_time_is_empty(world: World) -> None:
    """A series over an empty period is empty, as other answers for it are."""
    series = await world.ask(QueryTotals(ACCOUNT, "m", Period(5, 5), unit="day"))
    assert (series.rows, series.buckets, series.start_ns, series.end_ns) == ([], [], 5, 5)
    assert world.store.asked == []


async def test_what_is_wrong_with_a_question_is_said_at_once(world: World) -> None:
    """A wrong question gives an error at once, without a call to a store."""
    for call in (
        QueryTotals(ACCOUNT, "none", Period(5, 9)),
        QueryRealtime(ACCOUNT, "none"),
        QueryTop("none", Period(5, 9)),
        QueryEvents(ACCOUNT, 5, 9, "none"),
        QueryAlerts(metric_code="none"),
    ):
        with pytest.raises(NotFoundError, match="no metric 'none'") as caught:
            await world.ask(call)
        assert caught.value.code == ErrorCode.UNKNOWN_METRIC
    with pytest.raises(InvalidRequestError):
        await world.ask(QueryTotals(ACCOUNT, "m", Period(5, 9), group_by=["x"]))
    with pytest.raises(InvalidRequestError):
        await world.ask(QueryEvents(ACCOUNT, 5, 9, cursor="x"))
    assert world.store.asked == []


async def test_a_lost_leader_is_asked_again(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A question is repeated until the lost leader, or a new one, answers."""
    monkeypatch.setattr(asking_module, "RETRY_S", 0.001)
    other = Store()
    await other.server.start()
    refused: list[Any] = []

    def refuse(call: Any) -> Any:
        refused.append(call)
        if len(refused) == 3:
            moved.set()
        raise UnavailableError("not me", code=ErrorCode.NOT_LEADER)

    moved = asyncio.Event()
    world.store.answer = refuse
    asking = asyncio.ensure_future(world.ask(QueryRealtime(ACCOUNT, "m")))
    async with asyncio.timeout(20):
        await moved.wait()
    assert not asking.done()
    await world.lead(AT, other.server.address)
    assert (await asking).rows[0].stats.count == 3
    assert len(other.asked) == 1
    await other.server.close()


async def test_an_error_that_stays_is_the_callers(world: World) -> None:
    """The caller gets a lasting error, such as a damaged partition, after one call."""

    def refuse(call: Any) -> Any:
        raise UnavailableError("damaged", code=ErrorCode.PARTITION_DAMAGED, retriable=False)

    world.store.answer = refuse
    with pytest.raises(TallymarkError, match="damaged") as caught:
        await world.ask(QueryTotals(ACCOUNT, "m", Period(5, 9)))
    assert caught.value.code == ErrorCode.PARTITION_DAMAGED
    assert len(world.store.asked) == 1


async def test_a_metric_made_again_is_not_answered_with_the_other_ones_numbers(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a metric was created again, no answer uses its old definition or an old store's numbers."""
    monkeypatch.setattr(query, "RETRY_S", 0.001)
    await world.coordinator.delete(metric_key("m"))
    old = world.store.uid
    new = await world.create(AggType.MAX)
    answered: list[int] = []

    def answer(call: Any) -> Any:
        answered.append(1)
        uid = old if len(answered) < 4 else new
        if isinstance(call, StoreRealtime):
            return RealtimeResult(Stats(), 5, 9, 1, call.partition, metric_uid=uid)
        return TotalsResult([], 1, call.partition, uid)

    world.store.answer = answer
    found = await world.ask(QueryTotals(ACCOUNT, "m", Period(5, 9)))
    assert found.agg_type == AggType.MAX
    answered.clear()
    found = await world.ask(QueryTop("m", Period(5, 9)))
    assert found.agg_type == AggType.MAX
    assert len(answered) >= 4
    answered.clear()
    found = await world.ask(QueryRealtime(ACCOUNT, "m"))
    assert found.agg_type == AggType.MAX
    assert len(answered) == 4


async def test_a_cache_that_is_behind_catches_up(world: World) -> None:
    """If a store's answer shows a newer metric, the node updates its cache and plans the question anew."""
    before = world.service._metrics.get("m")
    assert before is not None
    await world.coordinator.delete(metric_key("m"))
    world.store.uid = await world.create(AggType.SUM)
    await world.service._metrics.wait_revision(world.store.uid)
    world.service._metrics._records["m"] = before
    asked = len(world.store.asked)
    waits: list[int] = []
    wait = world.service._metrics.wait_uid

    async def wait_uid(uid: int) -> None:
        waits.append(uid)
        world.service._metrics._records.pop("m", None)
        await wait(uid)
        world.service._metrics._records["m"] = msgspec.structs.replace(
            make_record(world.store.uid, MetricSchema(code="m", agg_type=AggType.SUM))
        )

    world.service._metrics.wait_uid = wait_uid  # type: ignore[method-assign]
    found = await world.ask(QueryTotals(ACCOUNT, "m", Period(5, 9)))
    assert found.agg_type == AggType.SUM
    assert waits == [world.store.uid]
    assert len(world.store.asked) == asked + 2


async def test_other_calls_are_refused(world: World) -> None:
    """A query node answers queries only."""
    with pytest.raises(TallymarkError, match="doesn't answer"):
        await world.ask(StoreRealtime(0, "m", 1))


async def test_a_question_for_a_running_total_is_passed_on(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A question for a running total needs no task, up to a limit; after a retriable failure it gets one, and
    counts once.
    """
    tasks: list[Any] = []
    answer = world.service.on_call

    async def on_call(connection: Any, call: Any) -> Any:
        tasks.append(call)
        return await answer(connection, call)

    monkeypatch.setattr(world.service, "on_call", on_call)
    latency = world.service.counters.latency_ns["realtime"]
    await world.ask(QueryRealtime(ACCOUNT, "m"))  # in a task, which reads the metric's units
    tasks.clear()
    for _ in range(2):
        assert (await world.ask(QueryRealtime(ACCOUNT, "m"))).rows[0].stats.count == 3
    assert (tasks, latency.count) == ([], 3)
    assert len(world.store.asked) == 3

    def refuse_once(call: Any) -> Any:
        world.store.answer = world.store.answer_as_usual
        raise UnavailableError("not now", code=ErrorCode.NOT_LEADER)

    world.store.answer = refuse_once
    assert (await world.ask(QueryRealtime(ACCOUNT, "m"))).rows[0].stats.count == 3
    assert (len(tasks), latency.count) == (1, 4)
    monkeypatch.setattr(query, "PASSED_ON_MAX", 0)
    assert (await world.ask(QueryRealtime(ACCOUNT, "m"))).rows[0].stats.count == 3
    assert (len(tasks), latency.count) == (2, 5)
    assert world.service.counters.under_way == 0
    assert world.service._passed_on == 0
    assert all(not out for out in world.service._asking._out.values())


async def test_an_answer_to_a_question_passed_on_that_makes_no_sense_is_an_error(world: World) -> None:
    """A malformed answer to such a question is an error, and counts as a failure."""
    world.store.answer = lambda call: AlertsResult([], 6, more=False)
    with pytest.raises(TallymarkError):
        await world.ask(QueryRealtime(ACCOUNT, "m"))
    assert sum(world.service.counters.failures["realtime"].values()) == 1
    assert world.service.counters.under_way == 0
