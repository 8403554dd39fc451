"""Builds the voids for withdrawn takes: a client has told its caller "refused", as no response came.

Each stored event is cancelled by the same copy of it that `void` would store, with the same id, so that an
event is voided only once. If a derived metric also counts the event, its derived event is voided with it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.chunks.payload import metric_codes, parse_properties
from tallymark_protocol.chunks.single_events import metric_numbers, read_event, read_time
from tallymark_protocol.definitions.voids import copy_properties, id_of_copy
from tallymark_protocol.model import Event
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import SchemaTable
from tallymark_store.partition.chunk_table import PRODUCER_WORD, chunk_event_counts, chunk_words
from tallymark_store.partition.derived_events import PRODUCER
from tallymark_store.partition.prepared import Bytes, Ints
from tallymark_store.wal import RecordMeta

REASON: Final = "the caller was told no, as no answer had come in time"


def with_derived_events(
    data: Bytes, columns: Ints, verdicts: Bytes | None, event: int, counting: Callable[[str], list[str]]
) -> list[int]:
    """Return the index of an accepted event in its record, and the indexes of its derived events.

    `counting` returns the codes of the metrics that are derived from a metric.
    """
    chunks = chunk_words(data, columns)
    counts = chunk_event_counts(chunks)
    if int(chunks[-1, PRODUCER_WORD]) != PRODUCER:
        return [event]
    metrics, codes = metric_numbers(data, columns), metric_codes(data, columns)
    first_added = int(counts[:-1].sum())
    same = metrics[:first_added] == metrics[event]
    if verdicts is not None:
        same &= verdicts[:first_added] == 0
    # A derived metric's events are in the same order as their source events.
    rank = int(np.count_nonzero(same[:event]))
    derived_codes = counting(codes[int(metrics[event])])
    added = metrics[first_added:]
    derived = [
        first_added + int(np.flatnonzero(added == number)[rank])
        for number in sorted_distinct(added).tolist()
        if codes[number] in derived_codes
    ]
    return [event, *derived]


def undeclared_dimensions(
    schemas: SchemaTable, slot: int, properties: Mapping[str, str], offset: int
) -> list[str]:
    """Return the dimensions whose value in an event was declared only after the event's `offset`.

    The event was counted as having an undeclared value in these dimensions.
    """
    return [
        dimension.key
        for dimension, declared in zip(
            schemas.record(slot).schema.filters, schemas.declared(slot), strict=True
        )
        if declared.get(properties.get(dimension.key, ""), 0) > offset
    ]


def build_void_event(
    meta: RecordMeta,
    data: Bytes,
    columns: Ints,
    event: int,
    schemas: SchemaTable,
    code_of: Callable[[str], str],
) -> Event:
    """Return the event that voids a record's event. `code_of` maps a metric to the metric of its voids."""
    code = metric_codes(data, columns)[int(metric_numbers(data, columns)[event])]
    stored, time_ns = read_event(data, columns, event), read_time(data, columns, event)
    offset, slot = meta.base_offset + event, schemas.slot_of(code)
    properties = parse_properties(stored.properties)
    undeclared = undeclared_dimensions(schemas, slot, properties, offset)
    return Event(
        stored.account,
        code_of(code),
        stored.value,
        meta.append_ns if time_ns == TIME_ABSENT else time_ns,
        copy_properties(properties, meta.partition, offset, meta.append_ns, REASON, undeclared),
        id=id_of_copy(meta.partition, offset),
    )
