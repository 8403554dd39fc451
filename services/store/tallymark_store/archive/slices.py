"""Chooses the log records for the next archive file (a slice), and writes that file.

The event loop selects and pins a slice's records, which is quick. A thread decodes, sorts and writes them, in
the native core and in Arrow, which both release the GIL. A slice has limits on events, bytes and records,
which also bound its memory use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np

from tallymark_runtime.disk import Disk
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.archive.event_columns import MalformedError, Slice
from tallymark_store.archive.manifest import file_name
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.parquet_files import offsets_metadata, write_file
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.record_source import RecordCursor, RecordSource, damaged_record_error

# The limits of a slice; a single log record may exceed them. A slice needs about 200 bytes of memory per
# event.
SLICE_EVENTS: Final = by_memory(50_000, 500_000)  # counts offsets, including rejected events
SLICE_BYTES: Final = by_memory(4 * MIB, 32 * MIB)  # bytes of log
SLICE_RECORDS: Final = 32_768
RUN_EVENTS: Final = 65_536  # events decoded per call into the core


class PlannedSlice(NamedTuple):
    """The pinned records of a slice, which any thread may read once."""

    cursor: RecordCursor
    events: int  # the number of offsets in its event records
    start_offset: int
    end_offset: int


def plan_slice(source: RecordSource, start: int, target: int) -> PlannedSlice | None:
    """Choose and pin the records of the next slice of [start, target). Return None if there are none.

    Call it on the event loop: it reads the log's index.
    """
    window_end = min(start + SLICE_EVENTS, target)
    rows = source.rows(start, window_end)
    ends = rows.base_offset + rows.event_count
    fits = int((ends <= target).sum())  # `ends` ascends, so these records are a prefix
    taken = min(fits, SLICE_RECORDS, max(int((rows.length.cumsum() <= SLICE_BYTES).sum()), 1))
    end = int(rows.base_offset[taken]) if taken < len(ends) else max([window_end, *ends[-1:].tolist()])
    if end <= start:
        return None
    kept = np.zeros(len(ends), np.bool_)
    kept[:taken] = True
    cursor = RecordCursor(source, rows.take(kept))
    return PlannedSlice(cursor, int(rows.event_count[:taken].sum()), start, end)


def write_slice(
    disk: Disk,
    partition: int,
    names: MetricNames,
    planned: PlannedSlice,
    check: Callable[[], None] = lambda: None,
    accounts: AccountNameLookup | None = None,
) -> ArchiveFile | None:
    """Durably write a slice's events to a file. If the slice has no accepted event, return None instead.

    Raises:
        DamagedError: a record of the log can't be read.
        DiskError: a disk operation failed.
    """
    taken = Slice(partition, names, planned.events)
    while (run := planned.cursor.next_run(RUN_EVENTS)) is not None:
        check()
        try:
            taken.add_records(*run)
        except MalformedError as error:
            raise damaged_record_error(partition, planned.cursor.segment, error.body, str(error)) from error
    if not taken.rows:
        return None
    start, end = planned.start_offset, planned.end_offset
    name = file_name(start, end)
    written = write_file(disk, name, taken.tables(), offsets_metadata(partition, start, end), check, accounts)
    return written.manifest_entry(name, start, end, taken.times)
