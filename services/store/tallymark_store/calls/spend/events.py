"""Reads the costs of raw events, for the days whose cells can't answer a query of spend."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from copy import copy as shallow_copy
from functools import cached_property

import numpy as np

from tallymark_core.layouts import Cost
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.totals.spend_rows import UNDECLARED
from tallymark_store.calls.spend.groups import Groups
from tallymark_store.corrections.event_costs import (
    all_event_costs,
    apply_overlay,
    group_equal_events,
    voided_costs,
)
from tallymark_store.corrections.event_reader import event_pages, value_pages
from tallymark_store.corrections.plans import Overlay, overlay_of
from tallymark_store.corrections.work import Tools
from tallymark_store.fold.reads.account_totals import Ints
from tallymark_store.ledger.features.versions import BEFORE_TRACKING, Versions
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.daily_costs import CostSlot
from tallymark_store.queries.raw_reads import Window
from tallymark_store.queries.scan.value_pages import ValueNumbers, Values

_NEVER = 2**63 - 1


class EventCosts:
    """Reads raw events with the rates and corrections that a partition had when the object was made.

    Attributes:
        corrections: those corrections.
    """

    def __init__(
        self,
        tools: Tools,
        partition: Partition,
        feature_index: int,
        slots: Mapping[int, CostSlot],
        groups: Groups,
    ) -> None:
        self.corrections = partition.fold.corrections.fixed_copy()
        self._tools, self._partition, self._feature_index = tools, partition, feature_index
        self._slots, self._groups = slots, groups
        self._versions, self._schemas = partition.judged.ledger.versions, partition.judged.schemas

    def at_rates(self, versions: Versions) -> EventCosts:
        """Return a copy with other rates of the same metrics."""
        found = shallow_copy(self)
        found._versions = versions  # noqa: SLF001 - a copy of this object
        return found

    @cached_property
    def overlay(self) -> Overlay:
        """The effect of the corrections. Read it in a thread."""
        return overlay_of(self.corrections)

    def needs_free_values(self, slot: int) -> bool:
        """Return whether the rates or the groups depend on values that an erasure removes from raw events."""
        keys = {*self._rated_values(slot), *self._groups.dimensions(slot).values()}
        return any(one.key in keys and not one.values for one in self._schemas.record(slot).schema.filters)

    def _rated_values(self, slot: int) -> Mapping[str, Sequence[str]]:
        return self._versions.values_with_own_rates(self._slots[slot].usage.metric_uid)

    async def read(self, slot: int, window: Window) -> AsyncIterator[Ints]:
        """Yield pages of `layouts.Cost`. FIRST_NS is when an event drew, and LAST_NS its event time."""
        reads, offload = self._tools.reads, self._tools.offload
        if self._slots[slot].voids >= 0:
            async for copies in event_pages(reads, self._partition, slot, window):
                yield await offload(self._of_voids, slot, copies)
            return
        numbered = [ValueNumbers(key) for key in self._groups.dimensions(slot).values()]
        async for page in value_pages(
            reads, self._partition, slot, window, self._rated_values(slot), numbered
        ):
            if len(page.offsets):
                yield await offload(self._of_page, slot, page, numbered)

    def _of_page(self, slot: int, page: Values, numbered: Sequence[ValueNumbers]) -> Ints:
        page, rated = apply_overlay(page, self.overlay), len(page.choices) - len(numbered)
        usage = self._slots[slot].usage
        costs = all_event_costs(
            self._versions, self._feature_index, usage, page._replace(choices=page.choices[:rated])
        )
        codes, texts = [], []
        for at, numbers, found in zip(
            self._groups.dimensions(slot), numbered, page.choices[rated:], strict=True
        ):
            texts.append(["", *numbers.values, UNDECLARED])
            since = np.array([0, *(self._declared_since(slot, at, one) for one in numbers.values)], np.int64)
            codes.append(np.where(page.offsets < since[found], len(since), found))
        kinds, samples = group_equal_events(codes, len(page.offsets))
        columns = [
            list(map(own.__getitem__, column[samples].tolist()))
            for own, column in zip(texts, codes, strict=True)
        ]
        rows = np.zeros((len(kinds), Cost.WORDS), np.int64)
        rows[:, Cost.ACCOUNT], rows[:, Cost.SLOT], rows[:, Cost.AMOUNT] = page.accounts, slot, costs.amounts
        rows[:, Cost.FIRST_NS], rows[:, Cost.LAST_NS] = costs.times_ns, page.times_ns
        rows[:, Cost.GROUP] = self._groups.numbers_of(slot, columns)[kinds]
        return rows.compress((costs.amounts > 0) & (costs.sources != BEFORE_TRACKING), axis=0)

    def _of_voids(self, slot: int, copies: Sequence[EventRecord]) -> Ints:
        rows = []
        for copy in copies:
            cost = voided_costs(self._versions, self._feature_index, self._slots[slot].usage, [copy])
            if not len(cost.amounts) or cost.sources[0] == BEFORE_TRACKING:
                continue
            values = [
                UNDECLARED
                if key in copy.properties
                and copy.offset < self._declared_since(slot, at, copy.properties[key])
                else copy.properties.get(key, "")
                for at, key in self._groups.dimensions(slot).items()
            ]
            group = self._groups.number_of(slot, values)
            rows.append(
                (cost.accounts[0], cost.times_ns[0], copy.event_time_ns, slot, group, cost.amounts[0], 0)
            )
        return np.array(rows, np.int64).reshape(-1, Cost.WORDS)

    def _declared_since(self, slot: int, dimension: int, value: str) -> int:
        """Return the offset from which a value has a group of its own."""
        declared = self._schemas.declared(slot)[dimension]
        return declared.get(value, _NEVER) if declared else 0
