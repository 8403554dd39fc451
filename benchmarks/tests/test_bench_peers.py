"""The comparison with other systems: its workload, its check of repeated ids, its loads, and its table."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
import types
from collections.abc import AsyncIterator

import click
import pytest

from tallymark_bench.harness import closed_loop
from tallymark_bench.peers import (
    call_times,
    comparison,
    http_comparison,
    http_rates,
    postgresql_system,
    redis_system,
    tallymark_system,
)
from tallymark_bench.peers.comparison import Start, check_counting, compare, measure_round, table
from tallymark_bench.peers.loads import LOADS, ROWS, Span, SystemLoad
from tallymark_bench.peers.work import BATCH, CALLERS, Batch, Workload

pytestmark = pytest.mark.ci

SPAN = Span(1_000, warm_seconds=10)


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a second pass whenever a load looks at its clock."""
    monkeypatch.setattr(closed_loop, "time", types.SimpleNamespace(perf_counter=itertools.count().__next__))


class _Memory:
    """A metering system that keeps its totals in memory, and takes each id as often as `takes` says."""

    def __init__(self, takes: int = 1) -> None:
        self.totals: dict[int, int] = {}
        self._takes = takes
        self._taken: dict[int, int] = {}

    async def store(self, batch: Batch) -> int:
        columns = zip(batch.ids, batch.accounts, batch.values, strict=True)
        return sum([await self.store_one(*event) for event in columns])

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        taken = self._taken[event_id] = self._taken.get(event_id, 0) + 1
        if taken > self._takes:
            return 0
        self.totals[account] = self.totals.get(account, 0) + value
        return 1

    async def total(self, account: int) -> int:
        return self.totals.get(account, 0)

    def clients(self) -> contextlib.nullcontext[tuple[()]]:
        return contextlib.nullcontext(())


