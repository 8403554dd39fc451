"""Histories that a real server has lived through, with its log's beginning dropped."""

from __future__ import annotations

import contextlib
import datetime as dt
import random
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    DimensionFilter,
    Event,
    MetricSchema,
    OperationType,
    PeriodType,
    UniqueType,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_runtime.disk import RealDisk

from .stopped_store import StoppedPartition

START = dt.datetime(2040, 1, 10, tzinfo=dt.UTC)
HOUR, DAY = dt.timedelta(hours=1), dt.timedelta(days=1)
ACCOUNTS = (1, 2, 3, 2**64 - 1)
EVERY_20 = AlertThreshold(code="every", value=20, recurring=True)


def metric(code: str, agg_type: AggType = AggType.SUM, **more) -> MetricSchema:
    return MetricSchema(code=code, agg_type=agg_type, **{"period_type": PeriodType.CALENDAR, **more})


METRICS = (
    metric(
        "sum",
        filters=[DimensionFilter(key="region", values=["eu"]), DimensionFilter(key="user")],
        thresholds=[AlertThreshold(code="once", value=50), EVERY_20],
    ),
    metric("count", AggType.COUNT, period_type=PeriodType.DAY, time_zone="Pacific/Auckland"),
    metric("latest", AggType.LATEST, period_type=PeriodType.FIXED_30_DAYS, thresholds=[EVERY_20]),
    metric("max", AggType.MAX, period_type=PeriodType.LIFETIME, thresholds=[EVERY_20]),
    metric("users", AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING, billing_cycle_day=15),
    metric("numbers", AggType.COUNT_UNIQUE, thresholds=[AlertThreshold(code="two", value=2)]),
    metric("stored", AggType.TIME_SUM, time_unit="day", thresholds=[EVERY_20]),
)


class Server:
    """A server with one partition, on a test clock."""

    def __init__(self, node, clients: contextlib.AsyncExitStack) -> None:
        self.parts = node._store
        self._address = node.address
        self._clients = clients

    async def set_clock(self, now: dt.datetime) -> None:
        """Let the clock leap, and connect a client that knows the new time.

        `advance_clock` would stop on every day, and at every threshold that is due.
        """
        clock = self.parts.store.clock
        clock.offset_ns += max(int(now.timestamp()) * 10**9 - clock.now_ns(), 0)
        self.now = now
        self.client = await self._clients.enter_async_context(AsyncClient(self._address))

    async def ingest(self, *events: Event) -> None:
        assert (await self.client.ingest(list(events))).ok

    async def correct(self, code: str, name: str, start: dt.datetime, end: dt.datetime, **terms) -> None:
        await self.client.corrections.apply(
            await self.client.corrections.preview(code, (start, end), **terms), name
        )

    async def checkpoint(self) -> None:
        store = self.parts.store
        await store.wait_committed(store.partitions[0], store.partitions[0].log_end)
        await store.wait_applied(store.partitions[0])
        await self.parts.checkpointer.take()

    async def drop_log(self) -> None:
        """Archive the events so far, and drop their records from the log."""
        store = self.parts.store
        end = store.partitions[0].log_end
        while store.partitions[0].index.log_start < end:
            store.wal.leave_segment()
            await self.ingest(Event(99, "filler"))
            await self.parts.archiver.archive_all()
            await self.checkpoint()


@contextlib.asynccontextmanager
async def serving(folder: Path, *schemas: MetricSchema, clock: dt.datetime = START) -> AsyncIterator[Server]:
    """Run a server with these new metrics, and take a checkpoint at the end."""
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock=START.isoformat())
    async with dev.running(settings) as node, contextlib.AsyncExitStack() as clients:
        server = Server(node, clients)
        await server.set_clock(clock)
        for schema in (*schemas, metric("filler")) if schemas else ():
            await server.client.metrics.create(schema)
        yield server
        await server.checkpoint()


def stopped(folder: Path) -> StoppedPartition:
    return StoppedPartition(RealDisk(folder / "store"))


