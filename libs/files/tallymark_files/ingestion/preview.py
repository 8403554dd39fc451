"""Previews a load: its totals by month, its first events, and the rows that it would skip."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec
import numpy as np

from tallymark_files.cells.columns import Ints
from tallymark_files.cells.times import months_of
from tallymark_files.formats.tables import BadRow, Table
from tallymark_files.recognition.plan import FilePlan
from tallymark_files.rows.converter import EventReader
from tallymark_files.rows.event_columns import Batch, EventColumns
from tallymark_files.rows.total_rows import sum_of
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.account_months import NO_BILLINGS
from tallymark_protocol.periods.zones import transitions

_SHOWN_MAX: Final = 5  # events, and refused rows
ACCOUNTS_MAX: Final = 100_000  # that are counted


class MonthPreview(msgspec.Struct):
    """A metric's events of a month."""

    events: int = 0
    total: int = 0  # the sum of their values, as the metric stores them


class MetricPreview(msgspec.Struct):
    """A metric's events."""

    events: int = 0
    months: dict[str, MonthPreview] = {}  # by name, such as 2026-11; "" without times


class FirstEvent(msgspec.Struct):
    """One of the first events."""

    metric: str
    account: int | str
    value: int | str
    time_ns: int | None
    properties: dict[str, str]


class FilePreview(msgspec.Struct):
    """What a load would do."""

    rows: int = 0
    metrics: dict[str, MetricPreview] = {}
    accounts: set[int | str] = set()  # at most `ACCOUNTS_MAX`
    first: list[FirstEvent] = []
    left_out: dict[str, int] = {}  # by reason the number of rows
    equal: int = 0  # events that say the same as an earlier one, and count as further ones
    repeated: int = 0  # events whose id came before, so that they count once
    rejected: int = 0
    refused: list[BadRow] = []  # the first of them
    # Of `metrics`, the events in sealed periods. The store refuses each of them that it doesn't have already.
    sealed: dict[str, MetricPreview] = {}
    sealed_rows: int = 0  # with such an event
    sealed_lines: list[int] = []  # of the first of these rows
    warnings: list[str] = []  # about options

    def add_sealed_rows(self, lines: list[int]) -> None:
        """Count rows with events in sealed periods, given by their lines."""
        self.sealed_rows += len(lines)
        self.sealed_lines = sorted({*self.sealed_lines, *lines})[:_SHOWN_MAX]


def open_times(schemas: Iterable[MetricSchema], now_ns: int) -> dict[str, int]:
    """Return the earliest allowed event time of each metric that refuses events of sealed periods."""
    return {
        schema.code: NO_BILLINGS.open_since(schema, transitions(schema.time_zone), now_ns)
        for schema in schemas
        if schema.grace_seconds is not None and not schema.carries_over
    }


def look_at(
    table: Table,
    plan: FilePlan,
    reader: EventReader,
    on_rows: Callable[[int], None] = lambda _: None,
    *,
    now_ns: int = 0,
) -> FilePreview:
    """Read a whole file without storing anything, with a reader for this alone.

    `on_rows` is told the number of rows so far. Periods are sealed as at `now_ns`.

    Raises:
        UnclearError: cells have two readings.
        InvalidRequestError: the file is damaged, or the filter keeps no row.
    """
    look = FilePreview()
    left_out: Counter[str] = Counter()
    open_ns = open_times(plan.schemas.values(), now_ns)
    try:
        for rows in table.rows(plan.mapping.columns()):
            batch = reader.read(rows)
            look.rows += batch.rows
            left_out += batch.left_out
            look.equal += batch.equal
            look.repeated += batch.repeated
            look.rejected += len(batch.rejected)
            look.refused += batch.rejected[: _SHOWN_MAX - len(look.refused)]
            for events in batch.events:
                _add(look, events, plan)
            _add_sealed(look, batch, plan, open_ns)
            on_rows(look.rows)
        look.warnings = reader.finish()
    finally:
        reader.close()
    look.left_out = dict(left_out)
    return look


def _add_sealed(look: FilePreview, batch: Batch, plan: FilePlan, open_ns: Mapping[str, int]) -> None:
    indexes: set[int] = set()
    for events in batch.events:
        if events.metric in open_ns and events.times is not None:
            times = np.broadcast_to(events.times, len(events.indexes))
            sealed = events.chosen(np.flatnonzero(times < open_ns[events.metric]))
            if len(sealed.indexes):
                _add_months(look.sealed, sealed, plan)
                indexes.update(sealed.indexes.tolist())
    look.add_sealed_rows([batch.source.lines[index] for index in indexes])


def _add(look: FilePreview, events: EventColumns, plan: FilePlan) -> None:
    _add_months(look.metrics, events, plan)
    if len(look.accounts) < ACCOUNTS_MAX:
        accounts = events.accounts
        look.accounts |= set(np.unique(accounts).tolist() if isinstance(accounts, np.ndarray) else accounts)
    for number in range(min(len(events.indexes), _SHOWN_MAX - len(look.first))):
        look.first.append(_first(events, number))


def _add_months(metrics: dict[str, MetricPreview], events: EventColumns, plan: FilePlan) -> None:
    schema = plan.schemas[events.metric]
    count = len(events.indexes)
    metric = metrics.setdefault(events.metric, MetricPreview())
    metric.events += count
    values = events.values if isinstance(events.values, np.ndarray) else None
    months = _months(events.times, schema.time_zone, count)
    for month in np.unique(months).tolist():
        chosen = months == month
        name = "" if month < 0 else str(np.datetime64(month, "M"))
        found = metric.months.setdefault(name, MonthPreview())
        found.events += int(chosen.sum())
        if not schema.aggregation.has_values:
            found.total += int(chosen.sum())
        elif schema.aggregation.subtracts and values is not None:
            found.total += sum_of(values[chosen])


def _months(times: Any, zone: str, count: int) -> Ints:
    if times is None:
        return np.full(count, -1, np.int64)
    instants = times if isinstance(times, np.ndarray) else np.full(count, times, np.int64)
    return months_of(instants, transitions(zone))


def _first(events: EventColumns, index: int) -> FirstEvent:
    sets = events.properties
    entry = 0 if sets is None else int(sets.numbers[index])
    properties = {} if sets is None or not entry else dict(sets.sets[entry - 1])
    return FirstEvent(
        events.metric, events.account_at(index), events.value_at(index), events.time_at(index), properties
    )
