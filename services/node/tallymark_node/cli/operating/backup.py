"""`tallymark cluster backup` and `restore`: back up a cluster to a folder or a bucket, and restore it."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    STATUS_INCOMPLETE,
    STATUS_REFUSED,
    STATUS_STOPPED,
    Failure,
    Options,
    client_command,
    failure,
    interruptible,
    probe,
    stacked,
    tell,
    with_options,
)
from tallymark_node.cli.progress import ProgressLine
from tallymark_node.output import iso, printable
from tallymark_protocol.errors import (
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    RemoteProtocolError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import ClusterInfo, ClusterStatus

if TYPE_CHECKING:
    from tallymark_node.backup.layout import Backup
    from tallymark_node.backup.restore import Restorer
    from tallymark_runtime.coordinator import Coordinator
    from tallymark_runtime.object_stores.targets import Target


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
@client_command
async def backup(
    options: Options, target: str, coordinator: str | None, coordinator_prefix: str | None, digests: bool
) -> int | None:
    """Back up a running cluster to TARGET, a folder or a URL such as s3://bucket/folder.

    The metrics, loads and features in a backup are consistent with its usage, even if they change during the
    backup.

    The secrets of webhooks, senders and customer tokens are encrypted with the cluster secret (the setting
    `cluster_secret_file`). Without a cluster secret, anyone who can read the backup can read those secrets.

    Each backup is complete, but shares unchanged objects with earlier backups, so later backups are small.
    Several backups, even of different clusters, can write to one target at the same time. The next backup
    reuses the objects of an interrupted backup.

    Old backups are never deleted automatically. To delete a backup, delete its manifest,
    TARGET/backups/NUMBER.json. Delete other objects only if no manifest lists them and no backup is running.

    Exit status: 0 if the backup is complete. 4 if the backup can be restored but lacks the raw events of a
    partition with a damaged archive, as reported on standard error. 1 if no backup was made, because a server
    refused, data is damaged, a partition has no leader, or metrics kept changing. 3 if no server responds.
    130 if the command was interrupted.
    """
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
            backup_writer = BackupWriter(
                open_target(target, tell=lambda sentence: tell(f"note: {sentence}")),
                found,
                new_random(),
                digests=digests,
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
    if options.as_json:
        output.document(document(summary))
    else:
        output.line(
            f"backup {summary.number} is in {shown}: {summary.bytes:,} bytes in {summary.objects:,} objects, "
            f"of which {summary.written_bytes:,} bytes in {summary.written_objects:,} were written now"
        )
    if summary.plain_secrets:
        tell(
            f"note: the backup contains {summary.plain_secrets:,} secrets of webhooks, senders or customer "
            "tokens in plain text: to encrypt them, give the cluster a secret and set "
            "TALLYMARK_CLUSTER_SECRET_FILE for this command"
        )
    for lacking in summary.incomplete:
        click.echo(_incomplete(lacking.partition, lacking.reason, lacking.raw_events_from), err=True)
    return STATUS_INCOMPLETE if summary.incomplete else None


def _incomplete(partition: int, reason: str, raw_events_from: int) -> str:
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
            "TALLYMARK_CLUSTER_SECRET_FILE to the same file for the server, when it starts, and for this "
            f"command (the server says: {error})"
        )
    await probe(options)  # the server may have ended meanwhile
    if not stores:
        raise UnavailableError(f"the server reports no store: {error}", retriable=False)
    raise UnavailableError(
        f"no store of this server embeds the coordinator: specify it with --coordinator ({error})",
        retriable=False,
    )


@click.command()
@click.argument("target")
@click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Data directory to create; it must be new or empty.",
)
@click.option(
    "--backup",
    "number",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of the backup to restore. [default: the newest]",
)
@click.option("--node-id", help="Id of the node that receives the data. [default: the setting `node_id`]")
@click.option(
    "--coordinator",
    metavar="URL",
    help="The etcd://… URL of a new cluster, whose first store receives the data.",
)
@click.option(
    "--coordinator-prefix",
    metavar="TEXT",
    help="Prefix of the new cluster's keys in etcd. [default: the setting `coordinator_prefix`]",
)
@click.option(
    "--without-secrets",
    "drops_secrets",
    is_flag=True,
    help="Skip webhooks, senders and customer token secrets, for example if the old cluster's secret is "
    "lost.",
)
@click.option(
    "--separate",
    "is_separate",
    is_flag=True,
    help="Make a separate cluster, such as a copy for staging: outboxes don't send it the original's events.",
)
@click.option(
    "--erasure-list",
    metavar="LOCATION",
    help="Folder or URL of the list of erased accounts, which are erased again. [default: the setting "
    "`erasure_list`]",
)
@click.option("--list", "only_list", is_flag=True, help="List the backups instead of restoring.")
@with_options
def restore(
    options: Options,
    target: str,
    data_dir: Path | None,
    number: int | None,
    node_id: str | None,
    coordinator: str | None,
    coordinator_prefix: str | None,
    drops_secrets: bool,
    is_separate: bool,
    erasure_list: str | None,
    only_list: bool,
) -> None:
    """Restore a backup into a new data directory.

    TARGET is the folder or URL that holds the backups. Whatever the old cluster's shape, the directory
    contains a new cluster with one replica of each partition. Start `tallymark dev`, or a single store with
    an embedded coordinator, on the directory afterwards.

    With --coordinator, the directory is for the first store of a new cluster on etcd. No key in etcd may
    start with the setting `coordinator_prefix` yet. Start that store, then start the other stores with empty
    data directories, and then run `tallymark cluster rebalance --copies 3`.

    Secrets in a backup are encrypted with the old cluster's secret: set TALLYMARK_CLUSTER_SECRET_FILE to that
    secret's file.

    If TARGET holds backups of several clusters, --list shows the cluster of each backup. Without --backup,
    the command restores the newest backup of any cluster.

    Stop all roles before you replace the old directory with the new one, because running roles keep the newer
    state in memory.

    If a restore into etcd fails partway, retry it with the same backup and node id. If the command then
    reports that a cluster already exists, choose another --coordinator-prefix.
    """
    from tallymark_node.backup import layout
    from tallymark_node.backup.restore import Restorer
    from tallymark_node.config import load
    from tallymark_node.protection import cluster_secrets
    from tallymark_runtime.coordinator.factory import is_etcd
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target
    from tallymark_runtime.system.randomness import new_random
    from tallymark_store.checkpoints.checkpoint import CheckpointError

    if data_dir is None and not only_list:
        raise click.UsageError("give --data-dir DIR for the new data directory, or --list to see the backups")
    progress = ProgressLine()
    try:
        storage = open_target(target)
        known = layout.numbers(storage)
        if only_list:
            _list(target, storage, known, as_json=options.as_json)
            return
        assert data_dir is not None, "the options were checked"
        if not known or (number is not None and number not in known):
            raise NotFoundError(f"there is no {'such ' if known else ''}backup in {without_secrets(target)}")
        backup = (
            layout.load_newest(storage, known) if number is None else layout.load_manifest(storage, number)
        )
        given = {"node_id": node_id, "coordinator": coordinator, "coordinator_prefix": coordinator_prefix}
        settings = load(None, os.environ, given | {"erasure_list": erasure_list})
        if coordinator is not None and not is_etcd(coordinator):
            raise InvalidRequestError(f"--coordinator must be etcd://…, not {coordinator!r}")
        restorer = Restorer(
            storage,
            backup,
            data_dir,
            node_id=settings.node_id,
            rng=new_random(),
            segment_bytes=settings.wal_segment_bytes,
            secrets=cluster_secrets(settings),
            drops_secrets=drops_secrets,
            is_separate=is_separate,
            erased=_erased_accounts(settings.erasure_list),
            progress=progress,
        )
        if coordinator is None:
            restorer.restore()
        else:
            asyncio.run(_restore_into(restorer, coordinator, settings.coordinator_prefix))
    except TallymarkError as error:
        raise failure(error) from error
    except (DiskError, OSError, CheckpointError) as error:
        raise Failure(f"can't restore: {error}", STATUS_REFUSED) from error
    finally:
        progress.end()
    if options.as_json:
        found = {"backup": backup.number, "data_dir": str(data_dir), "keys": restorer.key_names}
        output.document({**_document(backup), **found, "erased_accounts": len(restorer.erased)})
    else:
        if restorer.erased:
            output.line(f"erased accounts: {len(restorer.erased):,}; the first start erases them again")
        if restorer.key_names:
            # Somebody may have revoked them after the backup.
            output.line(f"these keys work again: {', '.join(map(output.printable, restorer.key_names))}")
        start = f"`tallymark dev --data-dir {data_dir}`"
        if coordinator is not None:
            start = f"the store {settings.node_id} on it first"
        output.line(f"{_told(backup)} is in {data_dir}: start {start}")
        output.line(
            "once applications have resent the events that came after the backup, run `tallymark cluster "
            "end-restore`"
        )
    for part in backup.incomplete:
        click.echo(_incomplete(part.partition, part.archive_problem, part.raw_start), err=True)


def _erased_accounts(location: str) -> list[int]:
    """Return the accounts of a list of erasures.

    An empty list is refused: a mistyped location would bring customers back.
    """
    from tallymark_runtime.catalogs.erasures import read_list
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target

    found = read_list(open_target(location)) if location else []
    if location and not found:
        raise NotFoundError(
            f"{without_secrets(location)} lists no erased account: give the correct location, or "
            "--erasure-list '' if no account was erased"
        )
    return found


async def _restore_into(restorer: Restorer, url: str, prefix: str) -> None:
    from tallymark_runtime.coordinator.factory import open_remote
    from tallymark_runtime.system.clock import RealClock
    from tallymark_runtime.system.randomness import new_random

    coordinator = open_remote(url, new_random(), prefix=prefix)
    try:
        await restorer.restore_into(coordinator, RealClock().now_ns())
    finally:
        await coordinator.close()


def _list(target: str, storage: Target, known: list[int], *, as_json: bool) -> None:
    """List the backups. A damaged backup hides no others, but makes the status 1."""
    from tallymark_node.backup import layout
    from tallymark_runtime.data_format import LaterFormatError

    if not known and "://" not in target and not Path(target).is_dir():
        raise NotFoundError(f"there is no folder {target}")
    backups: list[Backup] = []
    damaged: list[str] = []
    for number in known:
        try:
            backups.append(layout.load_manifest(storage, number))
        except RemoteProtocolError as error:
            damaged.append(error.message)
        except LaterFormatError as error:
            click.echo(f"warning: backup {number} isn't listed: {error.message}", err=True)
    if as_json:
        output.document({"backups": [_document(backup) for backup in backups], "damaged": damaged})
    else:
        has_several = len({backup.cluster.cluster_id for backup in backups}) > 1
        for backup in backups:
            output.line(_told(backup) + f", of cluster {backup.cluster.cluster_id}" * has_several)
            for part in backup.incomplete:
                output.line(f"    {_incomplete(part.partition, part.archive_problem, part.raw_start)}")
        for sentence in damaged:
            output.line(sentence)
    if damaged:
        click.get_current_context().exit(STATUS_REFUSED)


def _document(backup: Backup) -> dict[str, object]:

    return {
        "number": backup.number,
        "taken": iso(backup.taken_ns),
        "taken_ns": backup.taken_ns,
        "bytes": backup.bytes,
        "cluster": backup.cluster.cluster_id,
        "ends": [part.end for part in backup.partitions],
        "incomplete": [
            {
                "partition": part.partition,
                "reason": part.archive_problem,
                "raw_events_from": part.raw_start,
            }
            for part in backup.incomplete
        ],
    }


def _told(backup: Backup) -> str:

    return f"backup {backup.number} of {iso(backup.taken_ns)}, {backup.bytes:,} bytes"
