"""The `Target` port for backups and archives, with implementations for folders, memory and HDFS.

`buckets` implements it for buckets. A target holds named, immutable objects. Every visible object is
complete: in a folder, an object is written under a temporary name, synced and renamed, and a bucket shows an
object only once the service has all of it. Each writer uses its own temporary name, so several writers may
write the same object concurrently. If a writer dies, its temporary file stays in the folder until another
writer removes it, at least an hour later.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Protocol, runtime_checkable

from tallymark_framing.system_calls import sync_file, sync_folder
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.system.randomness import secret_bytes

READ_BYTES: Final = 4 * 1024 * 1024
MARKER: Final = "conditional-write.txt"
MARKER_TEXT: Final = (
    b"Tallymark writes this object only where there is none, to see whether the store heeds that.\n"
)
_DEAD_S: Final = 3600  # without a write: the file's writer is dead
_PRIVATE_FOLDER: Final = "coordinator"  # of a backup: its objects have secrets, and are for this user alone


class ColdStorageError(FileNotFoundError):
    """An object is in a storage class from which it can't be read at once, so it counts as missing."""

    def __init__(self, name: str) -> None:
        super().__init__(errno.ENOENT, "the object is in cold storage", name)


class NoConditionsError(OSError):
    """A service refuses a write because it has a condition."""


class Writer(Protocol):
    """Writes one object."""

    def write(self, data: bytes) -> None:
        """Add bytes to the object."""
        ...

    def commit(self) -> None:
        """Complete the object: it is durable and has its name after this."""
        ...

    def abort(self) -> None:
        """Give the object up and remove its bytes."""
        ...


class Target(Protocol):
    """Objects by name; a name has folders, separated by slashes.

    All calls may wait for a disk or a network. An object in cold storage is missing for `read` and
    `readable_names`. For the other calls it exists, and `create` replaces it.
    """

    def size(self, name: str) -> int | None:
        """Return the size of an object; None where there is none."""
        ...

    def create(self, name: str) -> Writer:
        """Begin an object, which replaces any object of this name once it is committed."""
        ...

    def add(self, name: str, data: bytes) -> bool:
        """Write an object at once, unless the name is taken; return whether it was written.

        Of several callers at a time at most one gets the name.
        """
        ...

    def read(self, name: str) -> Iterator[bytes]:
        """Return an object's bytes, piece by piece. Raises FileNotFoundError, or another OSError."""
        ...

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of a folder's objects, without the folder; none if it doesn't exist."""
        ...

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        """Like `names`, without the objects in cold storage.

        `among` limits the answer to these names, which saves requests.
        """
        ...

    def delete(self, name: str) -> None:
        """Remove an object, if it is there. Raises OSError."""
        ...


@runtime_checkable
class ConditionalTarget(Target, Protocol):
    """A target that can be a log with one writer."""

    def add_exclusively(self, name: str, data: bytes) -> bool:
        """Like `add`, in one atomic step: a name is either free, or has its whole object.

        Raises NoConditionsError, or another OSError.
        """
        ...

    def folders(self, folder: str) -> list[str]:
        """Return the sorted names of a folder's folders. Some may be empty."""
        ...

    def delete_all(self, folder: str, names: Sequence[str]) -> None:
        """Remove objects of a folder with few requests. Raises OSError."""
        ...


def write_object(target: Target, name: str, data: bytes) -> None:
    """Write an object at once. Raises OSError."""
    writer = target.create(name)
    try:
        writer.write(data)
    except BaseException:
        writer.abort()
        raise
    writer.commit()


def _among(names: list[str], among: Collection[str] | None) -> list[str]:
    return names if among is None else sorted(set(names).intersection(among))


def without_secrets(url: str) -> str:
    """Return a location for messages: a URL without its password, and without options such as a signature."""
    start, found, rest = url.partition("://")
    if not found:
        return url
    location, question, _ = rest.partition("?")
    user, at, host = location.rpartition("@")
    return f"{start}://{user.partition(':')[0]}{at}{host}{question and '?…'}"


