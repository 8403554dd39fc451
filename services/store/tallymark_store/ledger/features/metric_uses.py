"""Classifies a partition's metrics: which draw on a feature, and which hold loads, voids or grants."""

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
from tallymark_store.ledger.features.draw_tables import MetricDraw, SlotDraws, draw_tables
from tallymark_store.ledger.features.versions import Versions
from tallymark_store.ledger.storage.arrays import Ints

_CACHED_PAYLOADS_MAX: Final = 1_024  # the most distinct sets of metrics whose `PayloadEffects` are cached


class PayloadEffects(NamedTuple):
    """Flags for the kinds of ledger changes that a payload can cause, judging by its metrics."""

    draws: bool  # some events draw on features
    has_voids: bool  # some events void events that drew on a feature
    has_grants: bool  # some events create or change grants or reservations
    has_pending_events: bool  # some events are overage or alerts that the leader wrote
    is_complete: bool  # every metric draws on a feature, or holds a feature's grants


class Loads(NamedTuple):
    """The state of the loads that draw on recounted features, each identified by its slot plus one."""

    applied: frozenset[int] = frozenset()
    deleted: frozenset[int] = frozenset()
    # The loads that were applied or reverted after a period was sealed, each with its metric.
    partial: Mapping[int, tuple[Part, MetricRecord]] = {}

    def counted_time_ranges(self, source: int, months: AccountMonths) -> list[int]:
        """Return the ranges of event time in which a load counts for an account, as in `Part.spans`."""
        if source not in self.partial:
            return [0, TIME_END_NS] if source in self.applied else []
        part, record = self.partial[source]
        return for_account(part, partial(months.open_since, record.schema, record.zone)).spans


class FeatureMetrics:
    """Maps a partition's metrics, by slot, to the features that they affect.

    Attributes:
        schema_changes: `SchemaTable.changes` when these maps were built; -1 if they are out of date.
        drawing: how each metric draws on a feature at present.
        draws: how each metric, and each of its loads, has drawn over time.
        draw_tables: `draws`, encoded for the core.
        loads: the state of those loads.
        grant_metrics: for each internal metric that holds a feature's grants, the feature's index.
        voids: for each slot that holds the voided events of a metric that has ever drawn, the metric's slot.
    """

    def __init__(self) -> None:
        self.schema_changes = -1
        self.drawing: dict[int, MetricDraw] = {}
        self.draws: dict[int, SlotDraws] = {}
        self.draw_tables = draw_tables({}, 0)
        self.loads = Loads()
        self.grant_metrics: dict[int, int] = {}
        self.voids: dict[int, int] = {}
        self._effects_cache: dict[bytes, PayloadEffects] = {}

    def rebuild(
        self,
        features: list[FeatureRecord],
        all_versions: list[FeatureRecord],
        versions: Versions,
        schemas: SchemaTable,
    ) -> None:
        """Rebuild the maps from the features and the metrics."""
        self.schema_changes = schemas.changes
        self.drawing, self.grant_metrics, self._effects_cache = {}, {}, {}
        for feature_index, record in enumerate(features):
            if record.deleted:
                continue
            if (slot := schemas.slot_of_uid(record.uid)) >= 0:
                self.grant_metrics[slot] = feature_index
            for uid, draw in zip(record.metrics, record.feature.draws, strict=True):
                if (slot := schemas.slot_of_uid(uid)) >= 0:
                    self.drawing[slot] = MetricDraw(
                        feature_index, draw, not aggregation(schemas, slot).has_values
                    )
        ever_drawing = {schemas.slot_of_uid(uid) for record in all_versions for uid in record.metrics}
        self.voids = {
            one.slot: slot
            for slot in ever_drawing - {-1}
            for one in schemas.parts_of(slot)
            if one.part.subtracts
        }
        self._rebuild_draws(versions, schemas)
        self.draw_tables = draw_tables(self.draws, schemas.count)

    def _rebuild_draws(self, versions: Versions, schemas: SchemaTable) -> None:
        self.draws = {
            slot: SlotDraws([(0, feature_index, draw)], counts)
            for slot, (feature_index, draw, counts) in self.drawing.items()
            if feature_index not in versions.recount_starts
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
            for load in load_slots_of_metric(schemas, slot):
                self.draws[load] = own._replace(source=load + 1, is_staged=load not in counting)
                if load in counting:
                    applied.add(load + 1)
                elif schemas.record(load).deleted and load + 1 not in in_part:
                    deleted.add(load + 1)
        self.loads = Loads(frozenset(applied), frozenset(deleted), in_part)

    def payload_effects(self, schemas: SchemaTable, slots: Ints) -> PayloadEffects:
        """Return which kinds of ledger changes a payload with the metrics in `slots` can cause."""
        key = slots.tobytes()
        found = self._effects_cache.get(key)
        if found is None:
            known = [slot for slot in slots.tolist() if slot >= 0]
            found = PayloadEffects(
                draws=not self.draws.keys().isdisjoint(known),
                has_voids=not self.voids.keys().isdisjoint(known),
                has_grants=not self.grant_metrics.keys().isdisjoint(known),
                has_pending_events=any(map(schemas.role_of, known)),
                is_complete=all(
                    slot in self.drawing or slot in self.grant_metrics for slot in slots.tolist()
                ),
            )
            if len(self._effects_cache) >= _CACHED_PAYLOADS_MAX:
                self._effects_cache.clear()
            self._effects_cache[key] = found
        return found


def load_slots_of_metric(schemas: SchemaTable, slot: int) -> list[int]:
    """Return the slots of all of a metric's loads, whether they are applied or not."""
    prefix, voids = part_prefix(schemas.record(slot).schema.code), schemas.voids_slots
    # Another metric may have had the same code earlier or later, so only a range of uids belongs to this
    # metric.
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
