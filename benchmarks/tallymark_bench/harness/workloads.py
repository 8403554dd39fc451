"""The steps that measurements share: connecting, filling a server, and timing a call or a command."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

import numpy as np

from tallymark import AsyncClient, Event, MetricSchema
from tallymark.client import TIMEOUT_SECONDS
from tallymark_bench.harness.figures import BATCH, Figure
from tallymark_bench.harness.measured_cluster import ClusterTarget
from tallymark_bench.harness.measured_server import TALLYMARK, Target

_CALLS_AT_ONCE: Final = 256


@contextlib.asynccontextmanager
async def connected[AnyTarget: Target | ClusterTarget](
    running: contextlib.AbstractContextManager[AnyTarget],
    *metrics: MetricSchema,
    timeout: float = TIMEOUT_SECONDS,
) -> AsyncIterator[tuple[AnyTarget, AsyncClient]]:
    """Run a server or a cluster, connect a client to it, and create metrics."""
    with running as server:
        async with AsyncClient(server.address, timeout=timeout) as client:
            for metric in metrics:
                await client.metrics.create(metric)
            yield server, client


async def store_all(client: AsyncClient, events: list[Event]) -> None:
    """Store events, in batches."""
    for first in range(0, len(events), BATCH):
        assert (await client.ingest(events[first : first + BATCH])).ok, "all events are stored"


async def for_each[Item, T](call: Callable[[Item], Awaitable[T]], items: Sequence[Item]) -> list[T]:
    """Make a call for each item, many at a time."""
    answers: list[T] = []
    for first in range(0, len(items), _CALLS_AT_ONCE):
        answers += await asyncio.gather(*map(call, items[first : first + _CALLS_AT_ONCE]))
    return answers


async def seconds_of(call: Awaitable[object]) -> float:
    """Await a call, and return how long it took."""
    begun = time.perf_counter()
    await call
    return time.perf_counter() - begun


async def run_command(address: str, *arguments: str) -> None:
    """Run the command `tallymark` against a server. Raises RuntimeError if it fails."""
    command = await asyncio.create_subprocess_exec(
        *TALLYMARK, *arguments, "--server", address, stdout=asyncio.subprocess.DEVNULL
    )
    if await command.wait():
        raise RuntimeError(f"tallymark {' '.join(arguments)} has failed")


async def during_takes[T](
    client: AsyncClient, name: str, wanted: str, call: Awaitable[T]
) -> tuple[T, Figure]:
    """Time a call while an event and a take are made every 10 ms. Return its result and its row.

    The take is of the metric `tokens`, and the event of `bytes`.
    """
    times_ms: list[float] = []

    async def take() -> None:
        while True:
            both = asyncio.gather(client.take(1, "tokens", 1), client.ingest(Event(2, "bytes", 1)))
            times_ms.append(1e3 * await seconds_of(both))
            await asyncio.sleep(0.01)

    task, begun = asyncio.create_task(take()), time.perf_counter()
    try:
        result = await call
        figure = Figure(name=name, figure=f"{time.perf_counter() - begun:.1f} s", wanted=wanted)
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    if times_ms:
        figure.p50, figure.p99 = (f"{np.percentile(times_ms, rank):.1f} ms" for rank in (50, 99))
        figure.note = "latencies: takes and events meanwhile"
    return result, figure
