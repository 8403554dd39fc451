"""`/v1/bills`: reads accounts' bills, and closes the bills of a month."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import internal
from tallymark.answers.bills import bills_of, name_of
from tallymark.answers.results import period_of_argument
from tallymark.reading.bill_pages import bill_page
from tallymark_api import limits
from tallymark_api.requests.large_responses import with_rows
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import account_in_body, asked_account, asked_accounts, covered_metrics
from tallymark_documents import values
from tallymark_documents.bills import BillDocument, bill_document
from tallymark_documents.periods import RangeParams, period_of
from tallymark_documents.usage import Account
from tallymark_protocol.messages import QueryBills
from tallymark_protocol.permissions import Right

_PAGE_MAX: Final = 1_000


class BillParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/bills`. The period selects the bills whose last instant lies in it.

    A bill that an anchor ends during the 1st counts for the month before.
    """

    # Default: all accounts that have a line or an adjustment; for a customer token, its account.
    account: str | None = None
    # Comma-separated dimension keys. Each metric is grouped by the listed dimensions that it has.
    group_by: str = ""
    cursor: str = ""  # The `next` value of the previous page.
    limit: Annotated[int, Meta(ge=1, le=_PAGE_MAX)] = _PAGE_MAX  # The maximum number of accounts per page.


class BillDocuments(msgspec.Struct, frozen=True):
    """A page of bills. It may be empty even if more pages follow."""

    bills: list[BillDocument]
    unanswered: dict[str, str]  # For each account whose bill can't be computed, the reason.
    next: str | None  # The cursor of the next page; null: there is none.


class MonthToClose(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The bills to close."""

    month: str  # Such as 2026-11, or `last-month`.
    account: Account | None = None  # Default: all accounts.


class ClosedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The result of closing a month. Bills without lines aren't counted."""

    closed: int
    closed_before: int
    running: int  # Bills that haven't ended, and stay open.
    unanswered: dict[str, str]  # For each account whose bill can't be computed and stays open, the reason.
    # Present if the request took effect, but the continuous backup didn't get the change in time.
    lacks_backup: bool | msgspec.UnsetType = msgspec.UNSET


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/bills",
    {200: BillDocuments},
    Permit((Right.READ,), asked_accounts, covered_metrics, for_customers=True),
    params=BillParams,
)
async def list_bills(context: ApiContext, call: Call) -> Answer:
    """Read bills.

    A key that is restricted to metrics gets only the lines of those metrics.
    """
    params: BillParams = call.params
    client, account, covered = context.client, asked_account(call), call.permissions.metrics
    asked = QueryBills(
        period_of_argument(period_of(params)),
        None if account is None else await internal.registered_number(client, account, limits.CALL_SECONDS),
        group_by=params.group_by.split(",") if params.group_by else [],
        cursor=params.cursor,
        limit=params.limit,
        covered=None if covered is None else sorted(covered),
    )
    page = await bill_page(client, asked, limits.CALL_SECONDS)
    document = BillDocuments([], {name_of(one): one.reason for one in page.unanswered}, page.cursor or None)
    bills = (
        bill_document(bill, context.metrics.unit_name, is_for_customer=call.permissions.is_customer)
        for bill in bills_of(page)
    )
    return Answer(200, await with_rows(document, "bills", bills))


@ROUTES.add(
    "POST",
    "/v1/bills/close",
    {200: ClosedDocument},
    Permit((Right.MANAGE,), account_in_body),
    body=MonthToClose,
    finishes=True,
)
async def close_bills(context: ApiContext, call: Call) -> Answer:
    """Close the bills of a month.

    A closed bill never changes: later changes become adjustments on a later bill. Running bills stay open.
    """
    wanted: MonthToClose = call.document
    account = values.account_or_all(wanted.account)
    found = await context.client.close_bills(wanted.month, account=account)
    return Answer(200, ClosedDocument(**msgspec.to_builtins(found)))
