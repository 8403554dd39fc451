"""The soak test, which checks that a store stays stable over a long run: `tallymark bench --soak MINUTES`.

One server runs in its own process, with archiving, log recycling, checkpoints and a memory budget.
`soak_load` sends it events at a fixed rate, or as fast as archiving allows, and `soak_probe` times single
calls. The command prints one line per minute. At the end it compares every total of a sample of accounts, and
each metric's total over all accounts, with the sent events, both before and after killing and restarting the
server. It then reports whether each condition held. Wrong totals make the command fail. Slowness doesn't,
because the command doesn't know how fast the machine is.

A soak can have the work of a month's end beside its load (`month_end`), and then reports the longest turns of
the server's event loop (`turn_watch`).
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Final

import click
import msgspec

from tallymark import AsyncClient
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import percentile
from tallymark_bench.harness.server_readings import Probe, Reading
from tallymark_bench.soaking import turn_watch
from tallymark_bench.soaking.month_end import MonthEnd
from tallymark_bench.soaking.soak_load import (
    BATCH,
    DAY_NS,
    KINDS,
    LATE_DAYS,
    SCHEMAS,
    WITH_IDS,
    Asker,
    Generator,
    Ledger,
    Sender,
    Wrong,
    check,
)
from tallymark_bench.soaking.soak_probe import ProbeProcess, ProbeTimes, prepare_probe, probing
from tallymark_bench.soaking.stored_totals import totals_on_disk
from tallymark_store.memory_budget import limit_bytes_of

PARTITIONS: Final = 4
# The cells of a million accounts, all of them in use, fit in the half that is for cells; remembered ids go to
# files.
MEMORY_BYTES: Final = 4 * 2**30
_CALLERS: Final = 64
_ASKERS: Final = 2
_PAUSE_S: Final = 0.1  # the pause of each querying task between two queries
_TOP_S: Final = 10.0  # between two queries over all accounts
_WATCH_S: Final = 0.5
_IDLE_S: Final = 2.0  # for so long a server uses less than `_IDLE_CORES` before the load begins
_IDLE_CORES: Final = 0.1
_SETTLE_S_MAX: Final = 120.0
_LAG_MAX: Final = 8_000_000  # offsets: at "max", senders wait while more offsets are not archived
_FIRST: Final = 3  # how many of the first lines later lines are compared with
_TIMES_WORSE: Final = 3.0
_GROWTH: Final = 1.10  # of the last third over the middle one; up to this a figure counts as flat
_HANDLES: Final = 8  # so many more handles or files still count as flat
_RATE_FRACTION: Final = 0.98
_PROBE_MS_MAX: Final = {0.99: 10.0, 0.999: 50.0}  # by quantile
_TURN_MS_MAX: Final = 20.0
_TURNS_SHOWN: Final = 10
_CHECKED: Final = 200  # accounts in the sample


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The load and the length of a soak."""

    minutes: float
    rate: int | None = 300_000  # events a second; None: as fast as archiving keeps up
    accounts: int = 1_000_000
    memory_bytes: int = MEMORY_BYTES  # the setting; 0 is half of the machine's memory
    every_s: float = 60.0  # between two lines
    seed: int = 1
    settings: dict[str, str] = {}  # further settings of the server
    has_month_end: bool = False  # whether that work runs beside the load, which lasts until the work is done

    @property
    def server_settings(self) -> dict[str, object]:
        """All settings of the server."""
        return {"memory_bytes": self.memory_bytes, "partition_count": PARTITIONS, **self.settings}


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """A minute."""

    minute: float
    events_s: float
    receipt_p50_ms: float
    receipt_p99_ms: float
    query_p50_ms: float
    query_p99_ms: float
    top_ms: float  # the slowest query over all accounts
    cores: float  # the server's use of processor cores
    reading: Reading
    take_p99_ms: float = 0.0  # of the probe
    total_p99_ms: float = 0.0
    echo_p99_ms: float = 0.0  # of a server that only echoes


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """A condition, and whether it was met."""

    what: str
    wanted: str
    found: str
    is_met: bool
    is_exact: bool = False  # whether the command fails if the condition isn't met


