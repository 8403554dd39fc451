"""Measures a store with a large archive: query latency, bytes per event on disk, and startup time.

`tallymark bench --archive EVENTS` fills an archive through the SDK, as fast as ingestion and archiving allow.
It sends plain events (value 1, no properties, no ids) for many accounts, and one account gets 1 % of all
events. Event times advance over three months, as in a store that has run that long. The queries are measured
after archiving and merging finish. Finally, the stored totals are compared with the sent events. With
`--move-to`, the server is moved to more partitions under load.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import itertools
import os
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec
import numpy as np

from tallymark import AsyncClient, MetricSchema, Period, TallymarkError
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import Call, closed_loop
from tallymark_bench.harness.figures import Figure
from tallymark_bench.harness.server_readings import Probe, tree_bytes
from tallymark_bench.measurements import moving
from tallymark_protocol.periods.boundaries import DAY_NS

PARTITIONS: Final = 4
DAYS: Final = 92
_BATCH: Final = 10_000
_LARGEST: Final = _BATCH // 100  # events of the largest account in a batch
_CALLERS: Final = 16
_POOL: Final = 256
_LAG_MAX: Final = 8_000_000  # offsets: senders wait while more than that is not archived
_WATCH_S: Final = 0.5
_SAID_S: Final = 30.0
_QUIET_S: Final = 5.0  # after so long without a merge, merging has finished
_BYTES_MAX: Final = 20  # bytes that an event may take on disk, in archive and log
_CELL_BYTES: Final = 100  # of checkpoints, for each account and day
_CELLS_MAX: Final = 100_000_000  # a million accounts, over three months
_SPARE_BYTES: Final = 4 * 2**30
_METRIC: Final = "api_calls"


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes of the measurement."""

    events: int
    accounts: int = 100_000
    seconds: float = 10.0  # for each kind of query
    move_to: int | None = None  # partitions
    settings: dict[str, str] = {}  # further settings of the server


