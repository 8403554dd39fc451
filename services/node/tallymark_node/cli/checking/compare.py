"""`tallymark check file`: compares another system's totals with a metric's totals."""

from __future__ import annotations

from collections.abc import Sequence
from decimal import Decimal, InvalidOperation
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    STATUS_REFUSED,
    Options,
    client_command,
    connected,
    metric,
    refuse_unclear,
)
from tallymark_node.cli.dates import TIMES_OF_FILE, Dates
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.boundaries import DAY_NS, day_of, month_of
from tallymark_protocol.periods.zones import ZoneTable

if TYPE_CHECKING:
    import pyarrow as pa

    from tallymark import AsyncClient
    from tallymark_files.cells.columns import Read
    from tallymark_files.formats.tables import Table
    from tallymark_files.rows.notations import Forms

_SHOWN: Final = 50  # differences
_ACCOUNTS: Final = (
    "account",
    "subject",
    "customer",
    "external_subscription_id",
    "external_customer_id",
    "account_id",
    "customer_id",
)
_VALUES: Final = ("value", "total", "units", "usage", "quantity", "sum")
_STARTS: Final = (
    "window_start",
    "windowstart",
    "from",
    "from_datetime",
    "start",
    "period_start",
    "time",
    "date",
    "day",
    "month",
)
_ENDS: Final = ("window_end", "windowend", "to", "to_datetime", "end", "period_end")
# The names by which a column is found, by the option that names any other column. The first name wins.
_COLUMNS: Final = {"account": _ACCOUNTS, "value": _VALUES, "start": _STARTS, "end": _ENDS}


class _Window(NamedTuple):
    start_ns: int
    end_ns: int


# The totals of some windows, by account.
type _Totals = dict[_Window, dict[str, Decimal]]


class _Difference(NamedTuple):
    account: str
    window: _Window
    there: Decimal
    here: Decimal


@click.command(short_help="Compare another system's totals with a metric's.")
@click.argument("file")
@click.option(
    "--metric", "-m", "code", required=True, metavar="METRIC", help="Metric to compare the file with."
)
@click.option(
    "--listed-only",
    is_flag=True,
    help="Ignore usage that has no row in the file, for example if the file covers only one account.",
)
@click.option("--account", metavar="COLUMN", help="Column that holds the accounts.")
@click.option("--value", metavar="COLUMN", help="Column that holds the totals.")
@click.option("--start", metavar="COLUMN", help="Column that holds the start of each window.")
@click.option("--end", metavar="COLUMN", help="Column that holds the end of each window.")
@TIMES_OF_FILE
@client_command
async def compare(
    options: Options,
    file: str,
    code: str,
    listed_only: bool,
    zone: str | None,
    date_order: str | None,
    time_unit: str | None,
    **named: str | None,
) -> int | None:
    """Compare the totals in FILE, exported from another system, with the totals of METRIC.

    FILE is a table of totals by account and time window, such as an OpenMeter query saved as CSV. It needs
    columns for the account, the value and the start of the window. Usual names such as customer_id, sum and
    day need no option. Without a column for its end, a window is a day. It is a month if its start is written
    as 2026-11, or if the start's column is named month.

    Usage between the first and the last window that has no row in FILE also counts as a difference. Times are
    read as `tallymark ingest` reads them.

    Exit status: 1 if there are differences.
    """
    from tallymark_files.formats.detection import Form, open_table
    from tallymark_files.mapping import Manner
    from tallymark_files.rows.notations import Forms
    from tallymark_node.input_files import input_file

    table = open_table(input_file(file), Form())
    notations = Forms(table, Manner(date_order=date_order or "", time_unit=time_unit or ""), can_search=False)
    async with connected(options) as client:
        await metric(client, code)
        clocks = await Dates(options, client, zone=zone or table.zone, metric=code).zone()
        wanted = _read(table, _columns(table.names, named), notations, clocks)
        if not listed_only:
            for gap in _gaps(wanted):
                wanted[gap] = {}
        different: list[_Difference] = []
        compared = 0
        for window in sorted(wanted):
            there = wanted[window]
            here = await _totals(client, code, window)
            accounts = (
                there.keys()
                if listed_only
                else there.keys() | {name for name, total in here.items() if total}
            )
            compared += len(accounts)
            different += [
                _Difference(account, window, there.get(account, Decimal()), here.get(account, Decimal()))
                for account in sorted(accounts)
                if there.get(account, 0) != here.get(account, 0)
            ]
    if options.as_json:
        output.document(
            {
                "compared": compared,
                "different": [
                    {
                        "account": one.account,
                        "from": output.moment(one.window.start_ns),
                        "to": output.moment(one.window.end_ns),
                        "there": f"{one.there:f}",
                        "here": f"{one.here:f}",
                    }
                    for one in different
                ],
            }
        )
    else:
        _show(different, code, compared, clocks)
    return STATUS_REFUSED if different else None


async def _totals(client: AsyncClient, code: str, window: _Window) -> dict[str, Decimal]:
    """Return the total of each account that has usage in a window."""
    from tallymark import Period

    return {
        item.account: Decimal(item.value.total or 0)
        async for item in client.list_totals(code, Period(*window), alone=True)
    }


