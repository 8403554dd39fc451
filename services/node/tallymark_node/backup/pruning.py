"""Deletes a cluster's old backups, and the objects that no backup lists (`--keep`, `backup_keep_days`).

A run deletes only manifests of its own cluster. Objects are shared, and a running backup has no manifest yet,
so a run only records the unlisted objects that it finds. A later run deletes those that have stayed unlisted
for a day. `deletions` protects a running backup that reuses such an object. Released commands don't take part
in that protocol: the day is their only protection.

If any manifest can't be read, a run deletes nothing, because that manifest may list any object.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from tallymark_node.backup import deletions, layout, requests
from tallymark_node.backup.layout import Backup, PartitionBackup
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.release import FIRST_MARKED_FORMAT
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.data_format import LaterFormatError
from tallymark_runtime.object_stores.targets import Target, write_object
from tallymark_store.checkpoints import checkpoint
from tallymark_store.engine.ports import Offload

UNLISTED_NS: Final = 86_400 * 10**9  # how long an object stays unlisted before it is deleted
_UNLISTED: Final = "unlisted.json"
_BATCH_OBJECTS: Final = 1_000  # per announcement


class Pruned(msgspec.Struct):
    """What a run has deleted and kept, for the command's output."""

    deleted_backups: list[int] = []
    kept_backups: list[int] = []  # too old, but the newest whole backup, or the last copy of a lacking file
    deleted_objects: int = 0
    deleted_bytes: int = 0
    waiting_objects: int = 0  # unlisted for less than a day
    broken_backups: list[int] = []  # remaining backups, of any cluster, that list a missing object
    problem: str = ""  # why the run stopped early


class ServerRules(NamedTuple):
    """Makes a run that of the server which writes to the target.

    Such a run also deletes bases, and the backups from before a restore or a move. It keeps the last backup
    of an earlier format, which is the way back after an upgrade.
    """

    first_base: int | None  # kept increments need the bases from this number on; None: they need none


class _Unlisted(msgspec.Struct, frozen=True):
    """The record that one run leaves for the next. Without it, every object waits for another day."""

    newest: int  # the highest backup number that the run saw
    since_ns: dict[str, int]  # by object: when a run first found no manifest that lists it


class _UnreadableManifestError(Exception):
    """A manifest is damaged, unreadable or of a later format."""


async def prune(
    target: Target,
    number: int,
    *,
    keep_ns: int,
    now_ns: int,
    rng: random.Random,
    server: ServerRules | None = None,
    offload: Offload = asyncio.to_thread,
) -> Pruned:
    """Delete the backups that are older than `keep_ns`, and the objects that are due.

    `number` is the backup that has just succeeded. Only earlier backups of its cluster are deleted, so the
    highest number stays taken. Errors of the target end the run, and are returned as its `problem`.
    """
    pruned = Pruned()
    try:
        # A later backup may still withdraw its manifest, and write another under the same number.
        settled = {other for other in await offload(layout.numbers, target) if other <= number}
        selection = _Selection(number, now_ns - keep_ns, now_ns, server)
        due = await _delete_backups(target, selection, pruned, offload, now_ns)
        await offload(deletions.remove_abandoned, target, now_ns)
        token = f"{rng.getrandbits(128):032x}"
        for first in range(0, len(due), _BATCH_OBJECTS):
            batch = due[first : first + _BATCH_OBJECTS]
            async with deletions.announcing(target, batch, offload, now_ns=now_ns, token=token):
                await _delete_objects(target, batch, settled, pruned, offload)
    except (_UnreadableManifestError, OSError) as error:
        pruned.problem = str(error)
    return pruned


# ------------------------------------------------------------ backups


