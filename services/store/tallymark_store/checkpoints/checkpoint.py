"""A partition's newest checkpoint on disk: its folder, manifest and file names.

A partition's folder holds::

    MANIFEST              lists the files of the newest checkpoint (a container with one MessagePack part)
    state-<offset>        cells, sets, thresholds, alerts, schemas, producer windows, recent outcomes, times
    ids-<from>-<to>       remembered ids of the events in [from, to) (`partition.dedup.id_file`)
    cells-...             spilled cells, of one month each (`spiller`)
    alerts-...            spilled alert records, which are the oldest
    month-..., texts-...  month records, such as closed bills (`month_writer`)
    dimensions-...        the older dimension values (`dimension_writer`)
    in-...                files of an incoming snapshot (`incoming_checkpoint`)

The manifest has each file's size, checksum and header (`immutable_files`).

A checkpoint's files are written and synced, and then the folder is synced. The manifest is written under a
temporary name, synced and renamed, and the folder is synced again. Only then are files removed that the new
manifest doesn't list. A crash at any step therefore leaves the old or the new manifest, with all of its
files. In a running store, only `manifests.Manifests` publishes and removes files.

The log may begin where a checkpoint ends, so the manifest also records what else is needed from the earlier
log: the membership, and the epoch and time of the last record.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from tallymark_protocol.periods.bill_periods import month_name
from tallymark_runtime.disk import Disk, File, FileMissingError
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.checkpoints import container
from tallymark_store.immutable_files import FileEntry

FORMAT_VERSION = 3
# The version of a manifest that lists cell files or alert files, so that releases without them refuse it.
CELLS_FORMAT_VERSION = 4
MONTHS_FORMAT_VERSION = 5  # the version of a manifest that lists month files
DIMENSIONS_FORMAT_VERSION = 6  # the version of a manifest that lists a dimension file
MONTH_FILES_MAX = 8_192  # the most month files in one partition's snapshot
CELL_FILES_MAX = 8_192  # per partition; more than twice the number of month keys
ALERT_FILES_MAX = 2_048  # per partition
# The most cell files, and the most alert files, that a partition may have while its rules version allows
# replicas of earlier releases. Those releases refuse a snapshot with more files.
EARLIER_FILES_MAX = 128
# A checkpoint that has more id files than this merges them. If the disk has no space for the merge, the
# checkpoint may list up to twice as many.
ID_FILES_MAX = 32
MEMBERSHIPS_MAX = 16  # a manifest keeps the latest memberships only
# Prefixes of file names.
STATE = "state-"
IDS = "ids-"
CELLS = "cells-"
ALERTS = "alerts-"
SPILLED = (CELLS, ALERTS)
MONTH = "month-"
TEXTS = "texts-"
DIMENSIONS = "dimensions-"
INCOMING = "in-"
_REPLACEMENT_SUFFIX = "-again"  # the suffix of a state file that replaces a damaged file of the same offset
_MANIFEST = "MANIFEST"


IdRange = tuple[str, int, int]  # a file of event ids: its name, start offset and end offset


class Manifest(msgspec.Struct, frozen=True):
    """The list of a checkpoint's files."""

    format_version: int
    partition: int
    offset: int  # the checkpoint contains the state of all records below this offset
    last_append_ns: int  # the append time of the last record below `offset`
    state_file: str = ""
    id_files: list[IdRange] = []
    epoch: int = 0  # the epoch of the last record below `offset`
    # The memberships below `offset`, ascending. Each has its record's offset (-1 for the initial membership)
    # and its members as (node id, replica id).
    memberships: list[tuple[int, list[tuple[str, str]]]] = []
    cell_files: list[str] = []  # spilled cells, in the order of `SpilledFiles`
    alert_files: list[str] = []  # spilled alert records, oldest file first
    month_files: list[str] = []  # by month; the oldest file of a month first
    # By name. A checkpoint before format 14 has no entries; each file gains its entry once it is verified.
    entries: dict[str, FileEntry] = {}
    # Month files may have texts of the accounts that were erased from this offset on, because a file was
    # damaged when they were to be removed. -1: no file has such texts.
    purged_end: int = -1
    archived_by: str = ""  # as in `Partition`
    dimension_file: str = ""
    lost_files: list[str] = []  # the listed files of months and cells whose loss was accepted


