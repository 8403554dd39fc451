"""Detects the readings of a cumulative counter in an export of Prometheus or Google Cloud Monitoring.

Each reading includes all earlier ones, so their sum is far more than the usage.
"""

from __future__ import annotations

from collections.abc import Mapping as MappingOf
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

import numpy as np

from tallymark_files.formats.tables import Table
from tallymark_files.mapping import Condition, Mapping
from tallymark_files.rows.row_filter import RowFilter
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import MetricSchema

_COUNTER_SUFFIXES: Final = ("_total", "_count", "_sum", "_bucket")  # by the conventions of Prometheus
_RISES_MIN: Final = 10  # without a fall; fewer may be chance
_INCREASE: Final = "export increase(NAME[1h]) with a step of 1h"


def check_counters(table: Table, mapping: Mapping, existing: MappingOf[str, MetricSchema]) -> None:
    """Check that no sum gets a counter's readings. The condition `=*` on the values settles it.

    Raises:
        InvalidRequestError: the first rows have such readings.
    """
    for measure in mapping.measures:
        schema = existing.get(measure.metric)
        if measure.value is None or (schema is not None and not schema.aggregation.subtracts):
            continue
        insisting = Condition(measure.value, "*")
        if insisting not in mapping.where and (found := _counter_in(table, mapping, measure.value)):
            raise InvalidRequestError(
                f"{found[0]}: each reading includes the earlier ones, so their sum isn't the usage. Instead, "
                f"{found[1]}. To add up these values anyway, give --where '{insisting}'"
            )


def _counter_in(table: Table, mapping: Mapping, value: str) -> tuple[str, str] | None:
    """Return what shows that the values are a counter's, and what to export; None if nothing does."""
    kind_columns = [name for name in table.names if name.rpartition(".")[2] in {"__name__", "metricKind"}]
    labels = [name for name in table.names if "metric" in name.split(".")[:-1]]
    is_range = bool(labels) and value.rpartition(".")[2] == "values[1]"
    if not kind_columns and not is_range:
        return None
    rows = table.first_rows(mapping.columns())
    kept = np.flatnonzero(RowFilter(mapping.where).keeps(rows.columns, len(rows.lines)))
    cells = {
        name: rows.columns[name].take(kept).fill_null("").to_pylist()
        for name in (*kind_columns, *labels, value)
    }
    for name in kind_columns:
        for text in dict.fromkeys(cells[name]):
            if text == "CUMULATIVE":
                return f"{name} is CUMULATIVE", "export the series with the aligner ALIGN_DELTA"
            if text.endswith(_COUNTER_SUFFIXES):
                return f"{text:.100} is named as a counter is", _INCREASE.replace("NAME", text[:100])
    # A query such as `sum by (tenant) (requests_total)` drops the name.
    if is_range and _only_rise([*zip(*(cells[name] for name in labels), strict=True)], cells[value]):
        return "the values never fall, as those of a counter", _INCREASE
    return None


def _only_rise(series: Sequence[tuple[str, ...]], values: Sequence[str]) -> bool:
    """Return whether values often rise within their series, and never fall."""
    points = []
    for labels, text in zip(series, values, strict=True):
        with suppress(ValueError):
            points.append((labels, float(text)))
    steps = [later - value for (labels, value), (other, later) in pairwise(points) if labels == other]
    return sum(step > 0 for step in steps) >= _RISES_MIN and not any(step < 0 for step in steps)
