"""Numbers the groups into which a query of spend splits its costs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import filterfalse
from typing import Final, cast

import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import QuerySpend, StoreSpend
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.totals.spend_rankings import digest_of_group
from tallymark_protocol.totals.spend_rows import ACCOUNT, METRIC, UNDECLARED, dimension_of
from tallymark_runtime.system.memory import size_by_memory
from tallymark_store.corrections.event_costs import group_equal_events
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import Fold
from tallymark_store.fold.metrics.dimensions import C_CODES, C_SLOT, OTHER, VALUES
from tallymark_store.fold.reads.account_totals import Ints
from tallymark_store.queries.scan.raw_totals import too_many_rows

RANKED_MAX: Final = size_by_memory(100_000, 500_000)  # groups of a partition, among which `top` chooses
_FILTERED: Final = -1  # the number of all groups that a filter excludes


def check_keys(asked: QuerySpend, metrics: Collection[MetricSchema]) -> None:
    """Refuse groups and filters that a feature's metrics can't have. Raises InvalidRequestError."""
    known = sorted({one.key for metric in metrics for one in metric.filters})
    for key, values in [
        *((key, []) for key in asked.group_by),
        *((one.key, one.values) for one in asked.filters),
    ]:
        if key == METRIC and (unknown := set(values) - {metric.code for metric in metrics}):
            raise InvalidRequestError(f"the metric {min(unknown)!r:.80} doesn't draw on {asked.feature!r}")
        if (name := dimension_of(key)) is None:
            continue
        if name not in known:
            raise InvalidRequestError(
                f"no metric of the feature {asked.feature!r} has the dimension {name!r:.80}: its spend can "
                f"be split by {', '.join([ACCOUNT, METRIC, *known])}"
            )
        for one in (one for metric in metrics for one in metric.filters if one.key == name and one.values):
            if unknown := set(values) - {*one.values, "", UNDECLARED}:
                raise InvalidRequestError(
                    f"dimension {name!r} doesn't declare the value {min(unknown)!r:.200}: such events are in "
                    f"the row {UNDECLARED}"
                )


class Groups:
    """Numbers the combinations of a query's keys, other than the account. `metrics` is by slot.

    Attributes:
        values: of each group, in the order of `group_by`. The account's is empty. The groups that the call
            doesn't keep are one, without values.
    """

    def __init__(self, call: StoreSpend, metrics: Mapping[int, MetricSchema]) -> None:
        asked = call.asked
        self.values: list[tuple[str, ...]] = []
        self._asked, self._metrics = asked, metrics
        self._numbers: dict[tuple[str, ...], int] = {}
        self._needed = {dimension_of(key) for key in (*asked.group_by, *(one.key for one in asked.filters))}
        self._filters = [(one.key, set(one.values)) for one in asked.filters]
        self._most = RANKED_MAX if call.ranks_groups else limits.QUERY_ROWS_MAX
        # A group with the account is known only once its costs are in a range.
        self._kept = None if call.kept is None or ACCOUNT in asked.group_by else set(call.kept)
        self._places: dict[int, dict[str, int]] = {}  # by slot and key, as `_places_of` returns them
        # Group numbers by values, for each kind of slot whose values mean the same.
        self._remembered: dict[tuple[str, tuple[int, ...]], dict[tuple[str, ...], int]] = {}
        self._of_combination = np.zeros(0, np.int64)  # group numbers plus two; 0: not known yet

    def dimensions(self, slot: int) -> dict[int, str]:
        """Return by their positions those of a slot's dimensions that the query needs."""
        return {at: one.key for at, one in enumerate(self._metrics[slot].filters) if one.key in self._needed}

    def number_of(self, slot: int, values: Sequence[str]) -> int:
        """Return the group of a slot's events that have some values in its `dimensions`."""
        places, texts = self._places_of(slot), (*values, self._metrics[slot].code, "")
        for key, wanted in self._filters:
            if texts[places[key]] not in wanted:
                return _FILTERED
        group = tuple([texts[places[key]] for key in self._asked.group_by])
        if self._kept is not None and digest_of_group(0, group) not in self._kept:
            group = ()
        if group not in self._numbers:
            if len(self.values) == self._most:
                raise too_many_rows(self._most)
            self._numbers[group] = len(self.values)
            self.values.append(group)
        return self._numbers[group]

    def numbers_of(self, slot: int, columns: Sequence[Sequence[str]]) -> Ints:
        """Return `number_of` for each row of some columns. No columns are one row without values.

        A member recurs with each model and each metric, so the answers are remembered.
        """
        places = self._places_of(slot)
        alike = self._metrics[slot].code if METRIC in places else "", tuple(places.values())
        known = self._remembered.setdefault(alike, {})
        if sum(map(len, self._remembered.values())) > RANKED_MAX:
            for one in self._remembered.values():
                one.clear()
        rows = list(zip(*columns, strict=True)) if columns else [()]
        for row in filterfalse(known.__contains__, rows):
            known[row] = self.number_of(slot, row)
        return np.fromiter(map(known.__getitem__, rows), np.int64, len(rows))

    def _places_of(self, slot: int) -> dict[str, int]:
        """Return where each key's value is among a slot's `dimensions`, its metric's code, and ""."""
        if slot not in self._places:
            own: dict[str | None, int] = {name: at for at, name in enumerate(self.dimensions(slot).values())}
            keys = (*self._asked.group_by, *(key for key, _ in self._filters))
            self._places[slot] = {
                key: -2 if key == METRIC else own.get(dimension_of(key), -1) for key in keys
            }
        return self._places[slot]

    def of_cells(self, fold: Fold, combinations: Ints) -> Ints:
        """Return the groups of cells, given their `Cost.GROUP`. The fold must not change between calls."""
        if not len(self._of_combination):
            self._of_combination = np.zeros(fold.dimensions.combo_count + fold.schemas.count, np.int64)
        known = self._of_combination
        if (found := known[combinations]).all():
            return found - 2
        new = sorted_distinct(combinations[found == 0])
        table = fold.dimensions.arrays.read_combinations(new.clip(0))
        slots = np.where(new < 0, -1 - new, table[:, C_SLOT])
        for slot in sorted_distinct(slots).tolist():
            own, rows = new[slots == slot], table[slots == slot]
            codes = [rows[:, C_CODES + at].astype(np.int64) for at in self.dimensions(slot)]
            kinds, samples = group_equal_events(codes, len(own))
            known[own] = self.numbers_of(slot, [_texts_of(fold, one[samples]) for one in codes])[kinds] + 2
        return known[combinations] - 2


def _texts_of(fold: Fold, codes: Ints) -> list[str]:
    texts, is_value = np.full(len(codes), "", object), codes >= VALUES
    texts[codes == OTHER] = UNDECLARED
    texts[is_value] = fold.dimensions.value_texts(codes[is_value])
    return cast("list[str]", texts.tolist())
