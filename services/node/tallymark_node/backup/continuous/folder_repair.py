"""Repairs a damaged data directory from the bucket, before `start` decides what becomes of the directory.

    damaged                                  the start
    a checkpoint, an archive, CLUSTER        repairs the files as `tallymark check data --repair` does
    BACKUP                                   writes it again, if the folder has the bucket's last records
    the log, REPLICAS, coordinator.state     sets the folder aside, if the bucket has all that was
                                             acknowledged or `backup_replaces` is given; else refuses

Only the folder of the bucket's newest writer is repaired. Nothing is written to the bucket.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.directory import DataDirectory
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.increments import Contents, Increment, WriterState
from tallymark_node.backup.continuous.mender import NOTE
from tallymark_node.backup.continuous.repair_source import RepairSource
from tallymark_node.backup.continuous.start import CONTACT_S, VARIABLE, Options, check_secret, time_of
from tallymark_node.backup.layout import DamagedObjectError
from tallymark_node.data_folder import check_formats, check_not_restoring, store_folder
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_runtime.cluster.assignments import disk_version_key
from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
from tallymark_runtime.coordinator.local import DamagedStateError, read_image
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import DiskError, RealDisk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.repair.inspection import Findings, inspect_store

_SCRATCH: Final = ".repairing"


class FolderRepair:
    """One repair of the data directory at `path`. `report` takes sentences for the operator.

    Attributes:
        has_tried: whether it has tried to repair files.
    """

    def __init__(self, path: Path, chain: Chain, options: Options, report: Callable[[str], None]) -> None:
        self.has_tried = False
        self._path = path
        self._store = store_folder(path, 1)
        self._chain = chain
        self._options = options
        self._report = report

    async def run(self) -> None:
        """Repair the directory, or set its data aside. Do nothing while the bucket doesn't answer.

        Raises:
            TallymarkError, DiskError: why the server must not start.
        """
        check_not_restoring(self._path)
        check_formats([self._store])
        if not self._store.is_dir():
            return
        try:
            image, state_damage = read_image(self._path / "coordinator"), ""
        except DamagedStateError as error:
            image, state_damage = None, error.message
        except UnavailableError:
            return  # another server has the directory, as the start will say
        shutil.rmtree(self._path / _SCRATCH, ignore_errors=True)
        newest = None
        with contextlib.suppress(OSError, DamagedObjectError):
            async with asyncio.timeout(CONTACT_S):
                newest = await self._chain.newest()
        if newest is not None and newest.contents is not None:
            await self._repair(newest, newest.contents, image, state_damage)

    async def _repair(
        self, newest: Increment, contents: Contents, image: Image | None, state_damage: str
    ) -> None:
        disk = RealDisk(self._store)
        mark, items = FolderMark(disk), {item.key: item for item in image.items} if image else {}
        if CLUSTER in items and decode_value(Cluster, items[CLUSTER]) != contents.cluster:
            return
        if not (mark.contains(newest) or state_damage or _may_be_mark_of(mark, newest)):
            return
        if CLUSTER not in items and not state_damage and not mark.exists:
            return
        check_secret(contents, self._options.secrets())
        if image is None or image.revision < contents.revision:
            state_damage = state_damage or "coordinator.state is missing, or older than the bucket's"
        has_note = NOTE in disk.list()
        found = await asyncio.to_thread(inspect_store, disk, contents.ends, reads_whole_log=has_note)
        if not mark.contains(newest) and image is not None:
            if state_damage or not found.has_ends:
                return
            mark.note(newest, None)
            self._report("warning: the file store/BACKUP was damaged, and is written again")
        if state_damage or found.log_damage:
            # The store may have served without the bucket. Its start shows in the log and at the coordinator.
            version = items.get(disk_version_key(contents.node_id))
            is_reopened = image is not None and image.incarnation != contents.incarnation
            may_have_run = (
                found.has_later_epoch
                or (is_reopened and version is not None and version.mod_revision > contents.revision)
                or bool(state_damage and found.log_damage)
            )
            is_copied = mark.contains(newest) and newest.state is not WriterState.AHEAD and not may_have_run
            await self._set_aside(newest, contents, state_damage or found.log_damage, is_copied=is_copied)
        elif found.file_damage or has_note:
            self.has_tried = True
            await wait_despite_cancel(asyncio.to_thread(self._repair_files, contents.cluster, found))

    async def _set_aside(self, newest: Increment, contents: Contents, why: str, *, is_copied: bool) -> None:
        if not is_copied and self._options.replaces != newest.writer:
            raise InvalidRequestError(
                f"the folder has lost data: {why}. The bucket of backup_url has the data up to "
                f"{time_of(contents)}, and the server may have acknowledged later changes. Put the damaged "
                f"file back, or stop any other server, and start with {VARIABLE}={newest.writer}: the "
                "folder's data is then set aside, and the bucket's data is restored"
            )
        self._report(f"warning: the folder is damaged, so the bucket's data takes its place: {why}")
        waits = self._options.waits
        await DataDirectory(self._path, None, self._report, self._chain, waits=waits).set_aside()

    def _repair_files(self, cluster: Cluster, found: Findings) -> None:
        from tallymark_store.repair.store_repair import RepairInputs, repair_store  # it loads Arrow

        why = found.file_damage or "the server's last run has found damage"
        self._report(f"warning: repairing the folder from the bucket of backup_url: {why}")
        disk, scratch = RealDisk(self._store), self._path / _SCRATCH
        disk.lock("LOCK")
        try:
            source = RepairSource(self._chain.target, cluster.cluster_id)
            inputs = RepairInputs(
                source.partition, RealDisk(scratch), cluster.cluster_id, cluster.dedup_window_ns
            )
            for one in repair_store(disk, inputs, f"{self._store.name}/"):
                self._report(f"warning: {'lost' if one.is_lost else 'repaired'}: {one.file}: {one.sentence}")
            checkpoint.remove(disk, [NOTE])
        except (OSError, DiskError) as error:
            self._report(f"warning: the repair has failed, and the next start repeats it: {error}")
        finally:
            disk.unlock()
            shutil.rmtree(scratch, ignore_errors=True)


def _may_be_mark_of(mark: FolderMark, newest: Increment) -> bool:
    """Return whether a damaged mark may be written again, provided that the folder has the bucket's data."""
    if not mark.exists:
        return newest.state is WriterState.STOPPED  # otherwise the folder may be a running server's copy
    return mark.is_damaged and newest.number != newest.claim  # a claim has no records to compare
