"""Reads the numeric fields of raw events as columns, page by page and in any order.

No Python runs for each event.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from tallymark_core.layouts import EventParts
from tallymark_core.library import core
from tallymark_store.queries.scan.archived_rows import Archived, ArchivedRows, Columns, Wanted
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.record_source import ByteArray, IntArray, RecordSource
from tallymark_store.queries.scan.scanned_metric import ScanMetric

_FIELDS: Final = [
    EventParts.OFFSET,
    EventParts.APPEND_NS,
    EventParts.ACCOUNT,
    EventParts.VALUE,
    EventParts.TIME,
]
_HITS: Final = 16_384  # the most log events that one step reads


class Values(NamedTuple):
    """Numeric events of one metric, as columns."""

    offsets: IntArray
    stored_ns: IntArray
    accounts: IntArray  # uint64 account ids, viewed as int64
    values: IntArray
    times_ns: IntArray
    # A row for each requested dimension: the index of the event's value among the requested values, plus one;
    # 0 for any other value.
    choices: IntArray


class ValueNumbers:
    """Numbers the values of a dimension from 1: the given ones, or else all, as scans meet them.

    Attributes:
        values: in the order of their numbers.
    """

    def __init__(self, key: str, values: Sequence[str] | None = None) -> None:
        self.values = list(values or ())
        self._key, self._is_open = key.encode(), values is None
        self._numbers = {value.encode(): number for number, value in enumerate(self.values, 1)}

    def _number_of(self, value: bytes) -> int:
        if self._is_open and value not in self._numbers:
            self.values.append(value.decode(errors="replace"))
            self._numbers[value] = len(self.values)
        return self._numbers.get(value, 0)

    def value_indexes(self, data: ByteArray, sets: IntArray) -> IntArray:
        """Return the row of `Values.choices` for some property sets, given their byte ranges in `data`."""
        found, values = np.empty(len(sets), np.int64), np.empty((len(sets), 2), np.int64)
        index = np.zeros(2 << len(sets).bit_length(), np.int32)
        count = core.number_property_values(
            data, np.ascontiguousarray(sets), len(sets), self._key, len(self._key), index, len(index), values,
            found,
        )  # fmt: skip
        texts = (data[start:end].tobytes() for start, end in values[:count].tolist())
        return np.array([0, *map(self._number_of, texts)], np.int64)[found]


class _LogCallbackScan(EventsScan):
    """Passes the `EventParts` of the log's events to a callback. The caller reads the archive itself."""

    def __init__(
        self, take: Callable[[ByteArray, IntArray], None], source: RecordSource, **named: Any
    ) -> None:
        super().__init__(source, **named, hits=_HITS, reads_archive=False)
        self._take = take

    def _add_event_parts(self, data: ByteArray, described: IntArray) -> bool:
        self._take(data, described)
        return False


class ValuesScan:
    """Reads the events of a metric in pages: `step` until `done`, call `values`, and repeat until `is_over`.

    The arguments are those of `EventsScan`, but `limit` is only the approximate size of a page. `choices`
    lists, by dimension, the values that `Values.choices` distinguishes. The rows of `numbered` follow.
    """

    def __init__(
        self,
        source: RecordSource,
        *,
        account: int | None,
        metric: ScanMetric,
        times: tuple[int, int],
        offsets: tuple[int, int],
        limit: int,
        archived: Archived | None,
        choices: Mapping[str, Sequence[str]],
        numbered: Sequence[ValueNumbers] = (),
    ) -> None:
        self._account, self._uid, self._times, self._limit = account, metric.uid, times, limit
        self._choices = [*(ValueNumbers(key, values) for key, values in choices.items()), *numbered]
        self._pieces: list[Values] = []
        self._count = 0  # number of events in the pieces
        self._log = _LogCallbackScan(
            self._add_log_events,
            source,
            account=account,
            metric=metric,
            start_ns=times[0],
            end_ns=times[1],
            from_offset=offsets[0],
            applied=offsets[1],
            archived=archived,
        )
        self._rows: ArchivedRows | None = None
        first, last = self._log.archived_offsets
        if archived is not None and first < last:
            starts, ends = np.array(times[:1], np.int64), np.array(times[1:], np.int64)
            self._rows = archived.rows(
                Wanted(metric.uid, account, starts, ends, first, last),
                has_numbers=True,
                has_members=False,
                has_sets=bool(self._choices),
                appends_from=0,
            )

    @property
    def is_over(self) -> bool:
        """Whether all events are read."""
        return self._rows is None and self._log.done

    @property
    def done(self) -> bool:
        """Whether a page is ready."""
        return self._count >= self._limit or self.is_over

    @property
    def reads_files(self) -> bool:
        """Whether the next step may read files of the archive: run it in a thread."""
        return self._rows is not None

    def step(self, events_max: int) -> bool:
        """Read some events, and return whether a page is ready. Raises as `EventsScan.step`."""
        if self._rows is None:
            self._log.step(events_max)
        elif not self._rows.advance():
            self._rows = None
        elif self._rows.columns is not None:
            self._add_archived_events(self._rows.columns)
        return self.done

    def values(self) -> Values:
        """Return the page, and begin the next one."""
        pieces, self._pieces, self._count = self._pieces, [], 0
        if len(pieces) == 1:
            return pieces[0]
        nothing = [np.zeros(0, np.int64)] * len(_FIELDS), np.zeros((len(self._choices), 0), np.int64)
        columns = zip([*nothing[0], nothing[1]], *pieces, strict=True)
        return Values._make(np.concatenate(column, axis=-1) for column in columns)

    def _add_columns(self, columns: Sequence[IntArray], choices: Sequence[IntArray]) -> None:
        count = len(columns[0])
        self._pieces.append(
            Values._make([*columns, np.array(choices, np.int64).reshape(len(choices), count)])
        )
        self._count += count

    def _add_log_events(self, data: ByteArray, described: IntArray) -> None:
        sets = described[:, EventParts.PROPERTIES_START : EventParts.PROPERTIES_END + 1]
        self._add_columns(
            [described[:, field].copy() for field in _FIELDS],
            [one.value_indexes(data, sets) for one in self._choices],
        )

    def _add_archived_events(self, rows: Columns) -> None:
        first, last = self._log.archived_offsets
        is_wanted = (rows.offset >= first) & (rows.offset < last) & (rows.uid.view(np.uint64) == self._uid)
        is_wanted &= (rows.time_ns >= self._times[0]) & (rows.time_ns < self._times[1])
        if self._account is not None:
            is_wanted &= rows.account.view(np.uint64) == np.uint64(self._account)
        chosen = slice(None) if is_wanted.all() else np.flatnonzero(is_wanted)

        def column(numbers: IntArray) -> IntArray:
            return np.broadcast_to(numbers, rows.rows)[chosen]

        self._add_columns(
            [column(one) for one in (rows.offset, rows.append_ns, rows.account, rows.number, rows.time_ns)],
            [column(one.value_indexes(rows.sets, rows.set_bounds)[rows.set_of]) for one in self._choices],
        )
