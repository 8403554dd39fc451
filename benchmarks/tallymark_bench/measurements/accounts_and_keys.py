"""Measures the cost of named accounts and of API keys."""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections.abc import AsyncIterator
from typing import Final

from tallymark import AsyncClient, Event, MetricSchema, internal
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import closed_loop
from tallymark_bench.harness.figures import BATCH, Figure, Options, rate
from tallymark_bench.harness.workloads import connected
from tallymark_protocol.chunks.events import prepare_columns

PAIRS: Final = 10  # of loads with and without a key, in turn
_ADMIN_KEY: Final = "the key of this measurement alone"
_REGISTERING_S: Final = 600.0


async def names(options: Options) -> AsyncIterator[Figure]:
    """Measure the memory of a registered name, and how fast the SDK looks up the names that it knows."""
    async with connected(measured_server.fresh(), MetricSchema(code="api_calls")) as (server, client):
        known = [f"customer {number:07}" for number in range(options.accounts)]
        await client.account_number(known[0], registers=True)
        before = server.own_memory_bytes()
        learned = await internal.name_cache(client).learn(
            known, asyncio.get_running_loop().time() + _REGISTERING_S
        )
        if learned.error is not None:
            raise learned.error
        each = (server.own_memory_bytes() - before) / len(known)
        batches = [known[start : start + BATCH] for start in range(0, len(known), BATCH)]
        numbers = internal.name_cache(client).numbers
        assert len(numbers) == len(known), "the client knows all names"
        resolved = 0
        begun = time.perf_counter()
        for batch in itertools.cycle(batches):
            prepare_columns("api_calls", batch, 1, None, None, None, None, numbers)
            resolved += len(batch)
            taken = time.perf_counter() - begun
            if taken >= options.seconds / 3:
                break
    what = f"{len(known):,} accounts by name"
    yield Figure(name=f"{what}, memory at the store", figure=f"{each:.0f} bytes each", wanted="<= 150 bytes")
    yield Figure(
        name=f"{what}, encoded in columns",
        figure=rate(resolved / taken, "names"),
        wanted=">= 1 M",
        batch=str(BATCH),
    )


async def keys(options: Options) -> AsyncIterator[Figure]:
    """Measure calls with one event, with a key and without one in turn."""
    with measured_server.fresh(admin_key=_ADMIN_KEY) as server:
        async with AsyncClient([server.address], key=_ADMIN_KEY) as admin:
            await admin.metrics.create(MetricSchema(code="api_calls"))
            key = (await admin.keys.create("bench", ["ingest"])).secret
        async with AsyncClient([server.address]) as plain, AsyncClient([server.address], key=key) as keyed:
            ratios = []
            for _ in range(PAIRS):
                found = []
                for client in (plain, keyed):

                    async def call(number: int, client: AsyncClient = client) -> int:
                        event = Event(account_id=number % 10_000, metric_code="api_calls")
                        return (await client.ingest([event])).n_stored

                    load = await closed_loop(
                        call, callers=1, seconds=options.seconds / PAIRS, warm_seconds=0.2
                    )
                    found.append(load.p50_ms)
                ratios.append(found[1] / found[0])
    yield Figure(
        name="a key, in a call with one event",
        figure=f"{100 * (statistics.median(ratios) - 1):+.1f} %",
        wanted="<= 5 %",
        batch="1",
        in_flight="1",
        note=f"median of {PAIRS} pairs, of {100 * (min(ratios) - 1):+.0f} to {100 * (max(ratios) - 1):+.0f} "
        "%",
    )