_HEAD = (
    f"{'min':>5} {'events/s':>9} {'memory MiB':>10} {'mapped':>7} {'of budget':>9} {'totals':>7} "
    f"{'ids M':>6} {'on disk':>7} {'log MiB':>8} {'archive':>8} {'B/event':>7} {'files':>5} {'lag K':>6} "
    f"{'handles':>7} {'ckpt MiB':>8} {'files':>5} {'receipt p50':>11} {'p99 ms':>7} {'query p50':>9} "
    f"{'p99 ms':>7} {'top ms':>7} {'cores':>5} {'probe: take p99':>15} {'total p99':>9} {'echo p99':>8}"
)


def _show(line: Line, budget: int) -> None:
    r = line.reading
    mib = 2**20
    click.echo(
        f"{line.minute:5.1f} {line.events_s:9,.0f} {r.anonymous_bytes / mib:10,.0f} "
        f"{r.mapped_bytes / mib:7,.0f} {r.anonymous_bytes / budget:9.0%} {r.totals_bytes / mib:7,.0f} "
        f"{r.remembered_ids / 1e6:6.2f} {r.ids_on_disk / 1e6:7.2f} {r.log_bytes / mib:8,.0f} "
        f"{r.archive_bytes / mib:8,.0f} {r.archive_bytes / max(r.archived, 1):7.2f} {r.archive_files:5} "
        f"{r.archive_lag / 1e3:6,.0f} {r.handles:7} {r.checkpoint_bytes / mib:8,.0f} {r.checkpoint_files:5} "
        f"{line.receipt_p50_ms:11.1f} {line.receipt_p99_ms:7.1f} {line.query_p50_ms:9.2f} "
        f"{line.query_p99_ms:7.1f} {line.top_ms:7.0f} {line.cores:5.2f} {line.take_p99_ms:15.1f} "
        f"{line.total_p99_ms:9.1f} {line.echo_p99_ms:8.1f}"
    )


def _show_stalls(before: dict[str, tuple[int, float]], after: dict[str, tuple[int, float]]) -> None:
    click.echo("\nstalls of the server's event loop, by its telemetry:")
    for name, (count, seconds) in sorted(after.items(), key=lambda item: -item[1][1]):
        earlier_count, earlier_seconds = before.get(name, (0, 0.0))
        if count > earlier_count:
            click.echo(f"{count - earlier_count:7,} {(seconds - earlier_seconds) * 1e3:8,.0f} ms  {name}")


def earliest_ns() -> int:
    """Return a time before the first event of a soak that begins now."""
    return time.time_ns() // DAY_NS * DAY_NS - (LATE_DAYS + 1) * DAY_NS


