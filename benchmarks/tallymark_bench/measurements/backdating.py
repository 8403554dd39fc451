"""Measures a grant that is dated back, for an account with many events in its month."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from typing import Final, Literal, NamedTuple

import numpy as np

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Feature,
    MetricSchema,
    PeriodType,
    PropertySets,
)
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.server_readings import free_port
from tallymark_bench.harness.workloads import connected
from tallymark_protocol.periods.instants import SECOND_NS

_MONTH_START_NS: Final = 1_901_232_000 * SECOND_NS  # 1 April 2030
_NOW_NS: Final = _MONTH_START_NS + (29 * 24 + 12) * 3_600 * SECOND_NS
_RATES: Final = {"small": 1, "medium": 3, "large": 10}
_CHUNK: Final = 50_000
_GRANT: Final = 10**15
_REFUND_FRACTION: Final = 0.001  # of the events; no day is without one


class _Case(NamedTuple):
    """An account's events and its grants.

    Day cells can't price a day with a refund, or split a month into daily windows.
    """

    name: str
    has_rates: bool = True
    has_refunds: bool = False
    every: Literal["day"] | None = None


_CASES: Final = (
    _Case("one rate", has_rates=False),
    _Case("rates by dimension"),
    _Case("rates and negative values", has_refunds=True),
    _Case("rates and a daily allowance", every="day"),
)


async def backdating(options: Options) -> AsyncIterator[Figure]:
    """Measure the time from a backdated grant to the entitlement that has it.

    Raises RuntimeError if a figure is wrong.
    """
    for where, case in itertools.product(("log", "archive"), _CASES):
        settings = {"archive": "on" if where == "archive" else "off", "archive_interval_seconds": 0.5}
        running = measured_server.fresh(
            test_clock="2030-03-31", telemetry=f"127.0.0.1:{free_port()}", **settings
        )
        async with connected(running, timeout=600) as (server, client):
            starts = [_NOW_NS - 60 * SECOND_NS, _MONTH_START_NS + 3_600 * SECOND_NS]
            before = await _fill(client, options.account_events, starts, case)
            if where == "archive":
                await asyncio.to_thread(server.probe().wait_archived)
            times = [await _grant_s(client, server, case, *one) for one in zip(starts, before, strict=True)]
        for how_far, (seconds, cpu_s) in zip(("by a minute", "to the month's first day"), times, strict=True):
            yield Figure(
                name=f"a grant dated back {how_far}, {options.account_events:,} events in the {where}",
                figure=f"{seconds:.2f} s",
                wanted="<= 2 s",
                note=f"{case.name}; {cpu_s:.2f} s of the server's CPU",
            )


async def _fill(client: AsyncClient, count: int, instants: list[int], case: _Case) -> list[int]:
    """Store one account's month, each batch in any order.

    Return the cost of the events before each of some instants.
    """
    await client.metrics.create(
        MetricSchema(
            code="tokens",
            agg_type=AggType.SUM,
            period_type=PeriodType.CALENDAR,
            filters=[DimensionFilter(key="model")],
        )
    )
    draw = Draw("tokens", by="model", rates=_RATES, otherwise=1) if case.has_rates else Draw("tokens")
    await client.features.create(Feature("ai", [draw], default=Allowance(0, limit="soft")))
    await client.advance_clock(to=_NOW_NS)
    random, step_ns = np.random.default_rng(0), (_NOW_NS - _MONTH_START_NS) // count
    rates, before = np.array([*_RATES.values()] if case.has_rates else [1] * len(_RATES)), [0] * len(instants)
    for first in range(0, count, _CHUNK):
        times = _MONTH_START_NS + step_ns * random.permutation(np.arange(first, min(first + _CHUNK, count)))
        values, models = random.integers(1, 1_000, len(times)), random.integers(len(_RATES), size=len(times))
        if case.has_refunds:
            values[random.random(len(values)) < _REFUND_FRACTION] *= -1
        properties = PropertySets(models + 1, [{"model": one} for one in _RATES])
        await client.ingest_columns(
            "tokens", account_ids=1, timestamps_ns=times, values=values, properties=properties
        )
        costs = values.clip(0) * rates[models]
        before = [cost + int(costs[times < one].sum()) for cost, one in zip(before, instants, strict=True)]
    await client.entitlement(1, "ai")
    return before


async def _grant_s(
    client: AsyncClient, server: measured_server.Target, case: _Case, start_ns: int, overage: int
) -> tuple[float, float]:
    """Grant more than the month has used.

    Return the seconds until the entitlement has it, and the CPU seconds.
    """
    cpu_s, begun = server.processor_seconds(), time.perf_counter()
    await client.grant(1, "ai", _GRANT, starts_at=start_ns, every=case.every)
    await client.entitlement(1, "ai")
    seconds, cpu_s = time.perf_counter() - begun, server.processor_seconds() - cpu_s
    found = await client.entitlement(1, "ai", period="2030-04")
    if found.over != overage:
        raise RuntimeError(f"the overage is {found.over}, not {overage}")
    return seconds, cpu_s
