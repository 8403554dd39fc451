"""Deletes what the earlier writers of a bucket have left at `archive_url`.

A restore brings all archive files from the backup, and gives the replicas new ids. The new server uploads the
files again, under these ids: in a shared folder, a replaced server would delete its successor's files.

Each data directory therefore names its remote folders in `writers/<lasting id>/<first replica id>`. Only a
later writer of the same `backup_url` deletes them, so a rehearsal on a copy of the bucket deletes nothing.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from pathlib import Path
from typing import Final

import msgspec

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.copier import Copier
from tallymark_node.config import Settings
from tallymark_node.data_folder import store_folder
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.cluster.assignments import ReplicaRecord, copy_key
from tallymark_runtime.cluster.records import decode_value, read_cluster
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.disk import Disk, DiskError, RealDisk
from tallymark_runtime.object_stores.targets import Target, write_object
from tallymark_runtime.object_stores.urls import open_target
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.remote_storage import remote_folder
from tallymark_store.partition.folder import folder

_log = logging.getLogger(__name__)

AGAIN_S: Final = 600.0  # a replaced server may upload until it notices


class Owner(msgspec.Struct, frozen=True):
    """The remote folders of one data directory."""

    backup: str  # a digest of `backup_url`
    claim: int  # of the directory's last writer
    copy_ids: dict[int, str]  # by partition


async def delete_former(settings: Settings, copier: Copier, coordinator: Coordinator) -> None:
    """Delete the folders of earlier writers, once the bucket's newest state is this server's."""
    if not await copier.wait_copied() or copier.writer.newest is None:
        return
    backup, claim = hashlib.sha256(settings.backup_url.encode()).hexdigest(), copier.writer.newest.claim
    while copier.error is None:
        try:
            cluster = await read_cluster(coordinator)
            copy_ids = {
                number: decode_value(ReplicaRecord, item).copy_id
                for number in range(cluster.partition_count)
                if (item := await coordinator.get(copy_key(number, settings.node_id)))
            }
            archives = RealDisk(store_folder(Path(settings.data_dir), 1)).at("archive")
            remote, own = (
                await asyncio.to_thread(open_target, settings.archive_url),
                Owner(backup, claim, copy_ids),
            )
            if len(copy_ids) == cluster.partition_count and await sweep(
                remote, cluster.lasting_id, own, archives
            ):
                return
        except (OSError, DiskError, TallymarkError, manifests.ArchiveError) as error:
            _log.warning("the files of earlier servers at archive_url aren't deleted yet: %s", error)
        await asyncio.sleep(AGAIN_S)


async def sweep(remote: Target, lasting_id: str, own: Owner, archives: Disk) -> bool:
    """Name the own folders, and empty those of earlier writers. Return whether they were empty already."""
    owners, run = f"writers/{lasting_id}", asyncio.to_thread
    await run(write_object, remote, f"{owners}/{own.copy_ids[0]}", layout.encode_checked(own))
    # For files that the backup lacked, the earlier server's objects may be the only copies.
    lacking = {number: await run(_lacking, archives.at(folder(number))) for number in own.copy_ids}
    is_done = True
    for name in await run(remote.names, owners):
        other = await run(layout.load_checked, remote, f"{owners}/{name}", Owner)
        if other is None or other.backup != own.backup or other.claim >= own.claim:
            continue
        was_empty = True
        for number, copy_id in sorted(other.copy_ids.items() - own.copy_ids.items()):
            objects = remote_folder(number, copy_id)
            for file in await run(remote.names, objects):
                was_empty = is_done = False
                start, end, _ = manifests.parse_file_name(file) or (0, 0, 0)
                if any(low < end and start < high for low, high in lacking.get(number, ())):
                    _log.warning(
                        "%s/%s stays at archive_url, because this server lacks its events", objects, file
                    )
                else:
                    await run(remote.delete, f"{objects}/{file}")
        if was_empty:
            await run(remote.delete, f"{owners}/{name}")
    return is_done


def _lacking(archive: Disk) -> list[tuple[int, int]]:
    """Return the ranges of offsets whose events a partition's archive should have, and lacks."""
    manifest, names = manifests.load(archive), archive.list()
    if manifest is None:
        return [(0, 2**63)] if manifests.LACKS in names else []
    missing = [file for file in manifest.files if not file.is_remote and file.local_name not in names]
    return [
        (0, manifest.start_offset),
        *manifest.gaps,
        *((one.start_offset, one.end_offset) for one in missing),
    ]
