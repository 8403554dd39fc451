"""Stages the files of an incoming snapshot, under temporary names in the partition's checkpoint folder.

Files arrive in pieces, as `in-<index>`. When all files are present, synced and verified, `in-COMPLETE` is
written: a container with the manifest to publish. From then on, startup can publish the snapshot (`finish`).
Publishing renames the files to the names in the manifest, and writes the manifest::

    in-0 in-1 ...                         the next start removes them
    in-0 in-1 ... in-COMPLETE             the log is reset to begin at the snapshot, and synced
    state-<X> in-1 ... in-COMPLETE        no checkpoint reaches the log's start X: the next start publishes
    state-<X> ids-... in-COMPLETE MANIFEST
    state-<X> ids-... MANIFEST

An offer comes from another store and isn't trusted: only the file names that a checkpoint can have are
accepted.
"""

from __future__ import annotations

import re

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk, FileMissingError
from tallymark_store.archive.incoming_archive import MANIFEST_BYTES_MAX as ARCHIVE_MANIFEST_BYTES_MAX
from tallymark_store.checkpoints import checkpoint
from tallymark_store.immutable_files import FileEntry
from tallymark_store.replication.membership import MEMBERS_MAX
from tallymark_store.replication.messages import Offer
from tallymark_store.whole_files import checksum, write_synced

FILES_MAX = (
    2 * checkpoint.ID_FILES_MAX
    + 3
    + checkpoint.CELL_FILES_MAX
    + checkpoint.ALERT_FILES_MAX
    + checkpoint.MONTH_FILES_MAX
)
FILE_BYTES_MAX = 1 << 44
_COMPLETE = f"{checkpoint.INCOMING}COMPLETE"
_IDS = re.compile(r"ids-(\d{20})-(\d{20})")
_CELLS = re.compile(r"cells-[0-9a-f]{16}-\d{8,19}")
_ALERTS = re.compile(r"alerts-[0-9a-f]{16}-\d{8,19}")
_MONTHS = re.compile(r"(month|texts)-\d{4}-\d\d-\d{20}-\d{1,6}")
_DIMENSIONS = re.compile(r"dimensions-\d{20}-\d{1,6}")


class _CompleteMarker(msgspec.Struct, frozen=True):
    manifest: checkpoint.Manifest
    files: list[tuple[str, int, int]]  # name, size and CRC-32C, in the offer's order


def incoming_name(index: int) -> str:
    """Return the temporary name of the offer's file with this index."""
    return f"{checkpoint.INCOMING}{index}"


# ------------------------------------------------------------ offers


def manifest_of(offer: Offer) -> checkpoint.Manifest:
    """Return the manifest of the snapshot that another store offers to send.

    Raises:
        RemoteProtocolError: the offer describes no checkpoint.
    """
    _check_offer_limits(offer)
    (state, _, _), *others = offer.files
    if state not in checkpoint.state_names(offer.offset):
        raise RemoteProtocolError(f"a snapshot of offset {offer.offset} is offered without its state")
    dimension_file = others.pop()[0] if others and _DIMENSIONS.fullmatch(others[-1][0]) else ""
    id_files = []
    since = 0
    cell_files: list[str] = []
    alert_files: list[str] = []
    month_files = list(dict.fromkeys(name for name, _, _ in others if _MONTHS.fullmatch(name)))
    # Month files must come after the others. If one comes earlier, this loop refuses the offer.
    for name, _, _ in others[: len(others) - len(month_files)]:
        if _CELLS.fullmatch(name) and not alert_files and name not in cell_files:
            cell_files.append(name)
            continue
        if _ALERTS.fullmatch(name) and name not in alert_files:
            alert_files.append(name)
            continue
        found = None if cell_files or alert_files else _IDS.fullmatch(name)
        start, end = (int(digits) for digits in found.groups()) if found else (0, 0)
        if not since <= start < end <= offer.offset:
            raise RemoteProtocolError(f"a snapshot of offset {offer.offset} is offered with {name[:80]!r}")
        id_files.append((checkpoint.ids_name(start, end), start, end))
        since = end
    manifest = checkpoint.Manifest(
        format_version=checkpoint.CELLS_FORMAT_VERSION
        if cell_files or alert_files
        else checkpoint.FORMAT_VERSION,
        partition=offer.partition,
        offset=offer.offset,
        last_append_ns=offer.append_ns,
        state_file=state,
        id_files=id_files,
        epoch=offer.last_epoch,
        memberships=[(offer.members_offset, list(offer.members))],
        cell_files=cell_files,
        alert_files=alert_files,
        purged_end=offer.purged_end,
    )
    damaged = {name: FileEntry(*entry) for name, entry in offer.damaged.items()}
    manifest = checkpoint.with_dimension_file(
        checkpoint.with_month_files(manifest, month_files), dimension_file
    )
    return checkpoint.with_entries(manifest, damaged)


