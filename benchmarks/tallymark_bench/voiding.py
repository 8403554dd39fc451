"""What voiding one event costs in a small account and in a large one."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import AsyncIterator
from typing import Final

import numpy as np

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_bench import measured_server
from tallymark_bench.figures import BATCH, Figure, Options
from tallymark_protocol.periods import DAY_NS

_VOIDS: Final = 40
_ARCHIVING_S: Final = 10.0  # for the archive to take the events and merge its files


async def voids(options: Options) -> AsyncIterator[Figure]:
    """Measure `void` by id, with the account's events in the log, and in the archive."""
    for where, wanted, settings in (
        ("log", "p50 <= 5 ms", {"archive": "off"}),
        ("archive", "", {"archive_interval_seconds": 0.5}),
    ):
        for count in (BATCH, options.accounts):
            with measured_server.fresh(**settings) as server:
                async with AsyncClient([server.address]) as client:
                    await _fill(client, count)
                    if where == "archive":
                        await asyncio.sleep(min(options.seconds, _ARCHIVING_S))
                    chosen = np.random.default_rng(1).choice(count, _VOIDS, replace=False).tolist()
                    times = [await _void_ms(client, one) for one in chosen]
            yield Figure(
                name=f"void, an account with {count:,} events in the {where}",
                figure=f"{statistics.median(times):.1f} ms",
                wanted=wanted,
                note=f"median of {_VOIDS}; the longest {max(times):.1f} ms",
            )


async def _fill(client: AsyncClient, count: int) -> None:
    """Store events of one account, timed in any order within a day."""
    await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM))
    times = (time.time_ns() - np.random.default_rng(0).integers(DAY_NS, size=count)).tolist()
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        await client.ingest([Event(1, "jobs", 1, times[one], id=f"job-{one}") for one in numbers])


async def _void_ms(client: AsyncClient, number: int) -> float:
    begun = time.perf_counter()
    await client.void(1, "jobs", id=f"job-{number}")
    return (time.perf_counter() - begun) * 1e3
