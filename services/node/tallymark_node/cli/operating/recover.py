"""`tallymark cluster recover`: has the stores bring etcd's records back, and shows how that went."""

from __future__ import annotations

import asyncio
import os
import sys
from typing import TYPE_CHECKING

import click

from tallymark_node import output
from tallymark_node.cli.common import YES, Options, ask, client_command, tell
from tallymark_node.cli.operating.backup import COORDINATOR_PREFIX
from tallymark_node.cli.operating.cluster import POLL_SECONDS, open_gateway
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import ClusterChange, ClusterRecover

if TYPE_CHECKING:
    from tallymark_runtime.coordinator import Coordinator
    from tallymark_runtime.recovery.records import KeyChoice


@click.command(short_help="Bring etcd's records back from the stores.")
@click.option(
    "--coordinator", metavar="URL", help="The etcd://… URL of the cluster's etcd, which may be empty."
)
@COORDINATOR_PREFIX
@click.option("--without", multiple=True, metavar="STORE", help="Don't wait for this store. Repeatable.")
@click.option(
    "--keys",
    type=click.Choice(["keep", "revoke"]),
    help="If no store has a copy of etcd's records: keep the keys of etcd's snapshot, or revoke them and "
    "require keys.",
)
@click.option(
    "--without-secrets",
    is_flag=True,
    help="If the cluster secret is lost: drop the webhooks, senders and customer token secrets that the "
    "stores can't decrypt.",
)
@click.option("--report", is_flag=True, help="Begin no recovery: wait for the last one, and print its notes.")
@YES
@client_command
async def recover(
    options: Options,
    coordinator: str | None,
    coordinator_prefix: str | None,
    without: tuple[str, ...],
    keys: KeyChoice | None,
    without_secrets: bool,
    report: bool,
    yes: bool,
) -> None:
    """Bring etcd's records back from the stores, after etcd has lost its state or has gone back.

    The command waits until all stores have started and the records are back, then prints what is missing and
    what you have to do. Meanwhile the cluster serves nothing. Ctrl-C ends only the wait. All senders are
    paused.

    Without --coordinator, a gateway of --server begins the recovery, and the command doesn't wait. That needs
    an etcd that still has the cluster.
    """
    from tallymark_node.config import load, open_coordinator_of
    from tallymark_runtime.coordinator.factory import is_etcd
    from tallymark_runtime.recovery.records import begin_recovery
    from tallymark_runtime.system.clock import RealClock
    from tallymark_runtime.system.randomness import new_random

    has_choices = without or keys or without_secrets
    has_options = coordinator is not None or coordinator_prefix is not None or has_choices or report
    if has_options and not is_etcd(coordinator or ""):
        raise click.UsageError("name the cluster's etcd with --coordinator etcd://…")
    if report and has_choices:
        raise click.UsageError(
            "--report begins no recovery, so it takes no --without, --keys or --without-secrets"
        )
    if not report and not yes and sys.stdin.isatty():
        ask("Has etcd lost its state? The cluster serves nothing until the recovery is done.")
    if coordinator is None:
        await _begin_at_gateway(options)
        return
    settings = load(None, os.environ, {"coordinator": coordinator, "coordinator_prefix": coordinator_prefix})
    etcd = open_coordinator_of(settings, new_random())
    try:
        if not report:
            await begin_recovery(
                etcd, RealClock().now_ns(), without=without, keys=keys or "", without_secrets=without_secrets
            )
        await _follow(options, etcd)
    finally:
        await etcd.close()


async def _begin_at_gateway(options: Options) -> None:

    async with open_gateway(options) as gateway:
        change = await gateway.call(ClusterRecover(), ClusterChange)
    if options.as_json:
        output.document({"epoch_base": change.epoch_base})
    else:
        output.line(
            f"epochs now count from {change.epoch_base}; start the stores, then read the recovery's notes "
            "with `tallymark cluster recover --report --coordinator etcd://…`"
        )


async def _follow(options: Options, etcd: Coordinator) -> None:
    """Wait for the end of the recovery, and print its notes.

    Raises TallymarkError if it needs the operator.
    """
    from tallymark_runtime.recovery.records import next_step, read_progress, recovery_in

    told = ""
    while True:
        items = await read_progress(etcd)
        recovery = recovery_in(items)
        if recovery is None:
            raise NotFoundError("this etcd has had no recovery")
        if recovery.is_done:
            break
        step = next_step(recovery, items)
        if step.is_refused:
            raise InvalidRequestError(step.waits)
        if step.waits and step.waits != told and not options.as_json:
            tell(f"waiting: {step.waits}")
            told = step.waits
        await asyncio.sleep(POLL_SECONDS)
    if options.as_json:
        output.document({"epoch_base": recovery.base, "notes": list(recovery.notes)})
        return
    output.line("etcd's records are back" + (":" if recovery.notes else ", and nothing is missing"))
    for note in recovery.notes:
        output.line(f"- {note}")
