"""The command that measures the continuous backup."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import click

from tallymark_bench.bucket import recovery
from tallymark_bench.bucket.buckets import KINDS
from tallymark_bench.bucket.idle import idle_requests
from tallymark_bench.bucket.rates import LOADS, kept_rate, waiting_calls
from tallymark_bench.harness.closed_loop import run_with_uvloop
from tallymark_protocol.periods.boundaries import DAY_S

_bucket = click.option(
    "--bucket",
    type=click.Choice(KINDS),
    default="seaweed",
    help="SeaweedFS on this machine, or a light stand-in for a bucket on other machines.",
)
_pairs = click.option("--pairs", type=click.IntRange(1), default=12, help="Of alternating turns.")
_schedule = click.option(
    "--day",
    type=click.Choice(["scheduled", "unscheduled"]),
    default="scheduled",
    help="Whether the busy day has its full backups.",
)
_folder = click.argument("folder", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))


async def _print(lines: AsyncIterator[str]) -> None:
    async for line in lines:
        click.echo(line)


@click.group()
def main() -> None:
    """Measure the continuous backup."""


@main.command()
@_bucket
@_pairs
@click.argument("loads", type=click.Choice(list(LOADS)), nargs=-1)
def rates(bucket: str, pairs: int, loads: tuple[str, ...]) -> None:
    """The rates of batches and takes, without backup_wait."""
    for load in loads or LOADS:
        click.echo(run_with_uvloop(kept_rate(bucket, load, pairs)))


@main.command()
@_bucket
@_pairs
def waiting(bucket: str, pairs: int) -> None:
    """The times of calls with backup_wait, behind 50 ms."""
    run_with_uvloop(_print(waiting_calls(bucket, pairs)))


@main.command()
@click.option("--seconds", type=click.IntRange(1), default=900, help="900 include one verification.")
@click.option("--settle", default=90, help="Seconds before the count begins.")
def idle(seconds: int, settle: int) -> None:
    """The requests of idle servers."""
    run_with_uvloop(_print(idle_requests(seconds, settle)))


@main.command()
@_folder
@_schedule
@click.option("--accounts", type=click.IntRange(100), default=1_000, help="Active at any time.")
@click.option("--months", type=click.IntRange(1), default=36)
@click.option("--seconds", type=click.IntRange(1), default=DAY_S, help="Of the busy day.")
def prepare(folder: Path, day: str, accounts: int, months: int, seconds: int) -> None:
    """Write the backup of years and a busy day to FOLDER, for `recover`."""
    folder.mkdir(exist_ok=True)
    run_with_uvloop(recovery.prepare(folder, day, accounts=accounts, months=months, seconds=seconds))


@main.command()
@_folder
@_bucket
@_schedule
def recover(folder: Path, bucket: str, day: str) -> None:
    """The start on an empty folder, behind 50 ms."""
    click.echo(run_with_uvloop(recovery.recover(folder, day, bucket)))


if __name__ == "__main__":
    main()
