"""Fetches pages of bills from a query node, for every call that returns bill lines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from tallymark.answers.bills import name_of
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.queries import loads_changed
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import BillsPage, QueryBills, Unanswered
from tallymark_protocol.periods.boundaries import Period, PeriodSpec

_NAMED_MAX: Final = 10  # accounts in an error


async def bill_page(client: AsyncCalls, asked: QueryBills, timeout: float | None) -> BillsPage:
    """Return the bills of an account, or one page."""
    return await client._call_new(asked, BillsPage, timeout, "query")


async def bill_pages(
    client: AsyncCalls, asked: QueryBills, timeout: float | None
) -> AsyncIterator[BillsPage]:
    """Iterate over all pages.

    Raises:
        UnavailableError: with the code `CHANGED`: a load or a join has come between two pages. With
            `PARTITION_DAMAGED`: some bills need a damaged file.
        InvalidRequestError: after the last page, where the bills of some accounts can't be made.
    """
    counting: dict[int, int] = {}
    unanswered: list[Unanswered] = []
    reading: asyncio.Future[BillsPage] | None = _begun(client, asked, timeout)
    try:
        while reading is not None:
            page, reading = await reading, None
            for source in page.sources:
                loads = page.counting.get(source.uid, 0)
                if loads and counting.setdefault(source.uid, loads) != loads:
                    raise loads_changed(source.code)
            unanswered += page.unanswered
            if page.cursor:  # the server makes the next page while the caller works on this one
                reading = _begun(client, msgspec.structs.replace(asked, cursor=page.cursor), timeout)
                await asyncio.sleep(0)
            yield page
    finally:
        if reading is not None:
            reading.cancel()
    if unanswered:
        names = ", ".join(map(name_of, unanswered[:_NAMED_MAX])) + ", …" * (len(unanswered) > _NAMED_MAX)
        message = f"the bills of {names} can't be made: {unanswered[0].reason}"
        if unanswered[0].is_damaged:
            raise UnavailableError(message, code=ErrorCode.PARTITION_DAMAGED, retriable=False)
        raise InvalidRequestError(message)


def _begun(client: AsyncCalls, asked: QueryBills, timeout: float | None) -> asyncio.Future[BillsPage]:
    task = asyncio.ensure_future(bill_page(client, asked, timeout))
    task.add_done_callback(lambda done: done.cancelled() or done.exception())  # the caller may have left
    return task


async def line_page(
    client: AsyncCalls, account: int, metric_code: str, period: PeriodSpec, timeout: float | None
) -> BillsPage:
    """Return an account's lines of a metric, also empty ones."""
    return await bill_page(client, QueryBills(period, account, [metric_code], [], by_line=True), timeout)


def billed_range(page: BillsPage) -> Period:
    """Return the time that the lines of a `line_page` cover.

    Raises InvalidRequestError where there is no line.
    """
    lines = [line for bill in page.bills for line in bill.usage]
    if not lines:
        raise InvalidRequestError("no month of the account ends in this period")
    return Period(lines[0].start_ns, lines[-1].end_ns)
