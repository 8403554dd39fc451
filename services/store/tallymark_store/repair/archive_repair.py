"""Repairs the archive of a stopped store's partition.

A damaged file is replaced by the same bytes from a backup, or else by new files with its events
(`archived_events`). A damaged manifest is built again from the folder's intact files (`archive.listing`).
Nothing is given up without the operator's consent, and what is given up becomes a gap, which queries refuse.
A later repair fills a gap if a backup has its events.

New files get their names just before the manifest that lists them is published. If a crash comes between the
two, the old manifest looks stale, and the next repair lists the new files.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from tallymark_protocol.limits import TIME_FUTURE_NS_MAX
from tallymark_runtime.disk import Disk
from tallymark_store.archive import incoming_archive, listing, manifest_check
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.engine.logged_runs import replay
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import ArchiveFile, GapTimes
from tallymark_store.queries.scan.archived_rows import format_utc
from tallymark_store.repair.archived_events import EventSources, Range, Recovered
from tallymark_store.repair.context import RepairContext
from tallymark_store.wal import DamagedError

_ERASED_BELOW = 0  # a damaged file may be any other file, so every erasure removes its kept copy
_NO_STATE = "the partition's checkpoint must be repaired first"


def repair_archive(context: RepairContext, state: Partition | None, copy_id: str, scratch: Disk) -> None:
    """Repair a partition's archive, and record a result for each damaged file.

    Args:
        context: the partition's repair.
        state: the replica as of its checkpoint or later, or None if it can't be restored. It is folded
            further if the archive reaches further. Without it, only copies of the same bytes are restored.
        copy_id: the replica's id.
        scratch: an empty folder, on which a backup's log fits.

    Raises:
        DiskError, LogDamagedError: as their names say.
    """
    disk, number = context.folder("archive"), context.number
    log_start = context.wal.partitions[number].log_start
    if incoming_archive.is_complete(disk):
        return  # the next start activates or removes the archive of a snapshot
    stopped = manifest_check.StoppedStore(context.store, context.wal.partitions)
    archived_by = "" if state is None else state.archived_by
    evidence = manifest_check.evidence_of_archive(number, copy_id, archived_by, stopped)
    found = manifest_check.examine(context.store.at("archive"), number, copy_id, log_start, (), evidence)
    manifest, problem = found.manifest, found.problem
    if not problem and manifest is not None and manifest.files and manifest.end_offset < log_start:
        problem = "the archive ends before the log begins"
    sources = EventSources(context, scratch)
    sources.remove_temporary_files()
    if problem:
        _repair_manifest(context, sources, state, manifest or Manifest(number, copy_id), problem)
    elif manifest is not None:
        manifest = _fill_gaps(context, sources, state, manifest)
        for file in manifest.files:
            if not file.is_remote and not _is_intact(StoredFile(disk, number, file)):
                manifest = _repair_file(context, sources, state, manifest, file)
    sources.remove_temporary_files()


def _is_intact(file: StoredFile) -> bool:
    try:
        file.verify()
    except FileDamagedError:
        return False
    return True


def _folded(context: RepairContext, state: Partition | None, offset: int) -> Partition | None:
    """Return the state with all records below a committed offset, or None if they can't be folded."""
    offset = min(offset, context.wal.log_end(context.number))
    try:
        if state is not None and state.applied < offset:
            replay(context.wal, state, offset)
    except DamagedError:
        return None
    return state


def _repair_file(
    context: RepairContext,
    sources: EventSources,
    state: Partition | None,
    manifest: Manifest,
    file: ArchiveFile,
) -> Manifest:
    """Repair one file, and return the manifest that is then on the disk."""
    context.check_log()
    if context.restore_same("archive", file.name, file.bytes, file.crc32c, _ERASED_BELOW):
        return manifest
    state = _folded(context, state, max(manifest.end_offset, file.erased_below))
    if state is None:
        context.lost("archive", file.name, f"no backup has the same file, and {_NO_STATE}")
        return manifest
    found = sources.recover(
        state, [(file.start_offset, file.end_offset)], manifest.dropped, file.rewritten + 1
    )
    times = f", timed from {format_utc(file.min_time_ns)} up to {format_utc(file.max_time_ns + 1)},"
    if found.missing and not context.accepts_loss:
        context.lost("archive", file.name, _loss(context, found.missing, times))
        return manifest
    context.keep("archive", file.name, _ERASED_BELOW)
    others = tuple(other for other in manifest.files if other.name != file.name)
    # The new files have no event that the damaged file lacked, so the same count means the same events.
    is_same = sum(new.rows for new in found.files) == file.rows
    manifest = replace(manifest, files=others, dropped=manifest.dropped if is_same else found.dropped)
    manifest = _publish(context, sources, manifest, found, (file.min_time_ns, file.max_time_ns + 1))
    if found.missing:
        context.lost("archive", file.name, _loss(context, found.missing, times))
    else:
        context.repaired("archive", file.name, f"written again from {' and '.join(found.origins)}")
    return manifest