class Soak:
    """The load on one server."""

    def __init__(self, plan: Plan, client: AsyncClient, probe: Probe, since_ns: int) -> None:
        self.lines: list[Line] = []
        self.ledger = Ledger(plan.accounts)
        self.between_ns = since_ns  # a moment during the load
        self.probed = ProbeTimes()
        self.load_ns = (0, 0)  # when the load began and ended
        self._plan = plan
        self._probe = probe
        self._sender = Sender(client, Generator(plan.accounts, plan.seed), self.ledger)
        self._asker = Asker(client, self.ledger, since_ns, plan.accounts)
        self._number = 0
        self._first = 0  # the batch whose time is the beginning of the load
        self._over = False
        self._flows = asyncio.Event()
        self._flows.set()

    async def fill(self) -> None:
        """Send events with ids until their memory is full, as in a store that has run for a long time.

        From then on ids go to files, and memory has no reason to grow.

        Raises:
            ExceptionGroup: as `run`.
        """
        if limit_bytes_of(self._plan.memory_bytes) is None:
            return
        click.echo("sending events with ids until the memory for these is full")
        begun = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for _ in range(_CALLERS):
                group.create_task(self._send_ids())
            is_full = False
            while not is_full:
                await asyncio.sleep(_WATCH_S)
                is_full = await asyncio.to_thread(self._probe.ids_on_disk) > 0
            self._over = True
        self._over = False
        self._number = -(-self._number // KINDS) * KINDS
        self._sender.take_times()
        took = time.perf_counter() - begun
        click.echo(f"{self.ledger.events:,} events with ids, {took:.0f} s: from here on ids go to files")

    async def settle(self) -> None:
        """Wait until the server has finished the background work of `fill`, so that the load is steady."""
        until = time.perf_counter() + _SETTLE_S_MAX
        before = await asyncio.to_thread(self._probe.read, time.perf_counter())
        while before.at_s < until:
            await asyncio.sleep(_IDLE_S)
            after = await asyncio.to_thread(self._probe.read, time.perf_counter())
            if after.cpu_s - before.cpu_s < _IDLE_CORES * _IDLE_S:
                return
            before = after

    async def _send_ids(self) -> None:
        while not self._over:
            number, self._number = self._number, self._number + KINDS
            await self._sender.send(number + WITH_IDS)

    async def run(self, calls: ProbeProcess, beside: Coroutine[None, None, None] | None = None) -> None:
        """Send, query and print lines until the time is over and all calls are answered.

        The load goes on until the work `beside` it is done. A further call continues it.

        Raises:
            ExceptionGroup: with `Wrong`, or with the errors of failed calls.
        """
        self._over, self._first = False, self._number
        await calls.take_times()
        begun, begun_ns = time.perf_counter(), time.time_ns()
        async with asyncio.TaskGroup() as group:
            for _ in range(_CALLERS):
                group.create_task(self._send(begun))
            asking = [group.create_task(self._ask()) for _ in range(_ASKERS)]
            asking.append(group.create_task(self._ask_top()))
            asking.append(group.create_task(self._look()))
            if self._plan.rate is None:
                asking.append(group.create_task(self._throttle()))
            working = None if beside is None else group.create_task(beside)
            await self._watch(begun, calls)
            if working is not None:
                await working
            self.load_ns = begun_ns, time.time_ns()
            self._over = True
            self._flows.set()
            for task in asking:
                task.cancel()

    def answered(self) -> Verdict:
        """Return the verdict whether every query was answered."""
        failures = self._asker.failures
        told = "; ".join(f"{count} times {what}" for what, count in failures.most_common(3))
        return Verdict(what="queries answered", wanted="all", found=told or "all", is_met=not failures)

    async def _send(self, begun: float) -> None:
        rate = self._plan.rate
        while not self._over:
            await self._flows.wait()
            number, self._number = self._number, self._number + 1
            if rate is not None:
                ahead = begun + (number - self._first) * BATCH / rate - time.perf_counter()
                if ahead > 0:
                    await asyncio.sleep(ahead)
            await self._sender.send(number)

    async def _ask(self) -> None:
        while True:
            await self._asker.ask()
            await asyncio.sleep(_PAUSE_S)

    async def _ask_top(self) -> None:
        while True:
            await asyncio.sleep(_TOP_S)
            await self._asker.ask_top()

    async def _look(self) -> None:
        while True:
            await asyncio.sleep(_WATCH_S)
            await asyncio.to_thread(self._probe.look)

    async def _throttle(self) -> None:
        while True:
            await asyncio.sleep(_WATCH_S)
            lag = await asyncio.to_thread(self._probe.archive_lag)
            if lag > _LAG_MAX:
                self._flows.clear()
            else:
                self._flows.set()

    async def _watch(self, begun: float, calls: ProbeProcess) -> None:
        """Print lines until the time is over."""
        before = await asyncio.to_thread(self._probe.read, begun)
        events = self.ledger.events
        until = begun + self._plan.minutes * 60
        budget = limit_bytes_of(self._plan.memory_bytes) or 1
        if not self.lines:
            click.echo(_HEAD)
        while before.at_s < until - _WATCH_S / 10:  # timers may run early
            await asyncio.sleep(max(min(before.at_s + self._plan.every_s, until) - time.perf_counter(), 0))
            if not self.lines:
                self.between_ns = time.time_ns()
            reading = await asyncio.to_thread(self._probe.read, time.perf_counter())
            took = reading.at_s - before.at_s
            receipts = self._sender.take_times()
            asked = self._asker.take_times()
            probed = await calls.take_times()
            self.probed.takes += probed.takes
            self.probed.totals += probed.totals
            self.probed.echoes += probed.echoes
            self.probed.failures += probed.failures
            top = asked.pop("top", [])
            queries = sorted(taken for times in asked.values() for taken in times)
            line = Line(
                minute=(reading.at_s - begun) / 60,
                events_s=(self.ledger.events - events) / took,
                receipt_p50_ms=percentile(receipts, 0.5) * 1e3,
                receipt_p99_ms=percentile(receipts, 0.99) * 1e3,
                query_p50_ms=percentile(queries, 0.5) * 1e3,
                query_p99_ms=percentile(queries, 0.99) * 1e3,
                top_ms=max(top, default=0.0) * 1e3,
                cores=(reading.cpu_s - before.cpu_s) / took,
                reading=reading,
                take_p99_ms=percentile(sorted(probed.takes), 0.99) * 1e3,
                total_p99_ms=percentile(sorted(probed.totals), 0.99) * 1e3,
                echo_p99_ms=percentile(sorted(probed.echoes), 0.99) * 1e3,
            )
            self.lines.append(line)
            _show(line, budget)
            events, before = self.ledger.events, reading


def _thirds(lines: Sequence[Line], of: Callable[[Line], float]) -> tuple[float, float]:
    """Return the largest values in the middle third and in the last one."""
    third = max(len(lines) // 3, 1)
    middle, last = lines[third : 2 * third] or lines, lines[-third:]
    return max(map(of, middle)), max(map(of, last))


def _verdicts(plan: Plan, lines: Sequence[Line]) -> Iterator[Verdict]:
    """Return the verdicts from several lines."""
    budget = limit_bytes_of(plan.memory_bytes) or 1
    most = max(line.reading.anonymous_bytes for line in lines)
    yield Verdict(
        what="memory within the budget",
        wanted=f"<= {budget / 2**20:,.0f} MiB",
        found=f"{most / 2**20:,.0f} MiB",
        is_met=most <= budget,
    )
    if limit_bytes_of(plan.memory_bytes) is not None:
        # Otherwise the memory for ids was never full, and growing memory would prove nothing.
        on_disk = min(line.reading.ids_on_disk for line in lines[len(lines) // 3 :])
        yield Verdict(
            what="remembered ids beyond their memory",
            wanted="some, from the first third on",
            found=f"{on_disk / 1e6:,.1f} M in files",
            is_met=on_disk > 0,
        )
    flat: tuple[tuple[str, Callable[[Line], float], float], ...] = (
        ("memory flat, MiB", lambda line: line.reading.anonymous_bytes / 2**20, 0),
        ("log flat, MiB", lambda line: line.reading.log_bytes / 2**20, PARTITIONS * 64),
        ("archive lag flat, K offsets", lambda line: line.reading.archive_lag / 1e3, 1_000),
        ("checkpoints' files flat", lambda line: line.reading.checkpoint_files, _HANDLES),
        ("handles flat", lambda line: line.reading.handles, _HANDLES),
    )
    for what, of, slack in flat:
        middle, last = _thirds(lines, of)
        bound = max(middle * _GROWTH, middle + slack)
        yield Verdict(
            what=what,
            wanted=f"<= {bound:,.0f} in the last third ({middle:,.0f} in the middle one)",
            found=f"{last:,.0f}",
            is_met=last <= bound,
        )
    slow: tuple[tuple[str, Callable[[Line], float]], ...] = (
        ("p99 of receipts, ms", lambda line: line.receipt_p99_ms),
        ("p99 of queries, ms", lambda line: line.query_p99_ms),
    )
    for what, of in slow:
        first = sorted(map(of, lines[:_FIRST]))[len(lines[:_FIRST]) // 2]
        worst = max(map(of, lines))
        yield Verdict(
            what=what,
            wanted=f"<= {_TIMES_WORSE * first:,.1f} in every minute ({first:,.1f} in the first ones)",
            found=f"{worst:,.1f}",
            is_met=worst <= _TIMES_WORSE * first,
        )
    seconds = plan.minutes * 60
    mean = sum(line.events_s for line in lines) / len(lines)
    wanted = 500_000 if plan.rate is None else plan.rate
    yield Verdict(
        what="events a second, sustained",
        wanted=f">= {wanted:,.0f} for {seconds / 60:g} min",
        found=f"{mean:,.0f} (least in a minute: {min(line.events_s for line in lines):,.0f})",
        is_met=mean >= wanted * (1 if plan.rate is None else _RATE_FRACTION),
    )


def _probe_verdicts(times: ProbeTimes) -> Iterator[Verdict]:
    """Return the verdicts on all calls of the probe."""
    for name, seconds in (("take", sorted(times.takes)), ("running total", sorted(times.totals))):
        for quantile, most in _PROBE_MS_MAX.items():
            found, echo = (percentile(one, quantile) * 1e3 for one in (seconds, sorted(times.echoes)))
            yield Verdict(
                what=f"probe: p{quantile * 100:g} of a {name}, ms",
                wanted=f"<= {most:g}",
                found=f"{found:,.1f} (a bare echo: {echo:,.1f}; p50: {percentile(seconds, 0.5) * 1e3:.1f}; "
                f"{len(seconds):,} calls)",
                is_met=bool(seconds) and found <= most,
            )
    yield Verdict(
        what="probe: failed calls", wanted="0", found=str(times.failures), is_met=not times.failures
    )


def _turn_verdict(turns: Sequence[turn_watch.LongTurn]) -> Verdict:
    """Print the longest of some turns, which are sorted by length, and return the verdict on them."""
    click.echo("\nthe longest turns of the server's event loop, in processor time:")
    for turn in turns[:_TURNS_SHOWN]:
        click.echo(f"{turn.ms:7.1f} ms: {turn.parts()}")
    over = sum(turn.ms > _TURN_MS_MAX for turn in turns)
    longest = f"{turns[0].ms:,.1f}" if turns else f"< {turn_watch.NOTED_MS:g}"
    return Verdict(
        what="the longest turn, ms of processor time",
        wanted=f"<= {_TURN_MS_MAX:g}",
        found=f"{longest} ({over:,} turns are too long)",
        is_met=not over,
    )


def _compare_stored(data_dir: Path, ledger: Ledger) -> Verdict:
    """Compare each metric's total over all accounts on the stopped server's disk with the ledger."""
    totals = totals_on_disk(data_dir, PARTITIONS)
    problems = []
    for code, count in ledger.counts.items():
        found = totals.get(code)
        told = (0, 0) if found is None else (found.count, found.sum)
        if told[0] != count:
            problems.append(f"{code}: {told[0]} events, but {count} were stored")
        if code in ledger.sums and told[1] != ledger.sums[code]:
            problems.append(f"{code}: a sum of {told[1]}, but {ledger.sums[code]} was stored")
    return Verdict(
        what="each metric's total over all accounts",
        wanted=f"what was sent: {ledger.events:,} events",
        found="; ".join(problems) or "the same",
        is_met=not problems,
        is_exact=True,
    )


async def _run(
    plan: Plan, server: measured_server.Target, since_ns: int, month_end: MonthEnd | None = None
) -> Soak | Verdict:
    """Run the load on an empty server. Return a verdict if an answer was wrong."""
    problem = None
    async with AsyncClient([server.address]) as client:
        if month_end is not None:
            await month_end.prepare(client)
        for schema in SCHEMAS:
            await client.metrics.create(schema)
        soak = Soak(plan, client, server.probe(), since_ns)
        try:
            await soak.fill()
            await soak.settle()
            await prepare_probe(client)
            async with probing(server.address) as calls:
                before = await asyncio.to_thread(server.probe().stalls)
                await soak.run(calls, None if month_end is None else month_end.run(client))
                _show_stalls(before, await asyncio.to_thread(server.probe().stalls))
        except* Wrong as wrong:
            problem = "; ".join(str(error) for error in wrong.exceptions[:3])
    if problem is None:
        return soak
    return Verdict(
        what="answers while the load ran", wanted="right", found=problem, is_met=False, is_exact=True
    )


async def checked(address: str, soak: Soak, since_ns: int, when: str) -> Verdict:
    """Return the verdict on the totals of a sample of accounts. The load has stopped."""
    async with AsyncClient([address]) as client:
        try:
            compared = await check(client, soak.ledger, since_ns, _CHECKED, soak.between_ns)
            found, is_met = f"the same ({compared:,} numbers)", True
        except* Wrong as wrong:
            found, is_met = "; ".join(str(error) for error in wrong.exceptions[:3]), False
    what = f"totals and events of a sample of accounts, {when}"
    return Verdict(what=what, wanted="what was sent", found=found, is_met=is_met, is_exact=True)


async def measure(plan: Plan) -> list[Verdict]:
    """Run a soak, print lines, and return the verdicts.

    Raises:
        RuntimeError: the server doesn't start, or its data can't be read.
        ExceptionGroup: with the errors of failed calls.
    """
    settings, since_ns = plan.server_settings, earliest_ns()
    with contextlib.ExitStack() as stack:
        notes = Path(stack.enter_context(tempfile.NamedTemporaryFile(prefix="tallymark-bench-")).name)
        month_end = MonthEnd() if plan.has_month_end else None
        server = stack.enter_context(
            measured_server.fresh_archiving(**settings)
            if month_end is None
            else measured_server.fresh_archiving(turn_watch.command(notes), **settings | month_end.settings)
        )
        soak = await _run(plan, server, since_ns, month_end)
        if isinstance(soak, Verdict):
            return [soak]
        verdicts = [*_verdicts(plan, soak.lines), *_probe_verdicts(soak.probed)]
        if month_end is not None:
            verdicts.append(_turn_verdict(turn_watch.read(notes, *soak.load_ns)))
        verdicts.append(soak.answered())
        verdicts.append(await checked(server.address, soak, since_ns, "at the end"))
        server.stop(kill=True)
        server.start()
        took = server.start_s
        verdicts.append(
            Verdict(what="start after kill -9", wanted="<= 10 s", found=f"{took:.1f} s", is_met=took <= 10)
        )
        verdicts.append(await checked(server.address, soak, since_ns, "after kill -9 and a start"))
        server.stop()
        verdicts.append(_compare_stored(server.data_dir, soak.ledger))
    return verdicts


def show(verdicts: Sequence[Verdict]) -> None:
    """Print a line for each condition."""
    click.echo()
    width = max(len(verdict.what) for verdict in verdicts)
    for verdict in verdicts:
        met = "ok   " if verdict.is_met else "WRONG" if verdict.is_exact else "NOT  "
        click.echo(f"{met}  {verdict.what.ljust(width)}  {verdict.found}; wanted {verdict.wanted}")


def is_exact(verdicts: Sequence[Verdict]) -> bool:
    """Return whether every number was compared and right."""
    exact = [verdict for verdict in verdicts if verdict.is_exact]
    return bool(exact) and all(verdict.is_met for verdict in exact)
