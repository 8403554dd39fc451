"""A partition's newest checkpoint on disk: everything that a restart needs besides the log from one offset onwards.

A partition's folder holds::

    MANIFEST              lists the files of the newest checkpoint (a container with one MessagePack part)
    state-<offset>        cells, sets, thresholds, alerts, schemas, producer windows, recent outcomes, times
    ids-<from>-<to>       remembered ids of the events in [from, to) (`partition.dedup.id_file`)
    cells-...             spilled cells, of one month each (`spiller`)
    alerts-...            spilled alert records, which are the oldest
    month-..., texts-...  month records, such as closed bills (`month_writer`)
    in-...                files of an incoming snapshot (`incoming_checkpoint`)

A checkpoint's files are written and synced, and then the folder is synced. The manifest is written under a
temporary name, synced and renamed, and the folder is synced again. Only then are files removed that the new
manifest doesn't list. A crash at any step therefore leaves the old or the new manifest, with all of its
files. In a running store, only `manifests.Manifests` publishes and removes files.

The log may begin where a checkpoint ends, so the manifest also records what else is needed from the earlier
log: the membership, and the epoch and time of the last record.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import msgspec

from tallymark_protocol.periods.bill_periods import month_name
from tallymark_runtime.disk import Disk, File, FileMissingError
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.checkpoints import container

FORMAT_VERSION = 3
# Of a manifest with files of cells or alerts: software that ignores them must refuse it.
CELLS_FORMAT_VERSION = 4
MONTHS_FORMAT_VERSION = 5  # likewise, of a manifest with month files
MONTH_FILES_MAX = 8_192  # of a partition, in a snapshot
CELL_FILES_MAX = 8_192  # of a partition; more than twice the number of month keys
ALERT_FILES_MAX = 2_048  # of a partition
# Of each of both kinds, while a log's rules allow replicas of earlier releases, which refuse larger
# snapshots.
EARLIER_FILES_MAX = 128
# A checkpoint joins more files into one; where it has no room for that, it lists up to twice as many.
ID_FILES_MAX = 32
MEMBERSHIPS_MAX = 16  # in a manifest: the last ones
# How names of files begin.
STATE = "state-"
IDS = "ids-"
CELLS = "cells-"
ALERTS = "alerts-"
SPILLED = (CELLS, ALERTS)
MONTH = "month-"
TEXTS = "texts-"
INCOMING = "in-"
_AGAIN = "-again"  # ends the name of a state file that replaces a rotten one of the same offset
_MANIFEST = "MANIFEST"


class Manifest(msgspec.Struct, frozen=True):
    """The list of a checkpoint's files."""

    format_version: int
    partition: int
    offset: int  # the checkpoint holds the state of everything below; exclusive
    last_append_ns: int  # of the last record below `offset`
    state_file: str = ""
    id_files: list[tuple[str, int, int]] = []  # name, from, to
    epoch: int = 0  # of the last record below `offset`
    # Memberships below `offset`, ascending: where the record lies (-1: the founding one), (node id, copy id).
    memberships: list[tuple[int, list[tuple[str, str]]]] = []
    cell_files: list[str] = []  # cells that the state file lacks; in the order of `SpilledFiles`
    alert_files: list[str] = []  # alert records that the state file lacks; the oldest file first
    month_files: list[str] = []  # by month; the oldest file of a month first


class CheckpointError(Exception):
    """A checkpoint's file is missing or damaged; the message says which and how."""


class OtherVersionError(CheckpointError):
    """The checkpoint was written by another version of this software, which can read it."""


def files_of(manifest: Manifest) -> list[str]:
    """Return the names of a checkpoint's files, in the order in which they are sent."""
    return [
        manifest.state_file,
        *(name for name, _, _ in manifest.id_files),
        *manifest.cell_files,
        *manifest.alert_files,
        *manifest.month_files,
    ]


def with_month_files(manifest: Manifest, names: list[str]) -> Manifest:
    """Return a manifest that also lists some month files."""
    version = MONTHS_FORMAT_VERSION if names else manifest.format_version
    return msgspec.structs.replace(manifest, format_version=version, month_files=names)


def state_name(offset: int) -> str:
    """Return the name of a checkpoint's state file."""
    return f"{STATE}{offset:020d}"


def state_names(offset: int) -> tuple[str, str]:
    """Return both names that a state file may have: the second one replaces a rotten file with the first name."""
    name = state_name(offset)
    return name, name + _AGAIN


