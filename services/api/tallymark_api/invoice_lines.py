"""The lines of an export: every account's totals of a period, for the command and for `GET /v1/export`."""

from __future__ import annotations

import contextlib
import csv
from collections.abc import AsyncIterator, Callable, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import IO, Any, Final, NamedTuple

from tallymark import OTHER, AccountTotal, AsyncClient, MetricSchema, Period
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.features import BOOKS_PREFIXES, GRANTS_PREFIX, grants_metric
from tallymark_protocol.instants import rfc3339
from tallymark_protocol.scale import in_units
from tallymark_protocol.sent_usage import LEDGER_PREFIX

METRIC_COLUMNS: Final = ("account", "account_id", "metric", "from", "to", "total", "events")
FEATURE_COLUMNS: Final = ("account", "account_id", "feature", "from", "to", "used", "included", "over")
TOTAL: Final = 5  # the place of the total, which may begin with a minus, as the number behind it may
_ROWS: Final = 10_000  # written at once
_ATTEMPTS_MAX: Final = 5  # where loads are applied meanwhile
_FORMULAS: Final = ("=", "+", "-", "@", "\t", "\r")

# A line has the cells before its period, the period, and the cells behind it.
Lines = AsyncIterator[tuple[list[str], Period, list[str]]]
# A writer yields a function that writes rows, and drops the rows if an error ends it.
Writer = Callable[[], contextlib.AbstractContextManager[Callable[[list[list[str]]], None]]]


class Written(NamedTuple):
    """The lines that an export has."""

    lines: int
    running: int  # lines of periods that haven't ended
    ends: set[str]  # of all periods


async def write_lines(
    client: AsyncClient, codes: Sequence[str], sources: Sequence[Callable[[], Lines]], writer: Writer
) -> Written:
    """Write the rows of some metrics, or of the features with these grants. Nothing is written unless all are there."""
    for _ in range(_ATTEMPTS_MAX - 1):
        try:
            return await _write(client, codes, sources, writer)
        except UnavailableError as error:
            # A load or an operation has come in between, and only some accounts would have it.
            if error.code != ErrorCode.CHANGED:
                raise
    return await _write(client, codes, sources, writer)


async def _write(
    client: AsyncClient, codes: Sequence[str], sources: Sequence[Callable[[], Lines]], writer: Writer
) -> Written:
    text_of = lru_cache(maxsize=4_096)(rfc3339)
    lines = running = 0
    ends: set[int] = set()
    now_ns = client._server_ns()
    with writer() as write:
        rows: list[list[str]] = []
        async with client.operations._reading(codes, None):
            for source in sources:
                async for names, period, cells in source():
                    rows.append([*names, text_of(period.start_ns), text_of(period.end_ns), *cells])
                    ends.add(period.end_ns)
                    lines, running = lines + 1, running + (period.end_ns > now_ns)
                    if len(rows) == _ROWS:
                        write(rows)
                        rows = []
        if rows:
            write(rows)
    return Written(lines, running, {*map(text_of, ends)})


async def countable(client: AsyncClient) -> list[MetricSchema]:
    """Return all metrics, without those of features and the ledgers of senders."""
    own = (GRANTS_PREFIX, *BOOKS_PREFIXES, LEDGER_PREFIX)
    return [schema for schema in await client.metrics.list() if not schema.code.startswith(own)]


async def metric_lines(
    client: AsyncClient, schema: MetricSchema, period: Any, by: Sequence[str], width: int
) -> Lines:
    """Yield the totals of a metric's accounts, each with `width` cells for dimensions."""
    own = [key for key in by if key in {item.key for item in schema.filters}]
    is_all_time = isinstance(period, Period)
    listed = client.list_totals if is_all_time else client.list_billed
    async for item in listed(schema.code, period, group_by=own):
        values = _values_of(item)
        total = "" if item.value.total is None else f"{Decimal(item.value.total):f}"
        cells = [
            total,
            str(item.value.count),
            *(values.get(key, "") for key in by),
            *[""] * (width - len(by)),
        ]
        yield [item.account, str(item.account_id), schema.code], item.period or period, cells


async def feature_lines(client: AsyncClient, code: str, period: Any) -> Lines:
    """Yield what accounts have used of a feature in their months."""
    await client.features.get(code)
    decimals = (await client.metrics.get(grants_metric(code))).decimals or 0
    async for month in client.list_feature_usage(code, period):
        cells = [f"{in_units(amount, decimals):f}" for amount in (month.used, month.included, month.over)]
        yield [month.account, str(month.account_id), code], month.period, cells


def _values_of(item: AccountTotal) -> dict[str, str]:
    """Return the values of a group as text: nothing for a missing property."""
    return {key: "(other)" if value is OTHER else str(value or "") for key, value in item.group.items()}


def csv_rows(file: IO[str], columns: Sequence[str]) -> Callable[[list[list[str]]], None]:
    """Write the header of a CSV file, and return a function that writes rows."""
    table = csv.writer(_Lines(file))
    table.writerow(columns)
    return lambda rows: table.writerows(map(_safe, rows))


class _Lines:
    """Ends the rows of a CSV writer with a line feed alone.

    The writer itself gets no other line end than its own: it would write cells with a carriage return without quotes, and readers
    would take that for the end of the row.
    """

    def __init__(self, file: IO[str]) -> None:
        self._file = file

    def write(self, row: str) -> None:
        """Write a row."""
        self._file.write(row.removesuffix("\r\n") + "\n")


def _safe(row: list[str]) -> list[str]:
    """Return a row of a CSV file. A spreadsheet would run a text that begins like a formula: it gets an apostrophe."""
    return [
        f"'{cell}"
        if cell.startswith(_FORMULAS)
        and not (place == TOTAL or (place == TOTAL + 1 and cell[1:].isdecimal()))
        else cell
        for place, cell in enumerate(row)
    ]
