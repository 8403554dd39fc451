"""Measures listing a feature's customers during takes, a pass for pace alerts, and reading an estimate."""

from __future__ import annotations

import datetime as dt
import statistics
from collections.abc import AsyncIterator
from typing import Any, Final

import numpy as np

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import connected, during_takes, for_each, seconds_of, store_all

_START: Final = dt.datetime(2030, 3, 1, tzinfo=dt.UTC)
_DAYS: Final = 10
_SAMPLES: Final = 3_000
_LISTS: Final[dict[str, dict[str, Any]]] = {
    "by fraction used": {},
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
    running = measured_server.fresh(test_clock=_START.date().isoformat())
    async with connected(running, timeout=300) as (server, client):
        active = await _fill(client, count)
        yield await _entitlements(client, active, server)
        for name, choice in _LISTS.items():
            listing, cpu_s = client.customers("tokens", limit=50, **choice), server.processor_seconds()
            page, figure = await during_takes(client, f"list {count:,} customers {name}", "<= 2 s", listing)
            cpu_s = server.processor_seconds() - cpu_s
            assert page.rows, "some accounts meet each filter"
            figure.note = f"{cpu_s:.1f} s of the server's CPU; {figure.note}"
            yield figure
        await client.features.update(Feature("tokens", [Draw("tokens")], alert_on_pace=True))
        for which in ("that raise the alerts", "that find nothing new"):
            name = f"a test clock's passes over {count:,} paces {which}"
            yield (await during_takes(client, name, "", client.advance_clock(seconds=1)))[1]


async def _fill(client: AsyncClient, count: int) -> list[str]:
    """Create the accounts, and return those with usage."""
    for code in ("tokens", "bytes"):
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature("tokens", [Draw("tokens")]))
    await client.plans.create(Plan("free", {"tokens": Allowance(2_000)}, default=True))
    await client.plans.create(Plan("pro", {"tokens": Allowance(5_000, limit="soft")}))
    await client.grant(1, "tokens", None)  # for `during_takes`
    names = [f"customer-{number}" for number in range(count)]
    await for_each(lambda one: client.subscribe(one, "pro"), names[: count // 2])
    active = names[count // 5 :]
    paces = (np.random.default_rng(0).lognormal(3.5, 1.3, len(active)).astype(int) + 1).tolist()
    await client.advance_clock(days=_DAYS)
    for day in range(_DAYS):
        noon = _START + dt.timedelta(days=day, hours=12)
        await store_all(
            client, [Event(one, "tokens", pace, noon) for one, pace in zip(active, paces, strict=True)]
        )
    return active


async def _entitlements(client: AsyncClient, active: list[str], server: measured_server.Target) -> Figure:
    accounts = (active[:100] * _SAMPLES)[:_SAMPLES]
    cpu_s = server.processor_seconds()
    times = [1e3 * await seconds_of(client.entitlement(account, "tokens")) for account in accounts]
    cpu_us = (server.processor_seconds() - cpu_s) / _SAMPLES * 1e6
    return Figure(
        name="entitlement with an estimate",
        figure=f"{statistics.median(times):.2f} ms",
        note=f"median of {_SAMPLES:,}; {cpu_us:.0f} µs of the server's CPU",
    )
