"""Which metrics of a partition draw on a feature, void such events, or have a feature's grants."""

from __future__ import annotations

from typing import Final, NamedTuple

from tallymark_protocol.features import FeatureRecord
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.cell_stats import aggregation
from tallymark_store.partition.ledger.draws import Drawing
from tallymark_store.partition.prepared import Ints

_REMEMBERED_MAX: Final = 1_024  # metric tables of payloads


class Uses(NamedTuple):
    """What the events of some metrics do."""

    draws: bool  # some use features up
    gives_back: bool  # some void events that did
    has_grants: bool  # some are grants
    posts: bool  # some are overage or alerts
    is_complete: bool  # all draw, or are grants


class MetricUses:
    """The features of a partition's metrics, by the slots of the metrics.

    Attributes:
        schema_changes: the count of changes of metrics that the tables know; -1 if the tables are out of date.
        drawing: how a metric's events use a feature up.
        holders: the place of the feature whose grants are a metric's events.
        voids: for the voided events of a metric that has ever drawn, the slot of that metric.
    """

    def __init__(self) -> None:
        self.schema_changes = -1
        self.drawing: dict[int, Drawing] = {}
        self.holders: dict[int, int] = {}
        self.voids: dict[int, int] = {}
        self._of_payloads: dict[bytes, Uses] = {}

    def learn(
        self, features: list[FeatureRecord], all_versions: list[FeatureRecord], schemas: SchemaTable
    ) -> None:
        """Fill the tables anew."""
        self.schema_changes = schemas.changes
        self.drawing, self.holders, self._of_payloads = {}, {}, {}
        for place, record in enumerate(features):
            if record.deleted:
                continue
            if (slot := schemas.slot_of_uid(record.uid)) >= 0:
                self.holders[slot] = place
            for uid, draw in zip(record.metrics, record.feature.draws, strict=True):
                if (slot := schemas.slot_of_uid(uid)) >= 0:
                    self.drawing[slot] = Drawing(place, draw, not aggregation(schemas, slot).has_values)
        ever_drawing = {schemas.slot_of_uid(uid) for record in all_versions for uid in record.metrics}
        self.voids = {
            one.slot: slot
            for slot in ever_drawing - {-1}
            for one in schemas.parts_of(slot)
            if one.part.subtracts
        }

    def of_payload(self, schemas: SchemaTable, slots: Ints) -> Uses:
        """Return what the events of a payload's metrics do."""
        key = slots.tobytes()
        found = self._of_payloads.get(key)
        if found is None:
            known = [slot for slot in slots.tolist() if slot >= 0]
            found = Uses(
                draws=not self.drawing.keys().isdisjoint(known),
                gives_back=not self.voids.keys().isdisjoint(known),
                has_grants=not self.holders.keys().isdisjoint(known),
                posts=any(map(schemas.role_of, known)),
                is_complete=all(slot in self.drawing or slot in self.holders for slot in slots.tolist()),
            )
            if len(self._of_payloads) >= _REMEMBERED_MAX:
                self._of_payloads.clear()
            self._of_payloads[key] = found
        return found
