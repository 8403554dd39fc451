"""Lists the newest events in a partition's log, accepted or not, as a live view for people.

The scan runs backwards, one window of offsets per step. It doesn't read the archive, and stops after
`limits.LATEST_REACH` offsets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from tallymark_core.layouts import EventParts, Record, ScanState
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.errors import Reason, TallymarkError
from tallymark_protocol.messages import EventRecord, StoreEvents
from tallymark_protocol.model import OperationType
from tallymark_protocol.values.identifiers import decode_event_id
from tallymark_store.queries.scan import scan_fields
from tallymark_store.queries.scan.event_pages import decode_event, match_event_ids
from tallymark_store.queries.scan.raw_totals import METRIC_INDEXES, RUN_EVENTS
from tallymark_store.queries.scan.record_source import (
    ByteArray,
    IntArray,
    RecordCursor,
    RecordSource,
    damaged_record_error,
    rows_between,
)

_STEP_OFFSETS: Final = 2_048  # the number of offsets read in one step
_HIDDEN_MAX: Final = 20_000  # the scan gives up after decoding this many events that aren't listed


class LatestScan:
    """Collects the newest events, newest first.

    Args:
        source: the log's records.
        request: selects the events, and limits their number.
        applied: the end of the committed log.
        shown: returns an event in the form in which it is listed, or None to omit it.
    """

    reads_files = False

    def __init__(
        self,
        source: RecordSource,
        request: StoreEvents,
        applied: int,
        shown: Callable[[EventRecord], EventRecord | None],
    ) -> None:
        self._source = source
        self._request = request
        self._shown = shown
        self._first = max(applied - limits.LATEST_REACH, 0)
        self._end = applied  # the offsets below this are still unread
        self._hidden = 0
        self._code = np.frombuffer((request.metric_code or "").encode(), np.uint8)
        self._match = np.zeros(METRIC_INDEXES, np.uint8)
        self.events: list[EventRecord] = []
        self.done = False

    def step(self, _events_max: int = RUN_EVENTS) -> bool:
        """Read the preceding range of offsets; return whether the scan is done. Raises DamagedError."""
        if self.done:
            return True
        lowest = max(self._first, self._source.log_start)
        first, count = max(self._end - _STEP_OFFSETS, lowest), self._request.limit - len(self.events)
        cursor = RecordCursor(self._source, rows_between(self._source, first, self._end))
        found: list[EventRecord] = []
        while (run := cursor.next_run(RUN_EVENTS)) is not None:
            found = self._newest_events(*run, first, count, cursor.segment) + found
        self.events += found[:count]
        self._end = first
        self.done = first <= lowest or len(found) >= count or self._hidden > _HIDDEN_MAX
        return self.done

    def _newest_events(
        self, data: ByteArray, records: IntArray, first: int, count: int, segment: int
    ) -> list[EventRecord]:
        """Return up to `count` of the records' newest unread events, at offsets from `first` on."""
        account = self._request.account_id
        choice = core.structures["event_filter"](
            account=account or 0,
            all_accounts=int(account is None),
            start=-(2**63),
            end=2**63 - 1,
            first_offset=first,
            with_refused=1,
            only_refused=int(self._request.only_refused),
        )
        hits, state = np.zeros((_STEP_OFFSETS, 2), np.int64), np.zeros(ScanState.WORDS, np.int64)
        status = core.select_events(
            data,
            len(data),
            records,
            len(records),
            choice,
            self._code,
            len(self._code),
            self._match,
            hits,
            len(hits),
            state,
        )
        if status == scan_fields.MALFORMED:
            raise damaged_record_error(
                self._source.partition,
                segment,
                int(records[state[ScanState.RECORD], Record.BODY]),
                "it is malformed",
            )
        described = np.zeros((int(state[ScanState.HITS]), EventParts.WORDS), np.int64)
        core.describe_events(data, len(data), records, hits, len(described), described)
        described = described[match_event_ids(self._request.event_ids, data, described)]
        found = []
        for row in described[described[:, EventParts.OFFSET] < self._end][::-1]:
            event = self._shown(
                decode_event(data, _clear_malformed_fields(data, row.tolist()), self._source.partition)
            )
            if event is None:
                self._hidden += 1
                continue
            found.append(event)
            if len(found) == count:
                break
        return found


def _clear_malformed_fields(data: ByteArray, fields: list[int]) -> list[int]:
    """Return an event's `EventParts` with malformed fields cleared. Only unaccepted events have any."""
    if fields[EventParts.VERDICT] == Reason.ACCEPTED:
        return fields
    for start, end, read in (
        (EventParts.PROPERTIES_START, EventParts.PROPERTIES_END, parse_properties),
        (EventParts.ID_START, EventParts.ID_END, decode_event_id),
    ):
        try:
            read(data[fields[start] : fields[end]].tobytes())
        except TallymarkError, ValueError, IndexError:
            fields[end] = fields[start]
    if fields[EventParts.OPERATION] not in set(OperationType):
        fields[EventParts.OPERATION] = OperationType.NONE
    return fields
