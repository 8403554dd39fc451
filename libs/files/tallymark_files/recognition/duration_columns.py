"""Asks how to read a column of durations, before anything is stored."""

from __future__ import annotations

from collections.abc import Mapping as MappingOf

import pyarrow as pa

from tallymark_files.cells.columns import UnclearError
from tallymark_files.cells.durations import (
    HOURS_MINUTES,
    MINUTES_SECONDS,
    UNIT_SECONDS,
    Durations,
    has_two_parts,
    is_duration,
    may_be_millions,
    needs_unit,
    two_readings,
    unit_conflict,
)
from tallymark_files.cells.numbers import has_plain_numbers
from tallymark_files.formats.tables import SAMPLE_ROWS, Table
from tallymark_files.mapping import Mapping
from tallymark_files.rows.row_filter import RowFilter
from tallymark_protocol.model import MetricSchema


def check_durations(
    table: Table, mapping: Mapping, said: Durations, existing: MappingOf[str, MetricSchema]
) -> None:
    """Check that columns of durations have one reading. Among plain numbers, a duration is refused alone.

    Raises:
        UnclearError: they have two parts or may be millions, or a name suggests another unit than seconds.
    """
    rows = table.first_rows(mapping.columns())
    if not len(rows.lines):
        return
    is_kept = pa.array(RowFilter(mapping.where).keeps(rows.columns, len(rows.lines)))
    for measure in mapping.measures:
        schema = existing.get(measure.metric)
        if measure.value is None or (schema is not None and schema.aggregation.counts_distinct):
            continue
        cells = rows.columns[measure.value].filter(is_kept)[:SAMPLE_ROWS].drop_null()
        texts = [] if has_plain_numbers(cells) else [text for text in cells.to_pylist() if is_duration(text)]
        if not said.form and (text := next(filter(has_two_parts, texts), None)):
            first, _, second = text.strip().partition(":")
            choices = [
                (HOURS_MINUTES, f"{text} is {int(first)} hours and {int(second)} minutes"),
                (MINUTES_SECONDS, f"{text} is {int(first)} minutes and {int(second)} seconds"),
            ]
            raise UnclearError(f"{measure.value}: {two_readings(text)}", "duration_format", choices)
        conflict = unit_conflict(measure.value, measure.metric)
        unclear = [*filter(may_be_millions, texts)] or (texts if conflict else [])
        if unclear and not said.unit:
            choices = [(unit, f"the metric counts {unit}") for unit in UNIT_SECONDS]
            raise UnclearError(
                f"{measure.value}: {needs_unit(unclear[0], conflict)}", "duration_unit", choices
            )
