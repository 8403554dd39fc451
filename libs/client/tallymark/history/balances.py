"""The client calls that read the history of balances."""

from __future__ import annotations

from collections.abc import AsyncIterator

from msgspec.structs import replace

from tallymark.answers.balances import BalanceHistory, PaidCredits, history_of, paid_credits_of
from tallymark.answers.results import PeriodLike, months_of_argument
from tallymark.answers.roll_forward import RollForward, roll_forward_of
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages import (
    BalancesPage,
    PaidCreditsResult,
    QueryBalances,
    QueryPaidCredits,
    QueryRollForward,
    RollForwardPage,
)
from tallymark_protocol.periods.bill_periods import month_spec
from tallymark_protocol.totals.bill_lines import sum_of_paid_credits


class AsyncBalanceCalls(AsyncClusterCalls):
    """The calls of `AsyncClient` that read the history of balances."""

    async def balance_history(
        self,
        account: Account,
        feature: str,
        period: PeriodLike | str = "current",
        *,
        with_plans: bool = True,
        timeout: float | None = None,
    ) -> BalanceHistory:
        """Return how an account's balance of a feature has changed in a billing month.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            period: as for `bill`. If it selects several billing months, one history covers them all.
            with_plans: whether entries name their plans. They never do for a key that is bound to metrics.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no feature has this code.
            InvalidRequestError: the month hasn't begun, or retention has deleted it.
        """
        asked = QueryBalances(
            feature,
            months_of_argument(period),
            await self._number_to_read(account, timeout),
            has_plans=with_plans,
        )
        page = await self._call_new(asked, BalancesPage, timeout, "query")
        (row,) = page.rows
        return history_of(replace(row, account=row.account or str(account)), feature, page.decimals)

    async def balance_histories(
        self, feature: str, month: str, *, timeout: float | None = None
    ) -> AsyncIterator[BalanceHistory]:
        """Iterate over the histories of all accounts with a grant, a plan or usage in a month.

        `month` is such as "2026-11" or "last-month". Raises the same errors as `balance_history` and `bills`.
        """
        async with self.operations._reading([grants_metric(feature)], timeout):
            async for page in balance_pages(self, feature, month, timeout):
                for row in page.rows:
                    yield history_of(row, feature, page.decimals)

    async def paid_credits(
        self, feature: str, month: str | None = None, *, timeout: float | None = None
    ) -> PaidCredits:
        """Return what all accounts have left of paid grants: now, or at the end of a calendar month.

        `month` is such as "2026-11" or "last-month", in the feature's time zone. Raises the same errors as
        `balance_histories`.
        """
        asked = QueryPaidCredits(feature, None if month is None else months_of_argument(month))
        parts: list[PaidCreditsResult] = []
        async with self.operations._reading([grants_metric(feature)], timeout):
            while not parts or asked.cursor:
                parts.append(await self._call_new(asked, PaidCreditsResult, timeout, "query"))
                asked = replace(asked, cursor=parts[-1].cursor)
        return paid_credits_of(sum_of_paid_credits(parts), feature)

    async def roll_forward(
        self,
        month: str,
        feature: str | None = None,
        *,
        by_account: bool = False,
        timeout: float | None = None,
    ) -> RollForward:
        """Return how the paid credits have changed in a calendar month, in money.

        Args:
            month: such as "2026-11" or "last-month". It begins and ends in each feature's time zone.
            feature: a feature's code; None: all features.
            by_account: whether each account has its own lines, with the movements of each grant.
            timeout: in seconds, for each page.

        Raises:
            NotFoundError: no feature that metrics draw on has this code.
            InvalidRequestError: the month hasn't begun, or retention has deleted it.
        """
        pages = roll_forward_pages(self, month, feature, timeout, by_account=by_account)
        return roll_forward_of([page async for page in pages])


async def roll_forward_pages(
    client: AsyncCalls, month: str, feature: str | None, timeout: float | None, *, by_account: bool
) -> AsyncIterator[RollForwardPage]:
    """Iterate over the pages of a roll-forward."""
    asked = QueryRollForward(months_of_argument(month), feature, by_account)
    while True:
        yield (page := await client._call_new(asked, RollForwardPage, timeout, "query"))
        if not page.cursor:
            return
        asked = replace(asked, month=month_spec(page.month), cursor=page.cursor)


async def balance_pages(
    client: AsyncCalls, feature: str, month: str, timeout: float | None, *, has_plans: bool = True
) -> AsyncIterator[BalancesPage]:
    """Iterate over the pages with all accounts' histories."""
    cursor = ""
    while True:
        asked = QueryBalances(feature, months_of_argument(month), cursor=cursor, has_plans=has_plans)
        yield (page := await client._call_new(asked, BalancesPage, timeout, "query"))
        if not (cursor := page.cursor):
            return
