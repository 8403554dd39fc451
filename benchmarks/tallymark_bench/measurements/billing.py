"""Measures bills: reading one bill, exporting and closing all bills during other calls, and recounts."""

from __future__ import annotations

import datetime as dt
import statistics
import time
from collections.abc import AsyncIterator
from typing import Final

import numpy as np

from tallymark import AggType, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import (
    connected,
    during_takes,
    for_each,
    run_command,
    seconds_of,
    store_all,
)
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
_SAMPLES: Final = 200


async def bills(options: Options) -> AsyncIterator[Figure]:
    """Measure the bills of a tenth of the accounts, with five metrics, two features and 28 billing days.

    Every tenth account has also bought credits, and about half of those draw on them.
    """
    count, today = options.accounts // 10, from_ns(time.time_ns())
    first = (today.replace(day=1, hour=0, minute=0, second=0, microsecond=0) - dt.timedelta(days=1)).replace(
        day=1
    )
    month, used = f"{first:%Y-%m}", first + dt.timedelta(hours=1)  # all bills of the month have this instant
    async with connected(measured_server.fresh(), timeout=300) as (server, client):
        await _fill(client, count, used)
        yield await _one_bill(client, count, month, "an open")
        name = f"export {count:,} open bills, with their features"
        yield (await during_takes(client, name, "<= 20 s", _export(server.address, month)))[1]
        closing = run_command(server.address, "bills", "close", month)
        yield (await during_takes(client, f"close {count:,} bills", "<= 60 s", closing))[1]
        yield await _one_bill(client, count, month, "a closed")
        took_s = await seconds_of(_export(server.address, month))
        yield Figure(name=f"export {count:,} closed bills", figure=f"{took_s:.1f} s", wanted="<= 20 s")
        began = time.perf_counter()
        await store_all(client, [Event(one, "tokens", 7, used) for one in range(1, count + 1)])
        await client.bill(count, "current")
        async for _ in client.list_feature_usage("credits", "current"):
            pass
        name = f"a late event for each of {count:,} accounts, and their recounts"
        yield Figure(name=name, figure=f"{time.perf_counter() - began:.1f} s", wanted="<= 60 s")
        began = time.perf_counter()
        assert len(await client.adjustments.list("tokens")) == count, "each account has an adjustment"
        yield Figure(name="their adjustments", figure=f"{time.perf_counter() - began:.1f} s")


async def _fill(client: AsyncClient, count: int, used: dt.datetime) -> None:
    for code, aggregation in _METRICS.items():
        await client.metrics.create(
            MetricSchema(code=code, agg_type=aggregation, period_type=PeriodType.CALENDAR)
        )
    for feature, code in _FEATURES.items():
        await client.features.create(Feature(feature, [Draw(code)]))
    accounts, since = range(1, count + 1), used - dt.timedelta(days=70)
    await for_each(
        lambda one: client.accounts.set_billing(
            one, day=1 + one % 28, time_zone="UTC", since=f"{since:%Y-%m-%d}"
        ),
        accounts,
    )
    for feature in _FEATURES:
        await store_all(
            client,
            [
                grant_event(one, feature, 100, every="month", starts_at=since, limit="soft", id="plan")
                for one in accounts
            ],
        )
    await store_all(
        client,
        [
            grant_event(one, "credits", 1_000, starts_at=since, paid=True, id="top-up")
            for one in accounts[::10]
        ],
    )
    for code in _METRICS:
        await store_all(
            client, [Event(one, code, 1 if code == "calls" else one % 200, used) for one in accounts]
        )
    async for _ in client.list_feature_usage("credits", "current"):  # waits for the recounts
        pass


async def _export(address: str, month: str) -> None:
    features = [word for feature in _FEATURES for word in ("--feature", feature)]
    await run_command(address, "export", month)
    await run_command(address, "export", month, *features)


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
