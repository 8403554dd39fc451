"""The format of a backup: its objects, and their names in the target.

::

    objects/<kind>/<CRC-32C>-<bytes>-<name>    files: named by their content, shared between backups
    backups/<number>.json                      a backup's manifest: lists its objects with their checksums
    unlisted.json                              the objects that no manifest lists, and since when (`pruning`)
    deletions/<time>-<token>.json              the objects that a command is deleting (`deletions`)

The name of an alert file's object also has `.head-` and the checksum of the file's header; see `head_crc`.

The manifest is written last, and a backup exists once its manifest does. The manifest is one line of JSON
that ends with the CRC-32C of the preceding text. The newest backup has the highest number, and the numbers
may have gaps. This module ignores other objects in `backups`, which some targets need in order to assign
unique backup numbers.
"""

from __future__ import annotations

import contextlib
import errno
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Annotated, Final

import google_crc32c
import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.release import DATA_FORMAT, FIRST_MARKED_FORMAT
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.data_format import LaterFormatError, check_format
from tallymark_runtime.object_stores.targets import ColdStorageError, Target
from tallymark_store.checkpoints.checkpoint import STATE
from tallymark_store.fold.files.alert_files import AlertFile, head_crc

FORMAT_VERSION: Final = 1
# The format version of a backup with encrypted secrets. Earlier releases must refuse such a backup, because
# they would report its records as damaged.
SEALED_VERSION: Final = 2
# From format 14 on, a backup's format version is the format of its data, with or without encrypted secrets.
_VERSIONS: Final = (FORMAT_VERSION, SEALED_VERSION, *range(FIRST_MARKED_FORMAT, DATA_FORMAT + 1))
DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
BACKUPS: Final = "backups"
_CHECK: Final = ',"crc32c":"%08x"}\n'
_CHECK_BYTES: Final = len(_CHECK % 0)
_HEAD_MARK: Final = ".head-"
_NUMBERS_TRIED: Final = 100
# An object's name within its folder. Some targets give unfinished objects the suffix `.new`.
_OBJECT: Final = re.compile(r"[0-9a-f]{8}-[0-9]+-.+(?<!\.new)")

# A manifest's names become paths, so none may lead out of its folder.
_PLAIN: Final = r"[^./\0][^/\0]*"
_FileName = Annotated[str, msgspec.Meta(pattern=rf"\A{_PLAIN}\Z")]
_ObjectName = Annotated[str, msgspec.Meta(pattern=rf"\A{_PLAIN}(/{_PLAIN})*\Z")]


class DamagedObjectError(RemoteProtocolError):
    """An object is missing, is in cold storage, has a bad sector, or differs from what was written."""

    @classmethod
    def of(cls, name: str, problem: str) -> DamagedObjectError:
        """Return the error for an object, with a problem such as "is missing"."""
        return cls(f"the backup's object {name} {problem}", details={"object": name})


class BackupObject(msgspec.Struct, frozen=True):
    """One object of a backup."""

    object: _ObjectName  # its name in the target
    name: _FileName  # the name of the file to restore
    bytes: int
    crc32c: int


class LackingFile(msgspec.Struct, frozen=True):
    """A file that the checkpoint's or the archive's manifest lists, and of which there is no intact copy."""

    name: _FileName
    kind: str  # "checkpoint" or "archive"
    reason: str


class LogPart(msgspec.Struct, frozen=True):
    """An object with a range of a partition's log, in the format of `replicas.packed_records`."""

    object: _ObjectName
    start: int  # a log offset
    end: int  # exclusive
    bytes: int
    crc32c: int
    start_epoch: int  # the epoch of the record that ends at `start`
    start_append_ns: int
    end_epoch: int  # the epoch of the last record
    end_append_ns: int


