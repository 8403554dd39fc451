"""Measures how long calls wait during a move to more partitions, under a steady load."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

import numpy as np

from tallymark import AsyncClient, Period
from tallymark_bench.harness.figures import BATCH, Figure
from tallymark_protocol.periods.boundaries import DAY_NS

EVENTS_A_SECOND: Final = 100_000
_CALL_S: Final = 600.0


async def longest_wait(address: str, metric: str, accounts: int, move: Callable[[], None]) -> Figure:
    """Send events of random accounts, other than 0, while a thread moves the server; return the longest call.

    Raises:
        RuntimeError: the total of all accounts has not grown by the stored events.
    """
    rng, longest_s, stored = np.random.default_rng(2), 0.0, 0
    midnight_ns = time.time_ns() // DAY_NS * DAY_NS
    days = Period(midnight_ns, midnight_ns + 2 * DAY_NS)
    async with AsyncClient([address], timeout=_CALL_S) as client:
        before = (await client.query(None, metric, days)).value.count
        moving = asyncio.ensure_future(asyncio.to_thread(move))
        while not moving.done():
            account_ids = rng.integers(1, accounts, BATCH, dtype=np.uint64)
            begun = time.perf_counter()
            stored += (await client.ingest_columns(metric, account_ids=account_ids)).n_stored
            took_s = time.perf_counter() - begun
            longest_s = max(longest_s, took_s)
            await asyncio.sleep(BATCH / EVENTS_A_SECOND - took_s)
        moving.result()
        counted = (await client.query(None, metric, days)).value.count - before
    if counted != stored:
        raise RuntimeError(f"{stored} events were stored during the move, but {counted} count")
    return Figure(
        name="the longest call during the move",
        figure=f"{longest_s:.1f} s",
        note=f"{stored:,} events meanwhile",
    )
