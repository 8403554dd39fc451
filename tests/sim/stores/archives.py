"""ARCHIVE-1: a copy's archive compared with the accepted events, event by event.

The check reads the files in a process's folder as any program would: by the manifest, without the store's
memory.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable

import google_crc32c
import pyarrow as pa
import pyarrow.parquet as pq

from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.incoming_archive import matches_checksum
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.parquet_files import open_file
from tallymark_store.archive.remote_storage import remote_folder
from tallymark_store.partition.folder import folder
from tallymark_store.queries.scan.archived_files import ArchiveFile, Dropped

from ..world.loop import SimulationError
from ..world.process import Process
from .logbook import LoggedEvent

_OPERATIONS = ("none", "add", "remove")
_COLUMNS = ("offset", "account", "metric", "value", "operation")


def check_archive(
    process: Process, number: int, accepted: list[LoggedEvent], append_ns: Callable[[int], int]
) -> None:
    """Check that a copy's archive has each accepted event below its end exactly once, and its log the later
    ones.

    Only dropped events may be missing, as many and with such times as the manifest says, and the events of
    its gaps. `losses` checks the gaps.

    Args:
        process: a process at rest.
        number: the partition's number.
        accepted: all committed events of the partition, by offset.
        append_ns: returns the append time of the event at an offset.

    Raises:
        SimulationError: the archive is wrong.
    """
    store = process.store
    assert store is not None
    where = f"ARCHIVE-1: {process} partition {number}"
    manifest = _manifest(process, number, where)
    if manifest is None or manifest.copy_id != store.replicas[number].copy_id:
        manifest = Manifest(number, "")  # the manifest belongs to an earlier copy, or is missing
    log_start = store.partitions[number].index.log_start
    if log_start > manifest.end_offset:
        raise SimulationError(
            f"{where}: the archive ends at {manifest.end_offset}, the log begins at {log_start}"
        )
    if manifest.end_offset > store.partitions[number].log_end:
        raise SimulationError(f"{where}: the archive ends at {manifest.end_offset}, behind the log")
    disk = process.disk.at("archive").at(folder(number))
    found: list[tuple[int, int, str, int, str]] = []
    for file in manifest.files:
        if file.is_remote:
            _check_remote(process, remote_folder(number, manifest.copy_id), file, where)
        elif not matches_checksum(disk, file.name, file):
            raise SimulationError(f"{where}: {file.name} is not what the manifest lists")
        table = _opened(process, disk, number, manifest, file).read(list(_COLUMNS), use_threads=False)
        rows = list(zip(*(table.column(name).to_pylist() for name in _COLUMNS), strict=True))
        if len(rows) != file.rows or any(not file.start_offset <= row[0] < file.end_offset for row in rows):
            raise SimulationError(f"{where}: {file.name} has {len(rows)} rows, some may be out of its range")
        found += rows
    end = bisect.bisect_left(accepted, manifest.end_offset, key=lambda event: event.offset)
    covered = manifest.covered_ranges(manifest.end_offset)
    expected = [
        (event.offset, event.account, event.metric, event.value, _OPERATIONS[event.operation])
        for event in accepted[:end]
        if any(low <= event.offset < high for low, high in covered)
    ]
    times = {event.offset: event.time for event in accepted[:end] if event.time != TIME_ABSENT}

    def is_due(item: Dropped, offset: int) -> bool:
        appended = append_ns(offset)
        time = times.get(offset, appended)
        return item.start_ns <= time < item.end_ns and max(time, appended) < item.before_ns

    for item in manifest.dropped:
        held = {row[0] for row in found}
        gone = [
            event
            for event in expected
            if event[2] == item.metric
            and event[0] not in held
            and item.start_offset <= event[0] < item.end_offset
            and is_due(item, event[0])
        ]
        if len(gone) != item.events and not (item.is_at_most and len(gone) < item.events):
            raise SimulationError(f"{where}: {len(gone)} events are gone, and {item} says otherwise")
        expected = sorted(set(expected) - set(gone))
    if sorted(found) != expected:
        wrong = sorted(set(found) ^ set(expected))[:3]
        raise SimulationError(
            f"{where}: {len(found)} events of {len(expected)} below {manifest.end_offset} are archived; "
            f"first {wrong}"
        )


def _check_remote(process: Process, objects: str, file: ArchiveFile, where: str) -> None:
    data = process.remote.objects.get(f"{objects}/{file.object_name}", b"")
    if (len(data), google_crc32c.value(data)) != (file.bytes, file.crc32c):
        raise SimulationError(f"{where}: {file.name} is not in remote storage, though the manifest says so")


def _opened(
    process: Process, disk: MemoryDisk, number: int, manifest: Manifest, file: ArchiveFile
) -> pq.ParquetFile:
    if not file.is_remote:
        return open_file(disk, file.name)
    data = process.remote.objects[f"{remote_folder(number, manifest.copy_id)}/{file.object_name}"]
    return pq.ParquetFile(pa.BufferReader(data))


def _manifest(process: Process, number: int, where: str) -> Manifest | None:
    disk = process.disk.at("archive").at(folder(number))
    if manifests.NAME not in disk.list():
        return None
    file = disk.open(manifests.NAME)
    try:
        return manifests.decode(file.read(0, file.size()).tobytes())
    except ArchiveError as error:
        raise SimulationError(f"{where}: {error}") from error
    finally:
        file.close()