class CheckpointError(Exception):
    """A checkpoint's file is missing or damaged; the message says which and how."""


class OtherVersionError(CheckpointError):
    """The checkpoint has a format version that this release can't read."""


def files_of(manifest: Manifest) -> list[str]:
    """Return the names of a checkpoint's files, in the order in which they are sent."""
    return [
        manifest.state_file,
        *(name for name, _, _ in manifest.id_files),
        *manifest.cell_files,
        *manifest.alert_files,
        *manifest.month_files,
        *([manifest.dimension_file] if manifest.dimension_file else []),
    ]


def files_without_entries(manifest: Manifest) -> list[str]:
    """Return the names of the listed files whose checksums the manifest doesn't know."""
    return [name for name in files_of(manifest) if name not in manifest.entries]


def with_entries(manifest: Manifest, entries: Mapping[str, FileEntry | None]) -> Manifest:
    """Return a copy of the manifest with these entries added, and without the entries of unlisted files."""
    found = {name: entries.get(name) or manifest.entries.get(name) for name in files_of(manifest)}
    return msgspec.structs.replace(manifest, entries={name: one for name, one in found.items() if one})


def with_month_files(manifest: Manifest, names: list[str]) -> Manifest:
    """Return a copy of the manifest that lists these month files."""
    version = max(MONTHS_FORMAT_VERSION if names else 0, manifest.format_version)
    return msgspec.structs.replace(manifest, format_version=version, month_files=names)


def with_dimension_file(manifest: Manifest, name: str) -> Manifest:
    """Return a copy of the manifest that lists this dimension file; "" stands for none."""
    version = DIMENSIONS_FORMAT_VERSION if name else manifest.format_version
    return msgspec.structs.replace(manifest, format_version=version, dimension_file=name)


def state_name(offset: int) -> str:
    """Return the name of a checkpoint's state file."""
    return f"{STATE}{offset:020d}"


def state_names(offset: int) -> tuple[str, str]:
    """Return the two possible names of a state file. The second is for replacing a damaged file."""
    name = state_name(offset)
    return name, name + _REPLACEMENT_SUFFIX


def ids_name(start: int, end: int) -> str:
    """Return the name of a file of event ids."""
    return f"{IDS}{start:020d}-{end:020d}"


def cells_name(token: int, number: int) -> str:
    """Return a cell file's name. `token` identifies the process, and `number` is a sequence number."""
    return f"{CELLS}{token & (2**64 - 1):016x}-{number:08d}"


def alerts_name(token: int, number: int) -> str:
    """Return an alert file's name. `token` identifies the process, and `number` is a sequence number."""
    return f"{ALERTS}{token & (2**64 - 1):016x}-{number:08d}"


def month_file_name(month: int, offset: int, number: int, *, has_texts: bool) -> str:
    """Return the name of a month file written by the checkpoint at `offset`. `number` makes it unique."""
    return f"{TEXTS if has_texts else MONTH}{month_name(month)}-{offset:020d}-{number}"


def dimensions_name(offset: int, number: int) -> str:
    """Return the name of a dimension file written by the checkpoint at `offset`. `number` makes it unique."""
    return f"{DIMENSIONS}{offset:020d}-{number}"


# ------------------------------------------------------------ containers


def write_container(disk: Disk, name: str, parts: dict[str, container.Section]) -> FileEntry:
    """Write and sync a file of named parts. Return its entry."""
    buffers = container.encode(parts)
    with contextlib.closing(disk.create(name)) as file:
        paced, position, crc = PacedFile(file), 0, 0
        for buffer in buffers:
            paced.write(position, buffer)
            position, crc = position + len(buffer), container.crc32c(buffer, crc)
        paced.sync()
    return FileEntry(position, crc, bytes(buffers[0][: container.HEAD_BYTES]))


def replace_container(disk: Disk, name: str, parts: dict[str, container.Section]) -> None:
    """Create or replace a file of named parts, atomically and durably."""
    write_container(disk, f"{name}.new", parts)
    disk.rename(f"{name}.new", name)
    disk.sync_dir()