class FolderTarget:
    """A folder of this machine."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._tidied: set[Path] = set()  # folders in which this target has removed dead writers' files

    def size(self, name: str) -> int | None:
        """Return the size of an object; None where there is none."""
        path = self.root / name
        return path.stat().st_size if path.is_file() else None

    def create(self, name: str) -> Writer:
        """Begin an object."""
        path = self.root / name
        writer = _FolderWriter(path)
        if path.parent not in self._tidied:
            self._tidied.add(path.parent)
            _remove_leftovers(path.parent, writer.begun_s)
        return writer

    def add(self, name: str, data: bytes) -> bool:
        """Write an object, unless the name is taken.

        A writer that dies here may leave the name taken, without an object.
        """
        path = self.root / name
        _make_folders(path.parent)
        # A hard link to the finished file would do without, but not every file system has them.
        claim = path.with_name(f".{path.name}.claim")
        try:
            claim.touch(exist_ok=False)
        except FileExistsError:
            return False
        try:
            if path.exists():
                return False
            write_object(self, name, data)
            return True
        finally:
            claim.unlink()

    def add_exclusively(self, name: str, data: bytes) -> bool:
        """Write an object, unless the name is taken. The file system must have hard links."""
        path = self.root / name
        writer = _FolderWriter(path)
        try:
            writer.write(data)
            return writer.link()
        finally:
            writer.abort()

    def folders(self, folder: str) -> list[str]:
        """Return the names of the folders in a folder."""
        path = self.root / folder
        return sorted(entry.name for entry in path.iterdir() if entry.is_dir()) if path.is_dir() else []

    def read(self, name: str) -> Iterator[bytes]:
        """Return an object's bytes, piece by piece."""
        with (self.root / name).open("rb") as file:
            while data := file.read(READ_BYTES):
                yield data

    def names(self, folder: str) -> list[str]:
        """Return the names in a folder."""
        path = self.root / folder
        if not path.is_dir():
            return []
        return sorted(entry.name for entry in path.iterdir() if entry.is_file())

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        """Return the names in a folder, which has no cold storage."""
        return _among(self.names(folder), among)

    def delete(self, name: str) -> None:
        """Remove an object."""
        (self.root / name).unlink(missing_ok=True)

    def delete_all(self, folder: str, names: Sequence[str]) -> None:
        """Remove objects, and their folder if it is empty then."""
        for name in names:
            self.delete(f"{folder}/{name}")
        with contextlib.suppress(OSError):
            (self.root / folder).rmdir()


class _FolderWriter:
    def __init__(self, path: Path) -> None:
        self._path = path
        _make_folders(path.parent)
        self._temporary = path.with_name(f".{path.name}.{secret_bytes(8).hex()}.new")
        self._file = self._temporary.open("xb")
        if path.parent.name == _PRIVATE_FOLDER:
            os.fchmod(self._file.fileno(), 0o600)
        self.begun_s = os.fstat(self._file.fileno()).st_mtime  # by the clock of the machine that has the disk

    def write(self, data: bytes) -> None:
        self._file.write(data)

    def commit(self) -> None:
        try:
            self._file.flush()
            sync_file(self._file.fileno())
            self._file.close()
            self._temporary.replace(self._path)
        except BaseException:
            self.abort()
            raise
        sync_folder(self._path.parent)

    def link(self) -> bool:
        """Give the object its name, unless that is taken."""
        self._file.flush()
        sync_file(self._file.fileno())
        try:
            os.link(self._temporary, self._path)
        except FileExistsError:
            return False
        finally:
            sync_folder(self._path.parent)
        return True

    def abort(self) -> None:
        self._temporary.unlink(missing_ok=True)  # first: on a full disk closing fails
        self._file.close()


def _remove_leftovers(folder: Path, now_s: float) -> None:
    for path in folder.glob(".*.new"):
        with contextlib.suppress(OSError):  # another writer removes the file, or only its owner may
            if now_s - path.stat().st_mtime > _DEAD_S:
                path.unlink()


def _make_folders(path: Path) -> None:
    for folder in reversed([path, *path.parents]):
        if not folder.exists():
            folder.mkdir(exist_ok=True)
            sync_folder(folder.parent)


class MemoryTarget:
    """Objects in memory.

    Args:
        capacity_bytes: of all objects; the service refuses further bytes, also in the midst of an object.
        shows_early: an object is visible, and empty, from the start of its upload, as with some clients of
            Azure. A writer that dies leaves an empty object. `add` shows no object early.

    Attributes:
        objects: by name; tests may change them.
        cold: the names of the objects in cold storage; tests may add names.
    """

    def __init__(self, *, capacity_bytes: int | None = None, shows_early: bool = False) -> None:
        self.objects: dict[str, bytes] = {}
        self.cold: set[str] = set()
        self._capacity_bytes = capacity_bytes
        self._shows_early = shows_early
        self._adding = threading.Lock()

    def size(self, name: str) -> int | None:
        """Return the size of an object; None where there is none."""
        return len(self.objects[name]) if name in self.objects else None

    def create(self, name: str) -> Writer:
        """Begin an object."""
        return _MemoryWriter(self, name, shows_early=self._shows_early)

    def add(self, name: str, data: bytes) -> bool:
        """Write an object, unless the name is taken."""
        with self._adding:
            if name in self.objects:
                return False
            self.check_capacity(len(data))
            self.objects[name] = data
            return True

    def add_exclusively(self, name: str, data: bytes) -> bool:
        """Write an object, unless the name is taken."""
        return self.add(name, data)

    def folders(self, folder: str) -> list[str]:
        """Return the names of the folders in a folder."""
        return sorted({name.partition("/")[0] for name in self._inside(folder) if "/" in name})

    def _inside(self, folder: str) -> list[str]:
        return [
            name.removeprefix(f"{folder}/") for name in list(self.objects) if name.startswith(f"{folder}/")
        ]

    def check_capacity(self, more_bytes: int) -> None:
        """Refuse bytes that there is no space for. Raises OSError."""
        if self._capacity_bytes is None:
            return
        if sum(map(len, self.objects.values())) + more_bytes > self._capacity_bytes:
            raise OSError(errno.EDQUOT, "the object store is full")

    def read(self, name: str) -> Iterator[bytes]:
        """Return an object's bytes, piece by piece."""
        if name not in self.objects:
            raise FileNotFoundError(errno.ENOENT, "there is no such object", name)
        if name in self.cold:
            raise ColdStorageError(name)
        data = self.objects[name]
        for position in range(0, len(data), READ_BYTES):
            yield data[position : position + READ_BYTES]

    def names(self, folder: str) -> list[str]:
        """Return the names in a folder."""
        return sorted(name for name in self._inside(folder) if "/" not in name)

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        """Return the names in a folder, without those in cold storage."""
        return [name for name in _among(self.names(folder), among) if f"{folder}/{name}" not in self.cold]

    def delete(self, name: str) -> None:
        """Remove an object."""
        self.objects.pop(name, None)
        self.cold.discard(name)

    def delete_all(self, folder: str, names: Sequence[str]) -> None:
        """Remove objects."""
        for name in names:
            self.objects.pop(f"{folder}/{name}", None)
            self.cold.discard(f"{folder}/{name}")


