"""Gives readers archive files on the local disk, fetching them from remote storage when needed.

A fetched file stays in a cache (`remote_cache`). When the cache exceeds its limit, files are evicted, but
each only after a fresh check that it still exists in remote storage.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final

from tallymark_framing.shields import shield
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.incoming_archive import matches_checksum, names_within
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.manifest_check import replicas_with_uploads
from tallymark_store.archive.remote_cache import Cached, Key, RemoteCache
from tallymark_store.archive.remote_storage import RemoteStorage, RemoteStorageError, remote_folder
from tallymark_store.archive.threads import Threads
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError

FETCHES_MAX: Final = 64  # the most concurrent fetches
_REMOVED: Final = ".old"  # the suffix of a file that is about to be removed


class LocalFiles:
    """The local files of a store's archives, including cached remote files.

    Args:
        archives: the store's archives.
        remote: the storage to fetch from; None if there is no remote storage.
        cache_bytes: the size of the local cache of remote files.
        threads: run the calls to remote storage.

    Attributes:
        cache: tracks which remote files are cached.
        fetched_bytes: the bytes fetched since startup.
    """

    def __init__(
        self, archives: Archives, remote: RemoteStorage | None, cache_bytes: int, threads: Threads
    ) -> None:
        self.cache = RemoteCache(cache_bytes)
        self.fetched_bytes = 0
        self._archives = archives
        self._remote = remote
        self._threads = threads
        self._fetches: dict[Key, asyncio.Task[None]] = {}
        # Files being removed; each event is set when that is done.
        self._evictions: dict[Key, asyncio.Event] = {}
        self._dropped: list[Key] = []  # renamed files that are waiting to be removed

    @property
    def has_remote(self) -> bool:
        """Whether there is remote storage."""
        return self._remote is not None

    @contextlib.asynccontextmanager
    async def local_copy(self, number: int, file: ArchiveFile) -> AsyncIterator[str]:
        """Keep an archive file on the local disk during a `with` block, and yield its local name.

        Raises:
            UnavailableError: the file is in remote storage, and can't be fetched at present.
        """
        archive = self._archives.get(number)
        listed = (None if archive is None else archive.current_entry(file)) or file
        if not listed.is_remote or self._remote is None:
            yield listed.local_name
            return
        objects = remote_folder(number, self._archives.copy_id(number))
        async with self._fetched(number, Cached(objects, listed)):
            yield listed.local_name

    @contextlib.asynccontextmanager
    async def all_uploads(
        self, number: int, ranges: Sequence[tuple[int, int]], own: Manifest | None
    ) -> AsyncIterator[None]:
        """Keep each object with some of these offsets on the local disk during a `with` block.

        The objects of this store's discarded replicas count too. `own` is the folder's manifest, if any.

        Raises:
            UnavailableError: an object can't be fetched at present.
            ArchiveError, DiskError: the local disk can't be read.
        """
        uploads = await self._uploads(number, ranges)
        left = () if own is None or own.copy_id == self._archives.copy_id(number) else own.files
        if not uploads and names_within((file.name for file in left if file.is_remote), ranges):
            raise UnavailableError(
                "the discarded replica's remote files have raw events that the leader lacks, and can't be "
                "found: is archive_url the same location, and is it mounted?"
            )
        disk = self._archives.folder(number)
        async with contextlib.AsyncExitStack() as stack:
            for cached in uploads:
                await stack.enter_async_context(self._fetched(number, cached))
                if not await self._threads.run(matches_checksum, disk, cached.file.local_name, cached.file):
                    self.discard_damaged_copy(number, cached.file)
                    raise UnavailableError(f"the cached copy of {cached.file.name} was damaged")
            yield

    async def _uploads(self, number: int, ranges: Sequence[tuple[int, int]]) -> list[Cached]:
        remote, run, found = self._remote, self._threads.run, []
        if remote is None:
            return []
        replicas = await run(replicas_with_uploads, self._archives.root)
        try:
            for objects in sorted(remote_folder(*replica) for replica in replicas if replica[0] == number):
                for name in names_within(await run(remote.names, objects), ranges):
                    found += [Cached(objects, await run(remote.entry, objects, name))]
        except RemoteStorageError as error:
            raise UnavailableError(f"the archive's remote storage can't be read now: {error}") from error
        return found

    @contextlib.asynccontextmanager
    async def _fetched(self, number: int, cached: Cached) -> AsyncIterator[None]:
        key = Key(number, cached.file.local_name)
        self.cache.pin(key)
        try:
            # Fetch even if the cache lists the file: the caller may have just found it missing.
            await self._wait_for_fetch(key, cached)
            self.cache.mark_used(key)
            yield
        finally:
            self.cache.unpin(key)

    def work_around(self, error: ArchiveDamagedError) -> bool:
        """Return whether a query that found damage can begin again, and read the events from elsewhere.

        They may be in newer files, in remote storage, or in a complete log.
        """
        number, archive = error.partition, self._archives.get(error.partition)
        if error.listed is None:
            return False
        listed = None if archive is None else archive.current_entry(error.listed)
        if archive is None or listed is None or archive.reader is not error.reader:
            return True
        if listed.is_remote and self._remote is not None:
            self.discard_damaged_copy(number, listed)
            return True
        return self._archives.rebuild_if_in_log(number, error.message)

    async def close(self) -> None:
        """Cancel all fetches, and wait for their end."""
        for task in list(self._fetches.values()):
            task.cancel()
        await asyncio.gather(*self._fetches.values(), return_exceptions=True)

    # ------------------------------------------------------------ fetching

    async def _wait_for_fetch(self, key: Key, cached: Cached) -> None:
        """Wait until a file is on the local disk. Concurrent callers share one fetch."""
        task = self._fetches.get(key)
        if task is None:
            if len(self._fetches) >= FETCHES_MAX:
                raise UnavailableError(
                    "too many files are being fetched from the archive's remote storage: try again later"
                )
            self.cache.pin(key)  # until the fetch ends, even if all callers have given up
            task = self._fetches[key] = asyncio.get_running_loop().create_task(self._fetch(key, cached))
            task.add_done_callback(lambda done: self._end_fetch(key, done))
        try:
            await shield(task)
        except (RemoteStorageError, DiskError) as error:
            raise UnavailableError(
                f"partition {key.partition}: the required raw events are in the archive's remote storage, "
                f"which can't be read now: {error}"
            ) from error
        except asyncio.CancelledError:
            if task.cancelled():
                raise UnavailableError("the store is shutting down") from None
            raise

    def _end_fetch(self, key: Key, done: asyncio.Task[None]) -> None:
        del self._fetches[key]
        self.cache.unpin(key)
        if done.cancelled() or done.exception() is not None:
            self.cache.forget(key)

    async def _fetch(self, key: Key, cached: Cached) -> None:
        assert self._remote is not None, "only a file in remote storage is fetched"
        if key not in self.cache:
            self.cache.add(key, cached)  # count it now, so that other fetches leave space for it
            # The fetch itself will report an unreachable remote storage.
            with contextlib.suppress(RemoteStorageError):
                await self.evict_over_limit()
        await self._wait_for_eviction(key)
        disk = self._archives.folder(key.partition)
        self.fetched_bytes += await self._threads.run(
            self._remote.fetch, disk, cached.folder, cached.file, self._threads.check
        )
        self.cache.add(key, cached)  # add it again, in case it was dropped meanwhile

    # ------------------------------------------------------------ removing

    async def evict_over_limit(self) -> None:
        """Evict files until the cache is within its limit, but only files that remote storage still has.

        Raises:
            RemoteStorageError: remote storage can't be reached, or lacks a file.
            DiskError: a disk operation failed.
        """
        for number, archive in self._archives.items():
            for name in archive.reader.pop_used_remote_files():
                self.cache.mark_used(Key(number, name))
        missing = ""
        for key, cached in self.cache.files_to_evict():
            found = self._archives.get(key.partition)
            is_needed = found is None or found.current_entry(cached.file) is not None
            if is_needed and not await self._is_uploaded(cached):
                missing = cached.file.object_name
            elif not self.cache.is_pinned(key) and key in self.cache:  # check again after the await
                await self.evict(key.partition, cached.file)
        while self._dropped:
            key = self._dropped.pop()
            await self._threads.run(remove_if_there, self._archives.folder(key.partition), key.name)
        if missing:
            raise RemoteStorageError(f"{missing} is missing from remote storage; the local copy is kept")

    async def _is_uploaded(self, cached: Cached) -> bool:
        assert self._remote is not None, "only files in remote storage are cached"
        return bool(await self._threads.run(self._remote.has, cached.folder, cached.file))

    async def evict(self, number: int, file: ArchiveFile) -> None:
        """Remove a cached file; the next reader fetches it. Raises DiskError."""
        assert file.is_remote, "remote storage has the file"
        key = Key(number, file.local_name)
        self.cache.forget(key)
        if key in self._evictions:
            await self._wait_for_eviction(key)
            return
        self._evictions[key] = asyncio.Event()
        try:
            await self._threads.run(remove_if_there, self._archives.folder(number), key.name)
        finally:
            self._evictions.pop(key).set()
            if (archive := self._archives.get(number)) is not None:
                archive.reader.release(file.name)

    async def _wait_for_eviction(self, key: Key) -> None:
        while key in self._evictions:
            await self._evictions[key].wait()

    def discard_damaged_copy(self, number: int, file: ArchiveFile) -> None:
        """Hide a damaged cached file from readers at once. The next reader fetches the file again."""
        assert file.is_remote, "remote storage has the file"
        self.cache.forget(Key(number, file.local_name))
        archive = self._archives.get(number)
        if archive is not None:
            archive.reader.release(file.name)
        with contextlib.suppress(FileMissingError):
            self._archives.folder(number).rename(file.local_name, file.local_name + _REMOVED)
            self._dropped.append(Key(number, file.local_name + _REMOVED))


def remove_if_there(disk: Disk, name: str) -> None:
    """Remove a file if it exists. Raises DiskError."""
    with contextlib.suppress(FileMissingError):
        disk.remove(name)
