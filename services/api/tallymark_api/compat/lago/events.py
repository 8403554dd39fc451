"""Lago-compatible ingestion: a single event, or a batch of up to 100.

A subscription maps to an account, and `transaction_id` to the event id. The billable metric names the
property that holds the value.
"""

from __future__ import annotations

from decimal import Decimal, InvalidOperation
from typing import Any, Final, NamedTuple

import msgspec

from tallymark import InvalidRequestError
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Reading, Repeats, Routes
from tallymark_api.routes.metering.events import SENDERS
from tallymark_api.routes.metering.events import read as read_events
from tallymark_api.routes.metering.events import store as store_events
from tallymark_documents.cloud_events import BATCH
from tallymark_documents.json_size import check_event_values
from tallymark_documents.problems import ProblemError
from tallymark_documents.values import decimal_decoder
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import HORIZON_S
from tallymark_protocol.values.cloud_event_ids import lago_source

_decoder: Final = decimal_decoder(Any)
_encoder: Final = msgspec.json.Encoder(decimal_format="number")


class LagoEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event. Unknown fields are ignored, as in Lago."""

    transaction_id: str
    external_subscription_id: str
    code: str
    timestamp: Any = None  # seconds, as a number or as text; None: now
    properties: dict[str, Any] | None = None
    precise_total_amount_cents: Any = None  # the price of this very event, in plans with such prices


class LagoRequest(NamedTuple):
    """The events of a request, in the form that `store_events` takes and in the form of Lago's response."""

    events: Any
    stored: list[LagoStored]


class LagoStored(msgspec.Struct, frozen=True, kw_only=True):
    """A stored event."""

    transaction_id: str
    external_subscription_id: str
    code: str
    timestamp: str
    created_at: str
    properties: dict[str, Any]
    lago_id: str
    lago_customer_id: None = None
    lago_subscription_id: None = None
    precise_total_amount_cents: None = None


def is_of_lago(call: Call) -> bool:
    """Return whether a request to the path that both APIs have is Lago's: its body has the key `event`."""
    return call.body.lstrip()[:1] == b"{" and b'"event"' in call.body and _body(call).get("event") is not None


def _body(call: Call) -> dict[str, Any]:
    check_event_values(call.body)
    try:
        found = _decoder.decode(call.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequestError(f"the body is not JSON: {error!s:.300}") from None
    return found if isinstance(found, dict) else {}


async def read(context: ApiContext, call: Call) -> Reading:
    """Read one event."""
    return await _read(context, call, [_body(call).get("event")])


async def read_batch(context: ApiContext, call: Call) -> Reading:
    """Read several events."""
    events = _body(call).get("events")
    if not isinstance(events, list) or not events:
        raise InvalidRequestError("the body must be an object whose `events` is a list of events")
    return await _read(context, call, events)


async def store(context: ApiContext, call: Call) -> Answer:
    """Store one event."""
    (stored,) = await _store(context, call)
    return Answer(200, _encoder.encode({"event": stored}))


ROUTES = Routes()


@ROUTES.add(
    "POST",
    "/api/v1/events/batch",
    {200: None},
    Permit(SENDERS, reads=read_batch),
    body=bytes,
    bytes_max=limits.BODY_BYTES_MAX,
    values_max=limits.LAGO_VALUES_MAX,
    takes_bytes=True,
    finishes=True,
    repeats=Repeats.BY_IDS,
)
async def store_batch(context: ApiContext, call: Call) -> Answer:
    """Store several events."""
    return Answer(200, _encoder.encode({"events": await _store(context, call)}))


async def _store(context: ApiContext, call: Call) -> list[LagoStored]:
    found: LagoRequest = call.document
    try:
        await store_events(context, msgspec.structs.replace(call, document=found.events))
    except ProblemError as error:
        refused = error.problem.events
        if not isinstance(refused, list) or {event.code for event in refused} != {"conflict"}:
            raise
    return found.stored


async def _read(context: ApiContext, call: Call, given: list[Any]) -> Reading:
    """Read events as CloudEvents whose type is the code. A metric's `source` selects the value's property."""
    try:
        events = msgspec.convert(given, list[LagoEvent])
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"an event is invalid: {error!s:.300}") from None
    if any(event.precise_total_amount_cents is not None for event in events):
        raise InvalidRequestError(
            "precise_total_amount_cents would be lost, as there are no prices here: send the amount as a "
            "property, and sum it with another billable metric"
        )
    now = rfc3339(context.now_ns())
    times = [now if event.timestamp is None else _instant(event.timestamp) for event in events]
    clouds = [
        {
            "specversion": "1.0",
            "id": event.transaction_id,
            "source": lago_source(event.external_subscription_id),
            "type": event.code,
            "subject": event.external_subscription_id,
            "time": None if event.timestamp is None else time,
            "data": event.properties or {},
        }
        for event, time in zip(events, times, strict=True)
    ]
    body = _encoder.encode(clouds)
    reading = await read_events(
        context, msgspec.structs.replace(call, headers={"Content-Type": BATCH}, body=body)
    )
    stored = [
        LagoStored(
            transaction_id=event.transaction_id,
            external_subscription_id=event.external_subscription_id,
            code=event.code,
            timestamp=time,
            created_at=now,
            properties=event.properties or {},
            lago_id=event.transaction_id,
        )
        for event, time in zip(events, times, strict=True)
    ]
    return reading._replace(document=LagoRequest(reading.document, stored))


def _instant(seconds: Any) -> str:
    """Return an instant that is given in seconds since 1970."""
    try:
        if isinstance(seconds, bool) or not isinstance(seconds, int | Decimal | str):
            raise InvalidOperation
        found = Decimal(seconds)
        if not 0 <= found < HORIZON_S:
            raise InvalidOperation
    except InvalidOperation:
        raise InvalidRequestError(
            f"the timestamp {seconds!s:.60} must be seconds since 1970, such as 1769860800.123: divide "
            "milliseconds by 1000"
        ) from None
    return rfc3339(int(found * 10**9))
