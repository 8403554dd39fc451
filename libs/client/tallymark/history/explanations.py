"""Implements `explain`: splits a total into directly ingested events, loads and voided events."""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark.answers.feature_usage import Refusals, is_unknown_call, refusals_of
from tallymark.answers.results import PeriodLike, Refused, Totals, months_of_argument, refused_of, totals_of
from tallymark.connections.account_numbers import Account
from tallymark.reading.bill_pages import billed_range, line_page
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol.amounts import HasAmounts
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    EventsPage,
    QueryEvents,
    QueryResult,
    QueryTotals,
    RefusalList,
    RefusalsResult,
    Row,
)
from tallymark_protocol.periods.bill_periods import named_month
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.names import PeriodKind, to_spec
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.totals.part_sums import sum_of_parts

_KINDS: Final = ("events", "voided", "load")


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """One component of an explained total."""

    kind: str  # "events" (ingested directly), "load", or "voided" (subtracted from the total)
    load: str  # the load's name; "" if the line isn't about a load
    value: Totals
    account: str = ""  # the joined account to which the events were sent; "" for the explained account


class Explanation(HasAmounts, frozen=True, kw_only=True):
    """The components of a total at one moment. The lines add up to `value`, with voided lines subtracted."""

    account: str
    metric_code: str
    period: Period
    value: Totals  # the explained total
    lines: list[Line]
    refused: Refused  # events that were sent but are not in the total
    # Refused takes of the feature that the metric draws on, in any period; None if there is no such feature.
    refusals: Refusals | None = None
    closed: Totals | None = None  # the line on the closed bill, if any; later changes are adjustments


async def explain(
    client: AsyncQueryCalls,
    account: Account,
    metric_code: str,
    period: PeriodLike | str,
    *,
    timeout: float | None,
) -> Explanation:
    """Say what a total is made of; see `AsyncClient.explain`."""
    spec, closed = months_of_argument(period), None
    number = await client._number_to_read(account, timeout)
    is_month = named_month(spec, client._server_ns()) is not None
    if is_month or spec.kind is PeriodKind.LAST_BILLING_PERIOD:
        billed = await line_page(client, number, metric_code, spec, timeout)
        spec = to_spec(billed_range(billed))
        if len(billed.bills) == len(billed.bills[0].usage) == 1 and billed.bills[0].state == "closed":
            closed = totals_of(billed.bills[0].usage[0].stats, billed.sources[0])
    # Events come in meanwhile, so the total is taken from the answer that has the lines.
    result = await by_part(client, account, metric_code, spec, alone=False, timeout=timeout)
    asked = QueryEvents(
        number,
        result.start_ns,
        min(result.end_ns, TIME_END_NS),
        metric_code,
        refused=True,
        end_offset=max(result.as_of.values(), default=TIME_END_NS),
    )
    page = await client._query(asked, EventsPage, timeout)
    return Explanation(
        account=str(account),
        metric_code=metric_code,
        period=Period(result.start_ns, result.end_ns),
        value=total_of(result),
        lines=lines_of(result),
        refused=refused_of(page, client._server_ns()),
        refusals=await _refusals(client, asked.account_id, metric_code, timeout),
        closed=closed,
    )


async def _refusals(
    client: AsyncQueryCalls, account: int, metric_code: str, timeout: float | None
) -> Refusals | None:
    try:
        found = await client._call(RefusalList(account, metric_code=metric_code), RefusalsResult, timeout)
    except InvalidRequestError as error:
        if is_unknown_call(error):
            return None
        raise
    return refusals_of(found) if found.feature else None


async def by_part(
    client: AsyncQueryCalls,
    account: Account,
    metric_code: str,
    period: PeriodLike,
    *,
    group_by: list[str] | None = None,
    alone: bool = True,
    consistency: str = "leader",
    timeout: float | None,
) -> QueryResult:
    """Return an account's total with a row for each part of the metric.

    Unless `alone`, each joined account has a row too.
    """
    message = await client._totals_message(account, metric_code, period, None, alone, consistency, timeout)
    assert isinstance(message, QueryTotals), "an account is named"
    asked = msgspec.structs.replace(message, group_by=[*(group_by or ())], by_part=True)
    return await client._query(asked, QueryResult, timeout)


def total_of(result: QueryResult) -> Totals:
    """Return the total to which the rows of an answer with a row for each part add up."""
    if result.total is not None:
        return totals_of(result.total, result)
    ordered = next(iter(result.ordered.values()), None)
    return totals_of(sum_of_parts(result.rows, ordered), result)


def lines_of(result: QueryResult) -> list[Line]:
    """Return the lines of an answer with a row for each part."""
    lines = [
        Line(
            kind=kind_of(row),
            load=row.load,
            value=totals_of(row.stats, result),
            account="" if row.account_id < 0 else row.account or str(row.account_id),
        )
        for row in result.rows
        if row.stats.has_usage or not (row.load or row.subtracts)
    ]
    return sorted(lines, key=lambda line: (line.account, _KINDS.index(line.kind), line.load))


def kind_of(row: Row) -> str:
    """Return what a row of an answer with a row for each part is about."""
    if row.subtracts:
        return "voided"
    return "load" if row.load else "events"
