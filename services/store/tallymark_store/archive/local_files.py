"""Gives readers archive files on the local disk, fetching them from remote storage when needed.

A fetched file stays in a cache (`remote_cache`). When the cache exceeds its limit, files are evicted, but
each only after a fresh check that it still exists in remote storage.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from tallymark_framing.shields import shield
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.remote_cache import Cached, Key, RemoteCache
from tallymark_store.archive.remote_storage import RemoteStorage, RemoteStorageError, objects_of
from tallymark_store.archive.threads import Threads
from tallymark_store.queries.scan.archived_files import ArchiveFile

FETCHES_MAX: Final = 64  # files that are fetched at a time
_REMOVED: Final = ".old"  # at the end of the name of a file that is about to be removed


class LocalFiles:
    """The files of a store's archives, on this disk.

    Args:
        archives: whose files they are.
        remote: where files are that this disk lacks; None: there is no remote storage.
        cache_bytes: so much of the files in remote storage may be here as well.
        threads: run whatever waits for remote storage.

    Attributes:
        cache: which files of remote storage are here as well.
        fetched_bytes: since the start.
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
        self._evictions: dict[Key, asyncio.Event] = {}  # files that a thread is removing; set afterwards
        self._dropped: list[Key] = []  # files to be removed, by their last names

    @contextlib.asynccontextmanager
    async def at_hand(self, number: int, file: ArchiveFile) -> AsyncIterator[str]:
        """Keep a file of a partition's archive on this disk for the time of a block, which gets its local name.

        Raises:
            UnavailableError: the file is in remote storage, and can't be fetched at present.
        """
        archive = self._archives.get(number)
        listed = (None if archive is None else archive.listed(file)) or file
        if not listed.is_remote or self._remote is None:
            yield listed.local_name
            return
        key = Key(number, listed.local_name)
        self.cache.pin(key)
        try:
            # Also where the cache has the file: the caller may just have found it missing.
            await self._wait_fetched(key, Cached(objects_of(number, self._archives.copy_id(number)), listed))
            self.cache.use(key)
            yield listed.local_name
        finally:
            self.cache.unpin(key)

    def damaged(self, number: int, why: str, reader: object = None, file: ArchiveFile | None = None) -> bool:
        """Handle damage that a query has found: fetch the file again where it is in remote storage, else stop using the archive.

        Returns False where the query may begin again: the file is fetched, or `reader` belongs to an earlier
        archive.
        """
        archive = self._archives.get(number)
        is_present = archive is not None and (reader is None or archive.reader is reader)
        if archive is not None and is_present and file is not None and self._remote is not None:
            listed = archive.listed(file)
            if listed is not None and listed.is_remote:
                self.drop(number, listed)
                return False
        return self._archives.damaged(number, why, reader)

    async def close(self) -> None:
        """Cancel all fetches, and wait for their end."""
        for task in list(self._fetches.values()):
            task.cancel()
        await asyncio.gather(*self._fetches.values(), return_exceptions=True)

    # ------------------------------------------------------------ fetching

    async def _wait_fetched(self, key: Key, cached: Cached) -> None:
        """Wait until a file is here. All who need the same file wait for one fetch."""
        task = self._fetches.get(key)
        if task is None:
            if len(self._fetches) >= FETCHES_MAX:
                raise UnavailableError(
                    "too many files are being fetched from the archive's remote storage: try again later"
                )
            self.cache.pin(key)  # until the fetch ends, also when nobody waits for it any more
            task = self._fetches[key] = asyncio.get_running_loop().create_task(self._fetch(key, cached))
            task.add_done_callback(lambda done: self._end_fetch(key, done))
        try:
            await shield(task)
        except (RemoteStorageError, DiskError) as error:
            raise UnavailableError(
                f"partition {key.partition}: the required raw events are in the archive's remote storage, "
                "which can't be "
                f"read now: {error}"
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
            self.cache.add(key, cached)  # before it is here, so that other fetches leave room for it
            with contextlib.suppress(
                RemoteStorageError
            ):  # the fetch will tell whether remote storage can be reached
                await self.make_room()
        await self._wait_evicted(key)
        disk = self._archives.folder(key.partition)
        self.fetched_bytes += await self._threads.run(
            self._remote.fetch, disk, cached.folder, cached.file, self._threads.check
        )
        self.cache.add(key, cached)  # it may have been dropped meanwhile, and is here again

    # ------------------------------------------------------------ removing

    async def make_room(self) -> None:
        """Remove the files that the cache has no room for, if they are in remote storage.

        Raises:
            RemoteStorageError: remote storage can't be reached, or lacks a file.
            DiskError: the disk refused.
        """
        for number, archive in self._archives.items():
            for name in archive.reader.take_used():
                self.cache.use(Key(number, name))
        missing = ""
        for key, cached in self.cache.surplus():
            found = self._archives.get(key.partition)
            is_needed = found is None or found.listed(cached.file) is not None
            if is_needed and not await self._is_uploaded(cached):
                missing = cached.file.object_name
            elif not self.cache.is_pinned(key) and key in self.cache:  # still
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
        assert file.is_remote, "no other place has the file"
        key = Key(number, file.local_name)
        self.cache.forget(key)
        if key in self._evictions:
            await self._wait_evicted(key)
            return
        self._evictions[key] = asyncio.Event()
        try:
            await self._threads.run(remove_if_there, self._archives.folder(number), key.name)
        finally:
            self._evictions.pop(key).set()
            if (archive := self._archives.get(number)) is not None:
                archive.reader.release(file.name)

    async def _wait_evicted(self, key: Key) -> None:
        while key in self._evictions:
            await self._evictions[key].wait()

    def drop(self, number: int, file: ArchiveFile) -> None:
        """Take a damaged cached file away from readers at once; the next reader fetches it."""
        assert file.is_remote, "no other place has the file"
        self.cache.forget(Key(number, file.local_name))
        archive = self._archives.get(number)
        if archive is not None:
            archive.reader.release(file.name)
        with contextlib.suppress(FileMissingError):
            self._archives.folder(number).rename(file.local_name, file.local_name + _REMOVED)
            self._dropped.append(Key(number, file.local_name + _REMOVED))


def remove_if_there(disk: Disk, name: str) -> None:
    """Remove a file, unless somebody was faster. Raises DiskError."""
    with contextlib.suppress(FileMissingError):
        disk.remove(name)
