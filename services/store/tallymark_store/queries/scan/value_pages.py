"""Pages through raw events as `event_pages` does, and returns their numbers as columns in place of objects."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from tallymark_core.layouts import EventParts
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.sections import property_set
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.record_source import ByteArray, IntArray

_FIELDS: Final = [
    EventParts.OFFSET,
    EventParts.APPEND_NS,
    EventParts.ACCOUNT,
    EventParts.VALUE,
    EventParts.TIME,
]


class Values(NamedTuple):
    """Events of a metric with numbers, in log order."""

    offsets: IntArray
    stored_ns: IntArray
    accounts: IntArray  # as signed words
    values: IntArray
    times_ns: IntArray
    sets: IntArray  # positions in `properties`
    properties: list[dict[str, str]]


class ValuesScan(EventsScan):
    """Reads a page of values in steps. Unless it `has_properties`, all events seem to have none."""

    def __init__(self, *args: Any, has_properties: bool, **named: Any) -> None:
        super().__init__(*args, **named)
        self._has_properties = has_properties
        self._tables: list[IntArray] = []  # of the events in the log, with the columns of `Values`
        self._count = 0  # of these events
        self._sets = {b"": 0}  # their positions, by encoded set of properties

    def values(self) -> Values:
        """Return the page."""
        archived = [
            (
                *(
                    one.offset,
                    one.append_time_ns,
                    np.uint64(one.account_id).view(np.int64),
                    one.value,
                    one.event_time_ns,
                ),
                self._position(property_set(one.properties.items())) if self._has_properties else 0,
            )
            for one in self.events
        ]
        table = np.concatenate([np.array(archived, np.int64).reshape(-1, len(_FIELDS) + 1), *self._tables])
        offsets, stored_ns, accounts, values, times_ns, sets = np.ascontiguousarray(table.T)
        properties = [parse_properties(one) if one else {} for one in self._sets]
        return Values(offsets, stored_ns, accounts, values, times_ns, sets, properties)

    def _take_described(self, data: ByteArray, described: IntArray) -> bool:
        if len(described) and (self._count >= self._limit or self._bytes_left < 0):
            self.next_offset = int(described[0, EventParts.OFFSET])
            return True
        sets = np.zeros(len(described), np.int64)
        if self._has_properties:
            starts, firsts, sets = np.unique(
                described[:, EventParts.PROPERTIES_START], return_index=True, return_inverse=True
            )
            spans = zip(starts.tolist(), described[firsts, EventParts.PROPERTIES_END].tolist(), strict=True)
            sets = np.array([self._position(data[start:end].tobytes()) for start, end in spans], np.int64)[
                sets
            ]
        self._tables.append(np.column_stack([described[:, _FIELDS], sets]))
        self._count += len(described)
        return False

    def _position(self, encoded: bytes) -> int:
        if encoded not in self._sets:
            self._sets[encoded] = len(self._sets)
            self._bytes_left -= len(encoded)
        return self._sets[encoded]
