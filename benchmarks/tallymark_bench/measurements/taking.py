"""Measures the cost of takes and grants, compared with plain events."""

from __future__ import annotations

import statistics
from collections.abc import AsyncIterator, Callable
from typing import Final

from tallymark import AggType, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import Call, closed_loop
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import connected
from tallymark_protocol.definitions.features import grant_event

PAIRS: Final = 8  # of alternating loads
_ACCOUNTS: Final = 1_000
_GRANTED: Final = 10**12
_CALL_EVENTS: Final = 10_000


async def takes(options: Options) -> AsyncIterator[Figure]:
    """Measure `take` beside plain calls with one event, in turn on one server."""
    async with connected(measured_server.fresh(), MetricSchema(code="plain")) as (_, client):
        await _create_feature(client)
        await client.ingest(
            [grant_event(account, "calls", _GRANTED, id="plan") for account in range(_ACCOUNTS)]
        )

        async def plain(number: int) -> int:
            event = Event(account_id=number % _ACCOUNTS, metric_code="plain")
            return (await client.ingest([event])).n_stored

        async def take(number: int) -> int:
            return int(bool(await client.take(number % _ACCOUNTS, "calls")))

        name = "take: times the time of a call with one plain event"
        for callers, wanted in ((1, "<= 1.2"), (64, "<= 1.25")):
            yield await time_ratio(name, take, plain, callers=callers, seconds=options.seconds, wanted=wanted)


async def time_ratio(
    name: str, call: Call, baseline: Call, *, callers: int, seconds: float, wanted: str, pairs: int = PAIRS
) -> Figure:
    """Return the time of a call as a ratio to that of a baseline.

    Their loads alternate, and each runs for `seconds` in all.
    """
    ratios, medians_ms = [], []
    for _ in range(pairs):
        pair = [
            await closed_loop(one, callers=callers, seconds=seconds / pairs, warm_seconds=0.2)
            for one in (baseline, call)
        ]
        ratios.append(pair[0].calls_per_second / pair[1].calls_per_second)
        medians_ms.append(pair[1].p50_ms)
    return Figure(
        name=name,
        figure=f"{statistics.median(ratios):.2f}",
        wanted=wanted,
        batch="1",
        in_flight=str(callers),
        p50=f"{statistics.median(medians_ms):.2f} ms",
        note=f"median of {pairs} pairs, of {min(ratios):.2f} to {max(ratios):.2f}",
    )


async def grants(options: Options) -> AsyncIterator[Figure]:
    """Measure what accounts' grants add to the memory and the start of a server with as many plain events."""
    plain_memory, plain_start = await _loaded(
        options.accounts, lambda account: Event(account, "plain", 1_000, id="plan")
    )
    memory, start = await _loaded(
        options.accounts, lambda account: grant_event(account, "calls", 1_000, every="month", id="plan")
    )
    what = f"{options.accounts:,} accounts with grants"
    yield Figure(
        name=f"{what}, memory beyond that of events",
        figure=f"{(memory - plain_memory) / 10**6:.0f} MB",
        wanted="<= 150 MB",
        note=f"of {memory / 10**6:.0f} MB in all",
    )
    yield Figure(
        name=f"{what}, a start beyond that with events",
        figure=f"{start - plain_start:+.2f} s",
        wanted="<= +2 s",
        note=f"of {start:.2f} s in all",
    )


async def _loaded(accounts: int, event_of: Callable[[int], Event]) -> tuple[int, float]:
    """Store an event for each account of a new server.

    Return the memory that they take, and the time of the next start.
    """
    async with connected(measured_server.fresh()) as (server, client):
        await _create_feature(client)
        await client.metrics.create(
            MetricSchema(code="plain", agg_type=AggType.SUM, period_type=PeriodType.LIFETIME)
        )
        before = server.own_memory_bytes()
        for first in range(0, accounts, _CALL_EVENTS):
            last = min(first + _CALL_EVENTS, accounts)
            await client.ingest([event_of(account) for account in range(first, last)])
        memory = server.own_memory_bytes() - before
        await client.close()
        server.stop()
        server.start()
        return memory, server.start_s


async def _create_feature(client: AsyncClient) -> None:
    await client.metrics.create(MetricSchema(code="calls"))
    await client.features.create(Feature(code="calls", draws=[Draw("calls")]))
