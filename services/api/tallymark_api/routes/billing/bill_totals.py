"""`GET /v1/bills/total`: adds up a month's bills, and names the bills that reach into the next month."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from tallymark import AggType, Bill, InvalidRequestError
from tallymark.answers.bills import bills_of, total_decimals
from tallymark.answers.results import period_of_argument
from tallymark.reading.bill_pages import bill_pages
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import covered_metrics
from tallymark_documents import values
from tallymark_documents.fields.kinds import Interval, interval
from tallymark_documents.periods import RangeParams, period_of
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.messages import BillsPage, QueryBills
from tallymark_protocol.periods.bill_periods import ZONE_AHEAD_MAX_NS, month_bounds, month_spec, named_month
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.scale import whole_number

_PAGE: Final = 250  # bills that are added up before other requests can run
_NAMED_MAX: Final = 200


class BillTotalParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/bills/total`."""

    period: str  # A month such as 2026-11, or `last-month`.


class FeatureTotal(msgspec.Struct, frozen=True, kw_only=True):
    """The sum of a feature's lines, and of its adjustments of earlier bills."""

    feature: str
    unit: str | None
    used: str
    included: str
    over: str
    adjusted_used: str  # The change of `used` by the adjustments on these bills.
    adjusted_over: str  # The same for `over`.


class MetricTotal(msgspec.Struct, frozen=True, kw_only=True):
    """The sum of a metric's lines."""

    metric: str
    total: str


class LaterBill(msgspec.Struct, frozen=True, kw_only=True):
    """A bill that begins in one month, and ends in the next."""

    account: str
    period: Interval


class BillTotals(msgspec.Struct, frozen=True, kw_only=True):
    """The sums of all bills that end in a month."""

    bills: int
    closed: int  # How many of the bills are closed.
    features: list[FeatureTotal]
    metrics: list[MetricTotal]  # Only counts and sums.
    later_count: int  # The number of bills that begin in the month, and end in the next.
    later: list[LaterBill]  # Up to 200 of these bills.


class _Sums:
    """Adds up bills, by code and decimals: a deleted definition and its successor may differ in decimals."""

    def __init__(self) -> None:
        self.states: Counter[str] = Counter()
        self.accounts: set[int] = set()
        self.features: defaultdict[tuple[str, int], Counter[str]] = defaultdict(Counter)
        self.metrics: Counter[tuple[str, int]] = Counter()

    def add(self, page: BillsPage) -> None:
        decimals: dict[str, int] = {}
        for source in page.sources:
            if not source.is_feature and aggregation_of(AggType(source.agg_type)).adds_up:
                decimals[source.code] = max(total_decimals(source), decimals.get(source.code, 0))
        for bill in bills_of(page):
            self.states[bill.state] += 1
            self.accounts.add(bill.account_id)
            self._add_features(bill)
            for line in bill.usage:
                if (places := decimals.get(line.metric_code)) is not None:
                    self.metrics[line.metric_code, places] += whole_number(line.total or 0, places)

    def _add_features(self, bill: Bill) -> None:
        for line in bill.features:
            self.features[line.feature, line.decimals].update(
                used=line.used, included=line.included, over=line.over
            )
        for one in bill.adjustments:
            if one.feature:
                self.features[one.feature, one.decimals].update(
                    adjusted_used=one.included + one.change.difference, adjusted_over=one.change.difference
                )


def _pages(context: ApiContext, call: Call, month: int) -> AsyncIterator[BillsPage]:
    covered = call.permissions.metrics
    asked = QueryBills(
        month_spec(month), None, limit=_PAGE, covered=None if covered is None else sorted(covered)
    )
    return bill_pages(context.client, asked, limits.CALL_SECONDS)


async def _later(
    context: ApiContext, call: Call, month: int, billed: set[int]
) -> tuple[int, list[LaterBill]]:
    """Return the number of bills that begin in a month and end in the next, and some of them.

    Auckland's December begins on 30 November in UTC. A bill that begins in those last hours therefore counts
    only if its account is not among the `billed` accounts of the month.
    """
    count, end_ns = 0, month_bounds(month).end_ns
    named: list[LaterBill] = []
    async for page in _pages(context, call, month + 1):
        begun = [
            bill
            for bill in page.bills
            if bill.start_ns < end_ns - (ZONE_AHEAD_MAX_NS if bill.account_id in billed else 0)
        ]
        count += len(begun)
        kept = msgspec.structs.replace(page, bills=begun[: _NAMED_MAX - len(named)])
        named += [LaterBill(account=bill.account, period=interval(bill.period)) for bill in bills_of(kept)]
    return count, sorted(named, key=lambda bill: bill.account)


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/bills/total",
    {200: BillTotals},
    Permit((Right.READ,), metrics=covered_metrics),
    params=BillTotalParams,
)
async def total_bills(context: ApiContext, call: Call) -> Answer:
    """Add up the bills of a month.

    The request is refused if a bill can't be computed. A key that is restricted to metrics gets only the sums
    of those metrics.
    """
    period = period_of_argument(period_of(RangeParams(period=call.params.period)))
    month = named_month(period, context.now_ns())
    if month is None:
        raise InvalidRequestError("period must be a month such as 2026-11, or last-month")
    sums = _Sums()
    async for page in _pages(context, call, month):
        sums.add(page)
    later_count, later = await _later(context, call, month, sums.accounts)
    parts = "used", "included", "over", "adjusted_used", "adjusted_over"
    totals = BillTotals(
        bills=sums.states.total(),
        closed=sums.states["closed"],
        features=[
            FeatureTotal(
                feature=code,
                unit=context.metrics.unit_name(code) or None,
                **{part: values.shown(amounts[part], decimals) for part in parts},
            )
            for (code, decimals), amounts in sorted(sums.features.items())
        ],
        metrics=[
            MetricTotal(metric=code, total=values.shown(total, decimals))
            for (code, decimals), total in sorted(sums.metrics.items())
        ],
        later_count=later_count,
        later=later,
    )
    return Answer(200, totals)
