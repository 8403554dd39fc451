"""Measures bills: reading one bill, exporting and closing all bills during other calls, and recounts."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import statistics
import time
from collections.abc import AsyncIterator
from typing import Final

import numpy as np

from tallymark import AggType, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import BATCH, Figure, Options
from tallymark_bench.measurements.voiding import command_s
from tallymark_protocol.definitions.features import grant_event
from tallymark_protocol.periods.instants import from_ns

_METRICS: Final = {
    "calls": AggType.COUNT,
    "tokens": AggType.SUM,
    "bytes": AggType.SUM,
    "peak": AggType.MAX,
    "seats": AggType.LATEST,
}
_FEATURES: Final = {"api": "calls", "credits": "tokens"}
_AT_ONCE: Final = 200
_SAMPLES: Final = 200


async def bills(options: Options) -> AsyncIterator[Figure]:
    """Measure the bills of a tenth of the accounts, with five metrics, two features and 28 billing days."""
    count, today = options.accounts // 10, from_ns(time.time_ns())
    first = (today.replace(day=1, hour=0, minute=0, second=0, microsecond=0) - dt.timedelta(days=1)).replace(
        day=1
    )
    month, used = f"{first:%Y-%m}", first + dt.timedelta(hours=1)  # all bills of the month have this instant
    with measured_server.fresh() as server:
        async with AsyncClient([server.address], timeout=300) as client:
            await _fill(client, count, used)
            yield await _one_bill(client, count, month, "an open")
            async with taking_meanwhile(client) as times:
                took_s = await _export_s(server.address, month)
            yield duration_figure(
                f"export {count:,} open bills, with their features", took_s, "<= 20 s", times
            )
            async with taking_meanwhile(client) as times:
                took_s = await command_s(server.address, "bills", "close", month)
            yield duration_figure(f"close {count:,} bills", took_s, "<= 60 s", times)
            yield await _one_bill(client, count, month, "a closed")
            yield duration_figure(
                f"export {count:,} closed bills", await _export_s(server.address, month), "<= 20 s", []
            )
            began = time.perf_counter()
            await store_all(client, [Event(one, "tokens", 7, used) for one in range(1, count + 1)])
            await client.bill(count, "current")
            async for _ in client.list_feature_usage("credits", "current"):
                pass
            yield duration_figure(
                f"a late event for each of {count:,} accounts, and their recounts",
                time.perf_counter() - began,
                "<= 60 s",
                [],
            )
            began = time.perf_counter()
            adjustments = len(await client.adjustments.list("tokens"))
            assert adjustments == count, "each account has an adjustment"
            yield duration_figure("their adjustments", time.perf_counter() - began, "", [])


async def _fill(client: AsyncClient, count: int, used: dt.datetime) -> None:
    for code, aggregation in _METRICS.items():
        await client.metrics.create(
            MetricSchema(code=code, agg_type=aggregation, period_type=PeriodType.CALENDAR)
        )
    for feature, code in _FEATURES.items():
        await client.features.create(Feature(feature, [Draw(code)]))
    accounts, since = range(1, count + 1), used - dt.timedelta(days=70)
    for index in range(0, count, _AT_ONCE):
        await asyncio.gather(
            *(
                client.accounts.set_billing(one, day=1 + one % 28, time_zone="UTC", since=f"{since:%Y-%m-%d}")
                for one in accounts[index : index + _AT_ONCE]
            )
        )
    for feature in _FEATURES:
        await store_all(
            client,
            [
                grant_event(one, feature, 100, every="month", starts_at=since, limit="soft", id="plan")
                for one in accounts
            ],
        )
    for code in _METRICS:
        await store_all(
            client, [Event(one, code, 1 if code == "calls" else one % 200, used) for one in accounts]
        )
    async for _ in client.list_feature_usage("credits", "current"):  # waits for the recounts
        pass


async def store_all(client: AsyncClient, events: list[Event]) -> None:
    """Store events, in batches."""
    for first in range(0, len(events), BATCH):
        assert (await client.ingest(events[first : first + BATCH])).ok, "all events are stored"


async def _export_s(address: str, month: str) -> float:
    features = [word for feature in _FEATURES for word in ("--feature", feature)]
    return await command_s(address, "export", month) + await command_s(address, "export", month, *features)


async def _one_bill(client: AsyncClient, count: int, month: str, which: str) -> Figure:
    times = []
    for account in np.random.default_rng(1).integers(1, count + 1, _SAMPLES).tolist():
        began = time.perf_counter()
        assert len((await client.bill(account, month)).usage) == len(_METRICS), "the bill has all lines"
        times.append((time.perf_counter() - began) * 1e3)
    return Figure(
        name=f"{which} bill",
        figure=f"{statistics.median(times):.1f} ms",
        wanted="<= 5 ms",
        note=f"median of {_SAMPLES}",
    )


@contextlib.asynccontextmanager
async def taking_meanwhile(client: AsyncClient) -> AsyncIterator[list[float]]:
    """Have an event and a take made every 10 ms during a block. Yield the list of their milliseconds.

    The take is of the metric `tokens`, and the event of `bytes`.
    """
    times: list[float] = []

    async def take() -> None:
        while True:
            began = time.perf_counter()
            await asyncio.gather(client.take(1, "tokens", 1), client.ingest(Event(2, "bytes", 1)))
            times.append((time.perf_counter() - began) * 1e3)
            await asyncio.sleep(0.01)

    task = asyncio.create_task(take())
    try:
        yield times
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def duration_figure(name: str, took_s: float, wanted: str, times: list[float]) -> Figure:
    """Return the row of a duration, with the latencies of `taking_meanwhile`."""
    p50, p99 = (f"{np.percentile(times, rank):.1f} ms" if times else "" for rank in (50, 99))
    return Figure(
        name=name,
        figure=f"{took_s:.1f} s",
        wanted=wanted,
        p50=p50,
        p99=p99,
        note="latencies: takes and events meanwhile" * bool(times),
    )