def read_container(disk: Disk, name: str) -> dict[str, container.Section]:
    """Read a file of named parts.

    Raises:
        CheckpointError: the file is missing or damaged.
    """
    with _open_checked(disk, name) as file:
        return container.read_parts(file.read, file.size())[0]


@contextlib.contextmanager
def open_container(disk: Disk, name: str, later: Collection[str]) -> Iterator[dict[str, Any]]:
    """Open a file of named parts.

    The parts named in `later` are `StoredArray`s, which must be read inside the `with` block.

    Raises:
        CheckpointError: the file is missing or damaged, including damage found inside the block.
    """
    with _open_checked(disk, name) as file:
        parts, left = container.read_parts(file.read, file.size(), later)
        yield {**parts, **left}


@contextlib.contextmanager
def _open_checked(disk: Disk, name: str) -> Iterator[File]:
    try:
        file = disk.open(name)
    except FileMissingError:
        raise CheckpointError(f"checkpoint file {name} is missing") from None
    try:
        yield file
    except container.ContainerError as error:
        raise CheckpointError(f"checkpoint file {name}: {error}") from None
    finally:
        file.close()


# ------------------------------------------------------------ the manifest


def load_manifest(disk: Disk) -> Manifest | None:
    """Return the newest checkpoint's manifest; None if there is no checkpoint.

    Raises:
        CheckpointError: the manifest is damaged, or of a format that this version doesn't know.
    """
    if _MANIFEST not in disk.list():
        return None
    raw = read_container(disk, _MANIFEST).get("manifest")
    try:
        manifest = msgspec.msgpack.decode(raw if isinstance(raw, bytes) else b"", type=Manifest)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the manifest cannot be read: {error}") from None
    if manifest.format_version not in range(FORMAT_VERSION, DIMENSIONS_FORMAT_VERSION + 1):
        raise OtherVersionError(
            f"the checkpoint has format version {manifest.format_version}; this software reads versions "
            f"{FORMAT_VERSION} to {DIMENSIONS_FORMAT_VERSION}"
        )
    return manifest


def intact_manifest(disk: Disk, partition: int) -> Manifest | None:
    """Return a partition's manifest; None if it is missing, damaged or another's. Raises DiskError."""
    try:
        manifest = load_manifest(disk)
    except CheckpointError:
        return None
    return manifest if manifest is not None and manifest.partition == partition else None


def publish(disk: Disk, manifest: Manifest) -> None:
    """Durably make a manifest the current one. Its files must be durable. The old files aren't removed."""
    replace_container(disk, _MANIFEST, {"manifest": msgspec.msgpack.encode(manifest)})


def withdraw(disk: Disk) -> None:
    """Durably remove the manifest, so that the next start rebuilds the partition from the log.

    The checkpoint's files aren't removed.
    """
    with contextlib.suppress(FileMissingError):
        disk.remove(_MANIFEST)
    disk.sync_dir()


def unlisted_files(names: Iterable[str], manifest: Manifest | None, kept: Collection[str] = ()) -> list[str]:
    """Return the file names that are neither in the manifest, nor in `kept`, nor an incoming snapshot's."""
    listed = {_MANIFEST, *kept, *([] if manifest is None else files_of(manifest))}
    return [name for name in names if name not in listed and not name.startswith(INCOMING)]


def remove(disk: Disk, names: Iterable[str]) -> None:
    """Remove files, durably; a file that is missing is no error."""
    for name in names:
        with contextlib.suppress(FileMissingError):
            disk.remove(name)
    disk.sync_dir()


def discard(disk: Disk, *, keeps_incoming: bool = False, keeps_spilled: bool = False) -> None:
    """Remove the checkpoint and all other files, the manifest first.

    A replica that was reset in the meantime may have files in this folder too: `keeps_incoming` preserves its
    incoming snapshot, and `keeps_spilled` its cell files and alert files.
    """
    kept = ((INCOMING,) if keeps_incoming else ()) + (SPILLED if keeps_spilled else ())
    remove(disk, [_MANIFEST, *(name for name in disk.list() if not name.startswith(kept))])
