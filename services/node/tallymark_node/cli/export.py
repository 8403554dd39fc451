"""`tallymark export`: every account's totals of a period, for invoices."""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from decimal import Decimal
from functools import lru_cache, partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

import click

from tallymark_node.cli.common import Options, client_command, connected, metric, tell
from tallymark_protocol.errors import ErrorCode, UnavailableError

if TYPE_CHECKING:
    from tallymark import AccountTotal, AsyncClient, MetricSchema, Period, TotalChange
    from tallymark_protocol.messages import JoinTerm

    Lines = AsyncIterator[
        tuple[list[str], Period, list[str]]
    ]  # each with the cells before its period, and those behind it

_METRIC_COLUMNS: Final = ("account", "account_id", "metric", "from", "to", "total", "events")
_FEATURE_COLUMNS: Final = ("account", "account_id", "feature", "from", "to", "used", "included", "over")
_ADJUSTMENT: Final = "adjustment"  # the column with an adjustment's id
_ROWS: Final = 10_000  # written at once
_ATTEMPTS_MAX: Final = 5  # where loads are applied meanwhile
_FORMULAS: Final = ("=", "+", "-", "@", "\t", "\r")


@click.command(short_help="Write every account's totals of PERIOD, for invoices.")
@click.argument("period")
@click.option(
    "--metric",
    "-m",
    "codes",
    multiple=True,
    metavar="METRIC",
    help="Only this metric; repeatable. [default: all]",
)
@click.option(
    "--feature",
    "-f",
    "features",
    multiple=True,
    metavar="FEATURE",
    help="In place of metrics, what was used, included and over of a feature; repeatable.",
)
@click.option("--by", multiple=True, metavar="KEY", help="A row for each value of a dimension; repeatable.")
@click.option(
    "--adjustments",
    "invoice",
    metavar="RUN",
    help="Add a row for each open adjustment of sealed totals, and settle it by the invoices of this run, such as 2026-12.",
)
@click.option(
    "--output",
    "-o",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="A CSV file, or Parquet if its name ends with .parquet. [default: CSV on standard output]",
)
@client_command
async def export(
    options: Options,
    period: str,
    codes: tuple[str, ...],
    features: tuple[str, ...],
    by: tuple[str, ...],
    invoice: str | None,
    output: Path | None,
) -> None:
    """Write the total of every account and metric in PERIOD: 2026-11, last-month, last, month, current.

    Each row is an invoice line: account, account_id, metric, from, to, total, events, and a column for each KEY. Totals are in
    the metric's units. Months are those of each metric's time zone; last and current are its billing periods.

    An account with a billing day has a row for each of its months whose last instant lies in PERIOD. With --feature the columns are
    account, account_id, feature, from, to, used, included and over.

    The row of an adjustment has its id in the column adjustment, the sealed period, and the differences as total and events. An export
    with the same RUN has the row again, and no other export has it.
    """
    from tallymark_api.asking import period_of

    wanted = period_of(period, None, None)
    if features and (codes or by or invoice is not None):
        raise click.UsageError(
            "--feature has other columns than --metric, --by and --adjustments: write two files"
        )
    async with connected(options) as client:
        if features:
            lines = [partial(_feature_lines, client, code, wanted) for code in features]
            written = await _export(client, lines, _FEATURE_COLUMNS, output)
        else:
            schemas = [await metric(client, code) for code in codes] if codes else await countable(client)
            known = {item.key for schema in schemas for item in schema.filters}
            for key in by:
                if key not in known:
                    raise click.BadParameter(f"no metric has the dimension {key!r:.80}", param_hint="--by")
            keys = [*by, *([_ADJUSTMENT] if invoice is not None else [])]
            if len(set(keys)) < len(keys) and _ADJUSTMENT in by:
                raise click.BadParameter(f"--adjustments needs the column {_ADJUSTMENT!r}", param_hint="--by")
            lines = [partial(_metric_lines, client, schema, wanted, by, len(keys)) for schema in schemas]
            if invoice is not None:
                lines += [partial(_adjustment_lines, client, schema, invoice, len(by)) for schema in schemas]
            written = await _export(client, lines, [*_METRIC_COLUMNS, *keys], output)
    if output is not None:
        tell(f"{output} has {written.lines:,} line{'s' * (written.lines != 1)}")
    if written.running and len(written.ends) > 1:
        tell(
            f"{written.running:,} of the lines are of months that haven't ended: the last one ends at {max(written.ends)}"
        )


class _Written(NamedTuple):
    """What an export has."""

    lines: int
    running: int  # lines of periods that haven't ended
    ends: set[str]  # of all periods


async def _export(
    client: AsyncClient, sources: Sequence[Callable[[], Lines]], columns: Sequence[str], output: Path | None
) -> _Written:
    """Write the rows of some metrics or features. Nothing is written unless all are there."""
    for _ in range(_ATTEMPTS_MAX - 1):
        try:
            return await _write(client, sources, columns, output)
        except UnavailableError as error:
            # A load was applied meanwhile, and some accounts would have it.
            if error.code != ErrorCode.CHANGED:
                raise
    return await _write(client, sources, columns, output)


