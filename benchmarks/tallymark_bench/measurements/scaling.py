"""Measures the cost of partitions and processes: when idle, at startup, and per event."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

import numpy as np

from tallymark import AsyncClient, MetricSchema, current_period
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import closed_loop
from tallymark_bench.harness.figures import BATCH, Figure, Options, rate
from tallymark_bench.harness.server_readings import processor_seconds

_ACCOUNTS: Final = 10_000
_CLIENTS: Final = 8  # each has a connection, which any process may accept
_POOL: Final = 64
_SETTLE_S: Final = 3.0  # after a start, in which partitions move to their processes
_REST_S: Final = 12.0  # after a start, in which a store opens the archives of all partitions
# Processes, partitions, calls in flight, and the fraction of the largest account.
_LOADS: Final = (
    *((processes, 4, callers, 0.0) for callers in (16, 64, 256) for processes in (1, 2)),
    *((processes, 4, 64, 0.5) for processes in (1, 2)),
    *((1, partitions, 64, 0.0) for partitions in (16, 64, 256)),
)


async def scaling(options: Options) -> AsyncIterator[Figure]:
    """Measure servers with few and many partitions, and with one process and two."""
    for partitions in (4, 256):
        with measured_server.fresh(partition_count=partitions) as server:
            await asyncio.sleep(min(4 * options.seconds, _REST_S))
            before = server.processor_seconds()
            await asyncio.sleep(options.seconds)
            fraction = (server.processor_seconds() - before) / options.seconds
            yield Figure(
                name=f"at rest, {partitions} partitions",
                figure=f"{100 * fraction:.1f} % of a core",
                wanted="< 1 %",
                memory=f"{server.peak_memory_bytes() / 2**20:.0f} MiB",
                note=f"ready after {server.start_s:.2f} s",
            )
    for load in _LOADS:
        yield await _loaded(options, *load)


async def _loaded(options: Options, processes: int, partitions: int, callers: int, largest: float) -> Figure:
    pool = np.random.default_rng(0).integers(1, _ACCOUNTS, (_POOL, BATCH), dtype=np.uint64)
    pool[:, : int(largest * BATCH)] = 0
    with measured_server.fresh(processes=processes, partition_count=partitions, poll_us=0) as server:
        await asyncio.sleep(min(options.seconds, _SETTLE_S))
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(AsyncClient(server.address)) for _ in range(_CLIENTS)]
            await clients[0].metrics.create(MetricSchema(code="calls"))

            async def call(number: int) -> int:
                receipt = await clients[number % _CLIENTS].ingest_columns(
                    "calls", account_ids=pool[number % _POOL]
                )
                return receipt.n_stored

            await closed_loop(call, callers=callers, seconds=1.0, warm_seconds=0)
            before = processor_seconds(server.process.pid)
            load = await closed_loop(call, callers=callers, seconds=options.seconds, warm_seconds=0)
            await clients[0].query(None, "calls", current_period())  # everything is folded
            spent = np.subtract(processor_seconds(server.process.pid), before)
    return Figure(
        name=f"{processes} process{'es' if processes > 1 else ''}, {partitions} partitions"
        + (", half of the events of one account" if largest else ""),
        figure=f"{1e6 * spent.sum() / load.events:.2f} µs of CPU an event",
        batch=f"{BATCH:,}",
        in_flight=str(callers),
        p50=f"{load.p50_ms:.2f} ms",
        p99=f"{load.p99_ms:.2f} ms",
        note=f"{rate(load.events_per_second, 'events')}; the busiest process has "
        f"{spent.max() / spent.sum():.0%}",
    )
