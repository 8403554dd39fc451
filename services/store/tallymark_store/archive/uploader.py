"""Uploads final archive files to remote storage, and deletes remote objects that no manifest lists.

The uploader visits one partition at a time. It uploads a final file and then marks the file as remote in the
manifest. From then on the local file is only a cached copy (`local_files`).

Remote storage is accessed from dedicated threads, so only readers of remote files ever wait for it. All
decisions are made on the event loop, between those threads' calls.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive import merge_policy
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.local_files import LocalFiles, remove_if_there
from tallymark_store.archive.manifest import NAME as MANIFEST
from tallymark_store.archive.manifest import ArchiveError, Manifest, parse_file_name
from tallymark_store.archive.manifest_check import REPLICAS_FILE, replicas_with_uploads
from tallymark_store.archive.partition_archive import PartitionArchive, Shared
from tallymark_store.archive.remote_cache import Cached, Key
from tallymark_store.archive.remote_storage import PART, RemoteStorage, RemoteStorageError, remote_folder
from tallymark_store.archive.threads import Threads
from tallymark_store.queries.scan.archived_files import CACHED, ArchiveFile
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.whole_files import read_file, replace_file

_log = logging.getLogger(__name__)

POLL_S: Final = 5.0  # the pause after a round that had nothing to do
PROBED_FILES: Final = 3  # the recent uploads to look for before a new upload; one must still exist


class Uploader:
    """Manages the files of a store's archives in remote storage.

    `disk` is the folder of all archives, and `threads` run the calls to remote storage.

    Attributes:
        sent_bytes: the bytes uploaded since startup.
        failures: the number of rounds with a failure.
        problem: what failed in the last round, or "".
    """

    def __init__(
        self,
        archives: Archives,
        files: LocalFiles,
        shared: Shared,
        remote: RemoteStorage,
        disk: Disk,
        threads: Threads,
    ) -> None:
        self.sent_bytes = self.failures = 0
        self.problem = ""
        self._archives = archives
        self._files = files
        self._pins = shared.pins
        self._remote = remote
        self._disk = disk
        self._threads = threads
        self._report = shared.report
        # The content of `REPLICAS_FILE`; None: not read yet.
        self._replicas: set[tuple[int, str]] | None = None
        # By partition: the replica id and the remote files as of the last complete cleanup, after which
        # neither the cache nor remote storage had any other file.
        self._tidied: dict[int, tuple[str, frozenset[str]]] = {}

    @property
    def waiting_bytes(self) -> int:
        """The bytes of final files that are waiting to be uploaded."""
        return sum(file.bytes for archive in self._archives.values() for file in _files_to_upload(archive))

    def has_no_stray_objects(self, number: int, manifest: Manifest | None) -> bool:
        """Return whether a partition is known to have no remote objects here but those in `manifest`."""
        if self._replicas is None:
            return False
        replicas = {copy_id for partition, copy_id in self._replicas if partition == number}
        if not replicas:
            return True
        if manifest is None or replicas != {manifest.copy_id}:
            return False
        names = frozenset(file.object_name for file in manifest.files if file.is_remote)
        return self._tidied.get(number) == (manifest.copy_id, names)

    async def run(self) -> None:
        """Upload and clean up forever."""
        try:
            while True:
                if not await self.run_round():
                    await asyncio.sleep(POLL_S)
        finally:
            await self._files.close()

    async def run_round(self) -> int:
        """Run one round: upload or rewrite one file per partition, and clean up. Return the file count.

        A failure is retried in the next round, and doesn't hold up other partitions. After a failure the
        result is 0.
        """
        done = 0
        problems = []
        for number in sorted(self._archives):
            try:
                done += await self._process_partition(number)
            except (RemoteStorageError, DiskError, ArchiveError, UnavailableError) as error:
                problems.append(f"partition {number}: {error}")
            except Exception as error:  # the loop must survive any error, or files would pile up unnoticed
                _log.exception(
                    "partition %d: unexpected error; its archive's remote storage is skipped", number
                )
                problems.append(f"partition {number}: {error!r}")
        try:
            await self._files.evict_over_limit()
            await self._purge_discarded_replicas()
        except (RemoteStorageError, DiskError, ArchiveError) as error:
            problems.append(str(error))
        if problems:
            self.failures += 1
        self._report_problem_change("; ".join(problems))
        return 0 if problems else done

    def _report_problem_change(self, problem: str) -> None:
        if problem and not self.problem:
            self._report(
                "the archive's remote storage is failing; until it is fixed, final files stay local and "
                f"remote-only files can't be read: {problem}"
            )
        elif self.problem and not problem:
            self._report("the archive's remote storage is working again")
        self.problem = problem

    # ------------------------------------------------------------ one partition

    async def _process_partition(self, number: int) -> int:
        archive = self._archives.stable_archive(number)
        if archive is None:
            return 0
        objects = remote_folder(number, archive.manifest.copy_id)
        waiting = self._pins.files(number) | {file.name for file in archive.unredacted_files()}
        file = next((file for file in _files_to_upload(archive) if file.name not in waiting), None)
        if file is not None:
            return await self._upload_file(archive, file, objects)
        await self._remove_unlisted(archive, objects)
        return await self._rewrite_remote_file(archive)

    async def _upload_file(self, archive: PartitionArchive, file: ArchiveFile, objects: str) -> int:
        """Upload a file and mark it as remote in the manifest. Return 1 if that made progress, else 0."""
        number = archive.manifest.partition
        self._tidied.pop(number, None)  # the object may be obsolete by the time it is uploaded
        await self._record_replica(number, archive.manifest.copy_id)
        await self._check_earlier_uploads(number)
        try:
            await self._threads.run(self._remote.send, archive.stored(file), objects, self._threads.check)
        except ArchiveDamagedError as error:
            archive.report_damage(error)
            return 1  # other files may be waiting
        self.sent_bytes += file.bytes
        async with self._archives.lock:
            is_settled = self._archives.stable_archive(number) is archive
            listed = await archive.mark_as_remote(file) if is_settled else None
        if listed is None:
            return 0
        self._files.cache.add(Key(number, listed.local_name), Cached(objects, listed))
        await self._files.evict_over_limit()
        return 1

    def _latest_uploads(self, number: int) -> list[Cached]:
        """Return the latest uploaded files of a partition's replica."""
        archive = self._archives.current_archive(number)
        if archive is None:
            return []
        objects = remote_folder(number, archive.manifest.copy_id)
        return [Cached(objects, file) for file in archive.manifest.files if file.is_remote][-PROBED_FILES:]

    async def _check_earlier_uploads(self, number: int) -> None:
        """Check that remote storage has earlier uploads, and so isn't an empty folder or a missing mount.

        For a partition without remote files, the other partitions' files are checked.

        Raises:
            RemoteStorageError: none of the files is there.
        """
        others = (cached for other in self._archives for cached in self._latest_uploads(other))
        sent = self._latest_uploads(number) or list(others)
        for folder, file in sent:
            if await self._threads.run(self._remote.has, folder, file):
                return
        if sent:
            raise RemoteStorageError(
                "previously uploaded files are missing: is archive_url the same location, and is it mounted?"
            )

    async def _remove_unlisted(self, archive: PartitionArchive, objects: str) -> None:
        """Register a partition's cached files, and remove cached files and objects that aren't listed."""
        number, copy_id = archive.manifest.partition, archive.manifest.copy_id
        files = [file for file in archive.manifest.files if file.is_remote]
        names = frozenset(file.object_name for file in files)
        if self._tidied.get(number) == (copy_id, names):
            return
        pinned = {name for name in self._pins.files(number) if name.startswith(CACHED)}
        local = {file.local_name: file for file in files}
        is_done = not pinned
        for name in await self._threads.run(archive.disk.list):
            key = Key(number, name)
            if not name.startswith(CACHED):
                continue
            if name in local:
                self._files.cache.add(key, Cached(objects, local[name]))
            elif name in pinned or self._files.cache.is_pinned(Key(number, name.removesuffix(PART))):
                is_done = False  # still being read through an earlier manifest
            else:
                self._files.cache.forget(key)
                await self._threads.run(remove_if_there, archive.disk, name)
        if (number, copy_id) in await self._known_replicas():
            kept = names | {name.removeprefix(CACHED) for name in pinned}
            there = await self._threads.run(self._remote.names, objects)
            is_done = is_done and names.issubset(there)  # otherwise the folder may be an empty mount point
            unavailable = [
                file
                for file in archive.manifest.files
                if file.name in archive.damaged or (file.is_remote and file.object_name not in there)
            ]
            for name in there:
                if name in kept:
                    continue
                if _overlaps(name, unavailable):
                    is_done = False  # the manifest may be stale, and this object the only copy of its events
                else:
                    await self._threads.run(self._remote.delete, objects, name)
        if is_done:
            self._tidied[number] = copy_id, names

    async def _rewrite_remote_file(self, archive: PartitionArchive) -> int:
        """Redact one remote file or drop its expired events. Return 1 if a file was processed, else 0."""
        number = archive.manifest.partition
        unredacted = next((file for file in archive.unredacted_files() if file.is_remote), None)
        file = unredacted or archive.retention.next_file_to_scan(archive.manifest.files, is_remote=True)
        if file is None or not await archive.has_space_to_fetch(file):
            return 0
        # Fetch before locking, because a fetch may take long.
        async with (
            self._files.local_copy(number, file),
            self._archives.lock,
        ):
            if self._archives.stable_archive(number) is not archive or file not in archive.manifest.files:
                return 0
            try:
                await (archive.drop_expired_events(file) if unredacted is None else archive.redact(file))
            except ArchiveDamagedError:
                self._files.discard_damaged_copy(number, file)  # the cached copy is damaged
                raise
            return 1

    # ------------------------------------------------------------ discarded replicas

    async def _known_replicas(self) -> set[tuple[int, str]]:
        """Return the partition and id of each replica that may have remote objects."""
        if self._replicas is None:
            self._replicas = await self._threads.run(replicas_with_uploads, self._disk)
        return self._replicas

    async def _record_replica(self, number: int, copy_id: str) -> None:
        """Durably record that a replica may have remote objects.

        Call it before the replica's first upload.
        """
        known = await self._known_replicas()
        if (number, copy_id) not in known:
            await self._threads.run(_write_replicas, self._disk, {*known, (number, copy_id)})
            known.add((number, copy_id))

    async def _purge_discarded_replicas(self) -> None:
        """Remove the remote objects and cached files of this store's discarded replicas."""
        known = await self._known_replicas()
        for number, copy_id in sorted(known):
            present = self._archives.copy_id(number)
            if present == copy_id or (present and self._archives.stable_archive(number) is None):
                continue  # a new replica may need the objects, until it has an archive
            disk = self._archives.folder(number)
            if not await self._threads.run(_is_discarded, disk, copy_id):
                continue
            objects = remote_folder(number, copy_id)
            for file in self._files.cache.files_in_folder(objects):
                await self._files.evict(number, file)
            if number not in self._archives:
                await self._threads.run(_remove_cached_files, disk)  # nothing else would remove them
            for name in await self._threads.run(self._remote.names, objects):
                await self._threads.run(self._remote.delete, objects, name)
            known.discard((number, copy_id))
            await self._threads.run(_write_replicas, self._disk, set(known))