async def _write(
    client: AsyncClient, sources: Sequence[Callable[[], Lines]], columns: Sequence[str], output: Path | None
) -> _Written:
    from tallymark_protocol.instants import rfc3339

    text_of = lru_cache(maxsize=4_096)(rfc3339)
    lines = running = 0
    ends: set[int] = set()
    now_ns = client._server_ns()
    with _writer(output, list(columns)) as write:
        rows: list[list[str]] = []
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
    return _Written(lines, running, {*map(text_of, ends)})


async def countable(client: AsyncClient) -> list[MetricSchema]:
    """Return all metrics, without those of features and the ledgers of senders."""
    from tallymark_protocol.features import BOOKS_PREFIXES, GRANTS_PREFIX
    from tallymark_protocol.sent_usage import LEDGER_PREFIX

    own = (GRANTS_PREFIX, *BOOKS_PREFIXES, LEDGER_PREFIX)
    return [schema for schema in await client.metrics.list() if not schema.code.startswith(own)]


async def _metric_lines(
    client: AsyncClient, schema: MetricSchema, period: Any, by: Sequence[str], width: int
) -> Lines:
    from tallymark import Period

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


async def _adjustment_lines(
    client: AsyncClient, schema: MetricSchema, invoice: str, dimensions: int
) -> Lines:
    """Settle a metric's open adjustments, and yield each under the account that got the invoice of the adjusted period."""
    from tallymark_protocol.scale import in_units

    if schema.grace_seconds is None:
        return
    terms, ids, joint = await client.accounts._terms(schema.code), [], 0

    def joins_of(change: TotalChange) -> list[JoinTerm]:
        return [term for term in terms if term.start_ns < change.period.end_ns <= term.end_ns]

    for one in await client.adjustments.list(schema.code, settled=True):
        joined = {number for term in joins_of(one.change) for number in (term.account_id, term.into_id)}
        if one.settled_by is None and one.change.account_id in joined and not schema.aggregation.adds_up:
            joint += 1
        elif one.settled_by is None or (one.settled_by, one.reference) == ("invoice", invoice):
            ids.append(one.id)
    if joint:
        tell(
            f"{joint:,} adjustments of {schema.code} stay open: they don't say how the common total of joined accounts has changed"
        )
    decimals = (schema.decimals or 0) * schema.aggregation.has_units
    for one in await client.adjustments.settle(schema.code, ids, invoice=invoice):
        change = one.change
        cells = [f"{in_units(change.difference, decimals):f}", str(change.events), *[""] * dimensions, one.id]
        account, number = next(
            (
                (term.into or str(term.into_id), term.into_id)
                for term in joins_of(change)
                if term.account_id == change.account_id
            ),
            (change.account, change.account_id),
        )
        yield [account, str(number), schema.code], change.period, cells


async def _feature_lines(client: AsyncClient, code: str, period: Any) -> Lines:
    from tallymark_protocol.features import grants_metric
    from tallymark_protocol.scale import in_units

    await client.features.get(code)
    decimals = (await client.metrics.get(grants_metric(code))).decimals or 0
    async for month in client.list_feature_usage(code, period):
        cells = [f"{in_units(amount, decimals):f}" for amount in (month.used, month.included, month.over)]
        yield [month.account, str(month.account_id), code], month.period, cells


def _values_of(item: AccountTotal) -> dict[str, str]:
    """Return the values of a group as text: nothing for a missing property."""
    from tallymark import OTHER

    return {key: "(other)" if value is OTHER else str(value or "") for key, value in item.group.items()}


@contextlib.contextmanager
def _writer(path: Path | None, columns: list[str]) -> Iterator[Any]:
    """Yield a function that writes rows. They appear, in a file or on standard output, once they are whole."""
    import csv

    if path is None:
        with tempfile.TemporaryFile("w+", newline="", encoding="utf-8") as kept:
            table = csv.writer(_Lines(kept))
            table.writerow(columns)
            yield lambda rows: table.writerows(map(_safe, rows))
            kept.seek(0)
            shutil.copyfileobj(kept, sys.stdout)
        return
    part = path.with_name(f"{path.name}.part")
    try:
        if path.suffix == ".parquet":
            with _parquet(part, columns) as write:
                yield write
        else:
            with part.open("w", newline="", encoding="utf-8") as file:
                table = csv.writer(_Lines(file))
                table.writerow(columns)
                yield lambda rows: table.writerows(map(_safe, rows))
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)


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
        and not (place == _TOTAL or (place == _TOTAL + 1 and cell[1:].isdecimal()))
        else cell
        for place, cell in enumerate(row)
    ]


_TOTAL: Final = 5  # the place of the total, which may begin with a minus, as the number behind it may


@contextlib.contextmanager
def _parquet(path: Path, columns: list[str]) -> Iterator[Any]:
    import pyarrow as pa
    import pyarrow.parquet as pq

    amounts = _FEATURE_COLUMNS[_TOTAL:] if columns[2] == "feature" else ["total"]
    kinds = {"account_id": pa.uint64(), "events": pa.int64()} | dict.fromkeys(amounts, pa.decimal128(38, 12))
    schema = pa.schema([(name, kinds.get(name, pa.string())) for name in columns])

    def write(rows: list[list[str]]) -> None:
        texts = [pa.array([row[place] or None for row in rows], pa.string()) for place in range(len(columns))]
        file.write_table(
            pa.table(
                [text.cast(field.type) for text, field in zip(texts, schema, strict=True)], schema=schema
            )
        )

    with pq.ParquetWriter(path, schema) as file:
        yield write
