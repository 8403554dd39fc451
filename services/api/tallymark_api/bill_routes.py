"""`/v1/bills`: what accounts are billed for, and closing a month."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

import tallymark
from tallymark.answers.bills import bills_of, name_of
from tallymark.answers.results import period_of_argument
from tallymark.reading.bill_pages import bill_page
from tallymark_api import limits, values
from tallymark_api.asking import asked_account, asked_accounts, shown_group
from tallymark_api.documents import Account, Interval
from tallymark_api.long_answers import with_rows
from tallymark_api.named_correction_routes import AdjustmentOut, adjustment_fields
from tallymark_api.periods import RangeParams, interval, period_of
from tallymark_api.routes import Answer, Call, Permit, Route, Surroundings, covered_metrics
from tallymark_protocol.access import Right
from tallymark_protocol.messages import QueryBills

_PAGE_MAX: Final = 1_000


class BillParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/bills`. The period stands for the bills whose last instants lie in it."""

    account: Annotated[
        str | None,
        Meta(
            description="Default: all accounts that have a line or an adjustment; for a customer token, its account."
        ),
    ] = None
    group_by: Annotated[
        str,
        Meta(
            description="Keys of dimensions, with commas between them. Each metric is grouped by those that it has."
        ),
    ] = ""
    cursor: Annotated[str, Meta(description="`next` of the page before.")] = ""
    limit: Annotated[int, Meta(ge=1, le=_PAGE_MAX, description="Accounts of a page, at most.")] = _PAGE_MAX


class GroupTotal(msgspec.Struct, frozen=True):
    """The total for some dimension values."""

    group: dict[str, Any]
    total: str | None


class UsageShare(msgspec.Struct, frozen=True):
    """What one of several joined accounts adds to a line."""

    account: str
    total: str | None
    count: int


