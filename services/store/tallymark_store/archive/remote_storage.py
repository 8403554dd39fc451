"""The archive's remote storage: a folder or an object store for files that are never merged again.

Remote objects are immutable. Only the manifest, on the local disk, determines which files an archive
contains. Each replica has its own remote folder, and an object's name includes its checksum, so writers never
collide and uploads are idempotent::

    URL/p-0003/<replica id>/events-<from>-<to>-<checksum>.parquet

`uploader` decides which files are uploaded, and `local_files` fetches them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import google_crc32c

from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_runtime.object_stores.targets import READ_BYTES, Target
from tallymark_store.archive.manifest import file_name, parse_file_name
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.queries.scan.archived_files import SUFFIX, ArchiveFile

PART: Final = ".part"  # the suffix of a file that is being fetched
FREE_BYTES_MIN: Final = 256 * 1024 * 1024  # disk space that fetches leave free for the log


class RemoteStorageError(Exception):
    """Remote storage is unreachable, or an object is damaged; the message says how."""


@contextlib.contextmanager
def _translating_errors(what: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, InvalidRequestError) as error:  # pyarrow raises ValueError
        raise RemoteStorageError(f"{what}: {error}") from error


def remote_folder(partition: int, copy_id: str) -> str:
    """Return the remote folder for a replica's objects."""
    return f"p-{partition:04d}/{copy_id}"


class RemoteStorage:
    """The objects in the archive's remote storage.

    Call all methods in threads; they raise `RemoteStorageError`.

    Args:
        open_target: called on first use, so that a store can start while remote storage is unreachable.
    """

    def __init__(self, open_target: Callable[[], Target]) -> None:
        self._open = open_target
        self._target: Target | None = None

    def _open_target_once(self) -> Target:
        if self._target is None:
            self._target = self._open()
        return self._target

    def has(self, folder: str, file: ArchiveFile) -> bool:
        """Return whether remote storage has the file now, with the right size."""
        with _translating_errors(f"can't check for {file.object_name}"):
            return self._open_target_once().size(f"{folder}/{file.object_name}") == file.bytes

    def names(self, folder: str) -> list[str]:
        """Return the names of a replica's objects."""
        with _translating_errors(f"can't list {folder}"):
            return self._open_target_once().names(folder)

    def entry(self, folder: str, name: str) -> ArchiveFile:
        """Return as much of an unlisted object's entry as `fetch` needs."""
        with _translating_errors(f"can't check for {name}"):
            size = self._open_target_once().size(f"{folder}/{name}")
            parts, crc = parse_file_name(name), int(name.removesuffix(SUFFIX).rpartition("-")[2], 16)
        if size is None or parts is None:
            raise RemoteStorageError(f"{name} is not an archive file in remote storage")
        start, end, rewritten = parts
        return ArchiveFile(
            file_name(*parts), start, end, 0, size, crc, 0, 0, is_remote=True, rewritten=rewritten
        )

    def delete(self, folder: str, name: str) -> None:
        """Remove an object, if it is there."""
        with _translating_errors(f"can't remove {name}"):
            self._open_target_once().delete(f"{folder}/{name}")

    def send(self, source: StoredFile, folder: str, check: Callable[[], None]) -> None:
        """Upload a local file, and read it back to verify every byte.

        Raises:
            ArchiveDamagedError: the local file is damaged.
            DiskError: the local file can't be read.
        """
        file = source.listed
        path = f"{folder}/{file.object_name}"
        if self.has(folder, file) and self._object_matches_file(path, file, check):
            return  # uploaded before a crash
        source.verify()
        with (
            source.reading() as opened,
            _translating_errors(f"can't copy {file.name}"),
        ):
            writer = self._open_target_once().create(path)
            try:
                for position in range(0, file.bytes, READ_BYTES):
                    check()
                    writer.write(opened.read(position, READ_BYTES).tobytes())
                writer.commit()
            except BaseException:
                # A partial object is overwritten or removed later.
                with contextlib.suppress(OSError, ValueError):
                    writer.abort()
                raise
        if not self._object_matches_file(path, file, check):
            raise RemoteStorageError(f"{file.object_name} doesn't match the local file after the upload")

    def _object_matches_file(self, path: str, file: ArchiveFile, check: Callable[[], None]) -> bool:
        size = crc = 0
        with _translating_errors(f"can't read {file.object_name}"):
            for data in self._open_target_once().read(path):
                check()
                size += len(data)
                crc = google_crc32c.extend(crc, data)
        return (size, crc) == (file.bytes, file.crc32c)

    def fetch(self, disk: Disk, folder: str, file: ArchiveFile, check: Callable[[], None]) -> int:
        """Durably download a file under its name as a cached copy. Return the number of bytes downloaded.

        Raises:
            DiskError: a disk operation failed.
        """
        with contextlib.suppress(FileMissingError):
            found = disk.open(file.local_name)
            size = found.size()
            found.close()
            if size == file.bytes:
                return 0  # already fetched before the last restart
        if disk.free_bytes() < file.bytes + FREE_BYTES_MIN:
            raise RemoteStorageError(f"not enough disk space to fetch the {file.bytes} bytes of {file.name}")
        part = file.local_name + PART
        written = disk.create(part)
        position = crc = 0
        try:
            with _translating_errors(f"can't fetch {file.object_name}"):
                for data in self._open_target_once().read(f"{folder}/{file.object_name}"):
                    check()
                    written.write(position, [data])
                    position += len(data)
                    crc = google_crc32c.extend(crc, data)
            if (position, crc) != (file.bytes, file.crc32c):
                raise RemoteStorageError(f"{file.object_name} doesn't match the file that was uploaded")
            written.sync()
        except BaseException:
            written.close()
            with contextlib.suppress(DiskError):
                disk.remove(part)
            raise
        written.close()
        disk.rename(part, file.local_name)
        return position
