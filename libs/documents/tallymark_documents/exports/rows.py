"""Converts the lines of a period's bills into export rows, for the command and for `GET /v1/export`."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import IO, Any, Final, NamedTuple

from msgspec.structs import replace

from tallymark import OTHER, AggType, AsyncClient, MetricSchema, Period, internal
from tallymark.answers.bills import name_of, total_decimals
from tallymark.answers.corrections import change_of
from tallymark.answers.results import Other, group_of, period_of_argument, wide
from tallymark.history.balances import balance_pages
from tallymark.reading.bill_pages import bill_page, bill_pages
from tallymark_documents import values
from tallymark_documents.exports.adjustments import Selection, payer_of
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.definitions.features import grants_metric, overage_metric
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentDetails,
    AdjustmentLine,
    BalanceRow,
    BalancesPage,
    BillsPage,
    FeatureLine,
    LineSource,
    QueryBills,
    UsageLine,
)
from tallymark_protocol.metric_kinds import UNRATED_CODE, MetricKind, kind_of
from tallymark_protocol.periods.bill_periods import ZONE_AHEAD_MAX_NS, month_bounds, month_spec, named_month
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.names import PeriodKind
from tallymark_protocol.totals.spend_rows import UNDECLARED, UNSPLIT
from tallymark_protocol.values.csv_lines import csv_line
from tallymark_protocol.values.scale import in_units

METRIC_COLUMNS: Final = ("account", "account_id", "metric", "from", "to", "total", "events")
FEATURE_COLUMNS: Final = ("account", "account_id", "feature", "from", "to", "used", "included", "over")
HARD_COLUMN: Final = "over_hard_limit"  # on request, behind these
DEBT_COLUMNS: Final = ("debt_incurred", "debt_paid")  # likewise
BALANCE_COLUMNS: Final = (
    *("account", "account_id", "feature", "from", "to"),
    *("amount", "paid", "kind", "time", "label", "plan", "state"),
)
ROLLED_AMOUNTS: Final = (
    *("opening", "bought", "used", "expired", "refunded", "lost", "written_off", "moved", "corrections"),
    "closing",
)
# Of the exports of a roll-forward.
ACCOUNT_COLUMNS: Final = (
    *BALANCE_COLUMNS[:5],
    *(*ROLLED_AMOUNTS, "debt", "debt_written_off", "currency", "bought_by", "state"),
)
GRANT_COLUMNS: Final = (
    *BALANCE_COLUMNS[:5],
    *("amount", "currency", "kind", "month", "time", "label", "stripe_id", "by_hand", "bought_by", "state"),
)
# By the columns of some exports, the first column of text behind their amounts.
FIRST_TEXTS: Final[dict[tuple[str, ...], str]] = {
    BALANCE_COLUMNS: "kind",
    ACCOUNT_COLUMNS: "currency",
    GRANT_COLUMNS: "currency",
}
TOTAL: Final = 5  # the column of the total, which may begin with a minus, as the numbers behind it may
_UNUSED: Final = FeatureLine(0, 0, 0, bytes(16), bytes(16))
_ROWS: Final = 10_000  # written at once
_ATTEMPTS_MAX: Final = 5  # where loads are applied meanwhile

# A line has the cells before its period, the start and the end, and the cells behind it.
Line = tuple[list[str], int, int, list[str]]
Lines = AsyncIterator[list[Line]]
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
    """Write the rows of some metrics, or of the features with these grants.

    Nothing is written unless all are there.
    """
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
    now_ns = internal.server_ns(client)
    with writer() as write:
        rows: list[list[str]] = []
        async with internal.without_operations(client, codes):
            for source in sources:
                async for some in source():
                    rows += [
                        [*names, text_of(start), text_of(end), *cells] for names, start, end, cells in some
                    ]
                    ends.update(line[2] for line in some)
                    lines, running = lines + len(some), running + sum(line[2] > now_ns for line in some)
                    if len(rows) >= _ROWS:
                        write(rows)
                        rows = []
        if rows:
            write(rows)
    return Written(lines, running, {*map(text_of, ends)})


async def countable(client: AsyncClient) -> list[MetricSchema]:
    """Return all metrics, without those of features, of senders and of usage without a rate."""
    usage = MetricKind.USAGE, MetricKind.RESERVED  # an earlier release let users take any reserved code
    return [
        one for one in await client.metrics.list() if kind_of(one.code) in usage and one.code != UNRATED_CODE
    ]


def check_dimensions(schemas: Sequence[MetricSchema], by: Sequence[str]) -> None:
    """Refuse a key that none of the exported metrics has. Raises InvalidRequestError."""
    known = {item.key for schema in schemas for item in schema.filters}
    for key in by:
        if key not in known:
            raise InvalidRequestError(f"no metric has the dimension {key!r:.80}")


class Rows:
    """Makes the rows of one export.

    Args:
        client: of the cluster.
        period: of the bills.
        by: the keys of dimensions that have columns.
        has_ids: whether the last column is for the ids of adjustments.
        has_hard: whether features have the `HARD_COLUMN`.
        has_debt: whether features have the `DEBT_COLUMNS`.

    Attributes:
        feature_columns: those of the rows of features, without that for ids.
        states: of the bills so far.
        hard_lines: how many lines so far have overage under a hard limit.
    """

    def __init__(
        self,
        client: AsyncClient,
        period: Any,
        by: Sequence[str] = (),
        *,
        has_ids: bool = False,
        has_hard: bool = False,
        has_debt: bool = False,
    ) -> None:
        self.states: set[str] = set()
        self._client = client
        self._period = period
        self._by = by
        self._has_ids = has_ids
        self._has_hard, self._has_debt = has_hard, has_debt
        self.feature_columns = [*FEATURE_COLUMNS, *[HARD_COLUMN] * has_hard, *DEBT_COLUMNS * has_debt]
        self.hard_lines = 0

    async def of_metrics(self, schemas: Sequence[MetricSchema], *, are_all: bool = False) -> Lines:
        """Yield the lines of some metrics, and their adjustments on closed bills.

        `are_all` has those of deleted metrics as well.
        """
        if isinstance(self._period, Period):  # all time, which no bill has
            for schema in schemas:
                keys = self._keys(schema)
                async for item in self._client.list_totals(schema.code, self._period, group_by=keys):
                    total = "" if item.value.total is None else f"{Decimal(item.value.total):f}"
                    cells = [
                        total,
                        str(item.value.count),
                        *self._values(item.group, keys),
                        *[""] * self._has_ids,
                    ]
                    yield [([item.account, str(item.account_id), schema.code], *_bounds(self._period), cells)]
            return
        by_code = {schema.code: schema for schema in schemas}
        for codes in [[*by_code]] if are_all and self._is_month() else self._read_together([*by_code]):
            keys = [key for key in self._by if any(key in self._keys(by_code[code]) for code in codes)]
            async for page in self._pages(None if are_all and self._is_month() else codes, [], keys):
                yield list(self._metric_rows(page))

    async def of_features(self, features: Sequence[str]) -> Lines:
        """Yield the lines of some features, and their adjustments on closed bills."""
        for codes in self._read_together([*dict.fromkeys(features)]):
            async for page in self._pages([], codes, []):
                yield list(self._feature_rows(page))

    async def count_later(self, features: Sequence[str], now_ns: int) -> int:
        """Return at least how many bills with these features begin in the month, and end in the next.

        It reads only the first few thousand bills, so that a large export takes no second pass.
        """
        month = named_month(period_of_argument(self._period), now_ns)
        if month is None:
            return 0
        asked = QueryBills(month_spec(month + 1), metrics=[], features=[*features], by_line=True)
        before_ns = month_bounds(month).end_ns - ZONE_AHEAD_MAX_NS
        count = read = 0
        while read < asked.limit:
            page = await bill_page(self._client, asked, None)
            count += sum(bill.start_ns < before_ns for bill in page.bills if bill.features)
            read += len(page.bills)
            if not page.cursor:
                break
            asked = replace(asked, cursor=page.cursor)
        return count

    def _read_together(self, codes: list[str]) -> list[list[str]]:
        """Return the codes for each pass over the accounts.

        Only a month by its name means the same bills for all of them.
        """
        return [codes] if self._is_month() and codes else [[code] for code in codes]

    def _is_month(self) -> bool:
        spec = period_of_argument(self._period)
        return spec.kind is PeriodKind.LOCAL_RANGE and named_month(spec, 0) is not None

    def _metric_rows(self, page: BillsPage) -> Iterator[Line]:
        sources = {
            one.uid: (
                one,
                aggregation_of(AggType(one.agg_type)),
                total_decimals(one),
                self._values({}, one.keys),
            )
            for one in page.sources
        }
        ids = [""] * self._has_ids
        for bill in page.bills:
            name, number = name_of(bill), str(bill.account_id)
            for line in bill.usage:
                source, aggregation, decimals, ungrouped = sources[line.uid]
                for row in (line,) if line.groups is None else line.groups:
                    values = (
                        ungrouped
                        if isinstance(row, UsageLine)
                        else self._values(group_of(row.group, source.keys), source.keys)
                    )
                    cells = [
                        amount_text(row.stats.total(aggregation), decimals),
                        str(row.stats.count),
                        *values,
                        *ids,
                    ]
                    yield [name, number, source.code], line.start_ns, line.end_ns, cells
            for one in bill.adjustments:
                source = (
                    sources[one.uid][0] if one.uid in sources or one.details is None else one.details.source
                )
                yield from self._adjustment_rows(source, one, (name, bill.account_id))

    def _feature_rows(self, page: BillsPage) -> Iterator[Line]:
        sources, ids = {one.uid: one for one in page.sources}, [""] * self._has_ids
        for bill in page.bills:
            name, number = name_of(bill), str(bill.account_id)
            for line in bill.features:
                source = sources[line.uid]
                cells = self._feature_cells(line, wide(line.over), source.decimals or 0)
                yield [name, number, source.code], line.start_ns, line.end_ns, cells + ids
            for one in bill.adjustments:
                source = sources[one.uid] if one.uid in sources or one.details is None else one.details.source
                yield self._feature_adjustment([name, number, source.code], one, source.decimals or 0)

    async def of_selected(
        self, schemas: Sequence[MetricSchema], features: Sequence[str], select: Selection
    ) -> Lines:
        """Yield some adjustments that are on no bill, each under the account that pays."""
        found = await select([*(schema.code for schema in schemas), *map(overage_metric, features)])
        for schema in schemas:
            source = LineSource(
                0, schema.code, int(schema.agg_type), schema.decimals, keys=self._keys(schema)
            )
            for one in found[schema.code]:
                yield list(self._adjustment_rows(source, one, payer_of(one)))
        for code in dict.fromkeys(features):
            decimals = (await self._client.metrics.get(grants_metric(code))).decimals or 0
            for one in found[overage_metric(code)]:
                yield [self._feature_adjustment([*map(str, payer_of(one)), code], one, decimals)]

    async def _pages(
        self, metrics: list[str] | None, features: list[str], keys: list[str]
    ) -> AsyncIterator[BillsPage]:
        asked = QueryBills(period_of_argument(self._period), None, metrics, features, keys, by_line=True)
        async for page in bill_pages(self._client, asked, None):
            self.states.update(bill.state for bill in page.bills)
            yield page

    def _keys(self, schema: MetricSchema) -> list[str]:
        return [key for key in self._by if key in {item.key for item in schema.filters}]

    def _values(self, group: Mapping[str, str | Other | None], keys: Sequence[str]) -> list[str]:
        """Return the dimensions' cells: empty for a missing property, and `(all)` for unknown groups."""
        values = (group.get(key, UNSPLIT) if key in keys else None for key in self._by)
        return [UNDECLARED if value is OTHER else str(value or "") for value in values]

    def _adjustment_rows(
        self, source: LineSource, one: AdjustmentLine, payer: tuple[str, int]
    ) -> Iterator[Line]:
        keys, change = [key for key in self._by if key in source.keys], change_of(one.change)
        for group, (difference, events) in _differences(one, keys).items():
            cells = [
                amount_text(difference, total_decimals(source)),
                str(events),
                *self._values(dict(group), keys),
                *[one.id] * self._has_ids,
            ]
            yield [*map(str, payer), source.code], *_bounds(change.period), cells

    def _feature_adjustment(self, names: list[str], one: AdjustmentLine, decimals: int) -> Line:
        change = change_of(one.change)
        cells = self._feature_cells(one.details or _UNUSED, change.difference, decimals)
        return names, *_bounds(change.period), cells + [one.id] * self._has_ids

    def _feature_cells(self, line: FeatureLine | AdjustmentDetails, over: int, decimals: int) -> list[str]:
        self.hard_lines += line.hard != 0
        included, debt = wide(line.included), [line.debt_incurred or 0, line.debt_paid or 0]
        amounts = [included + over, included, over, *[line.hard] * self._has_hard, *debt * self._has_debt]
        return [amount_text(amount, decimals) for amount in amounts]


