"""Prepares raw events for listing.

An event of a part gets the code of the part's main metric, and events removed by corrections are omitted.
"""

from __future__ import annotations

import msgspec
import numpy as np

from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.definitions.metrics import Part
from tallymark_protocol.messages import EventRecord
from tallymark_store.fold.billing.corrections import Corrections, are_among
from tallymark_store.fold.metrics.parts import counts_at
from tallymark_store.fold.metrics.schemas import SchemaTable


class ListedEvents:
    """Selects the events that currently count, from a scan of all metrics.

    Args:
        schemas: the partition's metrics.
        code: select only events that count for this metric; None: for any metric.
    """

    def __init__(self, schemas: SchemaTable, code: str | None) -> None:
        self._code = code
        self._parts: dict[str, tuple[str, Part]] = {}  # by the code of the part's internal metric
        for slot in range(schemas.count):
            record = schemas.record(slot)
            if not record.deleted:
                for part_slot, part in schemas.parts_of(slot):
                    self._parts[schemas.record(part_slot).schema.code] = record.schema.code, part

    def listed_form(self, event: EventRecord) -> EventRecord | None:
        """Return an event labelled with the metric and the load that it counts for.

        Return None if the event doesn't count, or counts for another metric than the requested one.
        """
        if is_part(event.metric_code):
            code, part = self._parts.get(event.metric_code, ("", None))
            if part is None or part.subtracts or not counts_at(part, event.event_time_ns):
                return None
            event = msgspec.structs.replace(event, metric_code=code, load=part.name)
        return event if self._code in {None, event.metric_code} else None


def apply_corrections(
    events: list[EventRecord], corrections: Corrections, *, keeps: bool
) -> list[EventRecord]:
    """Remove the events that corrections have excluded.

    With `keeps`, such events stay in the list, and name their correction.
    """
    if not len(corrections.excluded):
        return events
    offsets = np.array([event.offset for event in events], np.int64)
    if not keeps:
        return [
            event
            for event, is_out in zip(events, are_among(offsets, corrections.excluded).tolist(), strict=True)
            if not is_out
        ]
    causes = corrections.exclusion_causes(offsets)
    return [
        msgspec.structs.replace(event, correction=cause[0], replaced_by=cause[1])
        if (cause := causes.get(event.offset))
        else event
        for event in events
    ]
