"""`tallymark cluster backup` and `tallymark cluster restore`: a cluster's data in a folder or an object store, and back."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tallymark_node.cli.common import (
    STATUS_INCOMPLETE,
    STATUS_REFUSED,
    STATUS_STOPPED,
    Failure,
    Options,
    client_command,
    current_options,
    failure,
    global_options,
    interruptible,
    probe,
    tell,
)

if TYPE_CHECKING:
    from tallymark_node.backup.layout import Backup
    from tallymark_node.backup.restore import Restorer
    from tallymark_runtime.coordinator import Coordinator
    from tallymark_runtime.object_stores.targets import Target


def coordinator_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options that name a running cluster's coordinator, for `find_coordinator`."""
    url = click.option(
        "--coordinator",
        metavar="URL",
        help="The cluster's coordinator, as in the setting `coordinator`. [default: the one embedded in a store of --server]",
    )
    prefix = click.option(
        "--coordinator-prefix",
        metavar="TEXT",
        help="The prefix of the cluster's keys in etcd. [default: as the setting]",
    )
    return url(prefix(command))


@click.command(short_help="Back the cluster up to a folder or a bucket while it serves.")
@click.argument("target")
@coordinator_options
@click.option(
    "--digests",
    is_flag=True,
    help="Add digests, by which a restore checks the state. This stops each store for a moment.",
)
@client_command
async def backup(
    options: Options, target: str, coordinator: str | None, coordinator_prefix: str | None, digests: bool
) -> int | None:
    """Back the cluster up to TARGET, a folder or a URL such as s3://bucket/folder, while it serves.

    Metrics, loads and features of a backup fit its usage, whatever changes meanwhile. The secrets of webhooks, senders and customer tokens are
    encrypted in it with the cluster's secret, the setting cluster_secret_file. Without one, anybody who reads the backup has
    them.

    Objects of earlier backups are not copied again, so later backups are small. Each backup is complete by itself.
    Several backups, also of several clusters, may be taken into one target at a time.

    Exit status: 0 the backup is complete; 4 the backup can be restored, but lacks the raw events of a partition whose
    archive is damaged, as standard error says; 1 there is no new backup, because a server refused, data is damaged,
    a partition has no leader, or metrics never stopped changing; 3 no server answers; 130 the command was stopped. An
    interrupted backup leaves objects that the next one uses.

    Old backups stay. To remove one, remove its manifest TARGET/backups/NUMBER.json. Remove other objects only if no
    manifest lists them, and while no backup is being taken.
    """
    from tallymark_node import output
    from tallymark_node.backup.writer import Taker, document
    from tallymark_node.cli.verify import Progress
    from tallymark_node.config import load
    from tallymark_node.output import printable
    from tallymark_node.protection import cluster_secrets
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target
    from tallymark_runtime.system.clock import RealClock
    from tallymark_runtime.system.randomness import new_random

    shown = without_secrets(target)
    progress = Progress()
    found = await find_coordinator(options, coordinator, coordinator_prefix)
    try:
        with interruptible():  # an interruption ends a running upload
            taker = Taker(
                open_target(target, tell=lambda sentence: tell(f"note: {sentence}")),
                found,
                new_random(),
                digests=digests,
                secret=next(iter(cluster_secrets(load(None, os.environ))), ""),
                timeout_s=options.timeout,
                progress=progress,
            )
            summary = await taker.take(RealClock().now_ns())
    except asyncio.CancelledError:
        raise Failure(
            f"stopped: `tallymark cluster restore {shown} --list` lists the backups",
            STATUS_STOPPED,
            as_json=options.as_json,
        ) from None
    except OSError as error:
        raise Failure(f"can't write to {shown}: {error}", STATUS_REFUSED, as_json=options.as_json) from error
    finally:
        progress.end()
        await found.close()
    if options.as_json:
        output.document(document(summary))
    else:
        output.line(
            f"backup {summary.number} is in {shown}: {summary.bytes:,} bytes in {summary.objects:,} objects, of which "
            f"{summary.written_bytes:,} bytes in {summary.written_objects:,} were written now"
        )
    if summary.plain_secrets:
        tell(
            f"note: the backup has the secrets of {summary.plain_secrets:,} webhooks, senders and others in plain text: give the cluster a "
            "secret, and this command TALLYMARK_CLUSTER_SECRET_FILE"
        )
    for lacking in summary.incomplete:
        click.echo(
            printable(_incomplete(lacking.partition, lacking.reason, lacking.raw_events_from)), err=True
        )
    return STATUS_INCOMPLETE if summary.incomplete else None