def amount_text(amount: int | None, decimals: int) -> str:
    """Return a scaled integer as a cell, in units."""
    return "" if amount is None else f"{in_units(amount, decimals):f}" if decimals else str(amount)


def _bounds(period: Period) -> tuple[int, int]:
    return period.start_ns, period.end_ns


def _differences(
    one: AdjustmentLine, keys: Sequence[str]
) -> dict[tuple[tuple[str, str | Other | None], ...], tuple[int, int]]:
    """Return the differences of an adjustment's total and events, grouped by some keys.

    If the groups are unknown, there is one entry without keys.
    """
    details = one.details
    # The largest value of a coarser group doesn't follow from the differences of finer ones.
    if (
        not keys
        or details is None
        or details.groups is None
        or not (
            aggregation_of(AggType(details.source.agg_type)).subtracts
            or len(keys) == len(details.source.keys)
        )
    ):
        return {(): (change_of(one.change).difference, one.change.events)}
    found: dict[tuple[tuple[str, str | Other | None], ...], tuple[int, int]] = {}
    for change in details.groups:
        values = group_of(change.group, details.source.keys)
        group = tuple((key, values.get(key)) for key in keys)
        total, events = found.get(group, (0, 0))
        found[group] = total + wide(change.difference), events + change.events
    return found


