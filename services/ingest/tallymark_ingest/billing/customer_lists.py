"""Lists a feature's customers: merges the partitions' first rows, and adds their entitlements (ADR 57)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from itertools import islice
from typing import Any, Final

from msgspec.structs import astuple, replace

from tallymark_framing.turns import Turns
from tallymark_ingest.cluster.node_releases import check_nodes
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    CustomerList,
    CustomerRow,
    CustomersPage,
    EntitlementResult,
    StoreCustomers,
    StoreCustomersResult,
    StoreEntitlement,
)
from tallymark_protocol.rules.customers import check_customer_list, is_reversed
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.catalogs.plans import read_plans
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.server.handlers import handles

_READ_AT_ONCE: Final = 8  # partitions; those of one store share its time
_ASKED_AT_ONCE: Final = 16  # entitlements; a take waits behind them at the leader


class CustomerLists:
    """Answers each `CustomerList`."""

    def __init__(self, coordinator: Coordinator, leaders: Leaders) -> None:
        self._coordinator = coordinator
        self._leaders = leaders

    @handles
    async def answer(self, call: CustomerList) -> CustomersPage:
        """Return a page.

        Raises:
            InvalidRequestError: the call is invalid; the message says why.
            NotFoundError: there is no such feature or plan.
            UnavailableError: a partition has no leader, or a store runs an older release.
        """
        check_customer_list(call)
        await check_nodes(self._coordinator, lambda node: node.knows_terms, "can't list customers", ["store"])
        plans = await read_plans(self._coordinator)
        if call.where.plan and plans.find(call.where.plan, None).plan.kind != "base":
            raise InvalidRequestError(f"{call.where.plan!r} is no base plan, and the list has only those")
        names = {one.plan.code: one.plan.name for one in plans.all_current()}
        codes = sorted(names, key=lambda code: (names[code] or code).casefold())
        found, total = await self._first_rows(call, codes)
        page, rows = found[: call.limit], []
        for first in range(0, len(page), _ASKED_AT_ONCE):
            some = page[first : first + _ASKED_AT_ONCE]
            entitlements = await _all(self._entitlement(one, call.feature) for one in some)
            rows += [
                replace(one, plan_name=names.get(one.plan, ""), entitlement=entitlement)
                for one, entitlement in zip(some, entitlements, strict=True)
            ]
        return CustomersPage(rows, total, len(found) > call.limit)

    async def _first_rows(self, call: CustomerList, plans: list[str]) -> tuple[list[CustomerRow], int]:
        """Return the first rows of all partitions, and the number of all rows."""
        cursors, total = dict.fromkeys(range(self._leaders.partition_count), 0), 0
        rows: list[CustomerRow] = []
        while cursors:
            asked = [
                StoreCustomers(number, call, plans, cursor)
                for number, cursor in islice(cursors.items(), _READ_AT_ONCE)
            ]
            answers = await _all(self._leaders.ask(one.partition, one, StoreCustomersResult) for one in asked)
            for one, answer in zip(asked, answers, strict=True):
                cursors[one.partition] = answer.cursor
                if answer.cursor < 0:
                    del cursors[one.partition]
                total += answer.total
                rows += answer.rows
                rows.sort(key=lambda row: astuple(row.position), reverse=is_reversed(call.order))
                del rows[call.limit + 1 :]
                await Turns().step()
        return rows, total

    def _entitlement(self, row: CustomerRow, feature: str) -> Awaitable[Any]:
        account = row.position.account_id
        partition = partition_of(account, self._leaders.partition_count)
        return self._leaders.ask(partition, StoreEntitlement(partition, account, feature), EntitlementResult)


async def _all(calls: Iterable[Awaitable[Any]]) -> list[Any]:
    """Return the answers of some calls; if any fails, raise its error once all have ended."""
    found = await asyncio.gather(*calls, return_exceptions=True)
    for one in found:
        if isinstance(one, BaseException):
            raise one
    return found
