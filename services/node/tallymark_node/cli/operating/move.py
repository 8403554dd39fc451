"""`tallymark cluster move`: moves a server's or a cluster's data to a new folder with more partitions."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    STATUS_REFUSED,
    STATUS_STOPPED,
    Failure,
    Options,
    client_command,
    interruptible,
    probe,
    tell,
)
from tallymark_node.cli.operating.backup import COORDINATOR, find_coordinator
from tallymark_node.cli.progress import ProgressLine
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.limits import PARTITIONS_MAX

if TYPE_CHECKING:
    from tallymark_node.move.steps import Outcome
    from tallymark_runtime.coordinator import Coordinator

_COORDINATOR_S: Final = 2.0  # for each call to an embedded coordinator
_PORT_FREE_S: Final = 3.0  # for which the command waits for the old server's end


@click.command(short_help="Move a running server's data to more partitions.")
@click.option(
    "--partitions",
    type=click.IntRange(2, PARTITIONS_MAX),
    required=True,
    help="New number of partitions; must be a multiple of the current number.",
)
@click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path, resolve_path=True),
    required=True,
    help="Data directory to create; it must be new or empty.",
)
@COORDINATOR
@click.option("--node-id", help="Id of the node that receives the data. [default: the setting `node_id`]")
@click.option(
    "--new-coordinator",
    metavar="URL",
    help="The etcd://… URL of a new cluster, whose first store receives the data.",
)
@click.option(
    "--new-coordinator-prefix",
    metavar="TEXT",
    help="Prefix of the new cluster's keys in etcd. [default: the setting `coordinator_prefix`]",
)
@client_command
async def move(
    options: Options,
    partitions: int,
    data_dir: Path,
    coordinator: str | None,
    coordinator_prefix: str | None,
    node_id: str | None,
    new_coordinator: str | None,
    new_coordinator_prefix: str | None,
) -> None:
    """Move all data to a new data directory with more partitions.

    The command copies the data and follows new writes while the old server keeps running. Then the old server
    refuses calls, the remaining data is copied, and the old server's processes exit. Start the new server
    immediately at the old address; SDKs wait for it and then continue:

    `tallymark cluster move --partitions 16 --data-dir NEW && tallymark serve --data-dir NEW`

    With --new-coordinator, the directory is for the first store of a new cluster on etcd, as after
    `tallymark cluster restore`.

    If the command is interrupted, run it again with the same arguments: it either starts over or finishes the
    switch.

    Exit status: 0 if the new directory is complete; 1, 2 or 3 if it isn't, with a message that says why; 130
    if the command was interrupted.
    """
    from tallymark_node.config import load, open_coordinator_of
    from tallymark_node.move.old_cluster import OldCluster
    from tallymark_node.move.steps import Mover, MoveTarget
    from tallymark_runtime.coordinator.factory import is_etcd
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.system.clock import RealClock
    from tallymark_runtime.system.process import tune_memory
    from tallymark_runtime.system.randomness import new_random
    from tallymark_runtime.system.system_calls import allow_most_open_files
    from tallymark_store.archive.manifest import ArchiveError
    from tallymark_store.checkpoints.checkpoint import CheckpointError

    if new_coordinator is None and new_coordinator_prefix is not None:
        raise click.UsageError("--new-coordinator-prefix requires --new-coordinator")
    if new_coordinator is not None and not is_etcd(new_coordinator):
        raise InvalidRequestError(f"--new-coordinator must be etcd://…, not {new_coordinator!r}")
    given = {"node_id": node_id, "coordinator": new_coordinator, "coordinator_prefix": new_coordinator_prefix}
    settings, progress = load(None, os.environ, given), ProgressLine()

    # An embedded coordinator comes back at another address, so waiting at the old one is of no use.
    impatient = dataclasses.replace(options, timeout=min(options.timeout, _COORDINATOR_S))

    async def connect() -> Coordinator:
        try:
            return await find_coordinator(impatient, coordinator, coordinator_prefix)
        except Failure as error:
            raise UnavailableError(
                f"no Tallymark server answers at {' or '.join(options.addresses)}"
            ) from error

    tune_memory()
    allow_most_open_files()
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(progress.end)
        old = OldCluster(connect, new_random(), timeout_s=options.timeout, progress=progress)
        stack.push_async_callback(old.close)
        new = None if new_coordinator is None else open_coordinator_of(settings, new_random())
        if new is not None:
            stack.push_async_callback(new.close)
        plan = MoveTarget(data_dir, partitions, settings.node_id, settings.wal_segment_bytes, new)
        try:
            with interruptible():
                outcome = await Mover(old, plan, RealClock(), new_random(), progress).move()
        except asyncio.CancelledError:
            raise Failure("stopped: run the same command again", STATUS_STOPPED) from None
        except (DiskError, OSError, ArchiveError, CheckpointError) as error:
            raise Failure(f"can't move: {error}", STATUS_REFUSED) from error
    if outcome.closed_s is not None and new is None:
        await _wait_for_the_port(options)
    start = (
        f"`tallymark serve --data-dir {data_dir}`, with --processes for several cores"
        if new is None
        else f"the store {settings.node_id} on it first, all roles with coordinator_prefix "
        f"{settings.coordinator_prefix!r}, "
        "and then run `tallymark cluster rebalance --copies 3`"
    )
    _report(outcome, data_dir, start, as_json=options.as_json)


async def _wait_for_the_port(options: Options) -> None:
    """Wait a moment until the old server listens no more: the new one may want its port."""
    with contextlib.suppress(Failure, TimeoutError):
        async with asyncio.timeout(_PORT_FREE_S):
            while True:
                await probe(options)
                await asyncio.sleep(0.01)


def _report(outcome: Outcome, data_dir: Path, start: str, *, as_json: bool) -> None:

    marker, closed_s = outcome.marker, outcome.closed_s
    if as_json:
        output.document(
            {
                "data_dir": str(data_dir),
                "partitions": marker.partition_count,
                "old_partitions": marker.old_partition_count,
                "cluster": marker.successor,
                "switch_seconds": None if closed_s is None else round(closed_s, 3),
            }
        )
    else:
        took = "" if closed_s is None else f"; the switch took {closed_s:.1f} s"
        output.line(
            f"moved from {marker.old_partition_count} to {marker.partition_count} partitions in "
            f"{data_dir}{took}: start {start}"
        )
    if not outcome.has_ended:
        tell("note: the old server doesn't respond. If it starts again, it will refuse all calls: stop it")