def random_event(rng: random.Random, now: dt.datetime, code: str = "") -> Event:
    """Return an event of one of `METRICS` that is on time, late, early or without a time."""
    code = code or rng.choice(METRICS).code
    value = rng.randint(-3, 30)
    operation = OperationType.NONE
    if code in ("users", "numbers"):
        value = rng.choice(("a", "", "ü", "b" * 40) if code == "users" else (0, 1, 2**63, 2**64 - 1))
        operation = rng.choice(list(OperationType))
    time = rng.choice((None, now - HOUR, now + HOUR / 2, now - rng.randint(0, 60) * DAY))
    properties = {
        key: rng.choice(("eu", "us", 'a"\n'))
        for key in ("app", "region", "trace", "user")
        if rng.random() < 0.5
    }
    number = rng.getrandbits(rng.choice((62, 64, 200)))
    event_id = rng.choice(
        (None, str(number), number, -number, rng.randbytes(9), uuid.UUID(int=number % 2**128))
    )
    return Event(rng.choice(ACCOUNTS), code, value, time, properties, operation, id=event_id)


async def live(folder: Path, seed: int, *, rounds: int, corrects: bool) -> None:
    """Fill a data folder with usage of all `METRICS`, and with changes of every kind in between."""
    rng = random.Random(seed)
    async with serving(folder, *METRICS) as server:
        for number in range(rounds):
            await server.parts.threshold_watch.check()
            for _ in range(3):
                await server.ingest(*(random_event(rng, server.now) for _ in range(40)))
            if corrects:  # see `test_a_corrected_month_that_began_under_stored_events_is_refused`
                await server.set_clock(server.now + HOUR)
            await _change(server, rng, number)
            if corrects:
                await _correct(server, rng, f"c{number}")
            if number in (0, rounds - 2):
                await server.drop_log()
            await server.set_clock(server.now + rng.randint(12, 25) * DAY)


async def _correct(server: Server, rng: random.Random, name: str) -> None:
    account, end = rng.choice((None, *ACCOUNTS)), server.now + HOUR
    for code in sorted({"sum", rng.choice(METRICS).code}):
        terms = {"factor": 2} if code in ("sum", "latest", "max") and rng.random() < 0.5 else {}
        await server.ingest(Event(account or 1, code, "a" if code == "users" else 3, server.now - HOUR))
        await server.correct(code, name, end - 9 * DAY, end, account=account, **terms)
        await server.ingest(*(random_event(rng, server.now, code) for _ in range(10)))
        if rng.random() < 0.4:
            await server.client.corrections.revert(code, name)


async def _change(server: Server, rng: random.Random, number: int) -> None:
    client, account = server.client, rng.choice(ACCOUNTS)
    await server.ingest(
        Event(account, "sum", 7, id=f"void-{number}"), Event(account, "sum", id=f"amend-{number}")
    )
    await client.void(account, "sum", id=f"void-{number}")
    await client.amend(account, "sum", id=f"amend-{number}", value=9)
    if number % 2 == 0:
        zone = rng.choice(("UTC", "Asia/Tokyo"))
        await client.accounts.set_billing(
            ACCOUNTS[number // 2 % 4], day=rng.choice((1, 17, 31)), time_zone=zone
        )
    if number == 1:
        more = {
            "filters": [DimensionFilter(key="region", values=["eu", "us"]), DimensionFilter(key="user")],
            "thresholds": [*METRICS[0].thresholds, AlertThreshold(code="added", value=10)],
        }
        await client.metrics.edit("sum", lambda schema: msgspec.structs.replace(schema, **more))
    if number == 2:
        retired = [msgspec.structs.replace(EVERY_20, retired=True)]
        await client.metrics.edit(
            "latest", lambda schema: msgspec.structs.replace(schema, thresholds=retired)
        )
        await client.metrics.delete("count")
        await client.metrics.create(METRICS[1])
    if number == 3:
        load = await client.loads.create("sum", "file")
        await server.ingest(Event(account, load.code, 300, id="row"))
        await client.loads.apply("sum", "file")