class PartitionBackup(msgspec.Struct, frozen=True):
    """One partition's state at one offset."""

    partition: int
    end: int  # the backup has exactly the records below this offset
    checkpoint: bytes  # the encoded manifest of the checkpoint; empty if there is none
    archive: bytes  # the encoded manifest of the archive; empty if there is none
    checkpoint_files: tuple[BackupObject, ...]
    archive_files: tuple[BackupObject, ...]
    log: tuple[LogPart, ...]  # contiguous; empty if the log has no record after the checkpoint
    digest: str = ""  # the digest of the state at `end`; "" if none was requested
    archive_problem: str = ""  # why the backup lacks the partition's archive, if it does
    lacking: tuple[LackingFile, ...] = ()  # not in `checkpoint_files` or `archive_files`

    @property
    def raw_start(self) -> int:
        """The offset of the backup's first raw event, if the backup lacks the archive."""
        return self.log[0].start if self.log else self.end


class DamagedFile(msgspec.Struct, frozen=True):
    """A damaged file of any partition, for the commands' output."""

    partition: int
    name: str
    kind: str  # "checkpoint" or "archive"
    reason: str


class _Versioned(msgspec.Struct, frozen=True):
    """The field that the manifests of all releases have."""

    format_version: int


class Backup(msgspec.Struct, frozen=True):
    """A backup's manifest."""

    format_version: int
    number: int
    taken_ns: int
    cluster: Cluster
    revision: int  # the coordinator's revision
    items: BackupObject  # the coordinator's keys, MessagePack
    partitions: tuple[PartitionBackup, ...]
    turn: int = 0  # says which of the reused objects this backup has read (`reuse`)
    is_base: bool = False  # whether increments may build on it, so that only their server may delete it
    secret_proof: str = ""  # `encryption.proof` of the cluster secret, in hex; "": unknown, or no secret
    filed_erasures: BackupObject | None = None  # for restores of earlier states (`erasures`)

    @property
    def objects(self) -> dict[str, int]:
        """The length of each object, by name."""
        found = {one.object: one.bytes for one in (self.items, self.filed_erasures) if one is not None}
        for partition in self.partitions:
            for item in (*partition.checkpoint_files, *partition.archive_files):
                found[item.object] = item.bytes
            for part in partition.log:
                found[part.object] = part.bytes
        return found

    @property
    def bytes(self) -> int:
        """The length of all objects together."""
        return sum(self.objects.values())

    @property
    def incomplete(self) -> list[PartitionBackup]:
        """The partitions whose archives the backup lacks."""
        return [partition for partition in self.partitions if partition.archive_problem]

    @property
    def lacking(self) -> list[DamagedFile]:
        """The single files that the backup lacks."""
        return [
            DamagedFile(partition.partition, file.name, file.kind, file.reason)
            for partition in self.partitions
            for file in partition.lacking
        ]

    @property
    def is_whole(self) -> bool:
        """Whether the backup lacks neither a file nor an archive."""
        return not self.incomplete and not self.lacking


def format_version(data_format: int, *, is_sealed: bool) -> int:
    """Return the format version of a backup, which releases that can't read its data refuse."""
    if data_format >= FIRST_MARKED_FORMAT:
        return data_format
    return SEALED_VERSION if is_sealed else FORMAT_VERSION


def object_name(kind: str, name: str, crc32c: int, size: int) -> str:
    """Return the name of an object."""
    return f"objects/{kind}/{crc32c:08x}-{size}-{name}"


def with_head(name: str, checksum: str) -> str:
    """Return a file's name for `object_name`, with its `BackupFile.head_crc` if it has one."""
    return f"{name}{_HEAD_MARK}{checksum}" if checksum else name


def folder_of(name: str) -> str:
    """Return the folder of an object."""
    return name.rpartition("/")[0]


def size_of(name: str) -> int:
    """Return the length that an object's name states."""
    return int(name.rpartition("/")[2].split("-")[1])


def crc32c_of(name: str) -> int:
    """Return the checksum that an object's name states."""
    return int(name.rpartition("/")[2].split("-")[0], 16)


