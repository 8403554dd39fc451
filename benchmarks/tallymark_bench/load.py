"""A load test against a running server or cluster.

Run it with `make load HOST=…`, or with `python -m tallymark_bench.load --host HOST:PORT`.

Users and generators run concurrently in separate processes. Each user has its own client and makes typical
application calls with short pauses. A generator calls without pausing, as fast as one CPU core allows.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import multiprocessing
import random
import secrets
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

import click
import msgspec

from tallymark import AsyncClient, TallymarkError
from tallymark_bench.application_calls import Caller, prepare
from tallymark_bench.call_figures import Figures, summary, table
from tallymark_bench.harness.closed_loop import run_with_uvloop

# How often a user makes each kind of call.
USERS_CALLS: Final = {
    "ingest one event": 20,
    "ingest events": 5,
    "ingest columns": 1,
    "query realtime": 20,
    "query month": 5,
    "breakdown": 3,
    "series": 1,
    "top accounts": 1,
    "list events": 2,
    "list alerts": 1,
}
# How many callers of a generator make each kind of call.
GENERATORS_CALLS: Final = {
    "ingest columns": 8,
    "ingest events": 4,
    "ingest one event": 8,
    "query realtime": 2,
    "query month": 1,
    "breakdown": 1,
}
_USERS_PAUSE_S: Final = 0.02  # at most, between two calls
_FAILED_PAUSE_S: Final = 0.1  # a server that refuses at once isn't asked a thousand times a second


class Assignment(msgspec.Struct, frozen=True):
    """What one process of a load does."""

    addresses: list[str]
    users: int  # 0: the process is a generator
    seconds: float
    timeout: float
    accounts: int
    batch: int
    seed: int


def _run(assignment: Assignment) -> bytes:
    return msgspec.json.encode(run_with_uvloop(_call(assignment)))


async def _call(assignment: Assignment) -> Figures:
    """Make calls until the time is over, or a signal comes. Return once all are answered."""
    figures, stopping, loop = Figures(), asyncio.Event(), asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGINT, stopping.set)
    loop.call_later(assignment.seconds, stopping.set)

    async def repeat(caller: Caller, rng: random.Random, calls: Mapping[str, int], pause_s: float) -> None:
        kinds, weights = list(calls), list(calls.values())
        while True:  # however short the load is: each caller makes a call
            _, error = await caller.make(rng.choices(kinds, weights)[0])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FAILED_PAUSE_S if error else rng.uniform(0, pause_s)):
                    await stopping.wait()
            if stopping.is_set():
                return

    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        clients = (
            [(USERS_CALLS, 1, _USERS_PAUSE_S)] * assignment.users
            if assignment.users
            else [({kind: 1}, callers, 0.0) for kind, callers in GENERATORS_CALLS.items()]
        )
        for index, (calls, callers, pause_s) in enumerate(clients):
            client = await stack.enter_async_context(
                AsyncClient(assignment.addresses, timeout=assignment.timeout)
            )
            for number in range(callers):
                name = f"{assignment.seed}-{index}-{number}"
                rng = random.Random(name)  # noqa: S311 - it chooses calls
                caller = Caller(
                    client, figures, rng, name=name, accounts=assignment.accounts, batch=assignment.batch
                )
                group.create_task(repeat(caller, rng, calls, pause_s))
    return figures


async def _prepare(addresses: Sequence[str], timeout: float) -> None:
    async with AsyncClient(addresses, timeout=timeout) as client:
        await prepare(client)


@click.command()
@click.option("--host", required=True, metavar="HOST:PORT", help="Gateways, separated by commas.")
@click.option("--seconds", type=float, default=30.0, show_default=True)
@click.option("--users", type=int, default=10, show_default=True, help="Applications with short pauses.")
@click.option("--generators", type=int, default=1, show_default=True, help="Processes without pauses.")
@click.option("--accounts", type=int, default=10_000, show_default=True, help="That usage is spread over.")
@click.option("--batch", type=int, default=1_000, show_default=True, help="Events in a call of columns.")
@click.option("--timeout", type=float, default=30.0, show_default=True, help="Seconds for a call.")
@click.option("--report", type=click.Path(dir_okay=False, path_type=Path), help="A file for JSON.")
def main(
    host: str,
    seconds: float,
    users: int,
    generators: int,
    accounts: int,
    batch: int,
    timeout: float,
    report: Path | None,
) -> None:
    """Put a load on a server or cluster. The status is 1 if any call has failed."""
    addresses = [address.strip() for address in host.split(",") if address.strip()]
    try:
        asyncio.run(_prepare(addresses, timeout))
    except (TallymarkError, ValueError) as error:
        raise click.ClickException(str(error)) from None
    seed = secrets.randbits(48)
    assignments = [
        Assignment(addresses, callers, seconds, timeout, accounts, batch, seed + index)
        for index, callers in enumerate([*([users] if users else []), *[0] * generators])
    ]
    # Ctrl-C ends the processes, whose figures are shown all the same.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    figures, begun = Figures(), time.perf_counter()
    with ProcessPoolExecutor(len(assignments), multiprocessing.get_context("spawn")) as pool:
        for answer in pool.map(_run, assignments):
            figures.add(msgspec.json.decode(answer, type=Figures))
    took = time.perf_counter() - begun
    document = summary(figures, took)
    if report is not None:
        report.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    click.echo(f"{took:.1f} s against {host}\n{table(figures, took)}")
    sys.exit(1 if document["failed"] else 0)


if __name__ == "__main__":
    main()
