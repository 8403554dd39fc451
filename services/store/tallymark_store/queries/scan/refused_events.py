"""Counts the events that weren't accepted, by verdict.

A record keeps all events of its payload, each with a verdict, so duplicates, conflicts and rejected events
remain until that part of the log is dropped. The archive contains only accepted events.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from tallymark_core.layouts import Record
from tallymark_core.library import core
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.queries.scan.raw_totals import METRIC_INDEXES, RUN_EVENTS
from tallymark_store.queries.scan.record_source import (
    ByteArray,
    IntArray,
    RecordCursor,
    RecordSource,
    damaged_record_error,
    rows_between,
)

_VERDICTS: Final = 256  # a verdict is a byte


class RefusedScan:
    """Counts the events that weren't accepted, in the records that were committed when the scan was made."""

    def __init__(
        self, source: RecordSource, *, account: int, code: str, start_ns: int, end_ns: int, applied: int
    ) -> None:
        """Prepare to count the log's events below `applied`. `code` matches every metric that ever had it."""
        # A record's time bounds cover only its accepted events, so they can't be used to skip records.
        self._cursor = RecordCursor(source, rows_between(source, source.log_start, applied))
        self._source = source
        # Event times fit in 64 bits, but a requested range may not.
        start_ns, end_ns = (min(max(bound, -TIME_END_NS), TIME_END_NS) for bound in (start_ns, end_ns))
        self._choice = core.structures["event_filter"](account=account, start=start_ns, end=end_ns)
        self._code = np.frombuffer(code.encode(), np.uint8)
        self._match = np.zeros(METRIC_INDEXES, np.uint8)
        self.counts: IntArray = np.zeros(_VERDICTS, np.int64)
        self.done = not len(self._cursor)

    @property
    def reads_files(self) -> bool:
        """Whether the next step may wait for the disk: run it in a thread."""
        return not self.done and self._cursor.may_wait

    def step(self, events_max: int = RUN_EVENTS) -> bool:
        """Scan about `events_max` further events; return whether the scan is done.

        Raises:
            DamagedError: a record is damaged.
        """
        run = None if self.done else self._cursor.next_run(events_max)
        if run is None:
            self.done = True
            return True
        self._count_verdicts(*run)
        return False

    def _count_verdicts(self, data: ByteArray, records: IntArray) -> None:
        bad = core.count_unaccepted_events(
            data,
            len(data),
            records,
            len(records),
            self._choice,
            self._code,
            len(self._code),
            self._match,
            self.counts,
        )
        if bad >= 0:
            body = int(records[bad, Record.BODY])
            raise damaged_record_error(self._source.partition, self._cursor.segment, body, "it is malformed")