def object_folders(partition_count: int) -> set[str]:
    """Return the folders in which a cluster's backups may have objects."""
    kinds = ("checkpoint", "archive", "log")
    return {"objects/coordinator"} | {
        f"objects/{kind}-{number:04d}" for kind in kinds for number in range(partition_count)
    }


def list_objects(target: Target, folders: Iterable[str], among: Collection[str] | None = None) -> set[str]:
    """Return the names of the objects in these folders, without foreign files and cold storage.

    `among` limits the answer to these objects, which saves requests. Raises OSError.
    """
    found: set[str] = set()
    for folder in sorted(folders):
        inside = f"{folder}/"
        names = among and {name.removeprefix(inside) for name in among if name.startswith(inside)}
        found |= _objects(folder, target.readable_names(folder, names))
    return found


def list_stored(target: Target, folder: str) -> set[str]:
    """Return the names of a folder's objects, including those in cold storage. Raises OSError."""
    return _objects(folder, target.names(folder))


def _objects(folder: str, names: list[str]) -> set[str]:
    return {f"{folder}/{name}" for name in names if _OBJECT.fullmatch(name)}


def is_dispensable(name: str) -> bool:
    """Return whether a partition can start without the checkpoint's or archive's file of this name."""
    return not name.startswith(STATE)


def encode_checked(record: msgspec.Struct) -> bytes:
    """Return a record as one line of JSON that ends with its checksum."""
    body: bytes = msgspec.json.encode(record)[:-1]
    check: str = _CHECK % google_crc32c.value(body)
    return body + check.encode()


def _checked_json(data: bytes) -> bytes | None:
    """Return the JSON of `encode_checked` without its checksum, or None if the checksum doesn't match."""
    body = data[:-_CHECK_BYTES]
    return body + b"}" if data[-_CHECK_BYTES:] == (_CHECK % google_crc32c.value(body)).encode() else None


def load_checked[T: msgspec.Struct](target: Target, name: str, kind: type[T]) -> T | None:
    """Return a record of `encode_checked`, or None if it is missing or damaged. Raises OSError."""
    try:
        text = _checked_json(b"".join(read_pieces(target, name)))
        return None if text is None else msgspec.json.decode(text, type=kind)
    except (DamagedObjectError, *DECODE_ERRORS):
        return None


def encode_manifest(backup: Backup) -> bytes:
    """Return a manifest's bytes."""
    return encode_checked(backup)


def decode_manifest(data: bytes) -> Backup:
    """Decode a manifest.

    Raises:
        RemoteProtocolError: the bytes are damaged, or have an unknown format version.
        LaterFormatError: the backup has the data of a later release.
    """
    if not data:
        raise RemoteProtocolError("the backup's manifest is empty: the backup was never completed")
    text = _checked_json(data)
    if text is None:
        raise RemoteProtocolError("the backup's manifest is damaged: its checksum doesn't match")
    try:
        check_format(msgspec.json.decode(text, type=_Versioned).format_version, "the backup")
        backup = msgspec.json.decode(text, type=Backup)
    except DECODE_ERRORS as error:
        raise RemoteProtocolError(f"the backup's manifest can't be read: {error}") from None
    if backup.format_version not in _VERSIONS:
        raise RemoteProtocolError(f"the backup has format version {backup.format_version}, which is unknown")
    return backup


def manifest_name(number: int) -> str:
    """Return the name of a backup's manifest."""
    return f"{BACKUPS}/{number:08d}.json"


def numbers(target: Target) -> list[int]:
    """Return the numbers of the backups in a target, the oldest first."""
    found = [name.removesuffix(".json") for name in target.names(BACKUPS) if name.endswith(".json")]
    return sorted(int(name) for name in found if name.isdecimal())


