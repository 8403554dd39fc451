"""Measures what the continuous backup costs callers, beside a server without `backup_url`.

The two servers take turns. Each is frozen during the other's turn, so its uploads, checkpoints and full
backups fall into its own turns. A ratio is that of all turns together, because a median would hide such work.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import statistics
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from tallymark import AggType, Allowance, AsyncClient, Client, Draw, Event, Feature, MetricSchema
from tallymark_bench.bucket.buckets import SETTINGS, bucket
from tallymark_bench.bucket.proxy import DELAY_S
from tallymark_bench.harness.closed_loop import Load, closed_loop, time_calls
from tallymark_bench.harness.figures import BATCH
from tallymark_bench.harness.measured_server import Target
from tallymark_bench.harness.workloads import seconds_of

_TURN_S: Final = 1.0
_WARM_S: Final = 0.1
_CALLERS: Final = 64
_ACCOUNTS: Final = np.random.default_rng(1).integers(10_000, size=(100, BATCH), dtype=np.uint64)
_NAMES: Final = [f"customer-{number}" for number in range(10)]


async def _columns(client: AsyncClient, number: int) -> int:
    accounts = _ACCOUNTS[number % len(_ACCOUNTS)]
    return (await client.ingest_columns("plain", account_ids=accounts, values=accounts)).n_stored


async def _list(client: AsyncClient, number: int) -> int:
    accounts = _ACCOUNTS[number % len(_ACCOUNTS)].tolist()
    return (await client.ingest([Event(account, "plain", account) for account in accounts])).n_stored


async def _take(client: AsyncClient, number: int) -> int:
    return int(bool(await client.take(number % 1_000, "calls")))


LOADS: Final = {
    "columns": (_columns, 16),
    "lists": (_list, 16),
    "takes": (_take, _CALLERS),
    "take": (_take, 1),
}


@contextlib.contextmanager
def _frozen_server(**settings: object) -> Iterator[Target]:
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder:
        server = Target(Path(folder), {**SETTINGS, "lease_ttl_seconds": 120, **settings})
        server.start()
        try:
            with _turn(server), Client(server.address) as client:
                client.metrics.create(MetricSchema(code="plain", agg_type=AggType.SUM))
                client.metrics.create(MetricSchema(code="calls"))
                client.features.create(Feature("api", [Draw("calls")], Allowance(10**12)))
            yield server
        finally:
            server.stop(kill=True)


@contextlib.contextmanager
def _turn(server: Target) -> Iterator[None]:
    server.process.send_signal(signal.SIGCONT)
    yield
    server.process.send_signal(signal.SIGSTOP)


async def kept_rate(kind: str, load: str, pairs: int) -> str:
    """Describe the fraction of its rate that a load keeps with `backup_url`, without `backup_wait`."""
    call, callers = LOADS[load]
    with bucket(kind, delay_s=0) as url, _frozen_server() as plain, _frozen_server(backup_url=url) as copied:
        turns: dict[Target, list[Load]] = {plain: [], copied: []}
        for server in [plain, copied] * pairs:
            with _turn(server), server.watching_memory():
                async with AsyncClient(server.address) as client:
                    loop = closed_loop(
                        partial(call, client), callers=callers, seconds=_TURN_S, warm_seconds=_WARM_S
                    )
                    turns[server].append(await loop)
    without, with_url = (
        sum(one.events for one in loads) / sum(one.seconds for one in loads) for loads in turns.values()
    )
    ratios = sorted(b.events_per_second / a.events_per_second for a, b in zip(*turns.values(), strict=True))
    return (
        f"{load}, {callers} in flight: {with_url / without:.2f} of {without:,.0f} events a second; "
        f"{pairs} pairs from {ratios[0]:.2f} to {ratios[-1]:.2f}, median {statistics.median(ratios):.2f}; "
        f"memory {copied.own_memory_bytes_max >> 20} MiB, against {plain.own_memory_bytes_max >> 20}"
    )


async def waiting_calls(kind: str, pairs: int) -> AsyncIterator[str]:
    """Describe the times of calls with `backup_wait`, behind a distant bucket."""
    with (
        bucket(kind, delay_s=DELAY_S) as url,
        _frozen_server() as plain,
        _frozen_server(backup_url=url, backup_wait="true") as waiting,
    ):
        with _turn(waiting):
            # Callers without pauses fall into step with the increments, which is the easier case.
            for pause_s in (0.0, 0.2):
                yield await _waiting_takes(waiting, pause_s, pairs * _TURN_S / 2)
        yield _local_ratio(
            "track", lambda client, one: client.track(Event(one, "plain")), plain, waiting, pairs
        )
        yield _local_ratio(
            "a local take", lambda client, one: client.take(one, "calls", local=True), plain, waiting, pairs
        )


async def _waiting_takes(server: Target, pause_s: float, seconds: float) -> str:
    rng, times_ms = np.random.default_rng(1), list[float]()
    async with AsyncClient(server.address) as client:

        async def take(number: int) -> int:
            await asyncio.sleep(rng.uniform(0, pause_s))
            times_ms.append(1e3 * await seconds_of(_take(client, number)))
            return 1

        await closed_loop(take, callers=_CALLERS, seconds=seconds, warm_seconds=0)
    median, tail = np.percentile(times_ms, [50, 99])
    return (
        f"takes of {_CALLERS} callers with pauses of up to {pause_s} s: median {median:.0f} ms, "
        f"99th percentile {tail:.0f} ms"
    )


def _local_ratio(
    name: str, call: Callable[[Client, str], object], plain: Target, waiting: Target, pairs: int
) -> str:
    """Time a call that the client answers itself, with 1 ms between calls."""
    times_ns: dict[Target, list[int]] = {plain: [], waiting: []}
    with contextlib.ExitStack() as stack:
        clients = {}
        for server in times_ns:  # neither server is frozen, because clients renew their shares meanwhile
            stack.enter_context(_turn(server))
            outbox = stack.enter_context(tempfile.TemporaryDirectory())
            clients[server] = stack.enter_context(Client(server.address, outbox=outbox))
        for server, seconds in ((waiting, 5 * _TURN_S), (plain, 3 * _WARM_S)):  # the clients get their shares
            time_calls(partial(call, clients[server]), _NAMES, seconds, 0.001)
        for server in [plain, waiting] * 5 * pairs:
            times_ns[server] += time_calls(partial(call, clients[server]), _NAMES, _TURN_S / 20, 0.001)
    without, with_wait = (
        "median {:.0f} us, 99th percentile {:.0f} us".format(*np.percentile(times, [50, 99]) / 1e3)
        + f", {sum(one > DELAY_S * 1e9 for one in times)} of {len(times):,} calls above 50 ms"
        for times in times_ns.values()
    )
    return f"{name}: {with_wait}; without backup_url: {without}"
