"""Handles a query node's calls about balances. Joined accounts keep separate balances."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from tallymark_protocol.definitions.features import overage_metric
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.messages import (
    BalanceEntryRow,
    BalanceSourceRow,
    BalancesPage,
    BalancesRead,
    PaidCreditsResult,
    QueryBalances,
    QueryPaidCredits,
    StoreBills,
)
from tallymark_protocol.totals.bill_lines import sum_of_paid_credits
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_query.bills.cursors import next_cursor, position_of
from tallymark_query.bills.dependencies import Surroundings
from tallymark_runtime.server.handlers import Origin, handles

_PAGE_S: Final = 1.0  # after this time a page reads no further; the caller asks again for the rest


class BalanceCalls:
    """Reads balances from the stores, and adds the decimals and the names of plans.

    The argument `metric` is a function that returns a metric's record, including its units.
    """

    def __init__(
        self, around: Surroundings, partition_count: int, metric: Callable[[str], Awaitable[MetricRecord]]
    ) -> None:
        self._around, self._count, self._metric = around, partition_count, metric

    @handles
    async def _answer_histories(self, call: QueryBalances, origin: Origin) -> BalancesPage:
        joins, account = self._around.joins.joins, call.account_id
        if account is None:
            partition, after = position_of(call.cursor, self._count, joins)
        else:
            check_account_id(account)
            partition, after = partition_of(account, self._count), -1
        read = StoreBills(partition, BalancesRead(call, after))
        page = await self._around.asking.ask(partition, read, BalancesPage)
        name_of = await self._around.plan_names()

        def named[Labelled: (BalanceEntryRow, BalanceSourceRow)](lines: list[Labelled]) -> list[Labelled]:
            if not call.has_plans or origin.permissions.metrics is not None:
                return [replace(one, plan="") for one in lines]
            return [replace(one, label=name_of(one.plan)) if one.plan else one for one in lines]

        return BalancesPage(
            [replace(row, entries=named(row.entries), sources=named(row.sources)) for row in page.rows],
            page.month_end_ns,
            cursor=next_cursor(partition, page.after, self._count, joins) if account is None else "",
            decimals=await self._decimals(call.feature),
        )

    @handles
    async def _answer_paid_credits(self, call: QueryPaidCredits) -> PaidCreditsResult:
        joins, loop, cursor = self._around.joins.joins, asyncio.get_running_loop(), call.cursor
        until_s, parts = loop.time() + _PAGE_S, list[PaidCreditsResult]()
        while not parts or (cursor and loop.time() < until_s):
            partition, after = position_of(cursor, self._count, joins)
            read = StoreBills(partition, BalancesRead(call, after))
            parts.append(await self._around.asking.ask(partition, read, PaidCreditsResult))
            cursor = next_cursor(partition, parts[-1].after, self._count, joins)
        return replace(sum_of_paid_credits(parts), cursor=cursor, decimals=await self._decimals(call.feature))

    async def _decimals(self, feature: str) -> int | None:
        return (await self._metric(overage_metric(feature))).schema.decimals
