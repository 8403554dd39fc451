"""Measures a replay of a plan's subscribers under another plan, during takes."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator
from typing import Final

import numpy as np

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark.testing import Server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import during_takes, store_all
from tallymark_protocol.definitions.features import grant_event

_START: Final = dt.datetime(2027, 1, 1, tzinfo=dt.UTC)
_BILLING_DAYS: Final = 28  # over which the subscriptions begin
_DAYS: Final = 135
_AMOUNT: Final = 3_000


async def what_if(options: Options) -> AsyncIterator[Figure]:
    """Measure halving a plan, to which a hundredth of the accounts subscribe.

    Each of them has used it daily for over three months.
    """
    count = options.accounts // 100
    with Server(False, start=_START, partition_count=4) as server:
        async with AsyncClient([server.address], timeout=300) as client:
            await fill(client, count)
            yield await _replay(client, count, "")
            await store_all(
                client, [grant_event(one, "tokens", 100, id="payment") for one in range(1, count + 1)]
            )
            yield await _replay(client, count, " with credits")


async def _replay(client: AsyncClient, count: int, which: str) -> Figure:
    replay = client.plans.what_if(Plan("pro", {"tokens": Allowance(_AMOUNT // 2)}))
    found, figure = await during_takes(
        client, f"what if: three months of {count:,} subscribers{which}", "<= 10 s", replay
    )
    (summary,) = found.features
    assert summary.accounts == count, "all subscribers are replayed"
    assert 0 < summary.actual.accounts_over < summary.what_if.accounts_over, "some have overage"
    figure.name += f", {summary.worse / count:.0%} worse off"
    return figure


async def fill(client: AsyncClient, count: int) -> None:
    """Subscribe accounts on different days, and send an event a day for each while the test clock moves."""
    for code in ("tokens", "bytes"):
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature("tokens", [Draw("tokens")]))
    await client.plans.create(Plan("pro", {"tokens": Allowance(_AMOUNT, limit="soft")}))
    rng = np.random.default_rng(1)
    paces, subscribed = rng.integers(5, 120, count), 0
    for day in range(_DAYS):
        await client.advance_clock(to=_START + dt.timedelta(days=day, hours=12))
        new = range(subscribed + 1, min(count, count * (day + 1) // _BILLING_DAYS) + 1)
        await asyncio.gather(*(client.subscribe(one, "pro") for one in new))
        subscribed += len(new)
        values = rng.poisson(paces[:subscribed]).tolist()
        await store_all(client, [Event(one, "tokens", value) for one, value in enumerate(values, 1)])
