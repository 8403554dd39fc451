"""Metrics after the fact, on a running server whose events go on coming in between any two questions."""

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    EventSource,
    InvalidRequestError,
    MetricSchema,
    Period,
    PeriodType,
    UnavailableError,
)
from tallymark_ingest.operations import backfill as backfilling
from tallymark_protocol.messages import EventsPage, LoadApply, LoadCreate, LoadsResult

ALL_TIME = Period(0, 2**63 - 1)
PAGE = 10


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(backfilling, "_PAGE", PAGE)


@pytest.fixture
def steps(monkeypatch):
    """Return a function that takes a coroutine function, which runs after each page of events that an
    operation reads.
    """
    hooks, query = SimpleNamespace(between=None), AsyncClient._query

    async def query_and_wait(self, message, kind, timeout):
        found = await query(self, message, kind, timeout)
        if kind is EventsPage and self._delegation is not None and hooks.between is not None:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(hooks.between(), hooks.loop))
        return found

    def after_each_page(function):
        hooks.between, hooks.loop = function, asyncio.get_running_loop()

    monkeypatch.setattr(AsyncClient, "_query", query_and_wait)
    return after_each_page


async def _metrics(client, code, agg_type=AggType.SUM):
    """Create the metric `code`, with some events, and the schema of another one that counts them."""
    first = MetricSchema(code=code, agg_type=agg_type, period_type=PeriodType.LIFETIME)
    await client.metrics.create(first)
    await client.ingest([Event("acme", code, value) for value in range(1, 4 * PAGE)])
    return msgspec.structs.replace(
        first,
        code=f"{code}.second",
        filters=[DimensionFilter(key="plan")],
        source=EventSource(metric=code),
    )


async def _totals(client, code):
    return [(await client.query("acme", one, ALL_TIME)).value for one in (code, f"{code}.second")]


@pytest.mark.parametrize("number", range(4, 8))
def test_events_that_come_meanwhile_count_once(server, steps, number):
    """They count by themselves, however many pages they fill."""

    async def run():
        async with AsyncClient(server) as client:
            code = f"busy.{number}"
            second = await _metrics(client, code, AggType.SUM if number % 2 else AggType.COUNT)
            rng, answers = random.Random(number), 0

            async def send():
                nonlocal answers
                answers += 1
                if answers < 60:
                    await client.ingest([Event("acme", code, 1_000) for _ in range(rng.randrange(PAGE))])

            await client.metrics.create(second)
            await send()
            steps(send)
            found = await client.backfill(second.code)
            steps(None)
            assert found.events == 4 * PAGE - 1
            one, other = await _totals(client, code)
            assert (one.count, one.sum) == (other.count, other.sum)

    asyncio.run(run())


def _with_source(schema, metric):
    return msgspec.structs.replace(schema, source=EventSource(metric=metric))


def test_a_source_that_was_changed_back_has_gaps(server):
    """Events that came while the metric had another source are counted with the earlier ones."""

    async def run():
        async with AsyncClient(server) as client:
            second = await _metrics(client, "gap")
            other = msgspec.structs.replace(second, code="gap.other", source=None)
            await client.metrics.create(other)
            await client.metrics.create(second)
            for metric in ("gap.other", "gap"):
                await client.ingest([Event("acme", "gap", 100), Event("acme", "gap.other", 10_000)])
                await client.metrics.update(_with_source(second, metric))
            await client.ingest([Event("acme", "gap", 100)])
            assert (await client.backfill(second.code)).events == 4 * PAGE
            one, both = await _totals(client, "gap")
            # One event of the other metric counted by itself.
            assert (both.count, both.sum) == (one.count + 1, one.sum + 10_000)

    asyncio.run(run())


def test_a_source_that_is_changed_meanwhile_is_noticed(server, steps):
    """Also where it is changed back: events may have come in between. The copying begins again."""

    async def run():
        async with AsyncClient(server) as client:
            second = await _metrics(client, "changed")
            other = msgspec.structs.replace(second, code="changed.other", source=None)
            await client.metrics.create(other)
            await client.metrics.create(second)

            async def change():
                steps(None)
                await client.metrics.update(_with_source(second, "changed.other"))
                await client.ingest(Event("acme", "changed", 100))
                await client.metrics.update(second)

            steps(change)
            assert (await client.backfill(second.code)).events == 4 * PAGE
            one, both = await _totals(client, "changed")
            assert (one.count, one.sum) == (both.count, both.sum)

    asyncio.run(run())


def test_the_copies_of_an_early_sdk_never_count(server):
    """That SDK also copies events that count by themselves.

    Its last call has the server make the backfill.
    """

    async def run():
        async with AsyncClient(server) as client:
            second, name = await _metrics(client, "released"), "backfill from released"
            await client.metrics.create(second)
            (load,) = (await client._call(LoadCreate(second.code, name, True), LoadsResult, None)).loads
            assert (await client.ingest(Event("acme", load.staged_code, 1_000))).ok
            with pytest.raises(InvalidRequestError, match="can't be applied yet"):
                await client.loads.apply(second.code, name, load.staged_code)
            for _ in range(2):
                await client._call(LoadApply(second.code, name), LoadsResult, None)
                await _check_equal(client, "released")

    asyncio.run(run())


async def _check_equal(client, code):
    one, other = await _totals(client, code)
    assert (one.count, one.sum) == (other.count, other.sum) != (0, 0)


def test_a_call_that_was_given_up_is_finished_by_the_server(server, steps, patient_requests):
    """Its half can't be applied meanwhile. A second call waits for its turn, and counts no event twice."""

    async def run():
        async with AsyncClient(server) as client:
            second = await _metrics(client, "half")
            await client.metrics.create(second)
            begun, goes_on = asyncio.Event(), asyncio.Event()

            async def pause():
                begun.set()
                await goes_on.wait()

            steps(pause)
            first = asyncio.create_task(client.backfill(second.code))
            await begun.wait()
            first.cancel()
            with pytest.raises(InvalidRequestError, match="can't be applied yet"):
                await client.loads.apply(second.code, "backfill from half")
            assert (await _totals(client, "half"))[1].count == 0
            with pytest.raises(UnavailableError, match="is changing these totals"):
                await anext(client.list_billed(second.code, "month", timeout=0.1))
            again = asyncio.create_task(client.backfill(second.code))
            running = []
            while len(running) < 2:
                running = [one async for one in client.operations.list(running=True)]
            assert running[0].waits_for == f"the operation {running[1].name} comes first"
            steps(None)
            goes_on.set()
            assert (await again).events == 4 * PAGE - 1
            await _check_equal(client, "half")

    asyncio.run(run())
