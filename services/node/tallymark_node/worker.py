"""One of the processes of `tallymark dev --processes`: `python -m tallymark_node.worker`.

The worker and its parent talk in lines:

    parent  a `Plan`, as JSON
    worker  `ready` and its addresses
    worker  `drained`, after SIGTERM, when its gateway and its API have answered all requests
    parent  closes the worker's input, when no other worker's gateway needs this worker's store
"""

from __future__ import annotations

import asyncio
import sys
from typing import Final

import click
import msgspec

from tallymark_node.cli.serve import run_server, until
from tallymark_node.config import Settings
from tallymark_node.dev import Place, roles_running
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.process import end_with, settle
from tallymark_runtime.randomness import new_random

READY: Final = "ready "
DRAINED: Final = "drained"


class Plan(msgspec.Struct, frozen=True):
    """What a worker is to run."""

    settings: Settings
    place: Place
    lifeline: int  # the descriptor of a pipe whose other end only the parent has


async def _work(plan: Plan, stop: asyncio.Event) -> int:
    def report(text: str) -> None:
        click.echo(f"process {plan.place.number}: {text}", err=True)

    async def drained() -> None:
        click.echo(DRAINED)
        await asyncio.to_thread(sys.stdin.buffer.readline)

    settings = plan.settings
    coordinator = RemoteCoordinator(settings.coordinator.removeprefix("tcp://"), rng=new_random())
    async with roles_running(settings, plan.place, coordinator, report, drained) as node:
        settle()
        click.echo(READY + node.addresses(settings))
        return await until(stop, node.failed, report)


@click.command()
def main() -> None:
    """Run the plan that comes on standard input."""
    plan = msgspec.json.decode(sys.stdin.buffer.readline(), type=Plan)
    end_with(plan.lifeline)
    run_server(None, lambda stop: _work(plan, stop))


if __name__ == "__main__":
    main()
