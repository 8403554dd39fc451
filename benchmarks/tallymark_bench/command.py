"""The command `tallymark bench`: parses its options, selects the scenarios, and prints the table."""

from __future__ import annotations

import os
import platform
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import click
import msgspec

from tallymark_bench import kernels
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import run_with_uvloop
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.measured_cluster import LEASE_TTL_S
from tallymark_bench.measurements import alert_delivery, failover, large_archive
from tallymark_bench.scenarios import COMPARED, SCENARIOS
from tallymark_bench.soaking import soak, two_builds
from tallymark_framing.system_calls import IS_LINUX
from tallymark_node.config import SETTINGS

_QUICK = Options(
    seconds=3.0,
    ids=200_000,
    events=2_000_000,
    account_events=200_000,
    replay_events=500_000,
    accounts=100_000,
)
_COLUMNS = ("name", "figure", "wanted", "batch", "in_flight", "p50", "p99", "memory", "note")
_TITLES = ("what", "measured", "wanted", "batch", "in flight", "p50", "p99", "peak memory", "")
_COMPARED_TITLES = (
    *("what", "batch", "in flight", "cluster", "wanted", "on dev", "p50", "on dev", "p99", "on dev"),
    "peak memory",
)
_ALERTS_TITLES = ("what", "measured", "wanted", "p50", "p99", "")
_ARCHIVE_TITLES = ("what", "measured", "wanted", "p99", "peak memory", "")
_FAILOVER_TITLES = ("what", "longest", "wanted", "median", "")


class _Comparison(msgspec.Struct, frozen=True):
    """A figure of a cluster, and the same figure of `dev`."""

    cluster: Figure
    dev: Figure

    def row(self) -> tuple[str, ...]:
        one, other = self.cluster, self.dev
        return (
            *(one.name, one.batch, one.in_flight, one.figure, one.wanted, other.figure),
            *(one.p50, other.p50, one.p99, other.p99, one.memory),
        )


def _machine() -> str:
    model = platform.processor() or platform.machine()
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("model name"):
            model = line.split(":", 1)[1].strip()
            break
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{model}, {os.cpu_count()} cores, {memory:.0f} GiB, Python {platform.python_version()}"


