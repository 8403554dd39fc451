"""Rejects the void of an event that a correction has removed, because it would be subtracted twice.

This happens when the caller looked the event up before the correction. The void is rejected as if another
call had voided the event, and the caller looks the event up again.
"""

from __future__ import annotations

import numpy as np

from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import metric_numbers, read_event
from tallymark_protocol.definitions.voids import voided_place
from tallymark_protocol.errors import Reason
from tallymark_store.fold.billing.corrections import are_among
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Ints


def reject_corrected_voids(
    partition: Partition, payload: Bytes, columns: Ints, slots: Ints, verdicts: Bytes
) -> None:
    """Reject each void in a payload whose event a correction has removed, by writing to `verdicts`."""
    if not partition.has_corrections:
        return
    is_copy = np.isin(slots, list(partition.judged.schemas.voids_slots))[metric_numbers(payload, columns)]
    rows = np.flatnonzero(is_copy & (verdicts == 0))
    places = [
        voided_place(parse_properties(read_event(payload, columns, row).properties)) for row in rows.tolist()
    ]
    offsets = np.array([-1 if place is None else min(place.offset, 2**63 - 1) for place in places], np.int64)
    for out in (partition.fold.corrections.excluded, *partition.judged.taken_out.values()):
        verdicts[rows[are_among(offsets, out)]] = Reason.REFUSED_TOGETHER
