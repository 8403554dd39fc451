"""Classifies a partition's metrics: which draw on a feature, which hold loads or voids of such a metric, and which hold grants."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.definitions.loads import part_prefix
from tallymark_protocol.definitions.metrics import MetricRecord, Part
from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.metrics.parts import for_account
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.ledger.features.draw_tables import Drawing, SlotDraws
from tallymark_store.ledger.features.versions import Versions
from tallymark_store.ledger.storage.arrays import Ints

_REMEMBERED_MAX: Final = 1_024  # metric tables of payloads


class Uses(NamedTuple):
    """What the events of some metrics do."""

    draws: bool  # some use features up
    gives_back: bool  # some void events that did
    has_grants: bool  # some are grants
    posts: bool  # some are overage or alerts
    is_complete: bool  # all draw, or are grants


class Sources(NamedTuple):
    """The loads of the metrics that draw on recounted features, as the sources of usage rows."""

    applied: frozenset[int] = frozenset()
    deleted: frozenset[int] = frozenset()
    # The loads that were applied or reverted after a period was sealed, each with its metric.
    partial: Mapping[int, tuple[Part, MetricRecord]] = {}

    def spans_for(self, source: int, months: AccountMonths) -> list[int]:
        """Return the ranges of time in which a load counts for an account, as `Part.spans`."""
        if source not in self.partial:
            return [0, TIME_END_NS] if source in self.applied else []
        part, record = self.partial[source]
        return for_account(part, partial(months.open_since, record.schema, record.zone)).spans


class MetricUses:
    """The features of a partition's metrics, by the slots of the metrics.

    Attributes:
        schema_changes: the count of changes of metrics that the tables know; -1 if the tables are out of
            date.
        drawing: how a metric's events use a feature up.
        draws: the same by event time, also for loads.
        sources: the loads among these.
        holders: the place of the feature whose grants are a metric's events.
        voids: for the voided events of a metric that has ever drawn, the slot of that metric.
    """

    def __init__(self) -> None:
        self.schema_changes = -1
        self.drawing: dict[int, Drawing] = {}
        self.draws: dict[int, SlotDraws] = {}
        self.sources = Sources()
        self.holders: dict[int, int] = {}
        self.voids: dict[int, int] = {}
        self._of_payloads: dict[bytes, Uses] = {}

    def learn(
        self,
        features: list[FeatureRecord],
        all_versions: list[FeatureRecord],
        versions: Versions,
        schemas: SchemaTable,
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
        self._learn_rates(versions, schemas)

    def _learn_rates(self, versions: Versions, schemas: SchemaTable) -> None:
        self.draws = {
            slot: SlotDraws([(0, place, draw)], counts)
            for slot, (place, draw, counts) in self.drawing.items()
            if place not in versions.beginnings
        }
        applied, deleted, in_part = set(), set(), {}
        for uid, rates in versions.rates.items():
            if (slot := schemas.slot_of_uid(uid)) < 0 or slot in self.draws:
                continue
            self.draws[slot] = own = SlotDraws(rates, not aggregation(schemas, slot).has_values)
            counting = {one.slot for one in schemas.parts_of(slot) if one.part.spans[-1:] == [TIME_END_NS]}
            for load, part in schemas.parts_of(slot):
                if not part.subtracts and (part.switches or part.spans != [0, TIME_END_NS]):
                    in_part[load + 1] = part, schemas.record(slot)
            for load in loads_of(schemas, slot):
                self.draws[load] = own._replace(source=load + 1, is_staged=load not in counting)
                if load in counting:
                    applied.add(load + 1)
                elif schemas.record(load).deleted and load + 1 not in in_part:
                    deleted.add(load + 1)
        self.sources = Sources(frozenset(applied), frozenset(deleted), in_part)

    def of_payload(self, schemas: SchemaTable, slots: Ints) -> Uses:
        """Return what the events of a payload's metrics do."""
        key = slots.tobytes()
        found = self._of_payloads.get(key)
        if found is None:
            known = [slot for slot in slots.tolist() if slot >= 0]
            found = Uses(
                draws=not self.draws.keys().isdisjoint(known),
                gives_back=not self.voids.keys().isdisjoint(known),
                has_grants=not self.holders.keys().isdisjoint(known),
                posts=any(map(schemas.role_of, known)),
                is_complete=all(slot in self.drawing or slot in self.holders for slot in slots.tolist()),
            )
            if len(self._of_payloads) >= _REMEMBERED_MAX:
                self._of_payloads.clear()
            self._of_payloads[key] = found
        return found


def loads_of(schemas: SchemaTable, slot: int) -> list[int]:
    """Return the slots of a metric's loads, whether they count or not."""
    prefix, voids = part_prefix(schemas.record(slot).schema.code), schemas.voids_slots
    # The code may have been another metric's before, and afterwards.
    own = schemas.record(slot)
    records = map(schemas.record, range(schemas.count))
    end = min(
        (one.uid for one in records if one.schema.code == own.schema.code and one.uid > own.uid),
        default=2**64,
    )
    return [
        other
        for other in range(schemas.count)
        if schemas.record(other).schema.code.startswith(prefix)
        and other not in voids
        and own.uid < schemas.record(other).uid < end
    ]
