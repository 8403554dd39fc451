"""Measures listing a feature's customers during takes, a pass for pace alerts, and reading an estimate."""

from __future__ import annotations

import asyncio
import datetime as dt
import statistics
import time
from collections.abc import AsyncIterator
from typing import Any, Final

import numpy as np

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.server_readings import processor_seconds
from tallymark_bench.measurements.billing import duration_figure, store_all, taking_meanwhile

_START: Final = dt.datetime(2030, 3, 1, tzinfo=dt.UTC)
_DAYS: Final = 10
_AT_ONCE: Final = 200
_SAMPLES: Final = 3_000
_LISTS: Final[dict[str, dict[str, Any]]] = {
    "by share used": {},
    "by run-out date": {"order": "runs_out"},
    "by amount": {"order": "-amount"},
    "by plan": {"order": "plan"},
    "by overage": {"order": "-overage"},
    "of a plan, from 80%": {"plan": "pro", "min_share": 0.8},
    "by part of the name": {"search": "123"},
}


async def customers(options: Options) -> AsyncIterator[Figure]:
    """Measure a tenth of the accounts, with ten days of usage.

    Half of them subscribe, and a fifth have no usage.
    """
    count = options.accounts // 10
    with measured_server.fresh(test_clock=_START.date().isoformat()) as server:
        async with AsyncClient([server.address], timeout=300) as client:
            active = await _fill(client, count)
            yield await _entitlements(client, active, server.process.pid)
            for name, choice in _LISTS.items():
                async with taking_meanwhile(client) as times:
                    cpu_s, began = sum(processor_seconds(server.process.pid)), time.perf_counter()
                    page = await client.customers("tokens", limit=50, **choice)
                    took_s = time.perf_counter() - began
                    cpu_s = sum(processor_seconds(server.process.pid)) - cpu_s
                assert page.rows, "some accounts meet each filter"
                figure = duration_figure(f"list {count:,} customers {name}", took_s, "<= 2 s", times)
                figure.note = f"{cpu_s:.1f} s of the server's CPU; {figure.note}"
                yield figure
            await client.features.update(Feature("tokens", [Draw("tokens")], alert_on_pace=True))
            for which in ("that raise the alerts", "that find nothing new"):
                async with taking_meanwhile(client) as times:
                    began = time.perf_counter()
                    await client.advance_clock(seconds=1)
                    took_s = time.perf_counter() - began
                yield duration_figure(
                    f"a test clock's passes over {count:,} paces {which}", took_s, "", times
                )


async def _fill(client: AsyncClient, count: int) -> list[str]:
    """Create the accounts, and return those with usage."""
    for code in ("tokens", "bytes"):
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature("tokens", [Draw("tokens")]))
    await client.plans.create(Plan("free", {"tokens": Allowance(2_000)}, default=True))
    await client.plans.create(Plan("pro", {"tokens": Allowance(5_000, limit="soft")}))
    await client.grant(1, "tokens", None)  # for `taking_meanwhile`
    names = [f"customer-{number}" for number in range(count)]
    for first in range(0, count // 2, _AT_ONCE):
        some = names[first : min(first + _AT_ONCE, count // 2)]
        await asyncio.gather(*(client.subscribe(one, "pro") for one in some))
    active = names[count // 5 :]
    paces = (np.random.default_rng(0).lognormal(3.5, 1.3, len(active)).astype(int) + 1).tolist()
    await client.advance_clock(days=_DAYS)
    for day in range(_DAYS):
        noon = _START + dt.timedelta(days=day, hours=12)
        await store_all(
            client, [Event(one, "tokens", pace, noon) for one, pace in zip(active, paces, strict=True)]
        )
    return active


async def _entitlements(client: AsyncClient, active: list[str], pid: int) -> Figure:
    accounts = (active[:100] * _SAMPLES)[:_SAMPLES]
    times, cpu_s = [], sum(processor_seconds(pid))
    for account in accounts:
        began = time.perf_counter()
        await client.entitlement(account, "tokens")
        times.append((time.perf_counter() - began) * 1e3)
    cpu_us = (sum(processor_seconds(pid)) - cpu_s) / _SAMPLES * 1e6
    return Figure(
        name="entitlement with an estimate",
        figure=f"{statistics.median(times):.2f} ms",
        note=f"median of {_SAMPLES:,}; {cpu_us:.0f} µs of the server's CPU",
    )
