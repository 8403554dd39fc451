"""Reads the voided events from a payload.

An event is voided by storing a copy of it in an internal metric. The copy's properties have the original's
place in the log and its append time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import metric_numbers, read_event, read_time
from tallymark_protocol.definitions.voids import (
    VoidedPlace,
    id_of_amended,
    reserved_properties,
    voided_place,
    voided_properties,
)
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.ledger.storage.arrays import Bytes, Ints


class VoidedEvent(NamedTuple):
    """An event that was voided."""

    account: int
    slot: int  # the slot of the event's metric
    value: int
    offset: int
    stored_ns: int
    time_ns: int
    properties: Mapping[str, str]
    amended: int = -1  # the position in the payload of the event that replaces it; -1: none
    reserved: Mapping[str, str] = {}  # the properties of its reservation, by which caps counted it


def voided_events(
    data: Bytes, columns: Ints, slots: Ints, verdicts: Bytes | None, owners: Mapping[int, int]
) -> list[VoidedEvent]:
    """Return the events that a payload's accepted events void.

    `owners` maps each slot that holds voided events to the slot of the metric that they are subtracted from.
    """
    owner_of = np.array([owners.get(slot, -1) for slot in slots.tolist()], np.int64)[
        metric_numbers(data, columns)
    ]
    chosen = owner_of >= 0
    if verdicts is not None:
        chosen &= verdicts == 0
    found = []
    for event in np.flatnonzero(chosen).tolist():
        copy, time_ns = read_event(data, columns, event), read_time(data, columns, event)
        properties = parse_properties(copy.properties)
        place = voided_place(properties)
        if place is not None:
            stored_ns = place.stored_ns if place.stored_ns >= 0 else time_ns
            found.append(
                VoidedEvent(
                    copy.account,
                    int(owner_of[event]),
                    copy.value,
                    place.offset,
                    stored_ns,
                    time_ns,
                    voided_properties(properties),
                    event - 1 if _amends(data, columns, verdicts, event - 1, place) else -1,
                    reserved_properties(properties),
                )
            )
    return found


def _amends(data: Bytes, columns: Ints, verdicts: Bytes | None, event: int, voided: VoidedPlace) -> bool:
    """Return whether the event at a position replaces a voided event, whose copy then follows it directly."""
    if event < 0 or (verdicts is not None and verdicts[event]):
        return False
    return read_event(data, columns, event).id == encode_event_id(
        id_of_amended(voided.partition, voided.offset)
    )
