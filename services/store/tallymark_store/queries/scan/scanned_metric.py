"""Describes a metric for scans: its code, the offsets at which it had that code, and its dimensions.

Dimension values follow the same rule as in cells: an event's value counts as declared only if it was declared
when the event was stored. A value declared at offset X therefore remains `other` for events below X.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core import layouts
from tallymark_core.layouts import ScanValue
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic.aggregations import Aggregation, aggregation_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType
from tallymark_store.queries.scan import scan_fields

IntArray = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

# A scan can only proceed with this much free space, for the new dimension values of one property set.
_SPARE_BYTES: Final = limits.DIMENSIONS_MAX * limits.PROPERTY_VALUE_BYTES_MAX


class ScanDimension(NamedTuple):
    """A declared dimension."""

    key: str
    any_value: bool  # whether it accepts any value, because it declares none
    since: dict[str, int]  # declared value -> first offset at which it is declared


class ScanMetric(NamedTuple):
    """What a scan needs to know about one metric. A code that is created again is another metric."""

    code: str
    uid: int
    agg_type: AggType
    first_offset: int  # events with the code belong to this metric in [first_offset, end_offset)
    end_offset: int
    dimensions: tuple[ScanDimension, ...] = ()

    @property
    def aggregation(self) -> Aggregation:
        """The properties of the metric's aggregation."""
        return aggregation_of(self.agg_type)

    def dimension(self, key: str) -> int:
        """Return the index of a dimension.

        Raises:
            InvalidRequestError: the metric doesn't declare the key.
        """
        for index, dimension in enumerate(self.dimensions):
            if dimension.key == key:
                return index
        declared = ", ".join(dimension.key for dimension in self.dimensions) or "none"
        raise InvalidRequestError(
            f'metric "{self.code}" has no dimension "{key}" (declared: {declared})',
            details={"key": key},
        )


GroupKey = tuple[tuple[int, str], ...]
"""One group of a GROUP BY: a (kind, value) for each grouped dimension, as in `messages.GroupValue`."""