class UsageLine(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of a metric."""

    metric: str
    period: Interval
    total: str | None
    count: int
    groups: Annotated[list[GroupTotal] | None, Meta(description="Null: not asked for, or not known.")]
    accounts: Annotated[list[UsageShare], Meta(description="Empty: no join concerns the line.")]


class FeatureShare(msgspec.Struct, frozen=True, kw_only=True):
    """An account's month of a feature: `included` and `over` add up to `used`."""

    account: str
    period: Interval
    used: str
    included: str
    over: str


class FeatureLine(FeatureShare, frozen=True, kw_only=True):
    """The use of a feature."""

    feature: str
    over_hard_limit: Annotated[str, Meta(description="The part of `over` that came under a hard limit.")]
    accounts: list[FeatureShare]


class AdjustmentLine(AdjustmentOut, frozen=True, kw_only=True):
    """A change of an earlier bill's line. For a feature, `before`, `after` and `difference` are those of its overage."""

    feature: str | None
    included: Annotated[str, Meta(description="The change of what a feature's grants have covered.")]
    over_hard_limit: str
    groups: Annotated[
        list[GroupTotal] | None, Meta(description="The differences by all dimensions; null: not known.")
    ]


class BillDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's quantities for one of its billing periods."""

    account: str
    month: Annotated[str, Meta(description="In which the period ends, such as 2026-11.")]
    period: Interval
    state: Literal["running", "ended", "closed"]
    closed_at: str | None
    is_changing: Annotated[
        bool, Meta(description="An operation or a recount is under way: read the bill again.")
    ]
    usage: list[UsageLine]
    features: list[FeatureLine]
    adjustments: list[AdjustmentLine]


class BillDocuments(msgspec.Struct, frozen=True):
    """A page of bills. It may be empty though more pages follow."""

    bills: list[BillDocument]
    unanswered: Annotated[dict[str, str], Meta(description="By account, why its bill can't be made.")]
    next: Annotated[str | None, Meta(description="The cursor of the next page; null: there is none.")]


class MonthToClose(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The bills to close."""

    month: Annotated[str, Meta(description="Such as 2026-11, or `last-month`.")]
    account: Annotated[Account | None, Meta(description="Default: all accounts.")] = None


class ClosedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What a closing has done. Bills without lines aren't counted."""

    closed: int
    closed_before: int
    running: Annotated[int, Meta(description="Bills that haven't ended, and stay open.")]
    unanswered: Annotated[
        dict[str, str], Meta(description="By account, why its bill can't be made and stays open.")
    ]


async def list_bills(around: Surroundings, call: Call) -> Answer:
    """Return the bills of an account, or a page of all."""
    params: BillParams = call.params
    client, account, covered = around.client, asked_account(call), call.grants.metrics
    asked = QueryBills(
        period_of_argument(period_of(params)),
        None if account is None else await client._registered_number(account, limits.CALL_SECONDS),
        group_by=params.group_by.split(",") if params.group_by else [],
        cursor=params.cursor,
        limit=params.limit,
        covered=None if covered is None else sorted(covered),
    )
    page = await bill_page(client, asked, limits.CALL_SECONDS)
    document = BillDocuments([], {name_of(one): one.reason for one in page.unanswered}, page.cursor or None)
    bills = (bill_document(bill, is_for_customer=call.grants.is_customer) for bill in bills_of(page))
    return Answer(200, await with_rows(document, "bills", bills))


async def close_bills(around: Surroundings, call: Call) -> Answer:
    """Close the bills of a month."""
    wanted: MonthToClose = call.document
    account = None if wanted.account is None else values.account(wanted.account)
    found = await around.client.close_bills(wanted.month, account=account, timeout=limits.CALL_SECONDS)
    return Answer(200, ClosedDocument(**msgspec.structs.asdict(found)))


def bill_document(bill: tallymark.Bill, *, is_for_customer: bool = False) -> BillDocument:
    """Return a bill for JSON. A customer doesn't get the names of corrections."""
    return BillDocument(
        account=bill.account,
        month=bill.month,
        period=interval(bill.period),
        state=bill.state,
        closed_at=values.shown_instant(bill.closed_at),
        is_changing=bill.is_changing,
        usage=[*map(_usage_line, bill.usage)],
        features=[*map(_feature_line, bill.features)],
        adjustments=[
            _adjustment_line(msgspec.structs.replace(one, correction="") if is_for_customer else one)
            for one in bill.adjustments
        ],
    )


def _group_total(group: dict[str, Any], total: Any) -> GroupTotal:
    return GroupTotal({key: shown_group(value) for key, value in group.items()}, values.text_of(total))


def _usage_line(line: tallymark.UsageLine) -> UsageLine:
    return UsageLine(
        metric=line.metric_code,
        period=interval(line.period),
        total=values.text_of(line.total),
        count=line.value.count,
        groups=None
        if line.groups is None
        else [_group_total(row.group, row.value.total) for row in line.groups],
        accounts=[
            UsageShare(one.account, values.text_of(one.value.total), one.value.count) for one in line.accounts
        ],
    )


def _feature_line(line: tallymark.FeatureLine) -> FeatureLine:
    def fields(month: tallymark.FeatureUsage) -> dict[str, Any]:
        amounts = {
            name: values.shown(getattr(month, name), line.decimals) for name in ("used", "included", "over")
        }
        return {"account": month.account, "period": interval(month.period), **amounts}

    return FeatureLine(
        **fields(line),
        feature=line.feature,
        over_hard_limit=values.shown(line.over_hard_limit, line.decimals),
        accounts=[FeatureShare(**fields(one)) for one in line.accounts],
    )


def _adjustment_line(line: tallymark.AdjustmentLine) -> AdjustmentLine:
    return AdjustmentLine(
        **adjustment_fields(line, line.decimals),
        feature=line.feature or None,
        included=values.shown(line.included, line.decimals),
        over_hard_limit=values.shown(line.over_hard_limit, line.decimals),
        groups=None if line.groups is None else [_group_total(*one) for one in line.groups],
    )


def _closed_accounts(call: Call) -> list[int | str] | None:
    return None if call.document.account is None else [values.account(call.document.account)]


ROUTES = [
    Route(
        "GET",
        "/v1/bills",
        "Read bills",
        list_bills,
        {200: BillDocuments},
        Permit((Right.READ,), asked_accounts, covered_metrics, for_customers=True),
        BillParams,
        description="A key that is bound to metrics gets their lines alone.",
    ),
    Route(
        "POST",
        "/v1/bills/close",
        "Close the bills of a month",
        close_bills,
        {200: ClosedDocument},
        Permit((Right.MANAGE,), _closed_accounts),
        body=MonthToClose,
        finishes=True,
        description="A closed bill never changes: whatever comes later is an adjustment on a later bill. Running bills stay open.",
    ),
]
