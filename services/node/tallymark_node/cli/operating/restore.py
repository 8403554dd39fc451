"""`tallymark cluster restore`: create a data directory from a backup, or list the backups."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    STATUS_INCOMPLETE,
    STATUS_REFUSED,
    Failure,
    Options,
    failure,
    tell,
    with_options,
)
from tallymark_node.cli.operating.backup import incomplete_line, lacking_line
from tallymark_node.cli.progress import ProgressLine
from tallymark_node.data_folder import enclosing_data_dir
from tallymark_node.output import iso
from tallymark_protocol.errors import (
    InvalidRequestError,
    NotFoundError,
    RemoteProtocolError,
    TallymarkError,
)

if TYPE_CHECKING:
    from tallymark_node.backup.layout import Backup
    from tallymark_node.backup.restore import Restorer
    from tallymark_node.backup.revocations import LaterState
    from tallymark_node.backup.selection import Selected, Selector
    from tallymark_runtime.object_stores.targets import Target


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
    help="Number of the backup to restore. [default: the newest state]",
)
@click.option(
    "--at",
    metavar="TIME",
    help="Restore a continuous backup's last moment at or before this time, such as "
    "2026-11-30T14:05:00+01:00. Without a zone, the time is in UTC.",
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
    help="Make a separate cluster, such as a copy for staging. Its webhooks, senders, recharges and "
    "following of Stripe are paused, and outboxes don't send it the original's events.",
)
@click.option(
    "--erasure-list",
    metavar="LOCATION",
    help="Folder or URL of the list of erased accounts, which are erased again. [default: the setting "
    "`erasure_list`]",
)
@click.option(
    "--skip-damaged",
    "skips_damaged",
    is_flag=True,
    help="Go on without a file whose object is damaged or missing, if the server can start without it.",
)
@click.option("--list", "only_list", is_flag=True, help="List the backups instead of restoring.")
@with_options
def restore(
    options: Options,
    target: str,
    data_dir: Path | None,
    number: int | None,
    at: str | None,
    node_id: str | None,
    coordinator: str | None,
    coordinator_prefix: str | None,
    drops_secrets: bool,
    is_separate: bool,
    erasure_list: str | None,
    skips_damaged: bool,
    only_list: bool,
) -> int | None:
    """Restore a backup into a new data directory.

    TARGET is the folder or URL that holds the backups. Whatever the old cluster's shape, the directory
    contains a new cluster with one replica of each partition. Start `tallymark serve`, or a single store with
    an embedded coordinator, on the directory afterwards.

    If TARGET is a server's `backup_url`, the command restores its newest state, or the moment of --at.
    Accounts that were erased later stay erased, and revoked keys stay revoked. The command never writes to
    TARGET.

    With --coordinator, the directory is for the first store of a new cluster on etcd. No key in etcd may
    start with the setting `coordinator_prefix` yet. Start that store, then start the other stores with empty
    data directories, and then run `tallymark cluster rebalance --copies 3`.

    Secrets in a backup are encrypted with the old cluster's secret: set TALLYMARK_CLUSTER_SECRET to that
    secret, or TALLYMARK_CLUSTER_SECRET_FILE to its file.

    If TARGET holds backups of several clusters, --list shows the cluster of each backup. Without --backup,
    the command restores the newest backup of any cluster.

    Stop all roles before you replace the old directory with the new one, because running roles keep the newer
    state in memory.

    If a restore into etcd fails partway, retry it with the same backup and node id. If the command then
    reports that a cluster already exists, choose another --coordinator-prefix.

    Exit status 4 means that the directory was created without some files, which standard error lists. The
    server starts on it, and refuses only what needs those files.
    """
    from tallymark_node.backup.restore import Restorer
    from tallymark_node.backup.selection import selector_of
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
    if at is not None and (number is not None or only_list):
        raise click.UsageError("--at goes with neither --backup nor --list")
    progress = ProgressLine()
    try:
        storage = open_target(target)
        with selector_of(storage) as selector, _advising(selector):
            if only_list:
                _list(target, storage, selector, as_json=options.as_json)
                return None
            assert data_dir is not None, "the options were checked"
            selected = _select(target, storage, selector, number, at)
            given = {"node_id": node_id, "coordinator": coordinator, "coordinator_prefix": coordinator_prefix}
            settings = load(None, os.environ, given | {"erasure_list": erasure_list})
            if coordinator is not None and not is_etcd(coordinator):
                raise InvalidRequestError(f"--coordinator must be etcd://…, not {coordinator!r}")
            if not drops_secrets:
                selector.check_secret(selected, cluster_secrets(settings))
            later = asyncio.run(selector.later_state(selected, cluster_secrets(settings)))
            restorer = Restorer(
                storage,
                selected.backup,
                data_dir,
                node_id=settings.node_id,
                rng=new_random(),
                segment_bytes=settings.wal_segment_bytes,
                secrets=cluster_secrets(settings),
                drops_secrets=drops_secrets,
                is_separate=is_separate,
                skips_damaged=skips_damaged,
                erased=_erased_accounts(settings.erasure_list, selected.backup.cluster.lasting_id),
                increments=selected.increments,
                later=later,
                progress=progress,
            )
            if coordinator is None:
                restorer.restore()
            else:
                asyncio.run(_restore_into(restorer, coordinator, settings.coordinator_prefix))
            may_replace = not (is_separate or coordinator)
            writer = selector.writer_to_replace(selected, cluster_secrets(settings)) if may_replace else None
    except TallymarkError as error:
        raise failure(error) from error
    except (DiskError, OSError, CheckpointError) as error:
        raise Failure(f"can't restore: {error}", STATUS_REFUSED) from error
    finally:
        progress.end()
    if options.as_json:
        output.document(_result(selected, restorer, data_dir) | {"backup_replaces": writer})
    else:
        start = f"`tallymark serve --data-dir {data_dir}`, or `tallymark dev` on that folder"
        if coordinator is not None:
            start = f"the store {settings.node_id} on it first"
        _print_result(selected, restorer, f"is in {data_dir}: start {start}", is_separate=is_separate)
        if is_separate:
            output.line("this is a separate copy: serve it without production's backup_url")
            output.line(
                "its webhooks, senders, recharges and following of Stripe are paused until you resume each: "
                "`tallymark status` lists them"
            )
        else:
            _print_next_steps(selector, selected, writer)
    _warn_of_later_changes(selector, later, is_separate=is_separate)
    if (enclosing := enclosing_data_dir(data_dir.resolve())) is not None:
        tell(
            f"note: a server on {enclosing} serves the old data until you start it with "
            f"TALLYMARK_DATA_DIR={data_dir.resolve()}. Don't delete {enclosing}, which holds both"
        )
    _warn_of_restore(selected.backup, restorer, f"{without_secrets(target)} --data-dir {data_dir}")
    return STATUS_INCOMPLETE if restorer.lacking else None


def _select(target: str, storage: Target, selector: Selector, number: int | None, at: str | None) -> Selected:
    from tallymark_node.backup import layout
    from tallymark_node.backup.selection import Selected
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.system.clock import RealClock

    known = selector.numbers
    if not known or (number is not None and number not in known):
        raise NotFoundError(f"there is no {'such ' if known else ''}backup in {without_secrets(target)}")
    if number is not None:
        return Selected(layout.load_manifest(storage, number))
    if at is not None:
        return asyncio.run(selector.at(parse.instant_ns(at), now_ns=RealClock().now_ns()))
    return asyncio.run(selector.newest())


@contextlib.contextmanager
def _advising(selector: Selector) -> Iterator[None]:
    """Add the ways on to the error of a damaged object."""
    from tallymark_node.backup.layout import DamagedObjectError
    from tallymark_node.backup.store_restore import DamagedFileObjectError

    try:
        yield
    except DamagedObjectError as error:
        advice = asyncio.run(selector.way_out(error)) or (
            "select another backup with --backup N (--list shows them); if the cluster still runs, back it "
            "up with --verify first"
        )
        if isinstance(error, DamagedFileObjectError):
            advice = f"restore without this file with --skip-damaged, or {advice}"
        raise failure(error, more=advice) from error


def _result(selected: Selected, restorer: Restorer, data_dir: Path) -> dict[str, object]:
    backup, increments, next_ns = selected
    ends = [part.end for part in backup.partitions]
    if increments is not None:
        ends = [end.offset for end in increments.last.contents.ends]
    return _document(backup) | {
        "backup": backup.number,
        "moment": iso(None if increments is None else increments.last.cut_ns),
        "next_moment": iso(next_ns),
        "ends": ends,
        # As in a manifest, so that examples/missing_events.sql reads either.
        "partitions": [{"partition": number, "end": end} for number, end in enumerate(ends)],
        "data_dir": str(data_dir),
        "keys": restorer.key_names,
        "revocations": restorer.revocations,
        "erased_accounts": len(restorer.erased),
        "lacking": msgspec.to_builtins(restorer.lacking),
    }


def _print_result(selected: Selected, restorer: Restorer, where: str, *, is_separate: bool) -> None:
    if restorer.erased:
        output.line(f"erased accounts: {len(restorer.erased):,}; the first start erases them again")
    for sentence in restorer.revocations:
        output.line(output.printable(sentence))
    if restorer.key_names:
        # Somebody may have revoked them after the target's newest state.
        which = "production's keys open this copy" if is_separate else "these keys are valid"
        output.line(f"{which}: {', '.join(map(output.printable, restorer.key_names))}")
    output.line("keys that were created after the backup are gone: create them again")
    if selected.increments is None:
        output.line(f"{_told(selected.backup)} {where}")
    else:
        output.line(f"the state of {iso(selected.increments.last.cut_ns)} {where}")
        output.line(
            "the backup has no later state"
            if selected.next_ns is None
            else f"it lacks all changes after that time; the backup's next moment is {iso(selected.next_ns)}"
        )


def _print_next_steps(selector: Selector, selected: Selected, writer: str | None) -> None:
    if writer is not None:
        output.line(
            "to begin a new history in this backup, stop the old server, and start with the same backup_url "
            f"and TALLYMARK_BACKUP_REPLACES={writer}"
        )
        if selected.increments is None:
            output.line("or give the restored server a new backup_url")
        else:
            output.line(
                "that start exports the later events for `tallymark outbox resend`; a start with a new "
                "backup_url, or with several processes, doesn't"
            )
            newest = selector.head.contents if selector.head else None
            if newest is None or newest.cluster != selected.backup.cluster:
                tell(
                    "warning: another restore, a move or a change to scheduled backups followed this moment, "
                    "and the export ends there"
                )
    elif selector.head or selector.last:
        output.line("give the restored server a new backup_url")
    output.line("once the events that came after the backup are resent, run `tallymark cluster end-restore`")


def _warn_of_later_changes(selector: Selector, later: LaterState | None, *, is_separate: bool) -> None:
    from tallymark_node.backup.continuous.increments import WriterState

    if problem := selector.problem.message if selector.problem else later and later.problem:
        tell(f"warning: some later erasures and revocations may be missing, so repeat them: {problem}")
    if (
        not is_separate
        and selector.last is not None
        and selector.head
        and selector.head.contents
        and selector.head.state is not WriterState.STOPPED
    ):
        tell(
            "note: the backup's server hasn't stopped. Under a new backup_url, repeat its erasures and "
            f"revocations after {iso(selector.last.cut_ns)}"
        )


def _warn_of_restore(backup: Backup, restorer: Restorer, repair_arguments: str) -> None:
    for part in backup.incomplete:
        click.echo(incomplete_line(part.partition, part.archive_problem, part.raw_start), err=True)
    if restorer.erasures_problem:
        tell(f"warning: {restorer.erasures_problem}, so the count of erased accounts may be too low")
    for file in restorer.lacking:
        tell(lacking_line(file))
    for part in backup.partitions:
        if part.digest and part.partition not in restorer.digests:
            tell(f"note: the digest of partition {part.partition} wasn't compared, because files are lacking")
    if restorer.lacking:
        tell(
            "the server refuses what needs these files: before you start it, run `tallymark check data "
            f"--repair {repair_arguments}`"
        )


def _erased_accounts(location: str, lasting_id: str) -> list[int]:
    """Return the accounts of a list of erasures, with those that the cluster has listed as a separate copy.

    An empty list is refused: a mistyped location would bring customers back.
    """
    from tallymark_runtime.cluster.separate_copy import own_erasure_list
    from tallymark_runtime.object_stores.erasure_list import read_list
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target

    lists = (location, own_erasure_list(location, lasting_id)) if location else ()
    found = [account for one in lists for account in read_list(open_target(one))]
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


def _list(target: str, storage: Target, selector: Selector, *, as_json: bool) -> None:
    """List the backups. A damaged backup hides no others, but makes the status 1."""
    from tallymark_node.backup import layout
    from tallymark_runtime.data_format import LaterFormatError

    known, first, last = selector.numbers, asyncio.run(selector.first()), selector.last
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
    if isinstance(selector.problem, LaterFormatError):
        tell(f"warning: the continuous backup isn't listed: {selector.problem.message}")
    elif selector.problem is not None:
        damaged.append(selector.problem.message)
    kept = {"from": iso(first.cut_ns), "to": iso(last.cut_ns)} if first and last else None
    if as_json:
        output.document({"backups": [_document(one) for one in backups], "moments": kept, "damaged": damaged})
    else:
        if kept:
            output.line(f"--at restores the moments from {kept['from']} to {kept['to']}")
        has_several = len({backup.cluster.cluster_id for backup in backups}) > 1
        for backup in backups:
            output.line(_told(backup) + f", of cluster {backup.cluster.cluster_id}" * has_several)
            for part in backup.incomplete:
                output.line(f"    {incomplete_line(part.partition, part.archive_problem, part.raw_start)}")
            for file in backup.lacking:
                output.line(f"    {lacking_line(file)}")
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
        "lacking": msgspec.to_builtins(backup.lacking),
    }


def _told(backup: Backup) -> str:

    return f"backup {backup.number} of {iso(backup.taken_ns)}, {backup.bytes:,} bytes"