async def _delete_backups(
    target: Target, selection: _Selection, pruned: Pruned, offload: Offload, now_ns: int
) -> list[str]:
    """Delete the expired manifests, record the unlisted objects, and return those that are due."""
    before = await offload(layout.load_checked, target, _UNLISTED, _Unlisted) or _Unlisted(0, {})
    numbers = await offload(layout.numbers, target)
    folders = {layout.folder_of(name) for name in before.since_ns}
    existing = await requests.list_stored(target, folders, offload)
    seen: set[int] = set()
    listed: set[str] = set()  # by any manifest, even an expired one
    needed: set[str] = set()  # by a manifest that stays
    expired = []
    for number in reversed(numbers):
        if (backup := await offload(_load, target, number)) is None:
            continue
        more = layout.object_folders(backup.cluster.partition_count) - folders
        existing |= await requests.list_stored(target, more, offload)
        folders |= more
        objects = backup.objects.keys()
        seen.add(backup.number)
        listed.update(objects)
        is_broken = not existing.issuperset(objects)
        if not selection.decide(backup, is_broken=is_broken):
            expired.append(backup.number)
            continue
        needed.update(objects)
        if is_broken:
            pruned.broken_backups.insert(0, backup.number)
    pruned.kept_backups = sorted(selection.spared)

    # A backup that came and went since the last run may have listed any object.
    newest = max(seen, default=0)
    has_seen_all = sum(other > before.newest for other in seen) == newest - before.newest
    # A time in the future is that of a wrong clock.
    known = {name: min(ns, now_ns) for name, ns in before.since_ns.items()} if has_seen_all else {}
    since_ns = {name: now_ns if name in listed else known.get(name, now_ns) for name in existing - needed}
    due = sorted(name for name, first_ns in since_ns.items() if now_ns - first_ns >= UNLISTED_NS)
    # The record omits the due objects: a backup may store one again, and that object needs a day of its own.
    for name in due:
        del since_ns[name]
    await offload(write_object, target, _UNLISTED, layout.encode_checked(_Unlisted(newest, since_ns)))
    pruned.waiting_objects = len(since_ns)
    for old in reversed(expired):
        await offload(target.delete, layout.manifest_name(old))
        pruned.deleted_backups.append(old)
    return due


def _load(target: Target, number: int) -> Backup | None:
    """Return a manifest; None if another run has just deleted it. Raises _UnreadableManifestError."""
    name = layout.manifest_name(number)
    try:
        # The name decides which backup this is: an operator may have copied the manifest.
        return msgspec.structs.replace(layout.load_manifest(target, number), number=number)
    except LaterFormatError:
        raise _UnreadableManifestError(
            f"backup {number} is of a later release, and may need any object: upgrade this command"
        ) from None
    except RemoteProtocolError as error:
        raise _UnreadableManifestError(
            f"{error.message}; it may list any object: put an intact {name} back, or delete it"
        ) from None
    except OSError as error:
        if not isinstance(error, FileNotFoundError) or number in layout.numbers(target):
            raise _UnreadableManifestError(
                f"{name} can't be read, and may list any object: {error}"
            ) from None
        return None


class _Group(NamedTuple):
    """Files that replace each other when they are merged or rewritten."""

    partition: int
    prefix: str  # of the files' names: their kind, and a month file's month