def _check_offer_limits(offer: Offer) -> None:
    if not 0 < len(offer.files) <= FILES_MAX or not offer.members or offer.offset <= 0:
        raise RemoteProtocolError("a snapshot is offered without files or members, or with too many")
    if (
        len(offer.members) > MEMBERS_MAX
        or len({node for node, _ in offer.members}) != len(offer.members)
        or not -1 <= offer.members_offset < offer.offset
    ):
        raise RemoteProtocolError("a snapshot is offered with invalid members")
    sums = [(size, crc) for name, size, crc in offer.files if size or name not in offer.damaged]
    sums += [(size, crc) for size, crc, _ in offer.damaged.values()]
    if any(not 0 < size <= FILE_BYTES_MAX or not 0 <= crc < 2**32 for size, crc in sums):
        raise RemoteProtocolError("a snapshot is offered with an invalid file size or checksum")
    if offer.archive is not None:
        size, crc = offer.archive
        if not 0 < size <= ARCHIVE_MANIFEST_BYTES_MAX or not 0 <= crc < 2**32:
            raise RemoteProtocolError("a snapshot is offered with an invalid archive size or checksum")


# ------------------------------------------------------------ files


def size_and_checksum(disk: Disk, name: str) -> tuple[int, int]:
    """Read a whole file, and return its size and CRC-32C.

    Raises CheckpointError if it is missing.
    """
    try:
        return checksum(disk, name)
    except FileMissingError:
        raise checkpoint.CheckpointError(f"checkpoint file {name} is missing") from None


def check_offered(disk: Disk, offer: Offer) -> None:
    """Verify that the received files have the offer's sizes and checksums. Raises CheckpointError."""
    for index, (_, size, crc) in enumerate(offer.files):
        if not size:  # the sender's file is missing or empty, so no piece has created it here
            write_synced(disk, incoming_name(index), b"")
        if size_and_checksum(disk, incoming_name(index)) != (size, crc):
            raise checkpoint.CheckpointError(f"file {index} of the snapshot doesn't match the offer")


def temporary_names(manifest: checkpoint.Manifest) -> dict[str, str]:
    """Return the temporary name of each of a snapshot's files, by its final name."""
    return {name: incoming_name(index) for index, name in enumerate(checkpoint.files_of(manifest))}


def with_temporary_names(manifest: checkpoint.Manifest) -> checkpoint.Manifest:
    """Return a copy of the manifest that lists each file under its temporary name."""
    renamed = temporary_names(manifest)
    names = iter(renamed.values())
    return msgspec.structs.replace(
        manifest,
        entries={renamed[name]: entry for name, entry in manifest.entries.items()},
        state_file=next(names),
        id_files=[(next(names), start, end) for _, start, end in manifest.id_files],
        cell_files=[next(names) for _ in manifest.cell_files],
        alert_files=[next(names) for _ in manifest.alert_files],
        month_files=[next(names) for _ in manifest.month_files],
        dimension_file=next(names, ""),
    )


def clear(disk: Disk) -> None:
    """Remove all files of an incoming snapshot."""
    # Remove `in-COMPLETE` first, durably, so that the remaining files never pass for a whole snapshot.
    names = [name for name in disk.list() if name.startswith(checkpoint.INCOMING)]
    if _COMPLETE in names:
        checkpoint.remove(disk, [_COMPLETE])
        names.remove(_COMPLETE)
    if names:
        checkpoint.remove(disk, names)


# ------------------------------------------------------------ publishing


def complete(disk: Disk, manifest: checkpoint.Manifest, offer: Offer) -> None:
    """Durably write `in-COMPLETE`, which says that all files are received, synced and verified."""
    note = msgspec.msgpack.encode(_CompleteMarker(manifest, list(offer.files)))
    checkpoint.replace_container(disk, _COMPLETE, {"complete": note})


def is_complete(disk: Disk, manifest: checkpoint.Manifest) -> bool:
    """Return whether `in-COMPLETE` and all of the snapshot's files still exist.

    The files' contents aren't verified again.
    """
    names = set(disk.list())
    return _COMPLETE in names and all(
        incoming_name(index) in names for index, _ in enumerate(checkpoint.files_of(manifest))
    )


def has_complete_marker(disk: Disk) -> bool:
    """Return whether `in-COMPLETE` exists."""
    return _COMPLETE in disk.list()


def finish(disk: Disk, partition: int, offset: int) -> checkpoint.Manifest | None:
    """Publish the complete snapshot of `offset`. Return its manifest, or None if there is none.

    This finishes an installation that was interrupted between resetting the log and publishing. It is
    idempotent.
    """
    if not has_complete_marker(disk):
        return None
    try:
        part = checkpoint.read_container(disk, _COMPLETE).get("complete")
        found = msgspec.msgpack.decode(part if isinstance(part, bytes) else b"", type=_CompleteMarker)
        if (found.manifest.partition, found.manifest.offset) != (partition, offset):
            return None
        names = disk.list()
        for index, (name, size, crc) in enumerate(found.files):
            incoming = incoming_name(index)
            if size_and_checksum(disk, incoming if incoming in names else name) != (size, crc):
                return None
        publish(disk, found.manifest)
    except checkpoint.CheckpointError, msgspec.DecodeError:
        return None
    return found.manifest


def publish(disk: Disk, manifest: checkpoint.Manifest) -> None:
    """Make a complete snapshot the partition's newest checkpoint, durably.

    Raises:
        DiskError: a disk operation failed. `finish` can complete the publication later.
        CheckpointError: a file exists under neither its temporary nor its final name. Nothing is published.
    """
    names = disk.list()
    for index, name in enumerate(checkpoint.files_of(manifest)):
        if incoming_name(index) in names:
            disk.rename(incoming_name(index), name)
        elif name not in names:
            raise checkpoint.CheckpointError(f"checkpoint file {name} is missing")
    disk.sync_dir()
    checkpoint.publish(disk, manifest)
    clear(disk)
