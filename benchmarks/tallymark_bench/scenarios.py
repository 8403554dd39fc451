"""The benchmark scenarios, each of which runs against a fresh server or cluster."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial

import numpy as np
import numpy.typing as npt

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    DimensionFilter,
    Event,
    MetricSchema,
    Period,
    current_month,
)
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import Call, closed_loop
from tallymark_bench.harness.figures import BATCH, Figure, Options, rate
from tallymark_bench.harness.measured_cluster import ClusterTarget
from tallymark_bench.harness.workloads import connected
from tallymark_bench.measurements import (
    accounts_and_keys,
    amounts,
    anchors,
    backdating,
    billing,
    caps,
    customers,
    file_loads,
    plans,
    scaling,
    taking,
    url_calls,
    voiding,
    what_if,
)
from tallymark_bench.measurements.http_calls import HttpCalls, body_of
from tallymark_protocol.periods.boundaries import DAY_NS

Ints = npt.NDArray[np.uint64]

PROVIDERS = ("aws", "gcp", "azure")
REGIONS = ("eu", "us", "ap", "sa")
_CALLS = MetricSchema(code="api_calls")
_IDLE_S = 0.15  # of processor time in three seconds


async def _measure(
    server: measured_server.Target | ClusterTarget,
    call: Call,
    name: str,
    wanted: str,
    seconds: float,
    *,
    batch: int = 1,
    callers: int = 1,
) -> Figure:
    """Run a load, and return its row: events a second for batches, or else calls a second."""
    load = await closed_loop(call, callers=callers, seconds=seconds)
    return Figure(
        name=name,
        figure=rate(load.events_per_second, "events") if batch > 1 else rate(load.calls_per_second, "calls"),
        wanted=wanted,
        batch=str(batch),
        in_flight=str(callers),
        p50=f"{load.p50_ms:.2f} ms",
        p99=f"{load.p99_ms:.2f} ms",
        memory=f"{server.peak_memory_bytes() / 2**20:.0f} MiB",
    )


async def _fill(calls: Iterator[Awaitable[object]], *, callers: int) -> None:
    """Make all calls, several at once."""

    async def caller() -> None:
        for call in calls:
            await call

    await asyncio.gather(*(caller() for _ in range(callers)))


def _pool(accounts: int, count: int = 64, batch: int = BATCH) -> list[Ints]:
    rng = np.random.default_rng(1)
    return [rng.integers(0, accounts, batch, dtype=np.uint64) for _ in range(count)]


async def _send_columns(client: AsyncClient, pool: list[Ints], number: int) -> int:
    return (await client.ingest_columns("api_calls", account_ids=pool[number % 64])).n_stored


async def columns(options: Options) -> AsyncIterator[Figure]:
    """Measure columns of the usual event: value 1, no event time."""
    for callers, wanted in ((16, ">= 1.0 M"), (64, ">= 1.5 M")):
        async with connected(options.fresh(), _CALLS) as (server, client):
            call, name = partial(_send_columns, client, _pool(10_000)), "columns, 10,000 accounts"
            yield await _measure(server, call, name, wanted, options.seconds, batch=BATCH, callers=callers)


async def columns_wide(options: Options) -> AsyncIterator[Figure]:
    """Measure columns with many random accounts, two dimensions and a threshold."""
    schema = MetricSchema(
        code="compute",
        agg_type=AggType.SUM,
        filters=[
            DimensionFilter(key="provider", values=list(PROVIDERS)),
            DimensionFilter(key="region", values=list(REGIONS)),
        ],
        thresholds=[AlertThreshold(code="limit", value=100_000)],
    )
    async with connected(options.fresh(), schema) as (server, client):
        rng = np.random.default_rng(2)
        pool = _pool(options.accounts, 1024)
        values = [rng.integers(1, 100, BATCH, dtype=np.int64) for _ in range(64)]
        properties = [
            {
                "provider": [PROVIDERS[i] for i in rng.integers(0, 3, BATCH)],
                "region": [REGIONS[i] for i in rng.integers(0, 4, BATCH)],
            }
            for _ in range(64)
        ]

        async def call(number: int) -> int:
            receipt = await client.ingest_columns(
                "compute",
                account_ids=pool[number % 1024],
                values=values[number % 64],
                properties=properties[number % 64],
            )
            return receipt.n_stored

        name = f"columns, {options.accounts:,} accounts, two dimensions, a threshold"
        yield await _measure(server, call, name, ">= 500 K", options.seconds, batch=BATCH, callers=64)


async def event_lists(options: Options) -> AsyncIterator[Figure]:
    """Measure lists of `Event`, built and encoded in the measured time."""
    schema = MetricSchema(code="api_calls", agg_type=AggType.SUM)
    async with connected(options.fresh(), schema) as (server, client):
        accounts = [array.tolist() for array in _pool(10_000)]

        async def call(number: int) -> int:
            events = [
                Event(account_id=account, metric_code="api_calls", value=7)
                for account in accounts[number % 64]
            ]
            return (await client.ingest(events)).n_stored

        name = "lists of Event"
        yield await _measure(server, call, name, ">= 500 K", options.seconds, batch=BATCH, callers=16)


async def event_ids(options: Options) -> AsyncIterator[Figure]:
    """Measure lists of `Event` with an id each, while many ids are remembered."""
    async with connected(options.fresh(), MetricSchema(code="jobs")) as (server, client):
        accounts = [array.tolist() for array in _pool(10_000)]
        preload = (
            client.ingest_columns(
                "jobs", account_ids=list(range(10_000)), ids=list(range(first, first + 10_000))
            )
            for first in range(0, options.ids, 10_000)
        )
        await _fill(preload, callers=8)

        async def call(number: int) -> int:
            events = [
                Event(account_id=account, metric_code="jobs", id=f"{number}-{i}")
                for i, account in enumerate(accounts[number % 64])
            ]
            return (await client.ingest(events)).n_stored

        name = f"lists of Event with ids, {options.ids / 1e6:g} M remembered"
        yield await _measure(server, call, name, ">= 250 K", options.seconds, batch=BATCH, callers=16)


async def single_events(options: Options) -> AsyncIterator[Figure]:
    """Measure calls with one event."""
    for callers, wanted in ((1, "p50 <= 0.6 ms, p99 <= 2 ms"), (64, ">= 15 K calls")):
        async with connected(options.fresh(), _CALLS) as (server, client):

            async def call(number: int, client: AsyncClient = client) -> int:
                event = Event(account_id=number % 10_000, metric_code="api_calls")
                return (await client.ingest([event])).n_stored

            yield await _measure(server, call, "one event a call", wanted, options.seconds, callers=callers)


async def http_calls(options: Options) -> AsyncIterator[Figure]:
    """Measure the HTTP API: single events, and batches."""
    for name, size, callers, wanted in (
        ("HTTP, one event a call", 1, 64, ">= a third of the SDK's"),
        ("HTTP, arrays", BATCH, 16, ">= 150 K"),
    ):
        bodies = [body_of(array.tolist(), "api_calls") for array in _pool(10_000, batch=size)]
        async with connected(measured_server.fresh(), _CALLS) as (server, _):
            with contextlib.closing(HttpCalls(server.api)) as api:

                async def call(number: int, api: HttpCalls = api, bodies: list[bytes] = bodies) -> int:
                    return await api.store(bodies[number % 64])

                yield await _measure(server, call, name, wanted, options.seconds, batch=size, callers=callers)


async def queries(options: Options) -> AsyncIterator[Figure]:
    """Measure totals: the running one, and a filtered month of an account with many events."""
    async with connected(options.fresh()) as (server, client):
        dimension = DimensionFilter(key="provider", values=list(PROVIDERS))
        await client.metrics.create(MetricSchema(code="compute", agg_type=AggType.SUM, filters=[dimension]))
        now = time.time_ns()
        month = dt.datetime.fromtimestamp(now / 1e9, dt.UTC).replace(
            day=1, hour=0, minute=0, second=0, microsecond=0
        )
        since = int(month.timestamp()) * 10**9
        rng = np.random.default_rng(3)

        async def load(first: int) -> None:
            size = min(20_000, options.account_events - first)
            await client.ingest_columns(
                "compute",
                account_ids=np.full(size, 42, dtype=np.uint64),
                timestamps_ns=rng.integers(since, now, size, dtype=np.int64),
                properties={"provider": PROVIDERS[first // 20_000 % 3]},
            )

        await _fill(map(load, range(0, options.account_events, 20_000)), callers=8)
        size = f"{options.account_events / 1e6:g} M events"
        seconds = max(options.seconds / 3, 2.0)

        async def realtime(_: int) -> int:
            await client.query_realtime(42, "compute")
            return 0

        async def filtered(_: int) -> int:
            await client.query(42, "compute", current_month(), filters={"provider": "aws"})
            return 0

        yield await _measure(server, realtime, "realtime total", "p50 <= 0.3 ms", seconds)
        name = f"this month, filtered, an account with {size}"
        yield await _measure(server, filtered, name, "<= 5 ms", seconds)


async def raw_reads(options: Options) -> AsyncIterator[Figure]:
    """Measure raw events and unaligned ranges among many other events: in the log, and in the archive.

    Each has a server of its own. By default, the figures would depend on the archiver's progress.
    """
    for where in ("log", "archive"):
        settings = {"archive": "on" if where == "archive" else "off", "archive_interval_seconds": 30}
        async with connected(measured_server.fresh_archiving(**settings), _CALLS, timeout=300) as (
            server,
            client,
        ):
            calls, count = await _raw_calls(client, options)
            if where == "archive":
                await asyncio.to_thread(server.probe().wait_archived)
            await _wait_idle(server)
            for name, (call, wanted) in calls.items():
                began_s = server.processor_seconds()
                load = await closed_loop(call, callers=1, seconds=options.seconds / 3, warm_seconds=0)
                each_ms = (server.processor_seconds() - began_s) / load.calls * 1_000
                yield Figure(
                    name=f"{name}, {count / 1e6:g} M events in the {where}",
                    figure=f"{each_ms:.1f} ms of processor time",
                    wanted=wanted,
                    p50=f"{load.p50_ms:.2f} ms",
                    p99=f"{load.p99_ms:.2f} ms",
                )


async def _wait_idle(server: measured_server.Target) -> None:
    """Wait until the server has finished its background work, such as merging the archive's files."""
    while True:
        used_s = server.processor_seconds()
        await asyncio.sleep(3)
        if server.processor_seconds() - used_s < _IDLE_S:
            return


