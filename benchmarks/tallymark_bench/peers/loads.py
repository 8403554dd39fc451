"""The loads that the comparison runs on each system, and the table rows that each load produces."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable

import msgspec

from tallymark_bench.harness.closed_loop import Call, Load, alternating_loop
from tallymark_bench.peers.work import ACCOUNTS, CALLERS, MeteringSystem, Workload


class Row(msgspec.Struct, frozen=True):
    """A row of the table."""

    name: str
    unit: str
    is_rate: bool  # whether more is better


class Span(msgspec.Struct, frozen=True):
    """How long a system has a load."""

    seconds: float
    warm_seconds: float = 0.2  # before them, not counted

    async def run(self, *calls: Call, callers: int) -> list[Load]:
        """Let each caller make the calls in turn, and return the load of each."""
        return await alternating_loop(
            calls, callers=callers, seconds=self.seconds, warm_seconds=self.warm_seconds
        )


class SystemLoad(msgspec.Struct, frozen=True):
    """A load, and the rows for which `measure` returns a figure each."""

    rows: tuple[Row, ...]
    measure: Callable[[MeteringSystem, Workload, Span], Awaitable[tuple[float, ...]]]


async def _batches(system: MeteringSystem, workload: Workload, span: Span) -> tuple[float, ...]:
    async def store(_: int) -> int:
        return await system.store(workload.batch())

    (load,) = await span.run(store, callers=16)
    return (load.events_per_second / 1e3,)


def _storing_one(system: MeteringSystem, workload: Workload) -> Call:
    async def store_one(_: int) -> int:
        return await system.store_one(*workload.event())

    return store_one


async def _one_caller(system: MeteringSystem, workload: Workload, span: Span) -> tuple[float, ...]:
    (load,) = await span.run(_storing_one(system, workload), callers=1)
    return load.p50_ms, load.p99_ms


async def _many_callers(system: MeteringSystem, workload: Workload, span: Span) -> tuple[float, ...]:
    """Measure callers that share the system's client, and callers with a client each."""
    (together,) = await span.run(_storing_one(system, workload), callers=CALLERS)
    async with system.clients() as clients:
        free = deque(_storing_one(client, workload) for client in clients)

        async def store_one(number: int) -> int:
            store_one_apart = free.pop()
            try:
                return await store_one_apart(number)
            finally:
                free.append(store_one_apart)

        (apart,) = await span.run(store_one, callers=CALLERS) if free else (together,)
    return together.calls_per_second / 1e3, apart.calls_per_second / 1e3


async def _totals(system: MeteringSystem, _: Workload, span: Span) -> tuple[float, ...]:
    async def total(number: int) -> int:
        await system.total(number % ACCOUNTS)
        return 0

    (load,) = await span.run(total, callers=1)
    return load.p50_ms, load.p99_ms


async def _alternating(system: MeteringSystem, workload: Workload, span: Span) -> tuple[float, ...]:
    """Measure a caller that stores an event, reads the total of the event's account, and so on."""
    account = 0

    async def store_one(_: int) -> int:
        nonlocal account
        event_id, account, value = workload.event()
        return await system.store_one(event_id, account, value)

    async def total(_: int) -> int:
        await system.total(account)
        return 0

    events, totals = await span.run(store_one, total, callers=1)
    return totals.p50_ms, totals.p99_ms, events.p50_ms, events.p99_ms


def _times(name: str) -> tuple[Row, Row]:
    return Row(f"{name}, p50", "ms", is_rate=False), Row(f"{name}, p99", "ms", is_rate=False)


LOADS = (
    SystemLoad((Row("batches of 1,000 events, 16 callers", "K events/s", is_rate=True),), _batches),
    SystemLoad(_times("one event a call, one caller"), _one_caller),
    SystemLoad(
        (
            Row(f"one event a call, {CALLERS} callers", "K calls/s", is_rate=True),
            Row(f"one event a call, {CALLERS} clients", "K calls/s", is_rate=True),
        ),
        _many_callers,
    ),
    SystemLoad(_times("a running total, one caller"), _totals),
    SystemLoad(
        (*_times("a running total after each event"), *_times("an event after each total")), _alternating
    ),
)
ROWS = tuple(row for load in LOADS for row in load.rows)
