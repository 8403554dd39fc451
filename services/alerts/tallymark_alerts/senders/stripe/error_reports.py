"""Parses Stripe's error reports, which describe usage that Stripe accepted and later rejected. Pure.

Stripe responds 200 to a meter event, and validates it later. Stripe events of the types below report the
usage that it rejects then (https://docs.stripe.com/billing/subscriptions/usage-based/recording-usage-api);
each covers a few seconds. Such an event counts the errors, and contains samples. A sample may lack the
rejected identifier, as the sample in Stripe's guide does. Stripe lists its events for 30 days
(https://docs.stripe.com/api/v2/core/events/list).
"""

from __future__ import annotations

import datetime as dt
from typing import Final, NamedTuple
from urllib.parse import urlencode, urlsplit

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.instants import DAY_S, SECOND_NS, rfc3339, to_ns

TYPES: Final = ("v1.billing.meter.error_report_triggered", "v1.billing.meter.no_meter_found")
KEPT_NS: Final = 30 * DAY_S * SECOND_NS
NO_CUSTOMER: Final = "meter_event_customer_not_found"


class Cause(NamedTuple):
    """Errors of one kind."""

    code: str
    errors: int
    named: dict[str, str]  # Stripe's message by identifier, for some of the errors

    @property
    def has_unnamed(self) -> bool:
        """Whether there are errors of which the identifier isn't known."""
        return self.errors > len(self.named)


class ErrorReport(NamedTuple):
    """What Stripe has rejected within some seconds."""

    id: str
    meter: str  # its id; "" where there is none
    created_ns: int
    start_ns: int  # of the time in which Stripe looked at the usage
    end_ns: int
    causes: list[Cause]


class _Request(msgspec.Struct):
    identifier: str | None = None


class _Sample(msgspec.Struct):
    error_message: str | None = None
    request: _Request | None = None


class _Kind(msgspec.Struct):
    code: str = ""
    error_count: int = 0
    sample_errors: list[_Sample] = []


class _Reason(msgspec.Struct):
    error_types: list[_Kind] = []


class _Data(msgspec.Struct):
    validation_start: dt.datetime
    validation_end: dt.datetime
    reason: _Reason = msgspec.field(default_factory=_Reason)


class _Object(msgspec.Struct):
    id: str = ""


class _Event(msgspec.Struct):
    id: str
    type: str
    created: dt.datetime
    related_object: _Object | None = None
    data: msgspec.Raw = msgspec.Raw(b"null")


class _Customer(msgspec.Struct):
    deleted: bool = False


class _Page(msgspec.Struct):
    data: list[_Event]
    next_page_url: str | None = None


def first_page(start_ns: int, end_ns: int) -> str:
    """Return the path of the first page of error reports that were made in a time."""
    asked = [(f"types[{number}]", name) for number, name in enumerate(TYPES)]
    asked += [("created[gte]", rfc3339(start_ns)), ("created[lt]", rfc3339(end_ns))]
    return f"/v2/core/events?{urlencode(asked)}"


def read_page(body: bytes) -> tuple[list[ErrorReport], str]:
    """Return the error reports on a page, and the path of the next one; "" for none.

    Raises:
        RemoteProtocolError: the page is none of Stripe's.
    """
    try:
        page = msgspec.json.decode(body, type=_Page)
        found = [_report(event) for event in page.data if event.type in TYPES]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise RemoteProtocolError(f"Stripe's list of events can't be read: {error}") from None
    following = urlsplit(page.next_page_url or "")
    return found, f"{following.path}?{following.query}" if following.path.startswith("/") else ""


def is_deleted(body: bytes) -> bool:
    """Return whether a customer, as Stripe returns it, was deleted. Raises RemoteProtocolError."""
    try:
        return msgspec.json.decode(body, type=_Customer).deleted
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"Stripe's customer can't be read: {error}") from None


def _report(event: _Event) -> ErrorReport:
    data = msgspec.json.decode(event.data, type=_Data)
    return ErrorReport(
        event.id,
        event.related_object.id if event.related_object else "",
        to_ns(event.created),
        to_ns(data.validation_start),
        to_ns(data.validation_end),
        [_cause(kind) for kind in data.reason.error_types],
    )


def _cause(kind: _Kind) -> Cause:
    named = {
        sample.request.identifier: sample.error_message or ""
        for sample in kind.sample_errors
        if sample.request and sample.request.identifier
    }
    return Cause(kind.code, max(kind.error_count, len(kind.sample_errors)), named)
