"""`tallymark cluster`: the command group, and the commands that show stores and move replicas between them.

A command sends a change to any gateway, which plans the change and records the desired placement. The command
then polls the cluster's status until the placement is reached. Interrupting the command doesn't cancel the
change.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import click

from tallymark_node import output
from tallymark_node.cli.common import STATUS_REFUSED, Options, client_command, failure, probe, stacked, tell
from tallymark_node.cli.operating.cluster_status import (
    Progress,
    blockers,
    change_json,
    info_json,
    is_settled,
    named_partitions,
    plan_text,
    remaining,
    show_status,
)
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError
from tallymark_protocol.messages import (
    Call,
    ClusterChange,
    ClusterDrain,
    ClusterEndRestore,
    ClusterInfo,
    ClusterRebalance,
    ClusterReplace,
    ClusterStatus,
)

POLL_SECONDS = 0.5
SAY_SECONDS = 1.0  # after so long a wait, the command says what it waits for
STUCK_POLLS = 4  # the command gives up if so many polls in a row show only waits for stores that are down


@click.group(short_help="Back up, restore and grow a cluster, and place replicas.")
def cluster() -> None:
    """Back up, restore and grow a server or a cluster, and place replicas on its stores."""


_WAITING = stacked(
    click.option(
        "--wait/--no-wait",
        default=True,
        show_default=True,
        help="Wait until all replicas and leaders are in place.",
    ),
    click.option(
        "--within",
        type=click.FloatRange(min=0.0),
        metavar="SECONDS",
        help="Stop waiting after this many seconds, and exit with status 1.",
    ),
)


@cluster.command(short_help="Show stores, partitions, leaders and replicas.")
@click.option(
    "--check", is_flag=True, help="Exit with status 1 unless all replicas and leaders are in place."
)
@client_command
async def status(options: Options, check: bool) -> int | None:
    """Show the stores and partitions, with their leaders, their replicas, and replica moves in progress."""
    async with open_gateway(options) as gateway:
        info = await gateway.status()
    if options.as_json:
        output.document(info_json(info))
    else:
        show_status(info)
    return STATUS_REFUSED if check and not is_settled(info) else None


@cluster.command()
@click.argument("node")
@_WAITING
@client_command
async def drain(options: Options, node: str, wait: bool, within: float | None) -> int | None:
    """Move all replicas off a store.

    When the command finishes, the store NODE is empty and you can stop it. The store gets no new replicas
    until you run `tallymark cluster undrain`.
    """
    return await _change(options, ClusterDrain(node), wait=wait, within=within, done=f"{node} is empty")


@cluster.command(short_help="Allow new replicas on a drained store.")
@click.argument("node")
@client_command
async def undrain(options: Options, node: str) -> int | None:
    """Allow new replicas on the store NODE again.

    Run `tallymark cluster rebalance` to move replicas to the store.
    """
    done = f"{node} can receive replicas again; `tallymark cluster rebalance` gives it its portion"
    return await _change(options, ClusterDrain(node, undo=True), wait=False, within=None, done=done)


@cluster.command(short_help="Spread replicas and leaders evenly over the stores.")
@click.option(
    "--copies",
    type=click.IntRange(min=1),
    help="New number of replicas per partition. [default: unchanged]",
)
@_WAITING
@client_command
async def rebalance(options: Options, copies: int | None, wait: bool, within: float | None) -> int | None:
    """Spread replicas and leaders evenly over the stores, with as few moves as possible.

    Run this command to move replicas to a new store. Replicas on a store that is down stay there (see
    `tallymark cluster replace`), unless you reduce the number of replicas: those replicas are then removed
    first.
    """
    call = ClusterRebalance(copies or 0)
    return await _change(options, call, wait=wait, within=within, done="the cluster is balanced")


@cluster.command(short_help="Move a store's replicas to other stores.")
@click.argument("node")
@click.option(
    "--with",
    "successor",
    default="",
    metavar="NODE",
    help="Store that receives the replicas. [default: the stores with the fewest replicas]",
)
@_WAITING
@client_command
async def replace(
    options: Options, node: str, successor: str, wait: bool, within: float | None
) -> int | None:
    """Move the replicas of the store NODE to other stores. NODE may be permanently lost.

    If NODE comes back, it gets no new replicas until you run `tallymark cluster undrain`.
    """
    call = ClusterReplace(node, successor)
    return await _change(options, call, wait=wait, within=within, done=f"{node} is replaced")


# --- the gateway --------------------------------------------------------------------------------------------


class _Gateway:
    """The gateways of one command. Each call goes to the first one that answers."""

    def __init__(self, options: Options, peers: list[Any]) -> None:
        self._options = options
        self._peers = peers

    async def call(self, call: Call, kind: type[Any]) -> Any:
        """Make a call. If a gateway is away or its error is retriable, ask the next one.

        All of these calls may be repeated: a change that was made already changes nothing.
        """
        loop = asyncio.get_running_loop()
        started = loop.time()
        deadline = started + self._options.timeout
        is_said = self._options.as_json
        told: TallymarkError | None = None  # the last error that a gateway answered with
        while True:
            for peer in list(self._peers):
                left = deadline - loop.time()
                try:
                    return await peer.call(call, kind, timeout_s=max(left, 0.001))
                except InvalidRequestError as error:
                    # The gateway found an error in the request, so the status is not that of a wrong command
                    # line.
                    refused = failure(error)
                    refused.exit_code = STATUS_REFUSED  # type: ignore[misc]
                    raise refused from error
                except TallymarkError as error:
                    silent = error.code in {ErrorCode.CLOSED, ErrorCode.TIMEOUT}
                    if not silent:
                        told = error
                    if not (silent or error.retriable) or loop.time() + POLL_SECONDS >= deadline:
                        raise (told or error) from error
                self._peers.append(self._peers.pop(0))
            if told is not None and not is_said and loop.time() - started >= SAY_SECONDS:
                is_said = True
                tell(f"waiting: {told.message}")
            await asyncio.sleep(POLL_SECONDS)

    async def status(self) -> ClusterInfo:
        """Ask for the cluster's status."""
        info: ClusterInfo = await self.call(ClusterStatus(), ClusterInfo)
        return info