def ids_name(start: int, end: int) -> str:
    """Return the name of a file of event ids."""
    return f"{IDS}{start:020d}-{end:020d}"


def cells_name(token: int, number: int) -> str:
    """Return the name of the `number`-th file of cells that a process with this token writes."""
    return f"{CELLS}{token & (2**64 - 1):016x}-{number:08d}"


def alerts_name(token: int, number: int) -> str:
    """Return the name of the `number`-th file of alert records that a process with this token writes."""
    return f"{ALERTS}{token & (2**64 - 1):016x}-{number:08d}"


def month_file_name(month: int, offset: int, number: int, *, has_texts: bool) -> str:
    """Return the `number`-th name for a file of a month's records that the checkpoint at an offset writes."""
    return f"{TEXTS if has_texts else MONTH}{month_name(month)}-{offset:020d}-{number}"


# ------------------------------------------------------------ containers


def write_container(disk: Disk, name: str, parts: dict[str, container.Section]) -> None:
    """Write and sync a file of named parts."""
    file = disk.create(name)
    try:
        paced, position = PacedFile(file), 0
        for buffer in container.encode(parts):
            paced.write(position, buffer)
            position += len(buffer)
        paced.sync()
    finally:
        file.close()


def read_container(disk: Disk, name: str) -> dict[str, container.Section]:
    """Read a file of named parts.

    Raises:
        CheckpointError: the file is missing or damaged.
    """
    with _opened(disk, name) as file:
        return container.read_parts(file.read, file.size())[0]


def check_container(disk: Disk, name: str) -> None:
    """Read a file of named parts, and keep nothing of it. Raises as `read_container`."""
    with _opened(disk, name) as file:
        container.check(file.read, file.size())


@contextlib.contextmanager
def opened_container(disk: Disk, name: str, later: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield the parts of a file. Those named in `later` are each a `StoredArray`, to be read in the block.

    Raises:
        CheckpointError: the file is missing or damaged; also where the block finds that.
    """
    with _opened(disk, name) as file:
        parts, left = container.read_parts(file.read, file.size(), later)
        yield {**parts, **left}


def open_file(disk: Disk, name: str) -> File:
    """Open a file of a checkpoint; the caller closes it. Raises CheckpointError where it is missing."""
    try:
        return disk.open(name)
    except FileMissingError:
        raise CheckpointError(f"checkpoint file {name} is missing") from None


@contextlib.contextmanager
def _opened(disk: Disk, name: str) -> Iterator[File]:
    file = open_file(disk, name)
    try:
        yield file
    except container.ContainerError as error:
        raise CheckpointError(f"checkpoint file {name}: {error}") from None
    finally:
        file.close()


# ------------------------------------------------------------ the manifest


def load_manifest(disk: Disk) -> Manifest | None:
    """Return the newest checkpoint's manifest; None where there is no checkpoint.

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
    if manifest.format_version not in range(FORMAT_VERSION, MONTHS_FORMAT_VERSION + 1):
        raise OtherVersionError(
            f"the checkpoint has format version {manifest.format_version}; "
            f"this software reads versions {FORMAT_VERSION} to {MONTHS_FORMAT_VERSION}"
        )
    return manifest


def publish(disk: Disk, manifest: Manifest) -> None:
    """Make a checkpoint whose files are durable the newest one, durably. The old checkpoint's files stay."""
    temporary = _MANIFEST + ".new"
    write_container(disk, temporary, {"manifest": msgspec.msgpack.encode(manifest)})
    disk.rename(temporary, _MANIFEST)
    disk.sync_dir()


def withdraw(disk: Disk) -> None:
    """Remove the manifest, durably, so that the next start counts everything again from the log.

    Its files stay.
    """
    with contextlib.suppress(FileMissingError):
        disk.remove(_MANIFEST)
    disk.sync_dir()


def unlisted(names: Iterable[str], manifest: Manifest | None, kept: Collection[str] = ()) -> list[str]:
    """Return which files neither a manifest nor `kept` lists; a snapshot that is coming in is none of them."""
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

    A copy that has begun anew since may have files here, too: `keeps_incoming` leaves its snapshot that is
    coming in, and `keeps_spilled` its files of cells and alerts.
    """
    kept = ((INCOMING,) if keeps_incoming else ()) + (SPILLED if keeps_spilled else ())
    remove(disk, [_MANIFEST, *(name for name in disk.list() if not name.startswith(kept))])