class _Fill:
    """The load: it sends batch after batch, and counts the events of the largest account."""

    def __init__(self, plan: Plan, client: AsyncClient, probe: Probe, since_ns: int, until_ns: int) -> None:
        self.batches = -(-plan.events // _BATCH)
        self._client = client
        self._probe = probe
        self._since_ns = since_ns
        self._step_ns = (until_ns - since_ns) // self.batches
        rng = np.random.default_rng(1)
        self._pool = [rng.integers(1, plan.accounts, _BATCH, dtype=np.uint64) for _ in range(_POOL)]
        for accounts in self._pool:
            accounts[:_LARGEST] = 0
        self._numbers = iter(range(self.batches))
        self._sent = 0
        self._flows = asyncio.Event()
        self._flows.set()

    @property
    def events(self) -> int:
        """The number of all events."""
        return self.batches * _BATCH

    @property
    def largest(self) -> int:
        """The number of the largest account's events."""
        return self.batches * _LARGEST

    async def run(self) -> None:
        """Send all."""
        async with asyncio.TaskGroup() as group:
            throttle = group.create_task(self._throttle())
            senders = [group.create_task(self._send()) for _ in range(_CALLERS)]
            await asyncio.gather(*senders)
            throttle.cancel()

    async def _send(self) -> None:
        for number in self._numbers:
            await self._flows.wait()
            receipt = await self._client.ingest_columns(
                _METRIC,
                account_ids=self._pool[number % _POOL],
                timestamps_ns=self._since_ns + number * self._step_ns,
                timeout=600.0,
            )
            if receipt.n_stored != _BATCH:
                raise RuntimeError(f"of batch {number} {receipt.n_stored} events were stored: {receipt}")
            self._sent += _BATCH

    async def _throttle(self) -> None:
        begun = said = time.perf_counter()
        while True:
            await asyncio.sleep(_WATCH_S)
            lag = await asyncio.to_thread(self._probe.archive_lag)
            if lag > _LAG_MAX:
                self._flows.clear()
            else:
                self._flows.set()
            now = time.perf_counter()
            if now - said >= _SAID_S:
                said = now
                rate = self._sent / (now - begun)
                click.echo(f"  {self._sent:,} events, {rate:,.0f} a second, {lag:,} not archived", err=True)


async def _rest(probe: Probe) -> None:
    """Wait until all events are archived, and no files were merged for a while."""
    merges, since = -1, time.perf_counter()
    while True:
        reading = await asyncio.to_thread(probe.read, time.perf_counter())
        # A record that isn't an event, such as a metric's schema, is archived with the next events only.
        if reading.merges != merges or reading.archive_lag > 1_000:
            merges, since = reading.merges, reading.at_s
        elif reading.at_s - since >= _QUIET_S:
            return
        await asyncio.sleep(_WATCH_S)


def _month(since_ns: int) -> Period:
    """Return the first calendar month that begins after `since_ns`."""
    at = dt.datetime.fromtimestamp(since_ns / 1e9, dt.UTC)
    first = (at.replace(day=1) + dt.timedelta(days=32)).replace(
        day=1, hour=0, minute=0, second=0, microsecond=0
    )
    after = (first + dt.timedelta(days=32)).replace(day=1)
    return Period(int(first.timestamp()) * 10**9, int(after.timestamp()) * 10**9)


async def _asked(client: AsyncClient, plan: Plan, since_ns: int, until_ns: int) -> AsyncIterator[Figure]:
    """Measure all queries, one after the other."""
    largest, accounts = itertools.repeat(0), itertools.count(1)
    month = _month(since_ns)
    # The range begins and ends in the middle of a day.
    begin = since_ns + 20 * DAY_NS + 7 * 3_600 * 10**9 + 1_234_567_891
    ragged = Period(begin, begin + 30 * DAY_NS)

    async def total(among: Iterator[int], period: Period, _: int) -> int:
        return (await client.query(next(among) % plan.accounts, _METRIC, period)).count

    async def first_page(start_ns: int, end_ns: int, _: int) -> int:
        account = next(accounts) % plan.accounts
        async for _event in client.list_events(account, start_ns, end_ns, page_size=100):
            return 1
        return 0

    questions: tuple[tuple[str, str, Call], ...] = (
        ("month total, the largest account", "<= 5 ms", partial(total, largest, month)),
        ("30 days from anywhere to anywhere, one account", "<= 50 ms", partial(total, accounts, ragged)),
        ("30 days from anywhere to anywhere, the largest account", "", partial(total, largest, ragged)),
        ("list_events, first page, all of the time", "<= 50 ms", partial(first_page, since_ns, until_ns)),
        ("list_events, first page, 30 days", "<= 50 ms", partial(first_page, ragged.start_ns, ragged.end_ns)),
    )
    for name, wanted, call in questions:
        load = await closed_loop(call, callers=1, seconds=plan.seconds)
        yield Figure(
            name=name,
            figure=f"{load.p50_ms:.2f} ms",
            wanted=wanted,
            p50=f"{load.p50_ms:.2f} ms",
            p99=f"{load.p99_ms:.2f} ms",
            note=f"{load.calls} calls",
        )


def check_space(plan: Plan, folder: Path) -> None:
    """Raise `click.UsageError` if the disk has no space for the plan's events."""
    events, copies = plan.events, 1 if plan.move_to is None else 2
    free = shutil.disk_usage(folder).free
    wanted = copies * (events * _BYTES_MAX + min(events, _CELLS_MAX) * _CELL_BYTES) + _SPARE_BYTES
    if free < wanted:
        raise click.UsageError(
            f"{events:,} events need up to {wanted / 2**30:.0f} GiB below {folder}, where {free / 2**30:.0f} "
            "GiB are free; TMPDIR names another folder"
        )


async def measure(plan: Plan) -> AsyncIterator[Figure]:
    """Fill the archive, query it, restart, back up, move and verify.

    Raises RuntimeError if a number is wrong, or the server doesn't start.
    """
    settings = {"archive_interval_seconds": 5, "memory_bytes": 0, "partition_count": PARTITIONS}
    with (
        tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder,
        measured_server.fresh_archiving(**settings | plan.settings) as server,
    ):
        until_ns = time.time_ns()
        since_ns = until_ns - DAYS * DAY_NS
        whole = Period(since_ns, until_ns + 1)
        probe = server.probe()
        async with AsyncClient([server.address]) as client:
            await client.metrics.create(MetricSchema(code=_METRIC))
            fill = _Fill(plan, client, probe, since_ns, until_ns)
            begun = time.perf_counter()
            await fill.run()
            took = time.perf_counter() - begun
            await _rest(probe)
            rested = time.perf_counter() - begun
            reading = await asyncio.to_thread(probe.read, time.perf_counter())
            yield Figure(
                name=f"filled: {fill.events:,} events over {DAYS} days, {plan.accounts:,} accounts",
                figure=f"{fill.events / took / 1e3:,.0f} K events/s",
                memory=f"{server.peak_memory_bytes() / 2**20:.0f} MiB",
                note=f"{took:.0f} s, archive at rest after {rested:.0f} s, {reading.cpu_s:.0f} s of CPU",
            )
            yield Figure(
                name="an event on disk",
                figure=f"{reading.archive_bytes / fill.events:.2f} bytes",
                wanted="<= 16 bytes",
                note=f"{reading.archive_files} files; with log and checkpoints "
                f"{tree_bytes(server.data_dir) / fill.events:.2f}",
            )
            async for figure in _asked(client, plan, since_ns, until_ns):
                yield figure
            await _check(client, fill, whole, "before the end")
        server.stop(kill=True)
        server.start()
        yield Figure(name="start after kill -9", figure=f"{server.start_s:.2f} s", wanted="<= 10 s")
        async with AsyncClient([server.address]) as client:
            await _check(client, fill, whole, "after a start")
        with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as backup:
            yield await asyncio.to_thread(_timed, "backup", backup, "--server", server.address)
        if plan.move_to is not None:
            moved, figures = Path(folder) / "moved", []

            def move() -> None:
                options = ("--server", server.address, "--partitions", str(plan.move_to))
                figures.append(_timed("move", "--data-dir", str(moved), *options))
                server.stop()
                server.data_dir, server.settings["partition_count"] = moved, plan.move_to
                server.start(int(server.address.rpartition(":")[2]))
                figures.append(Figure(name="start after the move", figure=f"{server.start_s:.2f} s"))

            figures.append(await moving.longest_wait(server.address, _METRIC, plan.accounts, move))
            for figure in figures:
                yield figure
            async with AsyncClient([server.address]) as client:
                await _check(client, fill, whole, "after the move")
        server.stop()
        yield await asyncio.to_thread(_timed, "verify", "--data-dir", str(server.data_dir))


def _timed(*arguments: str) -> Figure:
    """Run a command of `tallymark`; return its time and memory. Raises RuntimeError if it fails."""
    command, begun = [*measured_server.TALLYMARK, *arguments], time.perf_counter()
    pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, 2, 1)])
    _, status, used = os.wait4(pid, 0)
    if status:
        raise RuntimeError(f"`tallymark {arguments[0]}` has failed")
    return Figure(
        name=f"tallymark {arguments[0]}",
        figure=f"{time.perf_counter() - begun:.0f} s",
        memory=f"{used.ru_maxrss / 1024:.0f} MiB",
    )


async def _check(client: AsyncClient, fill: _Fill, whole: Period, when: str) -> None:
    """Check that the largest account's total, from day cells and from raw events, equals the sent events."""
    try:
        found = (await client.query(0, _METRIC, whole, timeout=600.0)).value.count
    except TallymarkError as error:
        raise RuntimeError(f"the largest account's total can't be read {when}: {error}") from error
    if found != fill.largest:
        raise RuntimeError(f"{when} the largest account has {found} events, but {fill.largest} were stored")
