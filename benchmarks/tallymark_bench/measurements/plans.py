"""Measures the takes of subscribers, and a migration of many subscribers during takes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.measurements.billing import duration_figure, store_all, taking_meanwhile
from tallymark_bench.measurements.taking import Call, time_ratio
from tallymark_protocol.definitions.features import grant_event

_FEATURES: Final = ("tokens", "bytes", "calls")  # each has a metric with the same code
_AMOUNT: Final = 10**12  # which nobody reaches
_TAKING_MAX: Final = 1_000  # accounts
_AT_ONCE: Final = 200


async def plans(options: Options) -> AsyncIterator[Figure]:
    """Measure a plan with three features, to which a tenth of the accounts subscribe.

    Each subscriber has used each feature.
    """
    count = options.accounts // 10
    subscribers = range(1, count + 1)
    granted = range(count + 1, count + 1 + min(count, _TAKING_MAX))
    with measured_server.fresh() as server:
        async with AsyncClient([server.address], timeout=300) as client:
            await _fill(client, subscribers, granted)
            for callers in (1, 64):
                yield await time_ratio(
                    "take of a subscriber: times the time with a recurring grant",
                    _taker(client, subscribers[: len(granted)]),
                    _taker(client, granted),
                    callers=callers,
                    seconds=options.seconds,
                    wanted="",
                )
            await client.plans.update(_plan(2 * _AMOUNT))
            async with taking_meanwhile(client) as times:
                began = time.perf_counter()
                migration = await client.plans.migrate("pro")
                took_s = time.perf_counter() - began
            assert migration.accounts == count, "all subscribers have moved"
            assert (await client.entitlement(count, "calls")).left == 2 * _AMOUNT - 1, "and keep their usage"
            yield duration_figure(f"migrate {count:,} subscribers with usage", took_s, "<= 30 s", times)


def _plan(amount: int) -> Plan:
    return Plan("pro", dict.fromkeys(_FEATURES, Allowance(amount)))


async def _fill(client: AsyncClient, subscribers: range, granted: range) -> None:
    for code in _FEATURES:
        await client.metrics.create(
            MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        await client.features.create(Feature(code, [Draw(code)]))
    await client.plans.create(_plan(_AMOUNT))
    for first in range(0, len(subscribers), _AT_ONCE):
        await asyncio.gather(*(client.subscribe(one, "pro") for one in subscribers[first : first + _AT_ONCE]))
    await store_all(
        client, [grant_event(one, "tokens", _AMOUNT, every="month", id="plan") for one in granted]
    )
    for code in _FEATURES:
        await store_all(client, [Event(one, code, 1) for one in subscribers])


def _taker(client: AsyncClient, accounts: range) -> Call:
    async def take(number: int) -> int:
        taken = await client.take(accounts[number % len(accounts)], "tokens")
        assert taken, "enough is left"
        return 1

    return take
