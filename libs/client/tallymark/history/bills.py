"""The client calls that read and close bills."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from msgspec.structs import replace

from tallymark.answers.bills import Bill, Closed, account_totals, bills_of, name_of
from tallymark.answers.results import (
    AccountTotal,
    Filters,
    PeriodLike,
    filters_of,
    from_message,
    months_of_argument,
)
from tallymark.answers.spend import Spend
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.reading.bill_pages import bill_page, bill_pages
from tallymark.reading.spend import read_spend
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import CloseRequest, ClosingResult, QueryBills, QuerySpend
from tallymark_protocol.periods.bill_periods import named_month
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.totals.bill_lines import is_empty
from tallymark_protocol.values.account_names import account_to_read
from tallymark_protocol.wire.codec import decode


class AsyncBillCalls(AsyncClusterCalls):
    """The calls of `AsyncClient` that read and close bills."""

    async def bill(
        self,
        account: Account,
        period: PeriodLike | str = "current",
        *,
        group_by: Sequence[str] | str = (),
        timeout: float | None = None,
    ) -> Bill:
        """Return an account's `Bill` for one billing period.

        It has usage by metric and feature, and adjustments of earlier bills.

        Args:
            account: the account's name or number.
            period: "current", "last", or a month such as "2026-11", which selects the billing period whose
                last instant is in that month. A period that an anchor ends during the 1st counts for the
                month before.
            group_by: dimension keys. Each metric's line is broken down by those keys that the metric has.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no account has this name.
            InvalidRequestError: no billing period of the account ends in that month, or two do and neither is
                the only one with usage or a subscription. `bills` returns both.
        """
        number = await self._registered_number(account_to_read(account), timeout)
        asked = QueryBills(months_of_argument(period), number, group_by=_listed(group_by))
        page = await bill_page(self, asked, timeout)
        # A first subscription on the first of a month leaves a bill of a few hours, usually with nothing on
        # it.
        filled = [one for one in page.bills if not is_empty(one)]
        found = list(bills_of(replace(page, bills=filled or page.bills)))
        if not found:
            raise InvalidRequestError("no month of the account ends in this period")
        if len(found) > 1:
            periods = " and ".join(
                f"{rfc3339(one.period.start_ns)} to {rfc3339(one.period.end_ns)}" for one in found[:2]
            )
            raise InvalidRequestError(
                f"{len(found)} bills of the account end in this period, such as {periods}: `bills` returns "
                "all of them"
            )
        return found[0]

    async def bills(
        self,
        period: PeriodLike | str,
        *,
        account: Account | None = None,
        metrics: Sequence[str] | None = None,
        features: Sequence[str] | None = None,
        group_by: Sequence[str] | str = (),
        timeout: float | None = None,
    ) -> AsyncIterator[Bill]:
        """Iterate over the bills that `period` selects, as for `bill`.

        Args:
            period: as for `bill`, or any period that `query` accepts.
            account: only this account's bills. None selects every bill that has a line or an adjustment.
            metrics: only the lines of these metrics; None includes all.
            features: only the lines of these features; None includes all.
            group_by: as for `bill`.
            timeout: in seconds, for each page.

        Raises:
            UnavailableError: with the code `CHANGED`, if a load was applied or reverted or accounts were
                joined during the iteration. Start again.
            InvalidRequestError: some accounts' bills can't be computed. Raised after all other bills, and
                names the accounts.
        """
        asked = QueryBills(
            months_of_argument(period),
            None if account is None else await self._registered_number(account_to_read(account), timeout),
            None if metrics is None else _listed(metrics),
            None if features is None else _listed(features),
            _listed(group_by),
        )
        async for page in bill_pages(self, asked, timeout):
            for bill in bills_of(page):
                yield bill

    async def spend(
        self,
        account: Account | None,
        feature: str,
        period: PeriodLike | str = "current",
        *,
        group_by: Sequence[str] | str = (),
        unit: str | None = None,
        time_zone: str | None = None,
        filters: Filters | None = None,
        limit: int | None = None,
        top: int | None = None,
        billed: bool = False,
        compare: PeriodLike | str | None = None,
        timeout: float | None = None,
    ) -> Spend:
        """Return a feature's usage in its unit, such as dollars, with each event at the rate of its time.

        Args:
            account: the account's name or number; None for all accounts.
            feature: the feature's code.
            period: any range, or a name such as "2026-11", by the calendar of the feature's time zone. For
                one account, "current" and "last" name its bills.
            group_by: dimension keys, "metric" and "account".
            unit: "day" or "month", for a row for each.
            time_zone: of these days or months; by default the feature's.
            filters: by dimension key or "metric", as in `query`.
            limit: the most rows. With `group_by="account"`, the result is a ranking.
            top: for a chart: only so many groups, the largest of the whole period, have their own rows. The
                others share one row for each day or month.
            billed: whether the period names bills, as in `bills`. The rows then add up to their `used`, with
                the adjustments of these lines.
            compare: a second range, whose amounts are in `compared`. `limit` then keeps the largest rows, and
                as many with the largest changes.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no feature has this code.
            InvalidRequestError: no metric of the feature has a dimension, or the range or a filter divides
                usage whose raw events are gone.
        """
        asked = QuerySpend(
            feature,
            months_of_argument(period),
            None if account is None else await self._number_of(account, timeout),
            group_by=_listed(group_by),
            filters=filters_of(filters),
            unit=unit,
            zone=time_zone or "",
            limit=limit,
            is_billed=billed,
            compared=None if compare is None else months_of_argument(compare),
            top=top,
        )
        return await read_spend(self, asked, timeout)

    async def close_bills(
        self, month: str, *, account: Account | None = None, timeout: float | None = None
    ) -> Closed:
        """Close a month's bills whose periods have ended, and return how many were closed.

        A closed bill never changes: later changes become adjustments on a later bill. Closing is an
        operation, so it continues on the server after a timeout, and is safe to retry.

        Args:
            month: such as "2026-11" or "last-month".
            account: close only this account's bills; None closes those of all accounts.
            timeout: how many seconds to wait while the operation makes no progress.

        Raises:
            InvalidRequestError: no bill of the month has ended, or the bill of `account` has not.
        """
        number = None if account is None else await self._registered_number(account, timeout)
        await self._partitions(None, timeout)  # the server's clock is known then
        named = named_month(months_of_argument(month), self._server_ns())
        if named is None:
            raise InvalidRequestError(
                f"bills are closed by month, such as 2026-11 or last-month, not by {month!r:.40}"
            )
        status = await self.operations._run(CloseRequest(named, number), timeout)
        found = decode(ClosingResult, status.result)
        return from_message(
            Closed,
            found,
            unanswered={name_of(one): one.reason for one in found.unanswered},
            lacks_backup=status.lacks_backup,
        )

    async def list_billed(
        self,
        metric_code: str,
        period: PeriodLike | str,
        *,
        group_by: Sequence[str] | str = (),
        timeout: float | None = None,
    ) -> AsyncIterator[AccountTotal]:
        """Iterate over one metric's lines on the bills of a period, without adjustments.

        The call first waits for running operations on the metric. With `group_by`, there is one
        `AccountTotal` per group; a line whose groups are unknown yields one total with an empty `group`.
        Raises the same errors as `bills`.
        """
        asked = QueryBills(
            months_of_argument(period), None, [metric_code], [], _listed(group_by), by_line=True
        )
        async with self.operations._reading([metric_code], timeout):
            async for page in bill_pages(self, asked, timeout):
                sources = {source.uid: source for source in page.sources}
                for bill in page.bills:
                    for line in bill.usage:
                        for total in account_totals(bill, line, sources[line.uid]):
                            yield total


def _listed(texts: Sequence[str] | str) -> list[str]:
    return [texts] if isinstance(texts, str) else list(texts)