class _Selection:
    """Decides which backups stay. It must be given all backups of a target, newest first.

    Attributes:
        spared: the backups that stay despite their age.
    """

    def __init__(self, number: int, oldest_ns: int, now_ns: int, server: ServerRules | None) -> None:
        self._number = number
        self._oldest_ns = oldest_ns
        self._now_ns = now_ns
        self._server = server
        self._own: Backup | None = None  # the backup `number`, once it has come
        self._has_whole = False
        self._way_back: Backup | None = None  # the backup of an earlier format that was kept last
        # What the backups within the age lack, until an older backup has it: the file itself, and the files
        # that it replaced. The file's own object may be damaged, which is often why a backup lacks it.
        self._wanted_files: set[tuple[int, str]] = set()
        self._wanted_earlier: set[tuple[_Group, str]] = set()
        self.spared: list[int] = []

    def decide(self, backup: Backup, *, is_broken: bool) -> bool:
        """Return whether a backup stays. `is_broken` says that one of its objects is missing."""
        if backup.number == self._number:
            self._own = backup
        if not self._is_ours(backup.cluster):
            return True  # of another cluster, or later than this run's backup and perhaps still unconfirmed
        if backup.is_base and self._server is None:
            return True
        is_needed = self._keep_as_way_back(backup) or (backup.is_whole and not self._has_whole)
        self._has_whole |= backup.is_whole and not is_broken
        for part in backup.partitions:
            files, earlier = self._copies_in(part)
            is_needed |= bool(files or earlier)
            if not is_broken:
                self._wanted_files -= files
                self._wanted_earlier -= earlier
        if backup.number == self._number or self._is_recent(backup):
            for part in backup.partitions:
                self._wanted_files.update((part.partition, file.name) for file in part.lacking)
                self._wanted_earlier.update(_lacks(part))
            return True
        if is_needed:
            self.spared.append(backup.number)
        return is_needed

    def _is_ours(self, cluster: Cluster) -> bool:
        if self._own is None:
            return False
        if self._server is None:
            return cluster.cluster_id == self._own.cluster.cluster_id
        return cluster.lasting_id == self._own.cluster.lasting_id

    def _is_recent(self, backup: Backup) -> bool:
        if self._server is None or not backup.is_base:
            return backup.taken_ns >= self._oldest_ns
        if self._server.first_base is not None and backup.number >= self._server.first_base:
            return True
        # A time in the future is that of a wrong clock, and must not keep a base for years.
        return self._oldest_ns <= backup.taken_ns <= self._now_ns

    def _keep_as_way_back(self, backup: Backup) -> bool:
        """Keep the last backup of an earlier format, and the last such backup that is whole."""
        assert self._own is not None, "the backup is ours"
        own, kept = self._own.format_version, self._way_back
        if self._server is None or own < FIRST_MARKED_FORMAT or backup.format_version >= own:
            return False
        if kept is None or (backup.is_whole and not kept.is_whole):
            self._way_back = backup
        return self._way_back is backup

    def _copies_in(self, part: PartitionBackup) -> tuple[set[tuple[int, str]], set[tuple[_Group, str]]]:
        """Return the wanted files that a partition's backup has, and those whose earlier files it has."""
        names = {file.name for file in (*part.checkpoint_files, *part.archive_files)}
        groups = {_group_of(part.partition, name) for name in names} - {group for group, _ in _lacks(part)}
        return (
            self._wanted_files & {(part.partition, name) for name in names},
            {(group, name) for group, name in self._wanted_earlier if group in groups and name not in names},
        )


def _lacks(part: PartitionBackup) -> set[tuple[_Group, str]]:
    """Return the group and the name of each lacking file. The name "" stands for a whole archive."""
    found = {(_group_of(part.partition, file.name), file.name) for file in part.lacking}
    if part.archive_problem:
        found.add((_Group(part.partition, "events"), ""))
    return found


def _group_of(partition: int, name: str) -> _Group:
    """Return a file's group: `month-2027-01` for `month-2027-01-…`, and `events` for `events-…`."""
    words = 3 if name.startswith((checkpoint.MONTH, checkpoint.TEXTS)) else 1
    return _Group(partition, "-".join(name.split("-")[:words]))


# ------------------------------------------------------------ objects


async def _delete_objects(
    target: Target, announced: Collection[str], settled: set[int], pruned: Pruned, offload: Offload
) -> None:
    """Delete objects, except those that a backup has listed meanwhile.

    The `settled` backups are known not to list them.
    """
    unlisted = set(announced)
    for number in await offload(layout.numbers, target):
        if number not in settled and (backup := await offload(_load, target, number)) is not None:
            unlisted -= backup.objects.keys()

    async def delete(name: str) -> None:
        await offload(target.delete, name)
        pruned.deleted_objects += 1
        pruned.deleted_bytes += layout.size_of(name)

    await requests.for_each(delete, sorted(unlisted))