def write_manifest(target: Target, backup: Backup) -> tuple[int, int]:
    """Write a backup's manifest under the next free number; return the number and the manifest's length.

    Raises OSError.
    """
    first = max(numbers(target), default=0) + 1
    for number in range(first, first + _NUMBERS_TRIED):
        manifest = encode_manifest(msgspec.structs.replace(backup, number=number))
        name = manifest_name(number)
        try:
            is_written = target.add(name, manifest)
        except OSError:
            if not _exists(target, name, manifest):
                raise
            is_written = True  # the write succeeded, and only its response was lost
        # If the number is taken, a concurrent backup has it, or this very write did after a lost response.
        if is_written or _exists(target, name, manifest):
            return number, len(manifest)
    raise OSError(f"the backup numbers {first} to {number} are all taken: try again")


def _exists(target: Target, name: str, data: bytes) -> bool:
    with contextlib.suppress(OSError):
        return b"".join(target.read(name)) == data
    return False


def load_manifest(target: Target, number: int) -> Backup:
    """Return a backup's manifest.

    Raises:
        RemoteProtocolError: it is damaged, or in cold storage.
        OSError: it can't be read.
    """
    try:
        return decode_manifest(b"".join(target.read(manifest_name(number))))
    except ColdStorageError:
        raise DamagedObjectError.of(manifest_name(number), "is in cold storage") from None
    except RemoteProtocolError as error:
        raise RemoteProtocolError(f"backup {number}: {error.message}") from None


def load_newest(target: Target, known: list[int]) -> Backup:
    """Return the manifest of the newest of the `known` backups. Never falls back to an older backup.

    Raises:
        RemoteProtocolError: the manifest is damaged. The message names the newest intact backup.
        OSError: the manifest can't be read.
    """
    try:
        return load_manifest(target, known[-1])
    except RemoteProtocolError as error:
        for number in reversed(known[:-1]):
            try:
                load_manifest(target, number)
            except RemoteProtocolError, LaterFormatError:
                continue
            raise RemoteProtocolError(
                f"{error.message}. The newest backup with an intact manifest is {number}: select it with "
                f"--backup {number}"
            ) from None
        raise


def read_object(target: Target, name: str, size: int, crc32c: int) -> Iterator[bytes]:
    """Yield an object's bytes in pieces. The checksum is verified only after the last piece.

    Raises:
        DamagedObjectError: the object is damaged or missing.
        OSError: the target can't be read.
    """
    found, crc, head = 0, 0, b""
    for data in read_pieces(target, name):
        head += data[: AlertFile.HEAD_BYTES - len(head)]
        found += len(data)
        crc = google_crc32c.extend(crc, data)
        yield data
    if (found, crc) != (size, crc32c) or (_HEAD_MARK in name and _HEAD_MARK + head_crc(head) not in name):
        raise DamagedObjectError.of(name, "is damaged: its length or its checksum is wrong")


def read_pieces(target: Target, name: str) -> Iterator[bytes]:
    """Yield an object's bytes. Raises DamagedObjectError (it is missing, or has a bad sector), OSError."""
    try:
        yield from target.read(name)
    except ColdStorageError:
        raise DamagedObjectError.of(name, "is in cold storage") from None
    except FileNotFoundError:
        raise DamagedObjectError.of(name, "is missing") from None
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise DamagedObjectError.of(name, f"can't be read: {error.strerror}") from error


def load_items(target: Target, backup: Backup) -> list[KeyValue]:
    """Return a backup's coordinator keys, still encrypted. Raises RemoteProtocolError, OSError."""
    item = backup.items
    return decode_items(b"".join(read_object(target, item.object, item.bytes, item.crc32c)))


def decode_items(data: bytes) -> list[KeyValue]:
    """Decode the coordinator's keys of a backup. Raises RemoteProtocolError."""
    try:
        return msgspec.msgpack.decode(data, type=list[KeyValue])
    except DECODE_ERRORS as error:
        raise RemoteProtocolError(f"the coordinator's keys can't be read: {error}") from None
