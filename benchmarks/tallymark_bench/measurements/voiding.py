"""Measures voiding one event in a small and in a large account, and a day's duplicates with the command."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import AsyncIterator
from typing import Final

import numpy as np

from tallymark import AggType, AsyncClient, DimensionFilter, Event, MetricSchema, PeriodType
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import BATCH, Figure, Options
from tallymark_bench.harness.workloads import connected, run_command, seconds_of
from tallymark_protocol.periods.boundaries import ALL_TIME, DAY_NS
from tallymark_protocol.periods.instants import rfc3339

_VOIDS: Final = 40
_REPEATS: Final = 1_700
_DAYS: Final = 30
_ARCHIVING_S: Final = 10.0  # for the archive to take the events and merge its files


async def voids(options: Options) -> AsyncIterator[Figure]:
    """Measure `void` by id, with the account's events in the log, and in the archive."""
    for where, wanted, settings in (
        ("log", "p50 <= 2 ms", {"archive": "off"}),
        ("archive", "", {"archive_interval_seconds": 0.5}),
    ):
        for count in (BATCH, options.accounts):
            async with connected(measured_server.fresh(**settings)) as (_, client):
                await _fill(client, count)
                if where == "archive":
                    await asyncio.sleep(min(options.seconds, _ARCHIVING_S))
                chosen = np.random.default_rng(1).choice(count, _VOIDS, replace=False).tolist()
                times = [1e3 * await seconds_of(client.void(1, "jobs", id=f"job-{one}")) for one in chosen]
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


async def corrections(options: Options) -> AsyncIterator[Figure]:
    """Measure the commands that void the repeats of one day in an account's month, and put them back."""
    for where, settings in (("log", {"archive": "off"}), ("archive", {"archive_interval_seconds": 0.5})):
        async with connected(measured_server.fresh(**settings)) as (server, client):
            day, repeats = await _fill_month(client, options.accounts)
            if where == "archive":
                await asyncio.sleep(min(options.seconds, _ARCHIVING_S))
            chosen = ("1", "calls", "--from", rfc3339(day), "--to", rfc3339(day + DAY_NS), "--repeats")
            voids, reverts = [], []
            for name in "abcde":
                void = run_command(server.address, "void", *chosen, "--yes", "--name", name)
                voids.append(await seconds_of(void))
                assert (await client.query(1, "calls", ALL_TIME)).count == options.accounts, (
                    "the repeats are out"
                )
                revert = run_command(server.address, "corrections", "revert", "calls", name)
                reverts.append(await seconds_of(revert))
        for what, times in (("void", voids), ("revert", reverts)):
            yield Figure(
                name=f"{what} {repeats:,} repeats of a day, {options.accounts:,} events a month in the "
                f"{where}",
                figure=f"{statistics.median(times):.2f} s",
                wanted="< 2 s",
                note=f"the whole command, median of {len(times)}; the longest {max(times):.2f} s",
            )


async def _fill_month(client: AsyncClient, count: int) -> tuple[int, int]:
    """Store one account's events of 30 days, and some of one day again.

    Return the day's start, and how many events came again.
    """
    await client.metrics.create(
        MetricSchema(
            code="calls",
            agg_type=AggType.SUM,
            period_type=PeriodType.LIFETIME,
            filters=[DimensionFilter(key="region")],
        )
    )
    start = (time.time_ns() // DAY_NS - _DAYS) * DAY_NS
    times = (start + np.arange(count) * (_DAYS * DAY_NS // count)).tolist()
    day = start + _DAYS // 2 * DAY_NS
    again = [number for number, at in enumerate(times) if day <= at < day + DAY_NS][:_REPEATS]
    for prefix, numbers in (("call", range(count)), ("replayed", again)):
        for first in range(0, len(numbers), BATCH):
            await client.ingest(
                [
                    Event(1, "calls", one % 7, times[one], {"region": f"r{one % 3}"}, id=f"{prefix}-{one}")
                    for one in numbers[first : first + BATCH]
                ]
            )
    return day, len(again)
