"""A query's view of an archive: selects the files of one manifest, and reads their rows or events."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import numpy as np

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.archive.archived_events import EventsCursor
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.reader import ArchiveReader, OpenedFiles, RowGroups
from tallymark_store.queries.scan.archived_files import ArchiveFile, Dropped, GapTimes
from tallymark_store.queries.scan.archived_rows import Columns, Wanted
from tallymark_store.queries.scan.bucket_plan import overlap_intervals

_BOUNDS_MAX: Final = 4_096  # the most cached results of `time_bounds`


class ArchiveView:
    """An archive as of one manifest (`queries.scan.archived_rows.Archived`)."""

    def __init__(self, reader: ArchiveReader, manifest: Manifest) -> None:
        """Fix the view to the reader's current manifest. Call it on the event loop."""
        self.start_offset = manifest.start_offset
        self.end_offset = manifest.end_offset
        self.gaps = manifest.gaps
        self.gap_times = manifest.gap_times
        self.dropped = manifest.dropped
        self._reader = reader
        self._files = manifest.files
        self._generation = reader.generation
        self._time_bounds = reader.time_bounds_of(manifest)

    def time_bounds(self, first: int, last: int) -> tuple[int, int] | None:
        """Return half-open bounds of the event times at offsets [first, last); None if no file has them."""
        key, known = (first, min(last, self.end_offset)), self._time_bounds
        if key not in known:
            if not (files := self._files_at_offsets(*key)):
                return None
            if len(known) >= _BOUNDS_MAX:
                known.clear()
            known[key] = min(file.min_time_ns for file in files), max(file.max_time_ns for file in files) + 1
        return known[key]

    def _files_at_offsets(self, first: int, last: int) -> list[ArchiveFile]:
        return [file for file in self._files if file.start_offset < last and file.end_offset > first]

    def _matching_files(self, wanted: Wanted) -> OpenedFiles:
        files = self._files_at_offsets(wanted.first, wanted.last)
        low = np.array([file.min_time_ns for file in files], np.int64)
        high = np.array([file.max_time_ns for file in files], np.int64)
        timed = overlap_intervals(low, high, wanted.starts, wanted.ends).tolist()
        chosen = [file for file, is_timed in zip(files, timed, strict=True) if is_timed]
        return OpenedFiles(self._reader, self._generation, chosen)

    def rows(
        self, wanted: Wanted, *, has_numbers: bool, has_members: bool, has_sets: bool, appends_from: int
    ) -> RowsCursor:
        """See `Archived.rows`."""
        names = []
        if has_numbers:
            names.append("value")
        if has_members:
            names += ["value_kind", "value_text", "operation"]
        if has_sets:
            names.append("dimensions")
        return RowsCursor(self._matching_files(wanted), wanted, names, appends_from)

    def events(self, wanted: Wanted, count: int, event_ids: Sequence[bytes] = ()) -> EventsCursor:
        """See `Archived.events`."""
        return EventsCursor(self._matching_files(wanted), wanted, count, event_ids)


class UnreadableView:
    """An archive that has the events below `end_offset`, but can't be read at present.

    A query that needs these events fails with `error()`, and so doesn't take them for lost.
    """

    def __init__(self, end_offset: int, error: Callable[[], UnavailableError]) -> None:
        self.start_offset, self.end_offset = 0, end_offset
        self.gaps: tuple[tuple[int, int], ...] = ()
        self.gap_times: tuple[GapTimes, ...] = ()
        self.dropped: tuple[Dropped, ...] = ()
        self._error = error

    def time_bounds(self, first: int, last: int) -> tuple[int, int] | None:
        """See `Archived.time_bounds`. The events may have any time."""
        return (0, TIME_END_NS) if first < min(last, self.end_offset) else None

    def rows(self, *_: object, **__: object) -> NoReturn:
        """Fail."""
        raise self._error()

    events = rows


class RowsCursor:
    """Reads the matching row groups one by one (`queries.scan.archived_rows.ArchivedRows`)."""

    def __init__(self, files: OpenedFiles, wanted: Wanted, names: Sequence[str], appends_from: int) -> None:
        self.columns: Columns | None = None
        self._files = files
        self._wanted = wanted
        self._names = names
        self._appends_from = appends_from
        self._next_file = 0
        self._file: RowGroups | None = None  # the current file
        self._groups: list[int] = []  # the current file's unread row groups

    def rewind(self) -> None:
        """Begin again with the first file."""
        self._next_file = 0
        self._groups = []
        self.columns = None

    def advance(self) -> bool:
        """Open the next file, or read the next row group of this one; return False when all were read."""
        self.columns = None
        if self._file is not None and self._groups:
            group, names = self._groups.pop(), self._names
            if self._file.index.offset_high[group] >= self._appends_from:
                names = [*names, "append_time_ns"]
            self.columns = self._file.columns(group, names, has_uids=self._wanted.uid is not None)
        elif self._next_file < len(self._files):
            self._file = self._files.open(self._next_file)
            self._next_file += 1
            self._groups = self._file.index.matching_row_groups(*self._wanted)[::-1]
        else:
            self._file = None
        return self._file is not None