async def balance_lines(client: AsyncClient, feature: str, month: str, *, has_plans: bool = True) -> Lines:
    """Yield the lines of all accounts' balances, with the `BALANCE_COLUMNS`."""
    async for page in balance_pages(client, feature, month, None, has_plans=has_plans):
        yield [line for row in page.rows for line in _history_lines(row, feature, page)]


def _history_lines(row: BalanceRow, feature: str, page: BalancesPage) -> Iterator[Line]:
    names = [row.account or str(row.account_id), str(row.account_id), feature]

    def line(
        kind: str, time_ns: int, amount: bytes | None, paid: bytes | None, label: str = "", plan: str = ""
    ) -> Line:
        amounts = [
            values.shown(int128.from_bytes(one), page.decimals) if one else "" for one in (amount, paid)
        ]
        return names, row.start_ns, row.end_ns, [*amounts, kind, rfc3339(time_ns), label, plan, row.state]

    if (figures := row.figures) is None:
        yield line("unknown", row.start_ns, None, None, row.unknown)
    else:
        yield line("opening", row.start_ns, figures.opening, figures.paid_opening)
        for one in row.entries:
            paid = one.amount if one.is_paid else int128.ZERO
            yield line(one.kind, one.time_ns, one.amount, paid, one.label, one.plan)
        yield line("closing", row.end_ns, figures.closing, figures.paid_closing)
        if any(figures.rolled_over):
            yield line("rolled_over", row.end_ns, figures.rolled_over, int128.ZERO)
    if row.outstanding is None:
        yield line("unknown", page.month_end_ns, None, None, "the outstanding paid credits aren't known")
    elif any(row.outstanding):
        yield line("outstanding", page.month_end_ns, None, row.outstanding)


def csv_rows(file: IO[str], columns: Sequence[str]) -> Callable[[list[list[str]]], None]:
    """Write the header of a CSV file, and return a function that writes rows."""
    file.write(csv_line(columns) + "\n")
    numbers = range(TOTAL, len(columns) if columns[2] == "feature" else len(METRIC_COLUMNS))
    if text := FIRST_TEXTS.get(tuple(columns)):
        numbers = range(TOTAL, columns.index(text))

    def write(rows: list[list[str]]) -> None:
        file.write("".join(f"{csv_line(row, numbers)}\n" for row in rows))

    return write