class _MemoryWriter:
    def __init__(self, target: MemoryTarget, name: str, *, shows_early: bool) -> None:
        self._target = target
        self._objects = target.objects
        self._name = name
        self._data = bytearray()
        self._shows_early = shows_early
        if shows_early:
            self._objects[name] = b""

    def write(self, data: bytes) -> None:
        self._target.check_capacity(len(self._data) + len(data))
        self._data += data

    def commit(self) -> None:
        self._objects[self._name] = bytes(self._data)
        self._target.cold.discard(self._name)

    def abort(self) -> None:
        self._data.clear()
        if self._shows_early:
            self._objects.pop(self._name, None)


class ArrowTarget:
    """A file system that only `pyarrow.fs` reaches: `hdfs://` and `viewfs://`.

    It can rename, as a folder can.

    Args:
        url: of the location.
        inside: a folder there.
    """

    def __init__(self, url: str, inside: str = "") -> None:
        import pyarrow as pa
        from pyarrow import fs

        try:
            self._fs, base = fs.FileSystem.from_uri(url)
        except (pa.ArrowInvalid, OSError) as error:
            shown = without_secrets(url)
            raise InvalidRequestError(
                f"{shown!r} is not a valid storage location: {str(error).replace(url, shown)}"
            ) from None
        self._base = "/".join(part for part in (base.rstrip("/"), inside) if part)  # a URL may end in options
        self._selector = fs.FileSelector
        self._types = fs.FileType

    def _path(self, name: str) -> str:
        return f"{self._base}/{name}"

    def size(self, name: str) -> int | None:
        """Return the size of an object; None where there is none."""
        info = self._fs.get_file_info(self._path(name))
        return int(info.size) if info.type == self._types.File else None

    def create(self, name: str) -> Writer:
        """Begin an object."""
        path = self._path(name)
        self._fs.create_dir(path.rpartition("/")[0], recursive=True)
        return _ArrowWriter(self._fs, path)

    def add(self, name: str, data: bytes) -> bool:
        """Write an object, unless the name is taken.

        HDFS renames no file to a name that is taken: of two callers in the same moment the later one gets an
        OSError.
        """
        if self.size(name) is not None:
            return False
        write_object(self, name, data)
        return True

    def read(self, name: str) -> Iterator[bytes]:
        """Return an object's bytes, piece by piece."""
        with self._fs.open_input_stream(self._path(name)) as stream:
            while data := stream.read(READ_BYTES):
                yield bytes(data)

    def names(self, folder: str) -> list[str]:
        """Return the names in a folder."""
        found = self._fs.get_file_info(self._selector(self._path(folder), allow_not_found=True))
        return sorted(info.base_name for info in found if info.type == self._types.File)

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        """Return the names in a folder, which has no cold storage."""
        return _among(self.names(folder), among)

    def delete(self, name: str) -> None:
        """Remove an object."""
        if self.size(name) is not None:
            self._fs.delete_file(self._path(name))


class _ArrowWriter:
    def __init__(self, filesystem: Any, path: str) -> None:
        self._fs = filesystem
        self._path = path
        self._writes_to = f"{path}.{secret_bytes(8).hex()}.new"
        self._stream = filesystem.open_output_stream(self._writes_to)

    def write(self, data: bytes) -> None:
        self._stream.write(data)

    def commit(self) -> None:
        self._stream.close()
        self._fs.move(self._writes_to, self._path)

    def abort(self) -> None:
        self._stream.close()
        self._fs.delete_file(self._writes_to)
