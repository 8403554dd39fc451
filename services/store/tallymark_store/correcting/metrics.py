"""The metrics that a correction concerns, as a partition has them at one moment. Threads may use them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tallymark_protocol.aggregations import Aggregation
from tallymark_protocol.correction_terms import sealed_change_error
from tallymark_protocol.join_spans import open_since
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.schema import Part
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.parts import counts_at


class Held(NamedTuple):
    """A stored event, and the slot that has it."""

    slot: int
    event: EventRecord


class Concerned:
    """A metric, the metrics that count its events as well, and the parts of all of these.

    Args:
        schemas: of the partition; they are copied.
        slots: of the corrected metric, then of the second ones.
        uids: of further slots, which have events that a correction has covered.
        sealing_ns: the time by which periods are sealed.
    """

    def __init__(
        self, schemas: SchemaTable, slots: Sequence[int], uids: Sequence[int], sealing_ns: int
    ) -> None:
        self.schemas = schemas.copy()
        self.slots = list(slots)
        self._parts = {one.slot: (slot, one.part) for slot in slots for one in schemas.parts_of(slot)}
        self.all_slots = sorted({*slots, *self._parts, *map(schemas.slot_of_uid, uids)} - {-1})
        self._open_ns = self._open_from(schemas, sealing_ns)

    def _open_from(self, schemas: SchemaTable, sealing_ns: int) -> dict[int, int]:
        records = {slot: schemas.record(slot) for slot in self.slots}
        return {slot: open_since(record.schema, record.zone, sealing_ns) for slot, record in records.items()}

    def is_current(self, schemas: SchemaTable, sealing_ns: int) -> bool:
        """Return whether the metrics are still the same, and no further period is sealed."""
        return self._open_ns == self._open_from(schemas, sealing_ns) and all(
            (self.schemas.record(slot), self.schemas.parts_of(slot))
            == (schemas.record(slot), schemas.parts_of(slot))
            for slot in self.all_slots
        )

    def aggregation(self, slot: int) -> Aggregation:
        """Return the aggregation of a slot."""
        return self.schemas.record(slot).schema.aggregation

    def parts(self, slot: int, *, subtract: bool) -> list[tuple[int, Part]]:
        """Return a metric's loads, or the part with its voided events."""
        return [(one.slot, one.part) for one in self.schemas.parts_of(slot) if one.part.subtracts == subtract]

    def owner(self, held: Held) -> int:
        """Return the slot of the metric for which an event counts; -1 where its load doesn't count at its time."""
        return self.owner_at(held.slot, held.event.event_time_ns)

    def owner_at(self, slot: int, time_ns: int) -> int:
        """Return `owner` for a slot's events of some time."""
        if slot in self._open_ns:
            return slot
        owner, part = self._parts.get(slot, (-1, None))
        return owner if part is not None and counts_at(part, time_ns) else -1

    def load(self, slot: int) -> str:
        """Return the name of the load that a slot has; "" for a metric's own events."""
        return self._parts[slot][1].name if slot in self._parts else ""

    def check_adjustable(self, slot: int, time_ns: int) -> None:
        """Refuse to correct a change of some time whose amount has gone on from a sealed period. Raises InvalidRequestError."""
        schema = self.schemas.record(slot).schema
        if schema.carries_over and self.is_sealed(slot, time_ns):
            raise sealed_change_error()

    def is_sealed(self, slot: int, time_ns: int) -> bool:
        """Return whether a slot's period of some time is sealed."""
        owner = self._parts[slot][0] if slot in self._parts else slot
        return time_ns < self._open_ns.get(owner, 0)
