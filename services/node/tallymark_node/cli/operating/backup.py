"""`tallymark cluster backup`: back up a cluster to a folder or a bucket, and delete old backups."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    STATUS_INCOMPLETE,
    STATUS_REFUSED,
    STATUS_STOPPED,
    Failure,
    Options,
    Parsed,
    client_command,
    interruptible,
    probe,
    stacked,
    tell,
)
from tallymark_node.cli.progress import ProgressLine
from tallymark_node.data_folder import enclosing_data_dir
from tallymark_node.output import printable
from tallymark_protocol.errors import (
    InvalidRequestError,
    NotAllowedError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import ClusterInfo, ClusterStatus

if TYPE_CHECKING:
    from tallymark_node.backup.layout import DamagedFile
    from tallymark_node.backup.pruning import Pruned
    from tallymark_node.backup.writer import Summary
    from tallymark_runtime.coordinator import Coordinator


COORDINATOR_PREFIX = click.option(
    "--coordinator-prefix",
    metavar="TEXT",
    help="Prefix of the cluster's keys in etcd. [default: the setting `coordinator_prefix`]",
)
# The options that name a running cluster's coordinator, for `find_coordinator`.
COORDINATOR = stacked(
    click.option(
        "--coordinator",
        metavar="URL",
        help="The cluster's coordinator, in the format of the setting `coordinator`. [default: the "
        "coordinator embedded in a store of --server]",
    ),
    COORDINATOR_PREFIX,
)


@click.command(short_help="Back up a running cluster to a folder or a bucket.")
@click.argument("target")
@COORDINATOR
@click.option(
    "--digests",
    is_flag=True,
    help="Include state digests, which a restore verifies. This pauses each store briefly.",
)
@click.option(
    "--verify",
    "verifies_all",
    is_flag=True,
    help="Read all reused objects. [default: a seventh of them, and at least 1 GiB]",
)
@click.option(
    "--keep",
    "keep_seconds",
    type=Parsed("duration", parse.duration_seconds),
    help="Afterwards, delete this cluster's backups that are older than this, such as 30d. [default: keep "
    "all]",
)
@client_command
async def backup(
    options: Options,
    target: str,
    coordinator: str | None,
    coordinator_prefix: str | None,
    digests: bool,
    verifies_all: bool,
    keep_seconds: int | None,
) -> int | None:
    """Back up a running cluster to TARGET, a folder or a URL such as s3://bucket/folder.

    The metrics, loads and features in a backup are consistent with its usage, even if they change during the
    backup.

    The secrets of webhooks, senders and customer tokens are encrypted with the cluster secret (the setting
    `cluster_secret`). Without a cluster secret, anyone who can read the backup can read those secrets.

    Each backup is complete, but shares unchanged objects with earlier backups, so later backups are small.
    Several backups, even of different clusters, can write to one target at the same time. The next backup
    reuses the objects of an interrupted backup.

    Each backup reads some of the objects that it reuses, and stores a damaged object again. Seven consecutive
    backups read them all.

    --keep never deletes the cluster's newest whole backup, the last copy of a file that later backups lack,
    or another cluster's backup. An object is deleted once two runs with --keep, at least a day apart, have
    found no backup that lists it.

    Exit status: 0 if the backup is whole. 4 if the backup can be restored but lacks files that are damaged on
    the server, or a partition's whole archive of raw events. Standard error has the details. 1 if no backup
    was made, because a server refused, a log or a state file is damaged, a partition has no leader, or
    metrics kept changing. 3 if no server responds. 130 if the command was interrupted.
    """
    from tallymark_node.backup.pruning import prune
    from tallymark_node.backup.writer import BackupWriter, document
    from tallymark_node.config import load
    from tallymark_node.protection import cluster_secrets
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target
    from tallymark_runtime.system.clock import RealClock
    from tallymark_runtime.system.randomness import new_random

    shown = without_secrets(target)
    progress = ProgressLine()
    found = await find_coordinator(options, coordinator, coordinator_prefix)
    try:
        with interruptible():  # an interruption ends a running upload
            storage = open_target(target, tell=lambda sentence: tell(f"note: {sentence}"))
            backup_writer = BackupWriter(
                storage,
                found,
                new_random(),
                digests=digests,
                verifies_all=verifies_all,
                secret=next(iter(cluster_secrets(load(None, os.environ))), ""),
                timeout_s=options.timeout,
                progress=progress,
            )
            summary = await backup_writer.run(RealClock().now_ns())
    except asyncio.CancelledError:
        raise Failure(
            f"stopped: `tallymark cluster restore {shown} --list` lists the backups", STATUS_STOPPED
        ) from None
    except OSError as error:
        raise Failure(f"can't write to {shown}: {error}", STATUS_REFUSED) from error
    finally:
        progress.end()
        await found.close()
    if not options.as_json:
        _print_summary(summary, shown)
    _warn_of_backup(summary, shown)
    pruned = None
    if keep_seconds is not None:
        pruned = await prune(
            storage,
            summary.number,
            keep_ns=keep_seconds * 10**9,
            now_ns=RealClock().now_ns(),
            rng=new_random(),
        )
        _report_pruned(pruned, as_json=options.as_json)
    if options.as_json:
        output.document(document(summary) | {"pruned": msgspec.to_builtins(pruned)})
    return STATUS_INCOMPLETE if summary.lacking or summary.incomplete else None


def _print_summary(summary: Summary, shown: str) -> None:
    output.line(
        f"backup {summary.number} is in {shown}: {summary.bytes:,} bytes in {summary.objects:,} objects, "
        f"of which {summary.written_bytes:,} bytes in {summary.written_objects:,} were written now"
    )
    if summary.reused_bytes:
        output.line(
            f"of {summary.reused_bytes:,} reused bytes, {summary.verified_bytes:,} in "
            f"{summary.verified_objects:,} objects were read and are intact"
        )
    for name in summary.stored_again:
        output.line(printable(f"stored again: {name}, which was damaged or missing in the target"))


def _warn_of_backup(summary: Summary, shown: str) -> None:
    folder = shown.removeprefix("file://")
    if "://" not in folder and (data_dir := enclosing_data_dir(Path(folder).resolve() / "backups")):
        tell(
            f"warning: the backup is inside the data directory {data_dir}, and would be lost with it: back "
            "up to a bucket, or to a folder on another disk"
        )
    if summary.plain_secrets:
        tell(
            f"note: the backup contains {summary.plain_secrets:,} secrets of webhooks, senders or customer "
            "tokens in plain text: to encrypt them, give the cluster a secret and set "
            "TALLYMARK_CLUSTER_SECRET for this command"
        )
    for lacking in summary.incomplete:
        click.echo(incomplete_line(lacking.partition, lacking.reason, lacking.raw_events_from), err=True)
    for file in summary.lacking:
        tell(lacking_line(file))
    for file in summary.damaged_at_store:
        tell(
            printable(
                f"warning: the server's file {file.name} of partition {file.partition} is damaged, and the "
                f"backup has an intact copy: {file.reason}"
            )
        )
    if summary.lacking or summary.damaged_at_store:
        tell(f"to repair the server, stop it and run `tallymark check data --repair {shown}`")


def _report_pruned(pruned: Pruned, *, as_json: bool) -> None:
    if not as_json:
        output.line(
            f"deleted {len(pruned.deleted_backups):,} old backups, and {pruned.deleted_bytes:,} bytes in "
            f"{pruned.deleted_objects:,} objects; {pruned.waiting_objects:,} unlisted objects wait for a day"
        )
        for number in pruned.kept_backups:
            output.line(f"kept backup {number}: it has data that later backups lack")
    for number in pruned.broken_backups:
        tell(f"warning: backup {number} lists an object that is missing")
    if pruned.problem:
        tell(printable(f"warning: --keep has stopped deleting: {pruned.problem}"))


def lacking_line(file: DamagedFile) -> str:
    """Return the line that reports a file that a backup or a restored folder lacks."""
    return printable(
        f"lacking: the {file.kind} file {file.name} of partition {file.partition}: {file.reason}"
    )


def incomplete_line(partition: int, reason: str, raw_events_from: int) -> str:
    """Return the line that reports a partition whose archive a backup lacks."""
    return printable(
        f"incomplete: partition {partition} without its archive: {reason}; its totals are complete, and its "
        f"raw events start at offset {raw_events_from}"
    )


async def find_coordinator(options: Options, url: str | None, prefix: str | None) -> Coordinator:
    """Return the coordinator that options or settings name, or that a store of the server embeds.

    Raises UnavailableError, Failure.
    """
    from tallymark_node.config import load, open_coordinator_of
    from tallymark_runtime.coordinator.factory import EMBEDDED
    from tallymark_runtime.system.randomness import new_random

    settings = load(None, os.environ, {"coordinator": url, "coordinator_prefix": prefix})
    if settings.coordinator != EMBEDDED:
        return open_coordinator_of(settings, new_random())
    if options.url:
        raise InvalidRequestError(
            "this command calls the stores, which a URL doesn't reach: run it beside the server, with the "
            "HOST:PORT of a gateway as --server"
        )
    return await _embedded(options)


async def _embedded(options: Options) -> Coordinator:
    """Return the coordinator that a store embeds.

    A gateway knows the stores, and one of them has the coordinator.
    """
    from tallymark_runtime.cluster.records import CLUSTER
    from tallymark_runtime.coordinator.remote import RemoteCoordinator
    from tallymark_runtime.network.peer import PeerClient
    from tallymark_runtime.system.randomness import new_random

    await probe(options)
    stores: list[str] = []
    error: TallymarkError = UnavailableError("no store is up")
    for address in options.addresses:
        peer = PeerClient(address, rng=new_random(), software="tallymark-cli")
        try:
            info = await peer.call(ClusterStatus(), ClusterInfo, timeout_s=options.timeout)
            stores = [store.address for store in info.stores if store.is_up and store.address]
            break
        except TallymarkError as reason:
            error = reason
        finally:
            await peer.close()
    for store in stores:
        coordinator = RemoteCoordinator(store, rng=new_random(), timeout_s=options.timeout)
        try:
            await coordinator.get(CLUSTER)
        except TallymarkError as reason:
            error = reason
            await coordinator.close()
            continue
        return coordinator
    if isinstance(error, NotAllowedError):
        raise NotAllowedError(
            "this command needs the cluster's secret, and a key is not enough: set "
            "TALLYMARK_CLUSTER_SECRET to the same secret for the server, when it starts, and for this "
            f"command (the server says: {error})"
        )
    await probe(options)  # the server may have ended meanwhile
    if not stores:
        raise UnavailableError(f"the server reports no store: {error}", retriable=False)
    raise UnavailableError(
        f"no store of this server embeds the coordinator: specify it with --coordinator ({error})",
        retriable=False,
    )