def _fill_gaps(
    context: RepairContext, sources: EventSources, state: Partition | None, manifest: Manifest
) -> Manifest:
    """Add the events of gaps that a backup has, and return the manifest that is then on the disk."""
    if not manifest.gaps or not sources.backups:
        return manifest
    context.check_log()
    if (state := _folded(context, state, manifest.end_offset)) is None:
        return manifest
    found = sources.recover(state, manifest.gaps, manifest.dropped, rewritten=1)
    if not found.origins:
        return manifest
    manifest = _publish(context, sources, replace(manifest, gaps=(), dropped=found.dropped), found)
    context.repaired(
        "archive", manifests.NAME, f"the events of a gap were copied from {' and '.join(found.origins)}"
    )
    return manifest


def _repair_manifest(
    context: RepairContext, sources: EventSources, state: Partition | None, old: Manifest, problem: str
) -> None:
    """Build the manifest again. `old` is the replica's stale manifest, or an empty one."""
    context.check_log()
    disk, number = context.folder("archive"), context.number
    log_start = context.wal.partitions[number].log_start
    files = listing.intact_files(disk, old, log_start, context.wal.log_end(number))
    end = max([log_start, *(file.end_offset for file in files)])
    state = _folded(context, state, end)
    if state is None:
        context.lost("archive", manifests.NAME, f"{problem}, and {_NO_STATE}")
        return
    known = [old, *(manifest for _, manifest in sources.backups)]
    holes = manifests.subtract_ranges([(0, end)], [(file.start_offset, file.end_offset) for file in files])
    holes = manifests.subtract_ranges(holes, listing.ranges_without_events(old))
    rewritten = 1 + max(
        ((manifests.parse_file_name(name) or (0, 0, 0))[2] for name in disk.list()), default=0
    )
    dropped = listing.possibly_dropped(state, known, end, state.index.append_ns_before(state.index.log_end))
    found = sources.recover(state, holes, dropped, rewritten)
    lost = found.missing
    for manifest in known:  # offsets that the archive never had are no loss
        lost = manifests.subtract_ranges(lost, [(0, manifest.start_offset), *manifest.gaps])
    if lost and not context.accepts_loss:
        advice = " Giving them up also deletes the files in remote storage that have no local copy"
        has_uploaded = manifest_check.has_uploaded(context.store.at("archive"), number, old.copy_id)
        sentence = f"{problem}, and {_loss(context, lost, ', if there were any,')}"
        context.lost("archive", manifests.NAME, f"{sentence}.{advice}" if has_uploaded else sentence)
        return
    listed = {file.local_name for file in files}
    for name in disk.list():
        if name == manifests.NAME or (name not in listed and manifests.parse_file_name(name)):
            context.keep("archive", name, _ERASED_BELOW)
    _publish(context, sources, Manifest(number, old.copy_id, end, tuple(files), dropped=found.dropped), found)
    if lost:
        context.lost(
            "archive", manifests.NAME, f"built again, but {_loss(context, lost, ', if there were any,')}"
        )
    else:
        origins = " and ".join(["the archive's files", *found.origins])
        context.repaired("archive", manifests.NAME, f"built again from {origins}")


def _publish(
    context: RepairContext,
    sources: EventSources,
    manifest: Manifest,
    found: Recovered,
    times: Range | None = None,
) -> Manifest:
    """Add the recovered files to a manifest, and a gap for each missing range, and publish the manifest.

    `times` are half-open bounds of the missing events' times. Without them, the log gives an upper bound.
    """
    index = context.wal.partitions[context.number]
    times = times or (0, index.append_ns_before(index.log_start) + TIME_FUTURE_NS_MAX + 1)
    bounds = [GapTimes(*offsets, *times) for offsets in found.missing if offsets[1] <= index.log_start]
    manifest = replace(manifest, gap_times=(*manifest.gap_times, *bounds))
    files = sorted([*manifest.files, *found.files], key=lambda file: file.start_offset)
    manifest = replace(manifest, files=tuple(files))
    for start, end in found.missing:
        manifest = manifests.with_gap(manifest, start, end)
    sources.give_names(found)
    manifests.publish(context.folder("archive"), manifest)
    return manifest


def _loss(context: RepairContext, ranges: Sequence[Range], qualifier: str) -> str:
    offsets = ", ".join(f"{start} up to {end}" for start, end in ranges)
    outcome = "were given up" if context.accepts_loss else "are in neither the log nor a backup"
    advice = "" if context.accepts_loss else ". With --accept-loss, erasures and backups go on without them"
    return (
        f"the raw events at offsets {offsets}{qualifier} {outcome}; totals and bills are intact, and queries "
        f"that need these events are refused{advice}"
    )
