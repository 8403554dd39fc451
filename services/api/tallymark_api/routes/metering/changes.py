"""`GET /v1/changes`: the accounts whose usage rose or fell most between two time ranges."""

from __future__ import annotations

import heapq
from decimal import Decimal, localcontext
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from tallymark import internal
from tallymark.answers.results import PeriodLike, period_of_argument, ranking_of
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import metric_in_query
from tallymark_documents import values
from tallymark_documents.periods import BOUND, RangeParams, period_of
from tallymark_framing.turns import listed
from tallymark_protocol.limits import COMPARED_ACCOUNTS_MAX
from tallymark_protocol.messages import ChangeOrder, ComparedCounts, Comparison, QueryResult, QueryTop
from tallymark_protocol.permissions import Right
from tallymark_protocol.totals.comparisons import check_comparable, score
from tallymark_protocol.values.name_search import name_test

_DIGITS: Final = 100  # more than any total has, so that differences are exact

Search = Annotated[
    str,
    Meta(description="Only accounts whose name contains all of these words, ignoring case and accents."),
]


class ChangeParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/changes`."""

    metric: str
    start: Annotated[str, Meta(description=BOUND)] = msgspec.field(name="from")
    end: str = msgspec.field(name="to")  # The end of the range, exclusive.
    before_from: str  # The start of the range to compare with.
    before_to: str
    order: ChangeOrder = "change"  # `change`: the largest rises and falls together.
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


class _Candidates(NamedTuple):
    """By name, the totals of at least the accounts that the answer lists."""

    now: dict[str, Decimal]
    before: dict[str, Decimal]
    counts: ComparedCounts


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/changes",
    {200: Changes},
    Permit((Right.READ,), metrics=metric_in_query),
    params=ChangeParams,
    description=f"The comparison is exact and covers all accounts. At most {COMPARED_ACCOUNTS_MAX:,} "
    "accounts may have usage in a range.",
)
async def changes(context: ApiContext, call: Call) -> Answer:
    """Compare the accounts' usage in two ranges."""
    params: ChangeParams = call.params
    period = period_of(RangeParams(start=params.start, end=params.end))
    earlier = period_of(RangeParams(start=params.before_from, end=params.before_to))
    found = await _ranked(context, params, period, earlier)
    now, before, counts = found or await _legacy_listed(context, params, period, earlier)
    zero, names = Decimal(0), sorted(now.keys() | before.keys())
    with localcontext(prec=_DIGITS):
        first = heapq.nlargest(
            params.limit, names, lambda name: score(params.order, now.get(name, zero), before.get(name, zero))
        )
    rows = await listed(
        AccountChange(name, values.text_of(now.get(name, zero)), values.text_of(before.get(name, zero)))
        for name in first
    )
    return Answer(200, Changes(rows, counts.found, counts.began, counts.stopped))


async def _ranked(
    context: ApiContext, params: ChangeParams, period: PeriodLike, earlier: PeriodLike
) -> _Candidates | None:
    """Have the stores rank their accounts. Return None if a node runs a release that can't."""
    comparison = Comparison(period_of_argument(earlier), params.order, params.search)
    asked = QueryTop(params.metric, period_of_argument(period), max(params.limit, 1), compared=comparison)
    result = await internal.query(context.client, asked, QueryResult, None)
    if result.compared is None:
        return None
    totals: tuple[dict[str, Decimal], dict[str, Decimal]] = {}, {}
    for row, one in zip(result.rows, await listed(ranking_of(result)), strict=True):
        totals[row.bucket][one.account] = Decimal(one.value.total or 0)
    return _Candidates(*totals, result.compared)


async def _legacy_listed(
    context: ApiContext, params: ChangeParams, period: PeriodLike, earlier: PeriodLike
) -> _Candidates:
    """List all accounts that are searched for, while a node runs a release without comparisons."""
    totals: tuple[dict[str, Decimal], dict[str, Decimal]] = {}, {}
    is_wanted = name_test(params.search)
    for found, one in zip(totals, (period, earlier), strict=True):
        count = 0
        async for row in context.client.list_totals(params.metric, one):
            check_comparable(count := count + 1)
            if is_wanted(row.account):
                found[row.account] = Decimal(row.value.total or 0)
    now, before = totals
    count = len(now.keys() | before.keys())
    return _Candidates(now, before, ComparedCounts(count, count - len(before), count - len(now)))