def _incomplete(partition: int, reason: str, raw_events_from: int) -> str:
    return (
        f"incomplete: partition {partition} without its archive: {reason}; its totals are whole, its raw events are there "
        f"from offset {raw_events_from} on"
    )


async def find_coordinator(options: Options, url: str | None, prefix: str | None) -> Coordinator:
    """Return the coordinator that options or settings name, or that a store of the server embeds. Raises UnavailableError, Failure."""
    from tallymark_node.config import load, open_coordinator_of
    from tallymark_runtime.coordinator.factory import EMBEDDED
    from tallymark_runtime.system.randomness import new_random

    given = {"coordinator": url, "coordinator_prefix": prefix}
    settings = load(None, os.environ, {name: value for name, value in given.items() if value is not None})
    if settings.coordinator != EMBEDDED:
        return open_coordinator_of(settings, new_random())
    return await _embedded(options)


async def _embedded(options: Options) -> Coordinator:
    """Return the coordinator that a store embeds. A gateway knows the stores, and one of them has the coordinator."""
    from tallymark_protocol.errors import NotAllowedError, TallymarkError, UnavailableError
    from tallymark_protocol.messages import ClusterInfo, ClusterStatus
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
            "this command needs the cluster's secret, whatever key it has: name the same file in TALLYMARK_CLUSTER_SECRET_FILE for the "
            f"server, at its start, and for the command (the server says: {error})"
        )
    await probe(options)  # the server may have ended meanwhile
    if not stores:
        raise UnavailableError(f"the server names no store: {error}", retriable=False)
    raise UnavailableError(
        f"no store of this server embeds the coordinator: name it by --coordinator ({error})", retriable=False
    )


@click.command()
@click.argument("target")
@click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="The data directory to make; it must be new or empty.",
)
@click.option(
    "--backup",
    "number",
    type=click.IntRange(min=1),
    metavar="N",
    help="The backup's number. [default: the newest]",
)
@click.option("--node-id", help="The id of the node that gets the data. [default: as the setting]")
@click.option(
    "--coordinator", metavar="URL", help="etcd://… of a new cluster, whose first store gets the data."
)
@click.option(
    "--coordinator-prefix",
    metavar="TEXT",
    help="The prefix of that cluster's keys in etcd. [default: as the setting]",
)
@click.option(
    "--without-secrets",
    "drops_secrets",
    is_flag=True,
    help="Leave out webhooks and senders, as where the secret of the old cluster is lost.",
)
@click.option(
    "--erasure-list",
    metavar="PLACE",
    help="The list of erased accounts, which are erased again. [default: as the setting]",
)
@click.option("--list", "only_list", is_flag=True, help="List the backups, and restore none.")
@global_options(at_group=False)
def restore(
    target: str,
    data_dir: Path | None,
    number: int | None,
    node_id: str | None,
    coordinator: str | None,
    coordinator_prefix: str | None,
    drops_secrets: bool,
    erasure_list: str | None,
    only_list: bool,
    server: str | None,
    as_json: bool,
    timeout: float | None,
) -> None:
    """Restore a backup in TARGET into a new data directory.

    The directory is for `tallymark dev`, or for a single store with an embedded coordinator, whatever the old cluster
    was: it has a new cluster with one copy of each partition. Start the server on it afterwards.

    With --coordinator the directory is for the first store of a new cluster on etcd. No key in etcd may begin with
    the setting coordinator_prefix yet. Start that store, then others with empty data directories, and then run
    `tallymark cluster rebalance --copies 3`.

    Secrets in a backup are encrypted with the secret of the old cluster: name its file in TALLYMARK_CLUSTER_SECRET_FILE.

    If TARGET has backups of several clusters, --list names the cluster of each. Without --backup the newest backup of
    all clusters is restored. Stop all roles before the new directory takes the old one's place: running roles would
    rely on their memory of the newer state.

    After a failure in the middle, a restore into etcd can be repeated with the same backup and node id. If the
    command then says that a cluster exists already, choose another --coordinator-prefix.
    """
    options = current_options(server, as_json, timeout)
    from tallymark_node import output
    from tallymark_node.backup import layout
    from tallymark_node.backup.restore import Restorer
    from tallymark_node.cli.verify import Progress
    from tallymark_node.config import load
    from tallymark_node.output import printable
    from tallymark_node.protection import cluster_secrets
    from tallymark_protocol.errors import InvalidRequestError, NotFoundError, TallymarkError
    from tallymark_runtime.coordinator.factory import is_etcd
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target
    from tallymark_runtime.system.randomness import new_random
    from tallymark_store.checkpoints.checkpoint import CheckpointError

    if data_dir is None and not only_list:
        raise click.UsageError("give the new data directory: --data-dir DIR; or --list, to see the backups")
    progress = Progress()
    try:
        place = open_target(target)
        known = layout.numbers(place)
        if only_list:
            _list(target, place, known, as_json=options.as_json)
            return
        assert data_dir is not None, "the options were checked"
        if not known or (number is not None and number not in known):
            raise NotFoundError(f"there is no {'such ' if known else ''}backup in {without_secrets(target)}")
        backup = layout.load_newest(place, known) if number is None else layout.load_manifest(place, number)
        given = {"node_id": node_id, "coordinator": coordinator, "coordinator_prefix": coordinator_prefix}
        settings = load(None, os.environ, given | {"erasure_list": erasure_list})
        if coordinator is not None and not is_etcd(coordinator):
            raise InvalidRequestError(f"--coordinator must be etcd://…, not {coordinator!r}")
        restorer = Restorer(
            place,
            backup,
            data_dir,
            node_id=settings.node_id,
            rng=new_random(),
            segment_bytes=settings.wal_segment_bytes,
            secrets=cluster_secrets(settings),
            drops_secrets=drops_secrets,
            erased=_erased_accounts(settings.erasure_list),
            progress=progress,
        )
        if coordinator is None:
            restorer.restore()
        else:
            asyncio.run(_restore_into(restorer, coordinator, settings.coordinator_prefix))
    except TallymarkError as error:
        problem = failure(error, as_json=options.as_json)
        raise problem from error
    except (DiskError, OSError, CheckpointError) as error:
        raise Failure(f"can't restore: {error}", STATUS_REFUSED, as_json=options.as_json) from error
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
            "when applications have sent again the events that came after the backup, run `tallymark cluster end-restore`"
        )
    for part in backup.incomplete:
        click.echo(printable(_incomplete(part.partition, part.archive_problem, part.raw_start)), err=True)


