"""Defines the metrics that a file needs and the server lacks: a count, or a sum with enough decimals."""

from __future__ import annotations

import re
from collections.abc import Mapping as MappingOf
from collections.abc import Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import matching, missing_in
from tallymark_files.cells.numbers import size_of
from tallymark_files.formats.tables import Table
from tallymark_files.mapping import Manner, Mapping, Measure
from tallymark_files.presets import ANY
from tallymark_files.recognition.column_names import COUNTED, MONEY, VALUES, rank_of, words_of
from tallymark_files.rows.notations import Forms
from tallymark_files.rows.row_filter import RowFilter
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, DimensionFilter, MetricSchema, PeriodType

# The decimals of a new metric whose first values have some: later values may have more.
_GENEROUS: Final = (6, 9, 12)
_METRICS_MAX: Final = 100  # that a file may create
_DIGITS_MAX: Final = 18  # that surely fit in a value
_SPARE_DIGITS: Final = 2  # for larger values than the file's


def new_metrics(
    table: Table,
    mapping: Mapping,
    manner: Manner,
    forms: Forms,
    existing: MappingOf[str, MetricSchema],
    dimensions: Sequence[str],
) -> list[MetricSchema]:
    """Return the metrics that a file's rows count for and that don't exist.

    Args:
        table: the file.
        mapping: its columns by meaning.
        manner: how cells are read.
        forms: of the file's numbers.
        existing: the metrics by code.
        dimensions: of new metrics.
    """
    sizes: dict[str, tuple[int, int] | None] = {}  # by code the decimals and digits of its values, if any
    wanted = [column for column in (mapping.metric, *(m.value for m in mapping.measures)) if column]
    row_filter = RowFilter(mapping.where)
    for rows in table.rows([*wanted, *(condition.column for condition in mapping.where)]):
        is_kept = pa.array(row_filter.keeps(rows.columns, len(rows.lines)))
        columns = {name: rows.columns[name].filter(is_kept) for name in wanted}
        for measure in mapping.measures:
            for code, cells in _by_metric(columns, mapping.metric, measure):
                if code in existing or re.fullmatch(limits.METRIC_CODE_PATTERN, code) is None:
                    continue
                before = sizes.setdefault(code, None)
                if cells is not None and not missing_in(cells).all():
                    sign = forms.sign(measure.value or "", cells)() if matching(cells, "[.,]").any() else "."
                    decimals, digits = size_of(cells, sign, forms.durations)
                    sizes[code] = _larger(
                        before, (max(decimals, _least(measure.value or "", manner)), digits)
                    )
    if len(sizes) > _METRICS_MAX:
        raise InvalidRequestError(
            f"the column {mapping.metric} names {len(sizes)} new metrics, which is more than a file can "
            "create"
        )
    return [
        MetricSchema(
            code=code,
            agg_type=AggType.COUNT if size is None else AggType.SUM,
            filters=[DimensionFilter(key=key) for key in dimensions],
            period_type=PeriodType.CALENDAR,
            time_zone=manner.zone or mapping.zone or "UTC",
            decimals=None if size is None else _decimals_for(*size),
            scaled=0 if size is not None and not _decimals_for(*size) else None,
        )
        for code, size in sorted(sizes.items())
    ]


def _by_metric(
    columns: MappingOf[str, pa.Array], metric: str | None, measure: Measure
) -> list[tuple[str, pa.Array | None]]:
    """Return the metrics of some rows, each with its cells."""
    values = None if measure.value is None else columns[measure.value]
    if measure.metric or metric is None:
        return [(measure.metric, values)]
    codes = columns[metric].dictionary_encode()
    found = []
    for number, text in enumerate(codes.dictionary.to_pylist()):
        cells = None if values is None else values.filter(pc.equal(codes.indices, number))
        if cells is not None and (measure.value or "").endswith(ANY):  # objects without a number count 1
            cells = cells.filter(pc.invert(pc.starts_with(cells, "{")))
        found.append((text.strip(), cells))
    return found


def _least(column: str, manner: Manner) -> int:
    """Return how many decimals a column's values may have, whatever those of the first file have."""
    if manner.duration_unit not in {"", "seconds"}:
        return limits.DECIMALS_MAX  # 20 minutes are a third of an hour
    words = words_of(column)
    is_measured = rank_of(words, VALUES) or rank_of(words, MONEY)
    return 1 if is_measured and not COUNTED.intersection(words) else 0


def _larger(one: tuple[int, int] | None, other: tuple[int, int]) -> tuple[int, int]:
    return other if one is None else (max(one[0], other[0]), max(one[1], other[1]))


def _decimals_for(decimals: int, digits: int) -> int | None:
    """Return the decimals of a new metric: some more than its first values have, if the digits suffice."""
    if not decimals:
        return None
    fitting = max(min(limits.DECIMALS_MAX, _DIGITS_MAX - digits), 0)
    generous = next((step for step in _GENEROUS if step >= decimals), limits.DECIMALS_MAX)
    return max(min(generous, fitting - _SPARE_DIGITS), min(decimals, fitting))
