"""Pages through the accepted raw events of an account, a metric and a time range, in log order.

Events come from the archive first, and from the log after the archive's end. A page's cursor is an offset,
which is valid in both.

An `EventsScan` works in steps, like `TotalsScan`, and reads only events that were committed when it was
created. A page ends at its event limit or its byte limit, whichever comes first, and contains at least one
event. `next_offset` is the offset of the first event after the page. The next page begins there, regardless
of what was appended in the meantime.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Collection, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import EventParts, Record, ScanState
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.messages import EventRecord
from tallymark_store.queries.scan import scan_fields
from tallymark_store.queries.scan.archived_rows import (
    Archived,
    ArchivedEvents,
    Wanted,
    archive_if_contiguous,
    check_not_dropped,
    check_offsets_available,
)
from tallymark_store.queries.scan.equal_bytes import are_equal_to
from tallymark_store.queries.scan.raw_totals import METRIC_INDEXES, RUN_EVENTS, records_in_intervals
from tallymark_store.queries.scan.record_source import (
    ByteArray,
    IntArray,
    RecordCursor,
    RecordSource,
    damaged_record_error,
    rows_between,
)
from tallymark_store.queries.scan.scanned_metric import ScanMetric

PAGE_BYTES_MAX: Final = 8 * 1024 * 1024  # counts properties, ids and texts, plus _EVENT_BYTES for each event
_EVENT_BYTES: Final = 96  # the assumed fixed size of an event
_HITS: Final = 1_024  # the most events that one step decodes
_U64 = struct.Struct("<Q")


class EventsScan:
    """Reads a page of events in steps."""

    def __init__(
        self,
        source: RecordSource,
        *,
        account: int | None,
        metric: ScanMetric | None,
        start_ns: int,
        end_ns: int,
        applied: int,
        from_offset: int = 0,
        limit: int = limits.PAGE_EVENTS_MAX,
        bytes_max: int = PAGE_BYTES_MAX,
        archived: Archived | None = None,
        wanted: Collection[int] | None = None,
        event_ids: Sequence[bytes] = (),
        hits: int | None = None,
        reads_archive: bool = True,
    ) -> None:
        """Prepare to read the events with times in [start_ns, end_ns) at offsets [from_offset, applied).

        Args:
            source: the log's records.
            account: the account; None: all accounts.
            metric: the metric; None: all metrics.
            start_ns: inclusive.
            end_ns: exclusive.
            applied: exclusive.
            from_offset: the offset at which the page starts.
            limit: the most events in the page, at least 1.
            bytes_max: the approximate size limit of the page.
            archived: the archive, which is read instead of the log below its end offset.
            wanted: if the caller filters the events of all metrics itself, the uids that it keeps; None: it
                keeps every event.
            event_ids: if not empty, only events with one of these canonical ids are read.
            hits: the most log events that one step may find; None: as many as one step can decode.
            reads_archive: if False, the caller reads the archive itself, at `archived_offsets`.
        """
        assert limit > 0, "a page holds at least one event"
        first, last = from_offset, applied
        if metric is not None:
            first = max(first, metric.first_offset)
            last = min(last, metric.end_offset)
        archived = archive_if_contiguous(archived, source.log_start)
        split = 0 if archived is None else min(archived.end_offset, applied)
        check_offsets_available(source, archived, first, last, (start_ns, end_ns))
        if start_ns < end_ns and first < last:
            check_not_dropped(
                archived,
                wanted if metric is None else [metric.uid],
                np.array([start_ns], np.int64),
                np.array([end_ns], np.int64),
                (first, last),
                error_hint="totals are kept",
            )
        self._archived: ArchivedEvents | None = None
        self.archived_offsets = first, min(last, split)
        if archived is not None and first < min(last, split) and reads_archive:
            uid = None if metric is None else metric.uid
            starts, ends = np.array([start_ns], np.int64), np.array([end_ns], np.int64)
            asked = Wanted(uid, account, starts, ends, first, min(last, split))
            self._archived = archived.events(asked, limit + 1, event_ids)
        rows = rows_between(source, max(first, split), last)
        self._cursor = RecordCursor(
            source,
            records_in_intervals(
                rows, np.array([start_ns], np.int64), np.array([max(start_ns, end_ns)], np.int64)
            ),
        )
        self._source = source
        self._limit = limit
        self._end_offset = applied
        self._event_ids = event_ids
        self._bytes_left = bytes_max
        self._code = np.frombuffer(metric.code.encode() if metric else b"", np.uint8)
        self._choice = core.structures["event_filter"](
            account=account or 0,
            all_accounts=int(account is None),
            start=start_ns,
            end=end_ns,
            first_offset=max(from_offset, split),
        )
        self._match = np.zeros(METRIC_INDEXES, np.uint8)
        self._hits = np.empty((hits or (_HITS if event_ids else min(_HITS, limit + 1)), 2), np.int64)
        self._described = np.empty((len(self._hits), EventParts.WORDS), np.int64)
        self._state = np.zeros(ScanState.WORDS, np.int64)
        self._run: tuple[ByteArray, IntArray] | None = None
        self.events: list[EventRecord] = []
        self.next_offset: int | None = None  # where the next page begins; None: there is none
        self.done = self._archived is None and not len(self._cursor)

    def run(self) -> None:
        """Do the rest of the work."""
        while not self.step(RUN_EVENTS):
            pass

    def step(self, events_max: int) -> bool:
        """Scan about `events_max` more events, or decode some matches. Return whether the page is done.

        Raises:
            DamagedError: a record is damaged.
        """
        if self.done:
            return True
        if self._archived is not None:
            return self._step_archived(self._archived)
        if self._run is None:
            self._run = self._cursor.next_run(events_max)
            self._state[:] = 0
            if self._run is None:
                self.done = True
                return True
        data, records = self._run
        self._state[ScanState.HITS] = 0
        status = core.select_events(
            data, len(data), records, len(records), self._choice, self._code, len(self._code),
            self._match, self._hits, len(self._hits), self._state,
        )  # fmt: skip
        if status == scan_fields.MALFORMED:
            body = int(records[self._state[ScanState.RECORD], Record.BODY])
            raise damaged_record_error(self._source.partition, self._cursor.segment, body, "it is malformed")
        self.done = self._add_matches(data, records, self._hits[: self._state[ScanState.HITS]])
        if status == scan_fields.DONE:
            self._run = None
        return self.done

    @property
    def reads_files(self) -> bool:
        """Whether the next step may wait for the disk: run it in a thread."""
        return not self.done and (self._archived is not None or self._cursor.may_wait)

    def _step_archived(self, archived: ArchivedEvents) -> bool:
        if archived.advance():
            self.done = not all(
                self._add_if_it_fits(_EVENT_BYTES + size, event) for size, event in archived.found
            )
        else:
            self._archived = None
            self.done = not len(self._cursor)
        return self.done

    def _add_if_it_fits(self, size: int, event: EventRecord) -> bool:
        """Add an event to the page. If it doesn't fit, start the next page there and return False."""
        if self.events and (len(self.events) == self._limit or self._bytes_left < size):
            self.next_offset = event.offset
            return False
        self._bytes_left -= size
        self.events.append(event)
        return True

    def _add_matches(self, data: ByteArray, records: IntArray, hits: IntArray) -> bool:
        """Decode matches into the page. Return True if the page is full, or the end offset is reached."""
        described = self._described[: len(hits)]
        core.describe_events(data, len(data), records, hits, len(hits), described)
        # A record may extend past the end offset.
        is_below = described[:, EventParts.OFFSET] < self._end_offset
        is_wanted = is_below & match_event_ids(self._event_ids, data, described)
        is_full = self._add_event_parts(data, described if is_wanted.all() else described[is_wanted])
        return is_full or not is_below.all()

    def _add_event_parts(self, data: ByteArray, described: IntArray) -> bool:
        """Add events to the page. Return True if one of them doesn't fit, and starts the next page."""
        for fields in described.tolist():
            size = (
                _EVENT_BYTES
                + (fields[EventParts.PROPERTIES_END] - fields[EventParts.PROPERTIES_START])
                + (fields[EventParts.ID_END] - fields[EventParts.ID_START])
                + (fields[EventParts.TEXT_END] - fields[EventParts.TEXT_START])
            )
            if self.events and (len(self.events) == self._limit or self._bytes_left < size):
                self.next_offset = fields[EventParts.OFFSET]
                return True
            self._bytes_left -= size
            self.events.append(decode_event(data, fields, self._source.partition))
        return False


