"""Measures alert delivery: the latency to a subscriber and to a webhook, and the throughput of one instance.

The cluster has one instance of the alerts role. One process sends a steady load of events. Meanwhile, single
events cross one threshold each, in sequence. Latency is the time from the event's receipt to the alert, and
the alert may arrive first. Then a thousand subscribers in other processes, each with its own filter, receive
ten alerts per second each.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from multiprocessing.connection import Connection
from typing import Any, Final

import numpy as np
from aiohttp import web

from tallymark import AlertThreshold, AsyncClient, Event, MetricSchema, TallymarkError
from tallymark_bench.harness import measured_cluster
from tallymark_bench.harness.closed_loop import percentile, run_with_uvloop
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import connected

_LOAD_EVENTS_S: Final = 200_000
_BATCH: Final = 1_000
_LOAD_IN_FLIGHT: Final = 64
_PROBE_S: Final = 0.02  # between two events that cross
_LOST_S: Final = 10.0  # the longest time for an alert to come
_SUBSCRIBERS: Final = 1_000
_ALERTS_S: Final = 12_000  # raised for all subscribers: more than the wanted rate
_SUBSCRIBER_PROCESSES: Final = 2
_SUBSCRIPTIONS: Final = 50  # on one connection
_ACCOUNT_BASE: Final = 10_000_000  # the first of the subscribers' accounts

_PROBED = MetricSchema(code="probed", thresholds=[AlertThreshold(code="each", value=1, recurring=True)])
_LOADED = MetricSchema(code="api_calls", thresholds=[AlertThreshold(code="far", value=10**15)])


async def measure(options: Options) -> AsyncIterator[Figure]:
    """Run all measurements against one cluster.

    Raises:
        RuntimeError: the cluster doesn't start, or an alert doesn't come.
    """
    running = measured_cluster.fresh({"webhook_allow_private": True}, alerts=1)
    async with connected(running, _PROBED, _LOADED) as (target, client):
        for events_s in (0, _LOAD_EVENTS_S):
            with _loading(target.address, events_s) as load:
                async for figure in _prompt(client, options, events_s, load):
                    yield figure
        yield await _many(target, client, options)


@contextlib.contextmanager
def _child(main: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> Iterator[Connection]:
    """Run `main(*arguments, pipe)` in a process of its own, and yield the other end of the pipe."""
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=_run_child, args=(main, *arguments, there), daemon=True)
    process.start()
    try:
        yield here
    finally:
        process.kill()
        process.join()


def _run_child(main: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
    run_with_uvloop(main(*arguments))


# ---------------------------------------------------------------- latency


class _Arrivals:
    """The times at which alerts have come, by the places of their events."""

    def __init__(self) -> None:
        self.at: dict[tuple[int, int], float] = {}
        self._news = asyncio.Event()

    def came(self, partition: int, offset: int) -> None:
        """Note that an alert has come."""
        self.at.setdefault((partition, offset), time.perf_counter())
        self._news.set()

    async def wait(self, place: tuple[int, int]) -> float:
        """Wait until an alert has come, and return the time."""
        try:
            async with asyncio.timeout(_LOST_S):
                while place not in self.at:
                    self._news.clear()
                    await self._news.wait()
        except TimeoutError:
            raise RuntimeError(f"the alert of the event at {place} does not come") from None
        return self.at[place]


async def _prompt(
    client: AsyncClient, options: Options, events_s: int, load: Callable[[], float]
) -> AsyncIterator[Figure]:
    subscribed, posted = _Arrivals(), _Arrivals()
    async with _receiver(posted) as url:
        hook = await client.webhooks.create(url, metric_codes=["probed"])
        async with client.alerts.subscribe(metric_codes=["probed"]) as sub:

            async def follow() -> None:
                async for alert in sub:
                    subscribed.came(alert.partition, alert.event_offset)

            following = asyncio.create_task(follow())
            try:
                receipts = await _probe(client, subscribed, posted, options.seconds)
            finally:
                following.cancel()
                await asyncio.gather(following, return_exceptions=True)
        await client.webhooks.delete(hook.id)
    rate = load()
    loaded = f"{rate / 1e3:.0f} K events/s beside it" if events_s else "no load beside it"
    for name, arrivals, wanted in (
        ("subscriber", subscribed, "p50 <= 5 ms, p99 <= 50 ms"),
        ("webhook", posted, "p99 <= 200 ms"),
    ):
        times = sorted(max(arrivals.at[place] - at, 0.0) for place, at in receipts)
        p50, p99 = (f"{1e3 * percentile(times, fraction):.1f} ms" for fraction in (0.50, 0.99))
        yield Figure(
            name=f"receipt to {name}",
            figure=p99,
            wanted=wanted,
            p50=p50,
            p99=p99,
            note=f"{loaded}, {len(times)} alerts",
        )


async def _probe(
    client: AsyncClient, subscribed: _Arrivals, posted: _Arrivals, seconds: float
) -> list[tuple[tuple[int, int], float]]:
    """Send events that cross a threshold, one after the other.

    Return each one's place and the time of its receipt.
    """
    receipts: list[tuple[tuple[int, int], float]] = []
    # The first alert shows that the receiver is connected; it isn't measured.
    for warm in (True, False):
        until = time.perf_counter() + (0.0 if warm else seconds)
        account = 0
        while True:
            receipt = await client.ingest([Event(account_id=account, metric_code="probed")])
            at = time.perf_counter()
            place = receipt.offsets[0]
            assert place is not None, "the event was stored"
            if warm:
                await subscribed.wait(place)
                await posted.wait(place)
            else:
                receipts.append((place, at))
            account += 1
            if at >= until:
                break
            await asyncio.sleep(_PROBE_S)
    await subscribed.wait(receipts[-1][0])
    for place, _ in receipts:
        await posted.wait(place)
        await subscribed.wait(place)
    return receipts


@contextlib.asynccontextmanager
async def _receiver(arrivals: _Arrivals) -> AsyncIterator[str]:
    """Serve an endpoint that accepts everything; yield its URL."""

    async def handle(request: web.Request) -> web.Response:
        data = (await request.json())["data"]
        arrivals.came(data["partition"], data["event_offset"])
        return web.Response(status=204)

    app = web.Application()
    app.router.add_post("/", handle)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        _, port = runner.addresses[0]
        yield f"http://127.0.0.1:{port}/"
    finally:
        await runner.cleanup()


# ---------------------------------------------------------------- a load at the same time


@contextlib.contextmanager
def _loading(address: str, events_s: int) -> Iterator[Callable[[], float]]:
    """Let a process send `events_s`.

    Yield a function that returns the acknowledged events per second so far.
    """
    if not events_s:
        yield lambda: 0.0
        return
    with _child(_send_load, address, events_s) as pipe:

        def rate() -> float:
            pipe.send(None)
            return float(pipe.recv())

        pipe.recv()  # the process has begun to send
        yield rate


async def _send_load(address: str, events_s: int, pipe: Connection) -> None:
    """Send batches at their times, as long as not too many are unanswered."""
    rng = np.random.default_rng(1)
    pool = [rng.integers(0, 10_000, _BATCH, dtype=np.uint64) for _ in range(64)]
    under_way: set[asyncio.Task[None]] = set()
    stored = 0
    async with AsyncClient([address]) as client:

        async def send(number: int) -> None:
            nonlocal stored
            with contextlib.suppress(TallymarkError):
                receipt = await client.ingest_columns("api_calls", account_ids=pool[number % 64])
                stored += receipt.n_stored

        begun = time.perf_counter()
        number = 0
        pipe.send(None)
        while True:
            now = time.perf_counter()
            while number * _BATCH < (now - begun) * events_s and len(under_way) < _LOAD_IN_FLIGHT:
                task = asyncio.create_task(send(number))
                under_way.add(task)
                task.add_done_callback(under_way.discard)
                number += 1
            if pipe.poll():
                pipe.recv()
                pipe.send(stored / (now - begun))
            await asyncio.sleep(_BATCH / events_s)


# ---------------------------------------------------------------- throughput


async def _many(target: measured_cluster.ClusterTarget, client: AsyncClient, options: Options) -> Figure:
    """Raise about ten alerts a second for each of a thousand subscribers of one instance."""
    per_process = _SUBSCRIBERS // _SUBSCRIBER_PROCESSES
    with contextlib.ExitStack() as children:
        pipes = [
            children.enter_context(_child(_subscribe, target.address, first, per_process))
            for first in range(_ACCOUNT_BASE, _ACCOUNT_BASE + _SUBSCRIBERS, per_process)
        ]
        for pipe in pipes:
            await asyncio.to_thread(pipe.recv)  # the process's subscriptions have begun
        accounts = np.arange(_ACCOUNT_BASE, _ACCOUNT_BASE + _SUBSCRIBERS, dtype=np.uint64)
        cpu, begun = target.alerts[0].processor_seconds(), time.perf_counter()
        rounds = 0
        under_way: set[asyncio.Task[Any]] = set()
        while time.perf_counter() - begun < options.seconds:
            task = asyncio.create_task(client.ingest_columns("probed", account_ids=accounts))
            under_way.add(task)
            task.add_done_callback(under_way.discard)
            rounds += 1
            await asyncio.sleep(max(rounds * _SUBSCRIBERS / _ALERTS_S - (time.perf_counter() - begun), 0.0))
        await asyncio.gather(*under_way)
        ended = time.perf_counter()
        for pipe in pipes:
            pipe.send(rounds)
        found = [await asyncio.to_thread(pipe.recv) for pipe in pipes]
        took, cpu = time.perf_counter() - begun, target.alerts[0].processor_seconds() - cpu
    delays = sorted(delay for _, part in found for delay in part)
    count = sum(number for number, _ in found)
    if count != rounds * _SUBSCRIBERS:
        raise RuntimeError(f"{rounds * _SUBSCRIBERS} alerts were raised, and {count} delivered")
    return Figure(
        name=f"{_SUBSCRIBERS} subscribers of one instance",
        figure=f"{count / took / 1e3:.1f} K alerts/s",
        wanted=">= 10.0 K alerts/s",
        p50=f"{1e3 * percentile(delays, 0.50):.0f} ms",
        p99=f"{1e3 * percentile(delays, 0.99):.0f} ms",
        note=(
            f"raised at {count / (ended - begun) / 1e3:.1f} K/s; {1e6 * cpu / count:.0f} us of the "
            f"instance's CPU an alert, {cpu / took:.2f} cores"
        ),
    )


async def _subscribe(address: str, first: int, count: int, pipe: Connection) -> None:
    """Subscribe to `count` accounts from `first` on.

    In the end send the number of alerts, and their delays.
    """
    got = 0
    delays: list[float] = []
    async with contextlib.AsyncExitStack() as stack:
        tasks = []

        async def follow(sub: Any) -> None:
            nonlocal got
            async for alert in sub:
                got += 1
                delays.append(time.time_ns() / 1e9 - alert.triggered_at.timestamp())

        for start in range(0, count, _SUBSCRIPTIONS):
            client = await stack.enter_async_context(AsyncClient([address]))
            for account in range(first + start, first + min(start + _SUBSCRIPTIONS, count)):
                sub = await stack.enter_async_context(client.alerts.subscribe(account_ids=[account]))
                tasks.append(asyncio.create_task(follow(sub)))
        pipe.send(None)
        rounds = await asyncio.to_thread(pipe.recv)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(3 * _LOST_S):
                while got < rounds * count:  # noqa: ASYNC110 - the loop waits for all alerts
                    await asyncio.sleep(0.01)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        pipe.send((got, delays[-1_000_000:]))