async def _raw_calls(client: AsyncClient, options: Options) -> tuple[dict[str, tuple[Call, str]], int]:
    """Store ten days of events. Return the reads with their targets, and the number of events."""
    now = time.time_ns()
    since = now // DAY_NS * DAY_NS - 10 * DAY_NS
    pool = _pool(100_000, 64, 50_000)
    rounds = max(options.events // 50_000, 1)

    async def load(turn: int) -> None:
        # Event times rise with the load, with some disorder, as in practice.
        at = since + (now - since) * turn // rounds
        times = at + np.arange(50_000, dtype=np.int64) * 1_000
        await client.ingest_columns("api_calls", account_ids=pool[turn % 64], timestamps_ns=times)

    await _fill(map(load, range(rounds)), callers=8)
    accounts = itertools.count(1)

    async def first_page(size: int, _: int) -> int:
        await client.page_of_events(next(accounts) % 100_000, since, now, limit=size)
        return 1

    hour = since + 5 * DAY_NS + 7 * 3_600 * 10**9 + 1_234_567_890

    async def ragged(_: int) -> int:
        await client.query(next(accounts) % 100_000, "api_calls", Period(hour, hour + 3_600 * 10**9))
        return 0

    # An account has about 1,000 of 100 million events, so the larger page needs nearly the whole range.
    return {
        "list_events, first page of 100": (partial(first_page, 100), "<= 100 ms"),
        "list_events, first page of 1,000": (partial(first_page, 1_000), ""),
        "an unaligned hour": (ragged, "<= 100 ms"),
    }, rounds * 50_000


async def restart(options: Options) -> AsyncIterator[Figure]:
    """Measure a start with many events in the log behind the checkpoint, and one with none."""
    running = measured_server.fresh(checkpoint_interval_seconds=1e9, checkpoint_events=10**12)
    async with connected(running, _CALLS) as (server, client):
        empty, send = server.start_s, partial(_send_columns, client, _pool(10_000))
        await _fill(map(send, range(options.replay_events // BATCH)), callers=64)
        await client.close()
        server.stop(kill=True)
        server.start()
        full, memory = server.start_s, f"{server.peak_memory_bytes() / 2**20:.0f} MiB"
    yield Figure(name="warm start, empty", figure=f"{empty:.2f} s", wanted="<= 2 s")
    size = f"{options.replay_events / 1e6:g} M"
    yield Figure(
        name=f"restart, {size} events beyond the checkpoint",
        figure=f"{full:.2f} s",
        wanted="<= 5 s",
        memory=memory,
    )


async def realtime(options: Options) -> AsyncIterator[Figure]:
    """Measure the running total of one account."""
    schema = MetricSchema(code="compute", agg_type=AggType.SUM)
    async with connected(options.fresh(), schema) as (server, client):
        for accounts in _pool(10_000):
            await client.ingest_columns("compute", account_ids=accounts)

        async def call(number: int) -> int:
            await client.query_realtime(number % 10_000, "compute")
            return 0

        yield await _measure(server, call, "realtime total", "", max(options.seconds / 3, 2.0))


SCENARIOS: dict[str, Callable[[Options], AsyncIterator[Figure]]] = {
    "columns": columns,
    "columns-wide": columns_wide,
    "lists": event_lists,
    "ids": event_ids,
    "files": file_loads.files,
    "single": single_events,
    "http": http_calls,
    "keys": accounts_and_keys.keys,
    "names": accounts_and_keys.names,
    "takes": taking.takes,
    "url": url_calls.url_calls,
    "grants": taking.grants,
    "caps": caps.caps,
    "plans": plans.plans,
    "seats": plans.seats,
    "what-if": what_if.what_if,
    "customers": customers.customers,
    "voids": voiding.voids,
    "backdating": backdating.backdating,
    "corrections": voiding.corrections,
    "bills": billing.bills,
    "anchors": anchors.anchors,
    "amounts": amounts.amounts,
    "scaling": scaling.scaling,
    "queries": queries,
    "raw": raw_reads,
    "restart": restart,
}

# Measured of a cluster and of `tallymark dev`, with the wanted figures of the cluster, row by row.
COMPARED: dict[str, tuple[Callable[[Options], AsyncIterator[Figure]], tuple[str, ...]]] = {
    "columns": (columns, (">= 1.0 M", ">= 1.5 M")),
    "lists": (event_lists, (">= 400 K",)),
    "single": (single_events, ("p50 <= 1.2 ms", ">= 10 K calls")),
    "realtime": (realtime, ("p50 <= 0.35 ms",)),
}