def has_uploaded_files(disk: Disk, number: int) -> bool:
    """Return whether any replica of a partition has uploaded files. `disk` is the folder of all archives."""
    return any(partition == number for partition, _ in replicas_with_uploads(disk))


def _files_to_upload(archive: PartitionArchive) -> list[ArchiveFile]:
    return merge_policy.final_files(archive.manifest.files, archive.manifest.gaps, archive.damaged)


def _overlaps(object_name: str, files: list[ArchiveFile]) -> bool:
    start, end, _ = parse_file_name(object_name) or (0, 0, 0)
    return any(file.start_offset < end and file.end_offset > start for file in files)


def _remove_cached_files(disk: Disk) -> None:
    for name in disk.list():
        if name.startswith(CACHED):
            disk.remove(name)


def _is_discarded(disk: Disk, copy_id: str) -> bool:
    """Return whether a replica's archive is gone from its folder.

    An unreadable manifest may belong to the replica, so the result is False then.
    """
    try:
        found = msgspec.json.decode(read_file(disk, MANIFEST))
    except FileMissingError:
        return True
    except msgspec.DecodeError:
        return False
    return isinstance(found, dict) and found.get("copy_id", copy_id) != copy_id


def _write_replicas(disk: Disk, replicas: set[tuple[int, str]]) -> None:
    replace_file(disk, REPLICAS_FILE, msgspec.json.encode(sorted(replicas)))
