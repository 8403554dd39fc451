"""Every account's totals for an invoice: by the account's own month where it has a billing day, else by the metric's calendar."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from itertools import chain, islice
from typing import Final

import msgspec

from tallymark.answers.books import is_unknown_call
from tallymark.answers.results import AccountTotal, PeriodLike, months_of_argument
from tallymark.reading.querying import AsyncQueryCalls, joins_changed, loads_changed
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BillingMonths, MonthRow
from tallymark_protocol.periods import Period, PeriodSpec

_ASKED_AT_ONCE: Final = 32  # months of accounts


async def list_billed(
    client: AsyncQueryCalls,
    metric_code: str,
    period: PeriodLike | str,
    keys: Sequence[str],
    timeout: float | None,
) -> AsyncIterator[AccountTotal]:
    """Iterate over the totals; see `AsyncClient.list_billed`."""
    spec = months_of_argument(period)
    bounds = (await client.query(None, metric_code, spec, timeout=timeout)).period
    months = await own_months(client, metric_code, spec, timeout)
    loads, joins = await _counting(client, metric_code, timeout) if months else (0, 0)
    billed = {month.account_id for month in months}
    async for item in client.list_totals(metric_code, bounds, group_by=keys, timeout=timeout):
        if item.account_id not in billed:
            yield msgspec.structs.replace(item, period=bounds)
    months = [month for month in months if month.start_ns < month.end_ns]
    asked = (_totals_in(client, metric_code, month, keys, timeout) for month in months)
    while pages := await asyncio.gather(*islice(asked, _ASKED_AT_ONCE)):
        for item in chain.from_iterable(pages):
            yield item
    if billed:
        loads_now, joins_now = await _counting(client, metric_code, timeout)
        if loads and loads_now != loads:
            raise loads_changed(metric_code)
        if joins_now != joins:
            raise joins_changed()


async def own_months(
    client: AsyncQueryCalls,
    metric_code: str,
    spec: PeriodSpec,
    timeout: float | None,
    only: int | None = None,
) -> list[MonthRow]:
    """Return the months of the accounts that have a billing day."""
    rows = client._month_rows(
        lambda partition, cursor: BillingMonths(partition, metric_code, spec, cursor, only), timeout
    )
    try:
        return [row async for row in rows]
    except InvalidRequestError as error:
        if is_unknown_call(error):
            return []  # no account has one while such a server runs
        raise


async def _counting(client: AsyncQueryCalls, metric_code: str, timeout: float | None) -> tuple[int, int]:
    """Return a number that stands for the loads that count, 0 where the metric has no event, and one for the joins."""
    joins = 0
    async for page in client._pages_of_totals(metric_code, Period(0, 1), timeout=timeout, alone=True):
        if page.counting:
            return page.counting, page.joins
        joins = page.joins
    return 0, joins


async def _totals_in(
    client: AsyncQueryCalls, metric_code: str, month: MonthRow, keys: Sequence[str], timeout: float | None
) -> list[AccountTotal]:
    """Return an account's totals in a month, one for each group; none where it has no event."""
    number, period = month.account_id, Period(month.start_ns, month.end_ns)
    rows = await client.breakdown(number, metric_code, period, group_by=keys, timeout=timeout)
    return [
        AccountTotal(
            account_id=number,
            account=month.account or str(number),
            value=row.value,
            group=row.group,
            period=period,
        )
        for row in rows
        if row.value.has_usage or row.value.sum
    ]
