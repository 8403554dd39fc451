"""Compares the HTTP API's requests a second with those of another checkout, in alternating runs of wrk."""

from __future__ import annotations

import asyncio
import json
import statistics
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import click

from tallymark_bench.harness import measured_server
from tallymark_bench.peers import http_rates
from tallymark_bench.peers.http_rates import EVENTS, HttpLoad
from tallymark_bench.peers.private_server import private_folder

_BATCH: Final = json.dumps([{"account": account, "metric": "plain"} for account in range(1, 1_001)])
LOADS: Final = {
    load.name: load
    for load in (
        *http_rates.LOADS,
        HttpLoad("batches", EVENTS.path, _BATCH, connections=16),
        EVENTS._replace(name="one-connection", connections=1),
        EVENTS._replace(name="thousand-connections", connections=1_000),
        EVENTS._replace(name="new-connections", keeps_alive=False),
    )
}


async def ratios(run: Callable[[bool], Awaitable[float]], pairs: int) -> list[float]:
    """Return for each pair this checkout's rate over the other's.

    `run` measures this checkout, or else the other. A pair has four runs, in an order in which a steady
    change of the machine's speed cancels out.
    """
    found = []
    for pair in range(pairs):
        sums, first = {True: 0.0, False: 0.0}, pair % 2 == 0
        for is_ours in (first, not first, not first, first):
            sums[is_ours] += await run(is_ours)
        found.append(sums[True] / sums[False])
    return found


async def _compare(other: Path, load: HttpLoad, pairs: int, seconds: int) -> list[float]:
    with private_folder() as folder, measured_server.fresh() as ours, measured_server.fresh(other) as theirs:
        servers = {True: ours, False: theirs}
        keys = {is_ours: await http_rates.prepare(server.address) for is_ours, server in servers.items()}

        async def run(is_ours: bool) -> float:
            rate = await http_rates.drive(servers[is_ours].api, load, keys[is_ours], seconds, folder)
            await asyncio.sleep(0.2)  # for the requests that wrk has left behind
            return rate

        for is_ours in servers:
            await run(is_ours)  # warms the server up
        return await ratios(run, pairs)


@click.command(help=f"{__doc__} The other CHECKOUT needs its compiled core: run `make core` there.")
@click.argument("checkout", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--only", multiple=True, type=click.Choice(list(LOADS)), help="Run this load; repeatable.")
@click.option("--pairs", default=10, type=click.IntRange(1), show_default=True)
@click.option("--seconds", default=1, type=click.IntRange(1), show_default=True, help="Length of each run.")
def main(checkout: Path, only: Sequence[str], pairs: int, seconds: int) -> None:
    """Print the median ratio of each load, and the range of its pairs."""
    if not (checkout / "services" / "node").is_dir():
        raise click.ClickException(f"{checkout} is no checkout of Tallymark")
    for name in only or LOADS:
        found = asyncio.run(_compare(checkout, LOADS[name], pairs, seconds))
        click.echo(f"{name}: {statistics.median(found):.3f} ({min(found):.2f} to {max(found):.2f})")


if __name__ == "__main__":
    main()