def _show(titles: tuple[str, ...], body: Sequence[tuple[str, ...]]) -> None:
    rows = [titles, *body]
    widths = [max(len(row[i]) for row in rows) for i in range(len(titles))]
    click.echo()
    for row in (titles, tuple("-" * width for width in widths), *body):
        click.echo("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


async def _collect(figures: AsyncIterator[Figure], where: str = "") -> list[Figure]:
    """Return the figures of a measurement, and show each as it comes."""
    found = []
    async for figure in figures:
        click.echo(
            f"  {figure.name}{where}: {figure.figure} {figure.p50} {figure.p99} {figure.note}", err=True
        )
        found.append(figure)
    return found


async def _measure(names: Sequence[str], options: Options) -> list[Figure]:
    figures: list[Figure] = []
    for name in names:
        if name == "kernels":
            figures += kernels.measure(options.accounts)
        else:
            figures += await _collect(SCENARIOS[name](options))
    return figures


async def _compare(names: Sequence[str], options: Options) -> list[_Comparison]:
    """Measure a cluster and `dev`, each scenario right after the other."""
    compared = []
    for name in names:
        scenario, wanted = COMPARED[name]
        found = [
            await _collect(scenario(msgspec.structs.replace(options, cluster=cluster)), where)
            for cluster, where in ((True, " (cluster)"), (False, " (dev)"))
        ]
        for one, other, text in zip(*found, wanted, strict=True):
            compared.append(_Comparison(msgspec.structs.replace(one, wanted=text), other))
    return compared


def _peers(seconds: float, *, as_json: bool) -> None:
    try:
        from tallymark_bench.peers import (
            call_times,
            comparison,
            http_rates,
            postgresql_system,
            redis_system,
            tallymark_system,
        )
    except ImportError as error:
        raise click.ClickException(
            f"{error.name} is missing: `make bench-peers` installs it, as does pip install '.[peers]' in the "
            "repository"
        ) from error
    starts: dict[str, comparison.Start] = {
        comparison.OURS: tallymark_system.tallymark,
        "PostgreSQL": postgresql_system.postgresql,
        "Redis": redis_system.redis,
    }
    _end_all_on_sigterm()
    sync_us = measured_server.sync_time_us()
    compared = run_with_uvloop(comparison.measure(starts, seconds))
    times = run_with_uvloop(call_times.measure(seconds))
    rates = run_with_uvloop(http_rates.measure(seconds))
    if as_json:
        click.echo(msgspec.json.encode([*compared, *times, *rates]).decode())
        return
    click.echo(_machine())
    click.echo(
        f"durable 4 KiB write beside it: {sync_us:.0f} us (median); medians of {comparison.ROUNDS} rounds, "
        f"{seconds:g} s a load; clients and servers share the machine"
    )
    _show(*comparison.table(compared))
    _show(*call_times.table(times))
    _show(*http_rates.table(rates))


def _end_all_on_sigterm() -> None:
    """Let SIGTERM also end the measured server and remove its data."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))


def _rate_of(text: str) -> int | None:
    if text == "max":
        return None
    try:
        rate = int(text.replace("_", ""))
    except ValueError:
        rate = 0
    if rate <= 0:
        raise click.BadParameter(
            'the rate must be a number of events a second, or "max"', param_hint="--rate"
        )
    return rate


def _settings_of(pairs: Sequence[str]) -> dict[str, str]:
    settings = dict(pair.partition("=")[::2] for pair in pairs)
    unknown = sorted(settings.keys() - SETTINGS.keys())
    if unknown:
        raise click.BadParameter(f"there is no setting {unknown[0]!r}", param_hint="--set")
    return settings


def _archive(plan: large_archive.Plan, *, as_json: bool) -> None:
    _end_all_on_sigterm()
    figures = run_with_uvloop(_collect(large_archive.measure(plan)))
    if as_json:
        click.echo(msgspec.json.encode(figures).decode())
        return
    click.echo(_machine())
    _show(_ARCHIVE_TITLES, [(f.name, f.figure, f.wanted, f.p99, f.memory, f.note) for f in figures])


def _soak(plan: soak.Plan, other_build: str | None, *, as_json: bool) -> None:
    click.echo(_machine(), err=as_json)
    _end_all_on_sigterm()
    verdicts = run_with_uvloop(
        soak.measure(plan) if other_build is None else two_builds.compare(plan, other_build)
    )
    if as_json:
        click.echo(msgspec.json.encode(verdicts).decode())
    else:
        soak.show(verdicts)
    if not soak.is_exact(verdicts):
        sys.exit(1)


@click.command("bench", context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--only",
    multiple=True,
    type=click.Choice([*dict.fromkeys((*SCENARIOS, "kernels", *COMPARED))]),
    help="Only these scenarios; repeatable.",
)
@click.option("--cluster", is_flag=True, help="Measure a cluster on this machine, and `dev` beside it.")
@click.option(
    "--failover",
    "trials",
    type=click.IntRange(1, 1_000),
    is_flag=False,
    flag_value=20,
    help="End a cluster's leaders so many times (default 20), and measure the time until writes succeed "
    "again.",
)
@click.option(
    "--alerts",
    "is_alerts",
    is_flag=True,
    help="Measure the latency of alerts, and how many an instance delivers.",
)
@click.option(
    "--peers",
    "is_peers",
    is_flag=True,
    help="Compare Tallymark with PostgreSQL and Redis at the same work; `make bench-peers` installs them.",
)
@click.option(
    "--soak",
    "minutes",
    type=click.FloatRange(min=0.05),
    metavar="MINUTES",
    help="Run for a long time with archive, recycling and a memory budget, and check that nothing grows or "
    "slows down.",
)
@click.option(
    "--archive",
    "archive_events",
    type=click.IntRange(10_000),
    metavar="EVENTS",
    help="Fill an archive with so many events of three months, and query it.",
)
@click.option(
    "--move-to",
    type=click.IntRange(2 * large_archive.PARTITIONS),
    metavar="PARTITIONS",
    help="For --archive: move the server to so many partitions, under a load.",
)
@click.option(
    "--rate",
    default="300000",
    metavar="N|max",
    help='For --soak: events a second, or "max": as fast as archiving keeps up.  [default: 300000]',
)
@click.option(
    "--accounts",
    type=click.IntRange(1_000),
    help="The number of accounts; the rows about bills use a tenth of them.  [default: 1000000]",
)
@click.option(
    "--memory-bytes",
    type=int,
    default=soak.MEMORY_BYTES,
    help="For --soak: the setting memory_bytes; 0 is half of the machine's memory.  [default: 4 GiB]",
)
@click.option("--every", type=float, default=60.0, help="For --soak: seconds between two lines.")
@click.option(
    "--month-end",
    "has_month_end",
    is_flag=True,
    help="For --soak: run late events, a closing and what-ifs beside the load, and report the longest turns "
    "of the server's event loop.",
)
@click.option(
    "--compare-with",
    "other_build",
    type=click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True),
    metavar="TALLYMARK",
    help="For --soak: load this build and another build's command in turn, and compare their takes.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="For --soak, --archive and --failover: a setting of the server.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=None,
    help="Length of each load (default 30).",
)
@click.option(
    "--quick", is_flag=True, help="Small sizes and short loads, to try the command; don't quote the figures."
)
@click.option("--json", "as_json", is_flag=True, help="Rows as JSON.")
def main(
    only: tuple[str, ...],
    trials: int | None,
    seconds: float | None,
    *,
    cluster: bool,
    is_alerts: bool,
    is_peers: bool,
    minutes: float | None,
    rate: str,
    archive_events: int | None,
    move_to: int | None,
    accounts: int | None,
    memory_bytes: int,
    every: float,
    has_month_end: bool,
    other_build: str | None,
    settings: tuple[str, ...],
    quick: bool,
    as_json: bool,
) -> None:
    """Measure this machine and print the performance table."""
    if not IS_LINUX:
        raise click.ClickException("the benchmarks read /proc, and need Linux")
    if settings and minutes is archive_events is trials is None:
        raise click.UsageError("--set is for --soak, --archive and --failover")
    if minutes is None and (has_month_end or other_build):
        raise click.UsageError("--month-end and --compare-with are for --soak")
    if has_month_end and other_build:
        raise click.UsageError("--compare-with compares the load alone: leave out --month-end")
    if move_to is not None and archive_events is None:
        raise click.UsageError("--move-to is for --archive")
    options = _QUICK if quick else Options()
    if accounts is not None:
        options = msgspec.structs.replace(options, accounts=accounts)
    accounts = accounts or Options().accounts
    if minutes is not None:
        plan = soak.Plan(
            minutes=minutes,
            rate=_rate_of(rate),
            accounts=accounts,
            memory_bytes=memory_bytes,
            every_s=every,
            settings=_settings_of(settings),
            has_month_end=has_month_end,
        )
        _soak(plan, other_build, as_json=as_json)
        return
    if archive_events is not None:
        filled = large_archive.Plan(
            events=archive_events,
            accounts=accounts,
            seconds=seconds or 10.0,
            move_to=move_to,
            settings=_settings_of(settings),
        )
        large_archive.check_space(filled, Path(tempfile.gettempdir()))
        _archive(filled, as_json=as_json)
        return
    if is_peers:
        _peers(seconds or (2.5 if quick else 10.0), as_json=as_json)
        return
    if seconds is not None:
        options = msgspec.structs.replace(options, seconds=seconds)
    offered = COMPARED if cluster else (*SCENARIOS, "kernels")
    strange = [name for name in only if name not in offered]
    if strange:
        raise click.UsageError(f"{strange[0]} is not measured {'with' if cluster else 'without'} --cluster")
    sync_us = measured_server.sync_time_us()
    figures: Sequence[msgspec.Struct]
    titles: tuple[str, ...]
    rows: list[tuple[str, ...]]
    if trials is not None:
        figures = found = run_with_uvloop(failover.measure(trials, _settings_of(settings)))
        titles = _FAILOVER_TITLES
        rows = [(f.name, f.figure, f.wanted, f.p50, f.note) for f in found]
        about = f"{trials} trials each way; three copies of everything, a lease of {LEASE_TTL_S:g} s"
    elif is_alerts:
        figures = found = run_with_uvloop(_collect(alert_delivery.measure(options)))
        titles = _ALERTS_TITLES
        rows = [(f.name, f.figure, f.wanted, f.p50, f.p99, f.note) for f in found]
        about = "a cluster with one instance of the alerts role, a majority synced before every receipt"
    elif cluster:
        figures = pairs = run_with_uvloop(_compare(only or [*COMPARED], options))
        titles = _COMPARED_TITLES
        rows = [pair.row() for pair in pairs]
        about = (
            "cluster: etcd, three stores with three copies of everything, a gateway, a query node; a "
            "majority synced before every receipt"
        )
    else:
        figures = found = run_with_uvloop(_measure(only or [*SCENARIOS, "kernels"], options))
        titles = _TITLES
        rows = [tuple(getattr(figure, name) for name in _COLUMNS) for figure in found]
        about = "one replica, every write synced before its receipt"
    if as_json:
        click.echo(msgspec.json.encode(figures).decode())
        return
    click.echo(_machine())
    length = "" if trials is not None else f"; {options.seconds:g} s a load"
    click.echo(
        f"durable 4 KiB write beside it: {sync_us:.0f} us (median); {about}; client and server share the "
        f"machine{length}"
    )
    _show(titles, rows)