@asynccontextmanager
async def open_gateway(options: Options) -> AsyncIterator[_Gateway]:
    """Connect to the gateways, for calls about the cluster."""
    from tallymark_runtime.network.peer import PeerClient
    from tallymark_runtime.system.randomness import new_random

    await probe(options)
    peers = [PeerClient(address, rng=new_random(), software="tallymark-cli") for address in options.addresses]
    try:
        yield _Gateway(options, peers)
    finally:
        for peer in peers:
            await peer.close()


@cluster.command("end-restore", short_help="Resume sealing periods after a restore.")
@client_command
async def end_restore(options: Options) -> int | None:
    """End a restore. Run this once applications have resent the events that came after the backup.

    Until then, periods that were open at the time of the backup are not sealed. The command is safe to retry.

    Exit status: 1 if some partitions couldn't be reached; the command lists them.
    """
    async with open_gateway(options) as gateway:
        info = await gateway.call(ClusterEndRestore(), ClusterInfo)
    left = [item for item in info.partitions if item.restored_ns >= 0]
    if options.as_json:
        output.document(
            {"is_ended": not left, "open": [{"partition": p.partition, "error": p.error} for p in left]}
        )
    elif not left:
        output.line("sealing of periods has resumed")
    for item in left:
        tell(f"partition {item.partition} is still open: {item.error}")
    return STATUS_REFUSED if left else None


# --- changes ------------------------------------------------------------------------------------------------


async def _change(options: Options, call: Call, *, wait: bool, within: float | None, done: str) -> int | None:
    """Make a change, wait until it is carried out, and report it. Return the exit status."""
    async with open_gateway(options) as gateway:
        change = await gateway.call(call, ClusterChange)
        if not options.as_json:
            output.line(plan_text(change))
        unfinished = await _watch(gateway, within) if wait else ""
        info = await gateway.status() if options.as_json else None
    if info is not None:
        output.document({**change_json(change), "waited": wait, "unfinished": unfinished, **info_json(info)})
    elif unfinished:
        tell(f"not finished: {unfinished}")
    elif wait or not change.moves:
        output.line(done)
    else:
        output.line("`tallymark cluster status` shows the progress")
    return STATUS_REFUSED if unfinished else None


async def _watch(gateway: _Gateway, within: float | None) -> str:
    """Wait until all replicas and leaders are in place. Return what is missing if waiting can't help."""
    loop = asyncio.get_running_loop()
    until = None if within is None else loop.time() + within
    stuck = 0
    with Progress() as progress:
        while True:
            info = await gateway.status()
            progress.update(remaining(info))
            if is_settled(info):
                return ""
            waits = [item for item in info.partitions if not item.is_settled]
            away = blockers(info)
            stuck = stuck + 1 if away else 0
            if stuck >= STUCK_POLLS:
                return f"{named_partitions(waits)}: {', '.join(away)} must be up first"
            if until is not None and loop.time() + POLL_SECONDS > until:
                return named_partitions(waits)
            await asyncio.sleep(POLL_SECONDS)