class DimensionTables:
    """The dimensions that a scan reads, and the groups it has found, as arrays for the core."""

    def __init__(
        self, metric: ScanMetric, filters: Sequence[tuple[int, frozenset[str]]], group_by: Sequence[int]
    ) -> None:
        """Prepare for filters of (dimension, allowed values), at most one per dimension, and a group-by."""
        assert len(set(group_by)) == len(group_by), "a dimension is grouped by once"
        wanted = dict(filters)
        assert len(wanted) == len(filters), "a dimension is filtered by once"
        self._group_by = list(group_by)
        used = sorted({*wanted, *group_by})
        self.width = len(group_by)
        self.dims: IntArray = np.zeros((len(used), layouts.ScanDimension.WORDS), np.int64)
        keys = b""
        entries: list[tuple[int, bytes, int, int]] = []
        for d, index in enumerate(used):
            dimension = metric.dimensions[index]
            encoded = dimension.key.encode()
            grouped = self._group_by.index(index) if index in self._group_by else -1
            self.dims[d] = (
                len(keys),
                len(keys) + len(encoded),
                int(dimension.any_value),
                int(index in wanted),
                grouped,
            )
            keys += encoded
            allowed = wanted.get(index, frozenset())
            known = dict.fromkeys(sorted(allowed), 0) if dimension.any_value else dimension.since
            for value, since in known.items():
                entries.append(
                    (
                        d,
                        value.encode("utf-8", "surrogatepass"),
                        since,
                        int(index not in wanted or value in allowed),
                    )
                )
        self.keys: Bytes = np.frombuffer(keys or b"\0", np.uint8)
        pool = b"".join(entry[1] for entry in entries)
        self.pool: Bytes = np.zeros(len(pool) + 4 * _SPARE_BYTES, np.uint8)
        self.pool[: len(pool)] = np.frombuffer(pool, np.uint8)
        self.values: IntArray = np.zeros((len(entries) + 64, ScanValue.WORDS), np.int64)
        self.value_index = np.empty(0, np.int32)
        self.groups: IntArray = np.zeros((16, max(self.width, 1)), np.int64)
        self.group_index = np.empty(0, np.int32)
        self.values_used = len(entries)
        self.pool_used = len(pool)
        self.groups_used = 0
        self._value_numbers = {(d, encoded): number for number, (d, encoded, _, _) in enumerate(entries)}
        self._group_numbers: dict[tuple[int, ...], int] = {}
        position = 0
        for number, (d, encoded, since, passes) in enumerate(entries):
            self.values[number] = (d, position, position + len(encoded), since, passes)
            position += len(encoded)
        self._index_values()
        self._index_groups()

    def _index_values(self) -> None:
        self.value_index = np.full(table_size(len(self.values)), -1, np.int32)
        core.index_scan_values(
            self.pool, self.values, self.values_used, self.value_index, len(self.value_index)
        )

    def _index_groups(self) -> None:
        self.group_index = np.full(table_size(len(self.groups)), -1, np.int32)
        core.index_scan_groups(
            self.groups,
            self.groups_used,
            self.groups.shape[1],
            self.width,
            self.group_index,
            len(self.group_index),
        )

    def add_groups(self, groups: Sequence[GroupKey]) -> list[int]:
        """Return the number of each group, adding the groups that are new.

        Call it before the scan's first step.
        """
        # This blocks the event loop, and there may be tens of thousands of groups, so each array is written
        # only once.
        columns = [
            self._encode_values(index, values) for index, values in enumerate(zip(*groups, strict=True))
        ]
        numbers = []
        new: list[tuple[int, ...]] = []
        for codes in zip(*columns, strict=True) if columns else [()] * len(groups):
            number = self._group_numbers.get(codes)
            if number is None:
                number = self._group_numbers[codes] = self.groups_used + len(new)
                new.append(codes)
            numbers.append(number)
        if new:
            first, self.groups_used = self.groups_used, self.groups_used + len(new)
            while self.groups_used > len(self.groups):
                self.groups = doubled(self.groups)
            self.groups[first : self.groups_used, : self.width] = new
        self._index_values()
        self._index_groups()
        return numbers

    def _encode_values(self, index: int, values: Sequence[tuple[int, str]]) -> list[int]:
        """Return the codes of values of the `index`-th group-by dimension, adding new values."""
        d = self.dims[:, layouts.ScanDimension.GROUP].tolist().index(index)
        codes = []
        new: list[bytes] = []
        for kind, value in values:
            if kind != 0:
                codes.append(scan_fields.CODE_MISSING if kind == 1 else scan_fields.CODE_OTHER)
                continue
            encoded = value.encode()
            number = self._value_numbers.get((d, encoded))
            if number is None:
                number = self._value_numbers[d, encoded] = self.values_used + len(new)
                new.append(encoded)
            codes.append(scan_fields.CODE_VALUES + number)
        if new:
            self._add_values(d, new)
        return codes

    def _add_values(self, d: int, values: list[bytes]) -> None:
        """Append new values of a dimension to the table of values, and their text to the pool."""
        bounds = np.cumsum([self.pool_used, *map(len, values)])
        used, end = self.values_used + len(values), int(bounds[-1])
        while used + limits.DIMENSIONS_MAX > len(self.values):
            self.values = doubled(self.values)
        while end + _SPARE_BYTES > len(self.pool):
            self.pool = np.concatenate((self.pool, np.zeros(len(self.pool), np.uint8)))
        self.pool[self.pool_used : end] = np.frombuffer(b"".join(values), np.uint8)
        self.values[self.values_used : used] = np.column_stack(
            np.broadcast_arrays(d, bounds[:-1], bounds[1:], 0, 1)
        )
        self.values_used, self.pool_used = used, end

    def grow_values(self) -> None:
        """Double the table of values if it is full, and otherwise the pool of their text."""
        if self.values_used == len(self.values):
            self.values = doubled(self.values)
            self._index_values()
        else:
            self.pool = np.concatenate((self.pool, np.zeros(len(self.pool), np.uint8)))

    def grow_groups(self) -> None:
        """Double the table of groups."""
        self.groups = doubled(self.groups)
        self._index_groups()

    def group(self, number: int) -> GroupKey:
        """Return the dimension values of a group number."""
        if not self.width:
            return ()
        return tuple(self._decode_value(code) for code in self.groups[number].tolist())

    def _decode_value(self, code: int) -> tuple[int, str]:
        if code == scan_fields.CODE_MISSING:
            return 1, ""
        if code == scan_fields.CODE_OTHER:
            return 2, ""
        start, end = self.values[code - scan_fields.CODE_VALUES, ScanValue.START : ScanValue.END + 1].tolist()
        # Values were validated by length, not as text: bytes that aren't UTF-8 must not fail a query.
        return 0, self.pool[start:end].tobytes().decode("utf-8", "replace")


def table_size(entries: int) -> int:
    """Return a power of two of at least twice `entries`."""
    return 1 << max(4, (2 * entries - 1).bit_length())


def doubled(array: IntArray) -> IntArray:
    """Return a copy of a table with twice as many rows; the new rows are zero."""
    grown = np.zeros((2 * len(array), array.shape[1]), np.int64)
    grown[: len(array)] = array
    return grown
