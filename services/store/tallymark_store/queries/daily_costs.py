"""Reads what events drew on a feature each day, from day cells and the feature's rates (ADR 69).

The days are those of each metric's time zone. The core computes the costs, and flags the days whose cells
don't determine the exact cost. Spend, what-if and the ledger's measurements all read them here.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.layouts import Cost, CostSource, Counters, Floors
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.fold.files.cell_groups import day_kind
from tallymark_store.fold.files.wanted_groups import WantedGroups, groups_between
from tallymark_store.fold.reads.account_totals import Ints
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.tables.state_arrays import StateArrays
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.features.draw_tables import SlotDraws, draw_tables
from tallymark_store.ledger.features.versions import OWN_EVENTS, UsageSlot, Versions

INEXACT: Final = 1  # the core's COST_INEXACT
DAY_NS_MAX: Final = DAY_NS + DAY_NS // 12  # a day is longer when daylight saving time ends
_UNDECLARED: Final = 2  # the kind of a `GroupValue` that stands for all undeclared values
_FIRST_ROWS: Final = 256
_BATCH_ROWS: Final = 65_536  # more than the cells of one day; a thread waits for the GIL after each batch

Days = dict[int, int]  # costs by the start of a day, in no order


class Costs(NamedTuple):
    """The daily costs of an account's events."""

    by_value: dict[tuple[str, ...], Days]  # by the values of the requested dimensions; "" is a missing value
    # False if the range has a negative value, a rate that changed within a day, a day with too many
    # combinations, or days that retention has deleted.
    is_exact: bool

    @property
    def days(self) -> Days:
        """The costs of all events, if no dimension was requested."""
        return self.by_value.get((), {})


class CostSlot(NamedTuple):
    """A metric, a load, or the voided events of either."""

    usage: UsageSlot
    voids: int = -1  # the slot whose voided events it has; -1: its own events count


def cost_slots(ledger: Ledger, schemas: SchemaTable, feature_index: int) -> dict[int, CostSlot]:
    """Return by slot everything that has ever drawn on a feature. Voided events come last.

    `schemas` is the judge's table of metrics, which the ledger uses too.
    """
    ledger.sync_metrics(schemas)
    usages = ledger.usage_slots(schemas, feature_index)
    found = {slot: CostSlot(usage) for slot, usage in usages.items()}
    for slot, usage in usages.items():
        found |= {one.slot: CostSlot(usage, slot) for one in schemas.parts_of(slot) if one.part.subtracts}
    return found


