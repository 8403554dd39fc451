"""One worker process of `processes`: `python -m tallymark_node.worker`.

The worker and its parent exchange lines of text:

    parent  sends a `WorkerSpec` as JSON
    worker  sends `ready` and its addresses
    worker  sends `drained` after SIGTERM, once its gateway and its API have responded to all requests
    parent  closes the worker's input, once no other worker's gateway needs this worker's store
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

import click
import msgspec

from tallymark_node import production
from tallymark_node.cli.launcher import run_server, until
from tallymark_node.dev import roles_running
from tallymark_node.supervisor import DRAINED, READY, WorkerSpec
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.system import logs
from tallymark_runtime.system.process import settle
from tallymark_runtime.system.randomness import new_random
from tallymark_runtime.system.system_calls import end_with


async def _work(plan: WorkerSpec, stop: asyncio.Event) -> int:
    def report(text: str) -> None:
        if plan.settings.is_production:
            production.report(text)
        else:
            click.echo(f"process {plan.slot.number}: {text}", err=True)

    def open_api() -> None:
        loop.remove_reader(plan.opening)
        node.open_api(is_shared=True)

    async def drained() -> None:
        click.echo(DRAINED)
        await asyncio.to_thread(sys.stdin.buffer.readline)

    settings, loop = plan.settings, asyncio.get_running_loop()
    if settings.archive == "on":
        from tallymark_store.archive.lazy_arrow import import_early

        import_early()
    coordinator = RemoteCoordinator(settings.coordinator.removeprefix("tcp://"), rng=new_random())
    async with contextlib.AsyncExitStack() as stack:
        node = await stack.enter_async_context(
            roles_running(settings, plan.slot, coordinator, report, drained)
        )
        if settings.is_production:
            shared = node.monitor.shared_with_workers(plan.telemetry_folder, plan.slot.number)
            await stack.enter_async_context(shared)
            loop.add_reader(plan.opening, open_api)
            stack.callback(loop.remove_reader, plan.opening)
        settle()
        click.echo(READY + node.addresses(settings))
        return await until(stop, node.failed, report)


@click.command()
def main() -> None:
    """Run the worker that standard input specifies."""
    plan = msgspec.json.decode(sys.stdin.buffer.readline(), type=WorkerSpec)
    end_with(plan.lifeline)
    if plan.settings.is_production:
        logs.configure(sys.stderr, fields={"process": str(plan.slot.number)})
    run_server(None, lambda stop: _work(plan, stop))


if __name__ == "__main__":
    main()
