"""The result types of the list of a feature's customers."""

from __future__ import annotations

import base64
import binascii
import datetime as dt

import msgspec

from tallymark.answers.entitlements import Entitlement, entitlement_of
from tallymark_protocol.amounts import HasAmounts
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.messages import CustomerList, CustomerPosition, CustomerRow, CustomersPage
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.rules.customers import used_fraction


class Customer(HasAmounts, frozen=True, kw_only=True):
    """An account in the list of a feature's customers."""

    account: str  # the account's name, or its number as text
    account_id: int
    plan: str | None  # the code of the account's base plan, or of the default plan
    plan_name: str  # that plan's name for display, if it has one
    share: float | None  # `total_used` / `amount`, with earlier months; None if `amount` is unlimited or 0
    refusals: int  # the number of refused takes and reservations in the last 30 days
    last_refused_at: dt.datetime | None  # the last of these refusals
    entitlement: Entitlement  # with `total_used`, `amount`, `overage` and `estimate`
    # The fraction used in this period: `period_used` / `period_amount`; None if that is unlimited or 0.
    period_share: float | None = None


class Customers(HasAmounts, frozen=True, kw_only=True):
    """A page of a feature's customers."""

    rows: list[Customer]
    total: int  # the number of accounts that meet the filters, on all pages
    cursor: str | None  # pass it to get the next page; None on the last page


def customers_of(call: CustomerList, page: CustomersPage) -> Customers:
    """Read a page from a message."""
    cursor = None
    if page.has_more and page.rows:
        encoded = msgspec.msgpack.encode((call.order, page.rows[-1].position))
        cursor = base64.urlsafe_b64encode(encoded).decode().rstrip("=")
    return Customers(rows=list(map(_customer_of, page.rows)), total=page.total, cursor=cursor)


def position_of(cursor: str, order: str) -> CustomerPosition:
    """Return the position in a cursor. Raises InvalidRequestError."""
    try:
        encoded = base64.b64decode(cursor + "=" * (-len(cursor) % 4), b"-_", validate=True)
        own_order, position = msgspec.msgpack.decode(encoded, type=tuple[str, CustomerPosition])
    except binascii.Error, ValueError, TypeError, RecursionError:
        raise InvalidRequestError(f"{cursor!r:.40} isn't a valid cursor") from None
    if own_order != order:
        raise InvalidRequestError(f"the cursor belongs to the order {own_order!r:.40}")
    return position


def _customer_of(row: CustomerRow) -> Customer:
    if row.entitlement is None:
        raise RemoteProtocolError("a row of the list of customers lacks its entitlement")
    entitlement = entitlement_of(row.entitlement)
    return Customer(
        account=row.position.account,
        account_id=row.position.account_id,
        plan=row.plan or None,
        plan_name=row.plan_name,
        share=used_fraction(entitlement.total_used, entitlement.amount),
        refusals=row.refusals,
        last_refused_at=from_ns(row.refused_ns) if row.refusals else None,
        entitlement=entitlement,
        period_share=used_fraction(entitlement.period_used, entitlement.period_amount),
    )