class _Noting(_Memory):
    """A system that notes the account of each single event and each total."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[tuple[str, int]] = []

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        self.calls.append(("event", account))
        return await super().store_one(event_id, account, value)

    async def total(self, account: int) -> int:
        self.calls.append(("total", account))
        return await super().total(account)


class _Shared(_Memory):
    """A system with clients.

    It fails when two callers use the same client at once, unless that is the shared one.
    """

    def __init__(self, opened: list[_Shared]) -> None:
        super().__init__()
        self.events = 0
        self._opened = opened
        self._is_busy = False

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        assert not self._is_busy
        self._is_busy = self in self._opened
        await asyncio.sleep(0)
        self._is_busy = False
        self.events += 1
        return await super().store_one(event_id, account, value)

    @contextlib.asynccontextmanager
    async def clients(self) -> AsyncIterator[list[_Shared]]:
        self._opened += [_Shared(self._opened) for _ in range(CALLERS)]
        yield self._opened


def test_all_systems_get_the_same_events() -> None:
    """Two workloads make the same events. No id comes twice, whether the event is in a batch or alone."""
    one, other = Workload(), Workload()
    batches = [one.batch() for _ in range(3)]
    assert batches == [other.batch() for _ in range(3)]
    events = [one.event() for _ in range(BATCH)]
    assert events == [other.event() for _ in range(BATCH)]
    ids = [event_id for batch in batches for event_id in batch.ids] + [event[0] for event in events]
    assert len(set(ids)) == 4 * BATCH


async def test_a_system_that_counts_repeated_ids_is_not_measured() -> None:
    """The check passes a system that counts each id once, and names one that counts an id twice."""
    await check_counting("once", _Memory())
    with pytest.raises(click.ClickException, match="twice counts repeated ids wrongly"):
        await check_counting("twice", _Memory(takes=2))


@pytest.mark.long
@pytest.mark.parametrize(
    "start", [tallymark_system.tallymark, postgresql_system.postgresql, redis_system.redis]
)
async def test_each_system_counts_a_repeated_id_once(start: Start) -> None:
    """The real servers pass the check, with repeats in a batch, in later batches and alone."""
    async with start() as system:
        await check_counting(start.__name__, system)


@pytest.mark.ci
async def test_a_round_measures_every_row() -> None:
    """A round has a figure of each system for each row of the table."""
    names = ["one", "other"]
    measured = await measure_round(
        {name: _Memory() for name in names}, {name: Workload() for name in names}, SPAN
    )
    assert list(measured) == names
    assert [len(figures) for figures in measured.values()] == [len(ROWS)] * 2


async def test_systems_take_turns_at_each_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """No system goes on to the next load before the others have had the present one."""
    systems = {"one": _Memory(), "other": _Memory()}
    turns = []

    def noting(number: int) -> SystemLoad:
        async def measure(system: object, *_: object) -> tuple[float, ...]:
            turns.append((number, system))
            return (number,)

        return SystemLoad(ROWS[:1], measure)

    monkeypatch.setattr(comparison, "LOADS", [noting(0), noting(1)])
    measured = await measure_round(systems, {name: Workload() for name in systems}, SPAN)
    assert turns == list(itertools.product((0, 1), systems.values()))
    assert measured == {"one": [0, 1], "other": [0, 1]}


async def test_events_and_totals_alternate() -> None:
    """After each event comes the total of its account."""
    system = _Noting()
    await LOADS[-1].measure(system, Workload(), SPAN)
    events, totals = system.calls[::2], system.calls[1::2]
    assert len(events) > 100
    assert totals == [("total", account) for _, account in events][: len(totals)]


async def test_each_caller_has_a_client_to_itself() -> None:
    """The row of many clients uses all of them, each for one caller.

    A system without clients has one figure for both rows.
    """
    (many,) = (load for load in LOADS if load.rows[-1].name == "one event a call, 64 clients")
    opened: list[_Shared] = []
    await many.measure(_Shared(opened), Workload(), SPAN)
    assert len(opened) == CALLERS
    assert all(client.events for client in opened)
    together, apart = await many.measure(_Memory(), Workload(), SPAN)
    assert together == apart


def test_the_table_has_medians_of_figures_and_of_ratios() -> None:
    """A ratio above 1 says that Tallymark is faster, whether the row is a rate or a time."""
    rounds = [
        {"Tallymark": [scale * 2.0] * len(ROWS), "Redis": [scale * 1.0] * len(ROWS)} for scale in (1, 10, 3)
    ]
    compared = compare(rounds)
    assert [one.figures for one in compared] == [{"Tallymark": 6.0, "Redis": 3.0}] * len(ROWS)
    assert [one.ratios["Redis"] for one in compared] == [2.0 if row.is_rate else 0.5 for row in ROWS]
    titles, rows = table(compared)
    assert titles == ("what", "Tallymark", "Redis", "", "times as fast as Redis", "as the best peer")
    assert rows[0] == (ROWS[0].name, "6", "3", "K events/s", "2.00", "2.00")


def test_the_best_peer_differs_from_row_to_row() -> None:
    """The best peer has the highest rate or the shortest time of a row."""
    figures = {"Tallymark": 4.0, "PostgreSQL": 1.0, "Redis": 2.0}
    compared = compare([{name: [figure] * len(ROWS) for name, figure in figures.items()}])
    assert [one.best_ratio for one in compared] == [2.0 if row.is_rate else 0.25 for row in ROWS]


@pytest.mark.long
async def test_the_times_of_calls_are_compared_with_incr(monkeypatch: pytest.MonkeyPatch) -> None:
    """The measurement itself fails unless the server has stored each event once."""
    monkeypatch.setattr(closed_loop, "time", time)  # the calls are timed by the real clock
    _, rows = call_times.table(await call_times.measure(0.05))
    assert [row[-2:] == ("1.00", "1.00") for row in rows] == [True, False, False] * 2


def test_a_rate_of_wrk_counts_only_if_all_requests_succeeded() -> None:
    report = "  9 requests in 1.00s, 1KB read\n{}Requests/sec:   9066.25\nTransfer/sec:   1KB\n"
    assert http_rates.rate_in(report.format("")) == 9066.25
    for failure in ("  Non-2xx or 3xx responses: 3\n", "  Socket errors: connect 0, read 1\n"):
        with pytest.raises(click.ClickException, match="not all requests"):
            http_rates.rate_in(report.format(failure))


async def test_a_comparison_of_checkouts_cancels_a_steady_change_of_speed() -> None:
    speeds = itertools.count(100, 10)

    async def run(is_ours: bool) -> float:
        return next(speeds) * (2 if is_ours else 1)

    assert await http_comparison.ratios(run, 3) == [2, 2, 2]