def _gaps(windows: _Totals) -> list[_Window]:
    """Return the times between windows that none of them has."""
    found = []
    end_ns = None
    for window in sorted(windows):
        if end_ns is not None and window.start_ns > end_ns:
            found.append(_Window(end_ns, window.start_ns))
        end_ns = window.end_ns if end_ns is None else max(end_ns, window.end_ns)
    return found


def _show(different: list[_Difference], code: str, compared: int, zone: ZoneTable) -> None:
    if different:
        output.table(
            ("account", f"from ({zone.name})", "to", "in the file", code, "difference"),
            [
                (
                    one.account,
                    *output.span_ends(*one.window, zone),
                    f"{one.there:,f}",
                    f"{one.here:,f}",
                    f"{one.here - one.there:+,f}",
                )
                for one in different[:_SHOWN]
            ],
            numbers={3, 4, 5},
        )
        if len(different) > _SHOWN:
            output.line(f"… and {len(different) - _SHOWN:,} more; --json lists all")
    output.line(f"{compared:,} totals compared, {len(different):,} differ")


def _read(table: Table, columns: dict[str, str | None], notations: Forms, zone: ZoneTable) -> _Totals:
    """Return the totals of a file. Rows of the same account and time are added up."""
    import pyarrow as pa

    from tallymark_protocol.values.account_names import account_to_read
    from tallymark_protocol.values.csv_lines import unguarded

    has_months = _plain(columns["start"] or "") == "month"
    cells: dict[str, list[str | None]] = {role: [] for role in columns}
    for rows in table.rows([column for column in columns.values() if column is not None]):
        for role, column in columns.items():
            cells[role] += [None] * len(rows.lines) if column is None else rows.columns[column].to_pylist()
    found: _Totals = {}
    starts, ends = (
        _times(pa.array(cells[role], pa.string()), columns[role] or "", notations, zone)
        for role in ("start", "end")
    )
    for row, (account, value, start) in enumerate(
        zip(cells["account"], cells["value"], cells["start"], strict=True)
    ):
        if not start:
            continue
        if starts.missing[row]:
            raise InvalidRequestError(f"{columns['start']}: {start!r:.60} is not a date or time")
        if not account:
            raise InvalidRequestError(
                f"a row for {start:.40} has no {columns['account']}: the totals must be by account; in "
                "OpenMeter, group the query by subject"
            )
        account = str(account_to_read(unguarded(account)))
        end_ns = None if ends.missing[row] else int(ends.values[row])
        window = _window(start, int(starts.values[row]), end_ns, zone, has_months=has_months)
        totals = found.setdefault(window, {})
        try:
            totals[account] = totals.get(account, Decimal()) + Decimal(value or "0")
        except InvalidOperation:
            raise InvalidRequestError(f"{value!r:.60} is not a valid total") from None
    return found


def _plain(name: str) -> str:
    return name.strip().lower().replace(" ", "_")


def _columns(names: Sequence[str], named: dict[str, str | None]) -> dict[str, str | None]:
    """Return the column of each role: the one that an option has `named`, or else one with a usual name."""
    by_name = {_plain(name): name for name in names}
    found = {}
    for role, usual in _COLUMNS.items():
        given = named[role]
        wanted = usual if given is None else (_plain(given),)
        found[role] = given if given in names else next(filter(None, map(by_name.get, wanted)), None)
        if found[role] is None and (given is not None or role != "end"):
            what = f"for the {role}" if given is None else f"{given!r:.60}"
            raise InvalidRequestError(
                f"the file has no column {what}: give --{role} with one of {', '.join(names):.300}"
            )
    return found


def _times(cells: pa.Array, column: str, notations: Forms, zone: ZoneTable) -> Read:
    """Read a column of times as `ingest` does."""
    from tallymark_files.cells.columns import UnclearError
    from tallymark_files.cells.times import read_times

    try:
        read = read_times(
            cells, order_of=notations.order(column, cells), unit=notations.manner.time_unit, zone=zone
        )
    except UnclearError as error:
        refuse_unclear(error)
    if read.problems:
        raise InvalidRequestError(f"{column}: {read.problems[min(read.problems)]}")
    return read


def _window(start: str, start_ns: int, end_ns: int | None, zone: ZoneTable, *, has_months: bool) -> _Window:
    """Return a row's window. `start` is the text of its start.

    An end such as 23:59:59 means the second after it; without an end, it is a day or a month.
    """
    from tallymark_files.cells.times import is_month

    if end_ns is not None:
        return _Window(start_ns, end_ns + 10**9 if end_ns // 10**9 % 60 == 59 else end_ns)
    if has_months or is_month(start):
        month = month_of(start_ns, zone)
        if month.start_ns != start_ns:
            raise InvalidRequestError(
                f"no month begins at {start!r:.60} in {zone.name}: give the zone of the file's months with "
                "--zone, or add a column for the end"
            )
        return _Window(start_ns, month.end_ns)
    day = day_of(start_ns, zone)  # which has 23 or 25 hours if the clocks change
    return _Window(start_ns, day.end_ns if day.start_ns == start_ns else start_ns + DAY_NS)
