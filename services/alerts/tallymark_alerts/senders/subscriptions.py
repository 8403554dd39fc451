"""Reads the ends of customers' billing periods from Stripe's lists of subscriptions and events. Pure.

A period ends when its subscription's next period begins (https://docs.stripe.com/api/subscriptions/list), or when the
subscription ends, which Stripe reports in an event (https://docs.stripe.com/api/events/list).
"""

from __future__ import annotations

from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlencode

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.instants import SECOND_NS, Period

_ENDED: Final = "customer.subscription.deleted"
_PAGE: Final = 100  # entries of a page, which Stripe allows at most

T = TypeVar("T")


class End(NamedTuple):
    """The end of a billing period."""

    customer: str
    time_ns: int


class _Item(msgspec.Struct):
    current_period_start: int = 0


class _Items(msgspec.Struct):
    data: list[_Item] = []


class _Subscription(msgspec.Struct):
    id: str
    customer: str
    start_date: int = 0
    ended_at: int | None = None
    items: _Items = msgspec.field(default_factory=_Items)


class _Subscriptions(msgspec.Struct):
    data: list[_Subscription]
    has_more: bool = False


class _Data(msgspec.Struct):
    object: _Subscription


class _Event(msgspec.Struct):
    id: str
    data: _Data


class _Events(msgspec.Struct):
    data: list[_Event]
    has_more: bool = False


def renewed(span: Period, after: str = "") -> str:
    """Return the path of a page of subscriptions whose present period has begun within a span, not at its bounds."""
    asked = {
        "status": "all",
        "current_period_start[gt]": span.start_ns // SECOND_NS,
        "current_period_start[lt]": span.end_ns // SECOND_NS,
    }
    return f"/v1/subscriptions?{_query(asked, after)}"


def read_renewed(body: bytes) -> tuple[list[End], str]:
    """Return the periods that ended where others have begun, and after which entry the next page begins; "" for none.

    The first period of a subscription follows none. Raises RemoteProtocolError.
    """
    page = _decode(body, _Subscriptions)
    found = {
        End(one.customer, item.current_period_start * SECOND_NS)
        for one in page.data
        for item in one.items.data
        if item.current_period_start > one.start_date
    }
    return sorted(found), page.data[-1].id if page.has_more and page.data else ""


def ended(span: Period, after: str = "") -> str:
    """Return the path of a page of events about subscriptions that ended within a span."""
    asked = {
        "type": _ENDED,
        "created[gte]": span.start_ns // SECOND_NS,
        "created[lt]": span.end_ns // SECOND_NS,
    }
    return f"/v1/events?{_query(asked, after)}"


def read_ended(body: bytes) -> tuple[list[End], str]:
    """Return when subscriptions have ended; otherwise as `read_renewed`."""
    page = _decode(body, _Events)
    subscriptions = [event.data.object for event in page.data]
    found = [End(one.customer, one.ended_at * SECOND_NS) for one in subscriptions if one.ended_at]
    return found, page.data[-1].id if page.has_more and page.data else ""


def _query(asked: dict[str, object], after: str) -> str:
    return urlencode({**asked, "limit": _PAGE, **({"starting_after": after} if after else {})})


def _decode(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"Stripe's list can't be read: {error}") from None
