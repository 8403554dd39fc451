"""Reads what an account's events drew on a feature each day, from day cells and the feature's rates.

The days are those of each metric's time zone. Loads count, and voids are subtracted. Cells don't always
determine the exact cost, so a result says whether it is exact.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tallymark_core.layouts import Floors, Merged
from tallymark_protocol.messages import GroupValue
from tallymark_protocol.model import Draw
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.fold.files.wanted_groups import WantedGroups, groups_between
from tallymark_store.fold.reads.account_totals import Ints, merged_days
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.features.versions import OWN_EVENTS, Rate, UsageSlot

_UNDECLARED: Final = 2  # the kind of a `GroupValue` that stands for all undeclared values
_WORD: Final = 2**64 - 1
_DAY_NS_MAX: Final = DAY_NS + DAY_NS // 12  # a day is longer when daylight saving time ends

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


class _RatedSlot(NamedTuple):
    number: int
    usage: UsageSlot
    sign: int  # -1 for the internal metric of voided events
    rates: Sequence[Rate]
    rate_dimensions: list[str]  # the dimensions on which any of its rates depends


class DailyCosts:
    """Reads the daily costs of one feature: the amounts that events drew on it.

    An object serves until the partition's metrics or features change.

    Attributes:
        zones: the time zones of the feature's metrics.
    """

    def __init__(self, fold: Fold, ledger: Ledger, schemas: SchemaTable, feature_index: int) -> None:
        """`schemas` is the judge's table of metrics, which the ledger uses too."""
        ledger.sync_metrics(schemas)
        self._fold, self._ledger, self._feature_index = fold, ledger, feature_index
        usages = ledger.usage_slots(schemas, feature_index)
        signed = [(slot, usage, 1) for slot, usage in usages.items()]
        signed += [
            (one.slot, usage, -1)
            for slot, usage in usages.items()
            for one in schemas.parts_of(slot)
            if one.part.subtracts
        ]
        versions = ledger.versions
        self._slots = [
            _RatedSlot(
                slot,
                usage,
                sign,
                versions.rates[usage.metric_uid],
                [*versions.values_with_own_rates(usage.metric_uid)],
            )
            for slot, usage, sign in signed
            if slot < fold.schemas.count
        ]
        self.zones: list[ZoneTable] = [schemas.record(one.number).zone for one in self._slots]

    def has_dimension(self, key: str) -> bool:
        """Return whether a property is a dimension of all of the feature's metrics."""
        filters = (self._fold.schemas.record(one.number).schema.filters for one in self._slots)
        return all(any(dimension.key == key for dimension in some) for some in filters)

    def wanted_groups(self, accounts: Sequence[int], times: Period) -> WantedGroups:
        """Return the spilled cells that `account_costs` would read, so that a thread can load them first."""
        days = 0, times.start_ns - _DAY_NS_MAX, times.end_ns
        return groups_between(self._fold.state.spilled, [one.number for one in self._slots], accounts, [days])

    def account_costs(self, account: int, times: Period, per: Sequence[str] = ()) -> Costs:
        """Return an account's costs on the days that overlap a range, split by the dimensions `per`.

        Raises:
            DamagedError: a file of spilled cells is damaged.
        """
        fold, is_exact = self._fold, True
        by_value: defaultdict[tuple[str, ...], Days] = defaultdict(dict)
        for slot in self._slots:
            spans = None
            if slot.usage.source != OWN_EVENTS:
                spans = self._ledger.loads.counted_time_ranges(
                    slot.usage.source, self._ledger.billings.months_of(account)
                )
                if not spans:
                    continue
            keys = list(dict.fromkeys([*slot.rate_dimensions, *per]))
            dimensions = [fold.dimensions.dimension(fold.schemas, slot.number, key) for key in keys]
            starts = fold.schemas.day_of(slot.number, times.start_ns)[0], times.end_ns
            merged = merged_days(fold, account, slot.number, starts, None, dimensions, per_day=True)
            is_exact &= self._are_costs_exact(slot, merged, starts[0])
            rows, last = self._daily_amounts(slot, merged, dimensions), slot.rates[-1]
            if (
                not (keys or spans or by_value)
                and last.since_ns <= starts[0]
                and last.feature_index == self._feature_index
            ):
                rate = slot.sign * (last.draw.rate if last.draw else 0)  # most metrics have one rate
                by_value[()] = {day_ns: rate * amount for _, day_ns, amount in rows}
                continue
            for group, day_ns, amount in rows:
                if spans is not None and not bisect_right(spans, day_ns) % 2:
                    continue
                draw = self._draw_rates_on_day(slot, day_ns)
                if draw is None:
                    continue
                value, rate = tuple[str, ...](), draw.rate
                if keys:
                    values = dict(zip(keys, group, strict=True))
                    rate = draw.rate_of({key: one.value for key, one in values.items() if not one.kind})
                    is_exact &= not self._mixes_needed_values(slot, draw, values, per)
                    value = tuple(values[key].value for key in per)
                days = by_value[value]
                days[day_ns] = days.get(day_ns, 0) + slot.sign * rate * amount
        return Costs(by_value, is_exact)

    def _daily_amounts(
        self, slot: _RatedSlot, merged: Ints, dimensions: list[int]
    ) -> Iterator[tuple[Sequence[GroupValue], int, int]]:
        """Yield each merged cell's dimension values, the start of its day, and its sum or event count."""
        merged = merged[merged[:, Merged.COMBINATION] >= 0]
        columns = merged[:, Merged.DAY : Merged.HI + 1].T.tolist()
        days, counts, lows, highs = columns
        amounts = counts
        if slot.usage.has_values:
            amounts = [
                0 if high < 0 else high << 64 | low & _WORD for low, high in zip(lows, highs, strict=True)
            ]
        groups = (
            self._fold.dimensions.groups(merged[:, Merged.COMBINATION], dimensions) if dimensions else None
        )
        return zip(groups or [()] * len(days), days, amounts, strict=True)

    def _draw_rates_on_day(self, slot: _RatedSlot, day_ns: int) -> Draw | None:
        rate = slot.rates[-1]
        if day_ns < rate.since_ns:
            rate = self._ledger.versions.rate_at(slot.usage.metric_uid, day_ns)
        return rate.draw if rate.feature_index == self._feature_index else None

    def _are_costs_exact(self, slot: _RatedSlot, merged: Ints, first_ns: int) -> bool:
        floors = self._fold.state.floors
        if slot.number < len(floors) and first_ns < floors.item(slot.number, Floors.DAYS):
            return False
        if not len(merged):
            return True
        if merged[:, Merged.COMBINATION].min() < 0 or (
            slot.usage.has_values and merged[:, Merged.MIN].min() < 0
        ):
            return False
        changes = (rate.since_ns for rate in slot.rates if rate.since_ns > first_ns)
        days = ((one, self._fold.schemas.day_of(slot.number, one)[0]) for one in changes)
        return not any(day_ns < change_ns and day_ns in merged[:, Merged.DAY] for change_ns, day_ns in days)

    def _mixes_needed_values(
        self, slot: _RatedSlot, draw: Draw, values: dict[str, GroupValue], per: Sequence[str]
    ) -> bool:
        """Return whether a cell of undeclared values mixes values that `per` or the rates must tell apart."""
        if any(values[key].kind == _UNDECLARED for key in per):
            return True
        schemas = self._fold.schemas
        for key in draw.dimensions:
            if not values[key].kind and values[key].value in draw.rates:
                break
            if values[key].kind == _UNDECLARED:
                declared = schemas.declared(slot.number)[
                    self._fold.dimensions.dimension(schemas, slot.number, key)
                ]
                first, _ = schemas.offsets_of(slot.number)
                if any(declared.get(value, first + 1) > first for value in draw.rates):
                    return True
        return False