def _erased_accounts(place: str) -> list[int]:
    """Return the accounts of a list of erasures. An empty list is refused: a mistyped place would bring customers back."""
    from tallymark_protocol.errors import NotFoundError
    from tallymark_runtime.catalogs.erasures import read_list
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target

    found = read_list(open_target(place)) if place else []
    if place and not found:
        raise NotFoundError(
            f"{without_secrets(place)} lists no erased account: name the right place, or give --erasure-list '' if no "
            "account was erased"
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


def _list(target: str, place: Target, known: list[int], *, as_json: bool) -> None:
    """List the backups. A damaged backup hides no others, but makes the status 1."""
    from tallymark_node import output
    from tallymark_node.backup import layout
    from tallymark_node.output import printable
    from tallymark_protocol.errors import NotFoundError, RemoteProtocolError

    if not known and "://" not in target and not Path(target).is_dir():
        raise NotFoundError(f"there is no folder {target}")
    backups: list[Backup] = []
    damaged: list[str] = []
    for number in known:
        try:
            backups.append(layout.load_manifest(place, number))
        except RemoteProtocolError as error:
            damaged.append(error.message)
    if as_json:
        output.document({"backups": [_document(backup) for backup in backups], "damaged": damaged})
    else:
        has_several = len({backup.cluster.cluster_id for backup in backups}) > 1
        for backup in backups:
            output.line(_told(backup) + f", of cluster {backup.cluster.cluster_id}" * has_several)
            for part in backup.incomplete:
                output.line(
                    f"    {printable(_incomplete(part.partition, part.archive_problem, part.raw_start))}"
                )
        for sentence in damaged:
            output.line(sentence)
    if damaged:
        click.get_current_context().exit(STATUS_REFUSED)


def _document(backup: Backup) -> dict[str, object]:
    from tallymark_node.output import iso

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
    from tallymark_node.output import iso

    return f"backup {backup.number} of {iso(backup.taken_ns)}, {backup.bytes:,} bytes"
