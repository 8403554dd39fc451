"""`GET /v1/changes`: the accounts whose usage rose or fell most between two time ranges."""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Callable
from decimal import Decimal, localcontext
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from tallymark import AccountTotal, InvalidRequestError
from tallymark.answers.results import PeriodLike
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import metric_in_query
from tallymark_documents import values
from tallymark_documents.periods import BOUND, RangeParams, period_of
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.name_search import name_test

ACCOUNTS_MAX: Final = 100_000  # with usage in one of the ranges
_DIGITS: Final = 100  # more than any total has, so that differences are exact

Search = Annotated[
    str,
    Meta(description="Only accounts whose name contains all of these words, ignoring case and accents."),
]
Order = Literal["total", "rise", "fall", "change"]
_KEYS: Final[dict[Order, Callable[[Decimal, Decimal], Decimal]]] = {
    "total": lambda now, _: now,
    "rise": lambda now, before: now - before,
    "fall": lambda now, before: before - now,
    "change": lambda now, before: abs(now - before),
}


class ChangeParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/changes`."""

    metric: str
    start: Annotated[str, Meta(description=BOUND)] = msgspec.field(name="from")
    end: str = msgspec.field(name="to")  # The end of the range, exclusive.
    before_from: str  # The start of the range to compare with.
    before_to: str
    order: Order = "change"  # `change`: the largest rises and falls together.
    search: Search = ""
    limit: Annotated[int, Meta(ge=0, le=limits.PAGE_MAX)] = 100


class AccountChange(msgspec.Struct, frozen=True):
    """An account's totals in both ranges, in units; 0 without usage."""

    account: str
    total: str | None
    before: str | None


class Changes(msgspec.Struct, frozen=True):
    """The accounts with usage in either range."""

    rows: list[AccountChange]
    accounts: int  # The total number of accounts, regardless of `limit`.
    began: int  # The number of accounts without usage in the earlier range.
    stopped: int  # The number of accounts with usage only in the earlier range.


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/changes",
    {200: Changes},
    Permit((Right.READ,), metrics=metric_in_query),
    params=ChangeParams,
    description=f"The comparison is exact and covers all accounts. At most {ACCOUNTS_MAX:,} accounts "
    "may have usage in a range.",
)
async def changes(context: ApiContext, call: Call) -> Answer:
    """Compare the accounts' usage in two ranges."""
    params: ChangeParams = call.params
    now = await _totals(context, params, period_of(RangeParams(start=params.start, end=params.end)))
    before = await _totals(
        context, params, period_of(RangeParams(start=params.before_from, end=params.before_to))
    )
    key, zero, names = _KEYS[params.order], Decimal(0), sorted(now.keys() | before.keys())
    with localcontext(prec=_DIGITS):
        first = heapq.nlargest(
            params.limit, names, lambda name: key(now.get(name, zero), before.get(name, zero))
        )
    rows = [
        AccountChange(name, values.text_of(now.get(name, zero)), values.text_of(before.get(name, zero)))
        for name in first
    ]
    return Answer(200, Changes(rows, len(names), len(names) - len(before), len(names) - len(now)))


async def _totals(context: ApiContext, params: ChangeParams, period: PeriodLike) -> dict[str, Decimal]:
    """Return by name the totals of the accounts that are searched for."""
    rows = context.client.list_totals(params.metric, period)
    is_wanted = name_test(params.search)
    return {
        row.account: Decimal(row.value.total or 0) async for row in bounded(rows) if is_wanted(row.account)
    }


async def bounded(rows: AsyncIterator[AccountTotal]) -> AsyncIterator[AccountTotal]:
    """Iterate over the rows of accounts. Raises InvalidRequestError where there are too many accounts."""
    accounts = set()
    async for row in rows:
        accounts.add(row.account_id)
        if len(accounts) > ACCOUNTS_MAX:
            raise InvalidRequestError(
                f"over {ACCOUNTS_MAX:,} accounts have usage, too many to compare here: use `tallymark bills "
                "export`"
            )
        yield row