def match_event_ids(
    event_ids: Sequence[bytes], data: ByteArray, described: IntArray
) -> npt.NDArray[np.bool_]:
    """Return for each event whether its id is in `event_ids`. If `event_ids` is empty, all events match."""
    found = np.full(len(described), not event_ids)
    for event_id in event_ids:
        found |= are_equal_to(
            event_id, data, described[:, EventParts.ID_START], described[:, EventParts.ID_END]
        )
    return found


def decode_event(data: ByteArray, fields: list[int], partition: int) -> EventRecord:
    """Decode an event from its `EventParts` row, which points into `data`."""
    (
        offset,
        append_ns,
        account,
        value,
        time,
        operation,
        code_start,
        code_end,
        set_start,
        set_end,
        id_start,
        id_end,
        text_start,
        text_end,
        verdict,
    ) = fields
    return EventRecord(
        account_id=account & (2**64 - 1),
        metric_code=sys.intern(data[code_start:code_end].tobytes().decode("ascii", "replace")),
        value=decode_text_value(data[text_start:text_end].tobytes()) if text_start < text_end else value,
        event_time_ns=time,
        append_time_ns=append_ns,
        operation=operation,
        properties=parse_properties(data[set_start:set_end].tobytes()) if set_start < set_end else {},
        event_id=data[id_start:id_end].tobytes() if id_start < id_end else None,
        partition=partition,
        offset=offset,
        verdict=verdict,
    )


def decode_text_value(encoded: bytes) -> int | str:
    """Decode a tagged text value: a string, or an integer of at least 2^63."""
    if encoded[0] == _TAG_U64 and len(encoded) == 1 + _U64.size:
        return int(_U64.unpack_from(encoded, 1)[0])
    return encoded[1:].decode("utf-8", "replace")


_TAG_U64 = 2