class DailyCosts:
    """Reads the daily costs of one feature, at the rates that the ledger had when the object was made.

    Costs are rows of `layouts.Cost`. Reads raise DamagedError if a file of spilled cells is damaged.

    Attributes:
        slots: the feature's `cost_slots`.
        zones: the time zones of the feature's metrics.
        legacy_ns: events that were stored until then may cost what their offset says, which cells don't have.
    """

    def __init__(self, fold: Fold, ledger: Ledger, schemas: SchemaTable, feature_index: int) -> None:
        self.slots = cost_slots(ledger, schemas, feature_index)
        self._fold, self._billings, self._loads = fold, ledger.billings, ledger.loads
        sources = np.zeros((schemas.count, CostSource.WORDS), np.int64)
        for slot, (usage, voids) in self.slots.items():
            own, sign = (slot, 1) if voids < 0 else (voids, -1)
            sources[slot] = slot, own, sign, _hidden_rates(ledger, schemas, own, usage)
        self._rates_of = partial(
            core.structures["feature_rates"],
            sources=sources,
            source_count=len(sources),
            feature=feature_index,
        )
        self._rates = self._rates_of(**ledger.metrics.draw_tables._asdict())
        self.zones: list[ZoneTable] = [schemas.record(slot).zone for slot in self._folded_slots()]
        starts = ledger.versions.recount_starts.values()
        self.legacy_ns = max((one.append_ns for one in starts if one.has_opening_balance), default=0)

    def at_rates(self, versions: Versions) -> DailyCosts:
        """Return a copy with other rates of the same metrics."""
        draws = {
            slot: SlotDraws(versions.rates[one.usage.metric_uid], not one.usage.has_values)
            for slot, one in self.slots.items()
        }
        found, tables = copy.copy(self), draw_tables(draws, max(draws, default=0) + 1)
        found._rates = self._rates_of(**tables._asdict())  # noqa: SLF001 - a copy of this object
        return found

    def _folded_slots(self) -> list[int]:
        return [slot for slot in self.slots if slot < self._fold.schemas.count]

    def has_dimension(self, key: str) -> bool:
        """Return whether a property is a dimension of all of the feature's metrics."""
        filters = (self._fold.schemas.record(slot).schema.filters for slot in self._folded_slots())
        return all(any(dimension.key == key for dimension in some) for some in filters)

    def wanted_groups(self, accounts: Sequence[int], times: Period) -> WantedGroups:
        """Return the spilled cells that `account_costs` would read, so that a thread can load them first."""
        days = 0, times.start_ns - DAY_NS_MAX, times.end_ns
        return groups_between(self._fold.state.spilled, self._folded_slots(), accounts, [days])

    def of_account(self, account: int, slot: int, first_ns: int, end_ns: int) -> Iterator[Ints]:
        """Yield the costs of an account's days that start in a range, in batches of whole days."""
        fold, capacity = self._fold, _FIRST_ROWS
        arrays = fold.state.arrays.native, fold.schemas.arrays.native, fold.dimensions.arrays.native
        while slot < fold.schemas.count:
            rows = np.empty((capacity, Cost.WORDS), np.int64)
            count = core.account_day_costs(
                self._rates, *arrays, account, slot, first_ns, end_ns, rows, capacity
            )
            if count < 0:
                raise fold.damage_of(count)
            if count <= capacity:
                yield rows[:count]
                return
            first_ns, capacity = rows.item(-1, Cost.FIRST_NS), _BATCH_ROWS
            yield rows[rows[:, Cost.FIRST_NS] < first_ns]

    def of_all(self, first_ns: int, end_ns: int) -> Iterator[Ints]:
        """Yield the costs of all accounts' days that start in a range. A batch is valid until the next."""
        fold, rows = self._fold, np.empty((_BATCH_ROWS, Cost.WORDS), np.int64)

        def batches(state: StateArrays) -> Iterator[Ints]:
            position, arrays = np.zeros(1, np.int64), (state.native, fold.dimensions.arrays.native)
            while position[0] < state.counters[Counters.CELLS]:
                count = core.all_day_costs(self._rates, *arrays, first_ns, end_ns, position, rows, len(rows))
                yield rows[: fold.dimensions.arrays.check(count)]

        yield from batches(fold.state.arrays)
        for slot in self._folded_slots():
            for spilled in spilled_copies(fold, day_kind(slot), first_ns, end_ns):
                yield from batches(spilled)

    def without_unapplied_loads(self, rows: Ints, months_of: Callable[[int], AccountMonths]) -> Ints:
        """Return the costs without those of loads that don't count, and flag days that count in part."""
        loads = self._loads
        if all(one.usage.source == OWN_EVENTS for one in self.slots.values()):
            return rows
        for slot in np.flatnonzero(np.bincount(rows[:, Cost.SLOT])).tolist():
            source = self.slots[slot].usage.source
            if source == OWN_EVENTS or (source in loads.applied and source not in loads.partial):
                continue
            counts = rows[:, Cost.SLOT] != slot
            if source in loads.partial:
                own = np.flatnonzero(~counts)
                own = own[rows[own, Cost.ACCOUNT].argsort(kind="stable")]
                common = loads.counted_time_ranges(source, NO_BILLINGS)
                for some in np.split(own, np.flatnonzero(np.diff(rows[own, Cost.ACCOUNT])) + 1):
                    months = months_of(rows.item(some[0], Cost.ACCOUNT) & limits.ACCOUNT_ID_MAX)
                    spans = np.array(
                        loads.counted_time_ranges(source, months) if months.billings else common, np.int64
                    )
                    first, last = spans.searchsorted(rows[some, Cost.FIRST_NS : Cost.LAST_NS + 1], "right").T
                    rows[some[first < last], Cost.FLAGS] |= INEXACT
                    counts[some] = (first % 2 == 1) | (first < last)
            rows = rows[counts]
        return rows

    def account_costs(self, account: int, times: Period, per: Sequence[str] = ()) -> Costs:
        """Return an account's costs on the days that overlap a range, split by the dimensions `per`."""
        fold, is_exact = self._fold, True
        by_value: defaultdict[tuple[str, ...], Days] = defaultdict(dict)
        for slot in self._folded_slots():
            first_ns = fold.schemas.day_of(slot, times.start_ns)[0]
            is_exact &= days_kept_ns(fold, slot) <= max(first_ns, 0)
            dimensions = [fold.dimensions.dimension(fold.schemas, slot, key) for key in per]
            for rows in self.of_account(account, slot, first_ns, times.end_ns):
                counted = rows
                if self.slots[slot].usage.source != OWN_EVENTS:
                    counted = self.without_unapplied_loads(rows, self._billings.months_of)
                days, amounts, flags = (
                    counted[:, one].tolist() for one in (Cost.FIRST_NS, Cost.AMOUNT, Cost.FLAGS)
                )
                is_exact &= not any(one & INEXACT for one in set(flags))
                values: list[tuple[str, ...]] = [()] * len(days)
                if per:
                    groups = list(fold.dimensions.groups(counted[:, Cost.GROUP], dimensions))
                    is_exact &= not any(one.kind == _UNDECLARED for group in groups for one in group)
                    values = [tuple(one.value for one in group) for group in groups]
                for value, day_ns, amount in zip(values, days, amounts, strict=True):
                    own = by_value[value]
                    own[day_ns] = own.get(day_ns, 0) + amount
        return Costs(by_value, is_exact)


def days_kept_ns(fold: Fold, slot: int) -> int:
    """Return the instant before which retention has deleted a metric's day cells."""
    floors = fold.state.floors
    return max(int(floors[slot, Floors.DAYS]), 0) if slot < len(floors) else 0


def _hidden_rates(ledger: Ledger, schemas: SchemaTable, slot: int, usage: UsageSlot) -> int:
    """Return a bit for each dimension whose cell of undeclared values may have events with own rates."""
    declared = schemas.declared(slot)
    if not any(declared):
        return 0
    rated, (first, _) = ledger.versions.values_with_own_rates(usage.metric_uid), schemas.offsets_of(slot)
    return sum(
        any(declared[number].get(value, first + 1) > first for value in rated.get(dimension.key, ()))
        << number
        for number, dimension in enumerate(schemas.record(slot).schema.filters)
    )
