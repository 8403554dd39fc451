"""Times what metering adds to a request: `track` and a local `take`, beside one `INCR` of redis-py.

Each call is timed by itself, on the blocking clients, while the background thread stores the events in a real
server. Redis has no persistence. The calls come back to back, and with the pauses of an application that
waits for its requests.
"""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable, Iterator, Sequence

import click
import msgspec
from redis import Redis

from tallymark import Allowance, Client, Draw, Event, Feature, MetricSchema
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import time_calls
from tallymark_bench.peers.comparison import ROUNDS
from tallymark_bench.peers.private_server import private_folder
from tallymark_bench.peers.redis_system import running_redis

_ACCOUNTS = [f"customer-{number}" for number in range(10)]
_PACES = {"back to back": 0.0, "1 ms apart": 0.001}
_WARM_S = 0.3  # of calls before each measurement, in which the client gets its shares
_INCR = "INCR on Redis"
_TRACKED, _TAKEN = "tracked", "taken"


class CallTime(msgspec.Struct, frozen=True):
    """A call's medians over the rounds."""

    name: str
    pace: str
    p50_us: float
    p99_us: float
    p50_ratio: float  # to that of `INCR` in the same round, like the next field
    p99_ratio: float


def table(times: Sequence[CallTime]) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the titles and rows that people read."""
    titles = ("time in the application", "calls", "p50, us", "p99, us", "p50 / INCR's", "p99 / INCR's")
    return titles, [
        (
            one.name,
            one.pace,
            f"{one.p50_us:.1f}",
            f"{one.p99_us:.1f}",
            f"{one.p50_ratio:.2f}",
            f"{one.p99_ratio:.2f}",
        )
        for one in times
    ]


@contextlib.contextmanager
def _client() -> Iterator[Client]:
    with (
        measured_server.fresh() as server,
        private_folder() as folder,
        Client(server.address, outbox=folder) as client,
    ):
        for code in (_TRACKED, _TAKEN):
            client.metrics.create(MetricSchema(code=code))
        client.features.create(Feature("plan", [Draw(_TAKEN)], Allowance(10**12)))
        yield client


def _rounds(client: Client, redis: Redis, seconds: float) -> list[CallTime]:
    calls: dict[str, tuple[Callable[[str], object], str]] = {
        _INCR: (redis.incr, ""),
        "track with an outbox": (lambda account: client.track(Event(account, _TRACKED)), _TRACKED),
        "local take with an outbox": (lambda account: client.take(account, _TAKEN, local=True), _TAKEN),
    }
    made = dict.fromkeys(calls, 0)
    found = []
    for pace, pause_s in _PACES.items():
        figures: dict[str, list[tuple[float, ...]]] = {name: [] for name in calls}
        for _ in range(ROUNDS):
            for name, (call, _) in calls.items():
                made[name] += len(time_calls(call, _ACCOUNTS, _WARM_S, pause_s))
                times = time_calls(call, _ACCOUNTS, seconds / ROUNDS, pause_s)
                made[name] += len(times)
                client.flush()
                cuts = statistics.quantiles(times, n=100)
                p50, p99 = cuts[49] / 1e3, cuts[98] / 1e3
                base = (p50, p99) if name == _INCR else figures[_INCR][-1]
                figures[name].append((p50, p99, p50 / base[0], p99 / base[1]))
        found += [
            CallTime(name, pace, *map(statistics.median, zip(*rounds, strict=True)))
            for name, rounds in figures.items()
        ]
    for name, (_, metric) in calls.items():
        if metric and made[name] != sum(client.query_realtime(one, metric).value.count for one in _ACCOUNTS):
            raise click.ClickException(f"{name} hasn't stored exactly its {made[name]} events")
    return found


async def measure(seconds: float) -> list[CallTime]:
    """Run both servers, and time the calls in turns.

    `seconds` is for one call at one pace, all rounds together.
    """
    async with running_redis(is_durable=False) as (port, password):
        with _client() as client, Redis(host="127.0.0.1", port=port, password=password) as redis:
            return _rounds(client, redis, seconds)
