"""Compares the cost of time-weighted metrics with sums, for very many accounts with constant levels."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec
import numpy as np

from tallymark import AggType, AlertThreshold, AsyncClient, Event, MetricSchema, PeriodType, last_month
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import connected, seconds_of
from tallymark_protocol.periods.boundaries import DAY_NS

_CALL: Final = 50_000  # events
_CALLS: Final = 20_000  # for running totals, of each metric
_LEVELS: Final = 2_000
_MONTHS: Final = 24  # since the first change
_METRICS: Final = [
    MetricSchema(code="sum", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, decimals=3),
    MetricSchema(
        code="held", agg_type=AggType.TIME_SUM, time_unit="hour", period_type=PeriodType.CALENDAR, decimals=3
    ),
]


async def amounts(options: Options) -> AsyncIterator[Figure]:
    """Measure running totals and rankings.

    Each amount has one change in the last two years, and each sum one event this month.
    """
    rng, count = np.random.default_rng(0), options.accounts
    async with connected(measured_server.fresh(), *_METRICS, timeout=120) as (_, client):
        for first in range(0, count, _CALL):
            accounts = np.arange(first, min(first + _CALL, count))
            values = rng.integers(1, 10**6, len(accounts))
            times = time.time_ns() - rng.integers(32 * DAY_NS, _MONTHS * 30 * DAY_NS, len(accounts))
            await client.ingest_columns("held", account_ids=accounts, values=values, timestamps_ns=times)
            await client.ingest_columns("sum", account_ids=accounts, values=values)
        await client.query(None, "sum", last_month())  # everything is folded
        asked = rng.integers(count, size=(min(_CALLS, count), 2)).tolist()
        pairs = [
            [
                await seconds_of(client.query_realtime(account, code))
                for account, code in zip(both, ("sum", "held"), strict=True)
            ]
            for both in asked
        ]
        of_sum, of_amount = (statistics.median(one) for one in zip(*pairs, strict=True))
        yield Figure(
            name=f"running total of an amount, {count:,} accounts",
            figure=f"{of_amount / of_sum:.2f} times a SUM's",
            wanted="<= 1.2 times",
            note=f"{of_amount * 1e3:.3f} and {of_sum * 1e3:.3f} ms, medians of alternating calls",
        )
        yield await _levels(client, [account for account, _ in asked[:_LEVELS]])
        ranking = await seconds_of(client.top_accounts("held", last_month()))
        yield Figure(name=f"ranking of amounts, {count:,} accounts", figure=f"{ranking:.2f} s")
        yield Figure(
            name=f"from a change to its alert, {count:,} accounts",
            figure=f"{await _alert_s(client):.1f} s",
        )


async def _levels(client: AsyncClient, accounts: list[int]) -> Figure:
    pairs = [
        (
            await seconds_of(client.ingest(Event(account, "held", 1))),
            await seconds_of(client.set_level(account, "held", number)),
        )
        for number, account in enumerate(accounts)
    ]
    of_event, of_level = (statistics.median(one) for one in zip(*pairs, strict=True))
    return Figure(
        name="setting a level",
        figure=f"{of_level / of_event:.2f} times an event",
        wanted="<= 1.5 times",
        note=f"{of_level * 1e3:.3f} and {of_event * 1e3:.3f} ms, medians of alternating calls",
    )


async def _alert_s(client: AsyncClient) -> float:
    """Return the time until the second of two alerts, which waits for the pause between two checks."""
    thresholds = [AlertThreshold(code="huge", value=2**50)]
    await client.metrics.update(msgspec.structs.replace(_METRICS[1], thresholds=thresholds))
    for account in (0, 1):
        begun = time.perf_counter()
        await client.ingest(Event(account, "held", 2**62))
        while not await client.list_alerts(account):  # noqa: ASYNC110 - the delay is seconds
            await asyncio.sleep(0.05)
    return time.perf_counter() - begun
