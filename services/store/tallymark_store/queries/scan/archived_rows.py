"""The interface between scans and an archive: views, rows as columns, and events.

`archive.reader` implements it. The interface is separate so that a store without an archive doesn't import
the implementation. A query takes its view on the event loop, in the same iteration as its other inputs. Any
thread may then advance the view's cursors, one thread at a time.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from tallymark_core.library import Structure, core
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import EventRecord
from tallymark_store.immutable_files import Fault, FileDamagedError, ImmutableFile
from tallymark_store.queries.scan.archived_files import ArchiveFile, Dropped, GapTimes
from tallymark_store.queries.scan.record_source import RecordSource

ByteArray = npt.NDArray[np.uint8]
IntArray = npt.NDArray[np.int64]


_BEGINNING = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


class ArchiveDamagedError(FileDamagedError):
    """A file of the archive, or its manifest, is damaged or missing.

    Attributes:
        listed: the manifest's entry of the damaged file; None if the manifest itself is damaged.
    """

    def __init__(
        self, file: ImmutableFile, reason: str, position: int, fault: Fault, *, listed: ArchiveFile | None
    ) -> None:
        super().__init__(file, reason, position, fault)
        self.listed = listed
        self.reader: object = None  # of the query that found the damage; each opened archive has its own


class FileNotLocalError(UnavailableError):
    """A file is only in the archive's remote storage.

    Once it is fetched, call the cursor's `advance` again.
    """

    def __init__(self, message: str, file: ArchiveFile) -> None:
        super().__init__(message)
        self.file = file


class Columns(NamedTuple):
    """Archived events as arrays for the core.

    A column has an entry for each row, or a single entry that applies to all rows. A column that the query
    doesn't need is a single 0.
    """

    rows: int
    uid: IntArray  # a uint64, viewed as int64
    account: IntArray  # a uint64, viewed as int64
    time_ns: IntArray
    append_ns: IntArray
    offset: IntArray
    number: IntArray  # 0 if the event has a text value
    operation: npt.NDArray[np.int8]
    kind: npt.NDArray[np.int8]  # 0 for a numeric value, else the text value's type tag
    texts: ByteArray  # text values, in the log's binary form
    text_bounds: IntArray  # the start and the end in `texts` for each row
    set_of: npt.NDArray[np.int32]  # each row's property set, an index into `set_bounds`; 0: none
    sets: ByteArray  # property sets, in the log's binary form
    set_bounds: IntArray  # the start and the end in `sets` of each property set
    clean_below: int = 0  # as in the `ArchiveFile` that has the rows

    def native(self, sinces: IntArray) -> Structure:
        """Return the columns as the core's struct.

        `sinces` has the sorted offsets at which dimension values were declared.
        """
        return core.structures["archived_events"](
            count=self.rows,
            times=self.time_ns,
            offsets=self.offset,
            uid=_with_stride(self.uid),
            account=_with_stride(self.account),
            append_ns=_with_stride(self.append_ns),
            number=_with_stride(self.number),
            operation=_with_stride(self.operation),
            kind=_with_stride(self.kind),
            set_of=_with_stride(self.set_of),
            texts=self.texts,
            text_bounds=self.text_bounds,
            sets=self.sets,
            set_bounds=self.set_bounds,
            sinces=sinces,
            since_count=len(sinces),
        )


def _with_stride(values: npt.NDArray[Any]) -> tuple[npt.NDArray[Any], int]:
    """Return a column and its stride from row to row: 1, or 0 if one entry stands for all rows."""
    return values, int(len(values) > 1)


class Wanted(NamedTuple):
    """The archived events that a query asks for."""

    uid: int | None  # None: all metrics
    account: int | None  # None: all accounts
    starts: IntArray  # the starts of sorted, disjoint intervals of event time
    ends: IntArray  # their exclusive ends
    first: int  # the offsets are [first, last)
    last: int
    last_account: int | None = None  # if set, the accounts from `account` up to and including this one match


class ArchivedRows(Protocol):
    """A cursor over the rows that may match a query, one row group at a time, in any order."""

    @property
    def columns(self) -> Columns | None:
        """Return the rows that the last `advance` found, if any."""
        ...

    def advance(self) -> bool:
        """Do a bounded piece of work; return False when everything is done.

        Raises:
            ArchiveDamagedError: a file is damaged.
            FileNotLocalError: a file is in remote storage only.
        """
        ...

    def rewind(self) -> None:
        """Begin again with the first row."""
        ...


class ArchivedEvents(Protocol):
    """A cursor over the events that match a query, in offset order."""

    @property
    def found(self) -> Sequence[tuple[int, EventRecord]]:
        """The events of the last `advance`, as (size of the properties, id and text value; event)."""
        ...

    def advance(self) -> bool:
        """Do a bounded piece of work, as `ArchivedRows.advance` does."""
        ...


class Archived(Protocol):
    """A point-in-time view of an archive.

    It has every accepted event in [start_offset, end_offset), except those in `gaps` and `dropped`.
    """

    start_offset: int
    end_offset: int
    gaps: tuple[tuple[int, int], ...]  # the ranges of offsets [from, to) that the archive lacks
    gap_times: tuple[GapTimes, ...]
    dropped: tuple[Dropped, ...]  # the events that retention has removed

    def time_bounds(self, first: int, last: int) -> tuple[int, int] | None:
        """Return half-open bounds of the event times at the offsets [first, last); None without files."""
        ...

    def rows(
        self, wanted: Wanted, *, has_numbers: bool, has_members: bool, has_sets: bool, appends_from: int
    ) -> ArchivedRows:
        """Return a cursor over the wanted rows. Call it in the event loop iteration that took the view.

        Row groups hold other rows too, so the caller has to check each row. The flags select the columns:
        numeric values, the text values and operations of COUNT_UNIQUE, and property sets. Append times are
        available from the offset `appends_from` on.
        """
        ...

    def events(self, wanted: Wanted, count: int, event_ids: Sequence[bytes] = ()) -> ArchivedEvents:
        """Return a cursor over exactly the first `count` matching events.

        `wanted` has one interval and no `last_account`. Empty `event_ids` match any id.
        """
        ...


def archive_if_contiguous(archived: Archived | None, log_start: int) -> Archived | None:
    """Return the archive if it reaches a log that begins at `log_start` without a gap; else None."""
    if archived is None or not archived.start_offset <= log_start <= archived.end_offset:
        return None
    return archived


def check_offsets_available(
    source: RecordSource,
    archived: Archived | None,
    first: int,
    last: int,
    times: tuple[int, int] | None = None,
) -> None:
    """Check that a usable archive and the log together have all events at the offsets [first, last).

    With `times`, only the events of that half-open range of times are needed.

    Raises:
        UnavailableError: the first events are missing.
    """
    start = source.log_start if archived is None else archived.start_offset
    if first < min(last, start):
        where = "log" if archived is None else "archive"
        raise UnavailableError(
            f"events below offset {start} are no longer in the {where} of partition {source.partition}",
            retriable=False,
        )
    if archived is None:
        return
    for start, end in archived.gaps:
        if start < last and end > first and (times is None or _may_have(archived, start, end, times)):
            raise UnavailableError(
                f"events at offsets from {start} up to {end} are neither in the archive of partition "
                f"{source.partition} nor in its log",
                retriable=False,
            )


def _may_have(archived: Archived, start: int, end: int, times: tuple[int, int]) -> bool:
    """Return whether the gap at the offsets [start, end) may have had events in a range of times."""
    for one in sorted(archived.gap_times, key=lambda one: one.start_offset):
        if one.start_offset <= start and (one.end_ns <= times[0] or times[1] <= one.start_ns):
            start = max(start, one.end_offset)
    return start < end


def check_not_dropped(
    archived: Archived | None,
    uids: Collection[int] | None,
    starts: IntArray,
    ends: IntArray,
    offsets: tuple[int, int],
    *,
    error_hint: str,
) -> None:
    """Check that the archive has dropped no event that a query may need.

    Args:
        archived: the archive.
        uids: the metrics that the query reads; None: all metrics.
        starts: the starts of sorted, disjoint intervals of event time.
        ends: their exclusive ends.
        offsets: half-open bounds of the offsets that the query reads.
        error_hint: a hint for the error message, saying which query would work.

    Raises:
        InvalidRequestError: a needed event may have been dropped.
    """
    dropped = () if archived is None else archived.dropped
    # Report the latest range first, so that a query from the time in the error message succeeds.
    for item in sorted(dropped, key=lambda one: -one.end_ns):
        if uids is not None and item.metric_uid not in uids:
            continue
        if item.start_offset >= offsets[1] or item.end_offset <= offsets[0]:
            continue
        first = int(ends.searchsorted(item.start_ns, side="right"))
        if first == len(ends) or starts[first] >= item.end_ns:
            continue
        raise InvalidRequestError(
            f"this needs raw events that were dropped: metric {item.metric!r} keeps them for a limited time, "
            "and "
            f"{'at most ' if item.is_at_most else ''}{item.events} events timed from "
            f"{format_utc(item.start_ns)} "
            "up to "
            f"{format_utc(item.end_ns)} are gone (retain_raw_days, or the setting retain_months); "
            f"{error_hint}; "
            f"a query from that time on (`--from {format_utc(item.end_ns)}`), or for "
            f"another metric, doesn't need them",
            code=ErrorCode.EVENTS_DROPPED,
            details={
                "metric_code": item.metric,
                "start_ns": item.start_ns,
                "end_ns": item.end_ns,
                "events": item.events,
            },
        )


def format_utc(time_ns: int) -> str:
    """Return a time in the form of RFC 3339, exact, without trailing zeros."""
    seconds, ns = divmod(time_ns, 10**9)
    text = (_BEGINNING + dt.timedelta(seconds=seconds)).replace(tzinfo=None).isoformat()
    return f"{text}.{ns:09d}".rstrip("0") + "Z" if ns else f"{text}Z"


def are_offsets_available(source: RecordSource, archived: Archived | None, first: int, last: int) -> bool:
    """Whether a usable archive and the log have all events at offsets of [first, last)."""
    try:
        check_offsets_available(source, archived, first, last)
    except UnavailableError:
        return False
    return True
