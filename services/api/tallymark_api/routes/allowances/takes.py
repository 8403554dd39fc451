"""`/v1/take` and `/v1/reservations`: store usage, or reserve an amount, only if enough is left."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError, LimitReachedError, Reason, internal
from tallymark.limits.reservations import with_estimates
from tallymark.limits.take_calls import TakeRequest
from tallymark_api import limits
from tallymark_api.requests.event_bodies import keyed_digest
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_api.requests.scopes import account_in_body
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_documents import values
from tallymark_documents.entitlements import ReservationAnswer, TakeAnswer, take_answer
from tallymark_documents.usage import Account
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.errors import NotFoundError
from tallymark_protocol.limits import RESERVED_SECONDS_MAX
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.permissions import Right

_VALUE = Meta(description="In units.", extra_json_schema={"type": ["number", "string"]})


class TakingEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An event that is stored only if its metric's feature has enough left."""

    account: Account
    metric: str
    value: Annotated[Any, _VALUE] = 1
    time: str | None = None  # When it happened: RFC 3339. Default: now.
    id: str | None = None  # Makes retries safe: a request with the same id takes nothing more.
    properties: dict[str, str] = {}


class NewReservation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An amount that is held until the reservation is settled or expires."""

    account: Account
    feature: str
    amount: Annotated[Any, _VALUE]
    id: str
    seconds: Annotated[float, Meta(gt=0, le=RESERVED_SECONDS_MAX)] = 600.0
    properties: dict[str, str] = {}  # Those of the usage, by which caps count the amount.
    # A new text, such as a UUID, for each piece of work, and the same text in its retries. Another attempt
    # with this `id` is refused.
    attempt: str | None = None


class Settlement(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The usage under a reservation, per metric. Without usage, the reservation is released."""

    account: Account
    feature: str
    id: str
    used: dict[str, Annotated[Any, _VALUE]] = {}
    properties: dict[str, str] = {}  # The properties of the events that record the usage.
    estimated: list[str] = []  # The metrics whose events get the property `tallymark.estimated`.
    time: str | None = None  # When the usage happened: RFC 3339. Default: now.


class Refund(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A take that its own client takes back."""

    account: Account
    metric: str
    # The take's id is `tallymark.take.` and the first 32 hexadecimal digits of this text's SHA-256.
    secret: str


class RefundAnswer(msgspec.Struct, frozen=True):
    """The take doesn't count."""

    found: bool  # Whether the take was stored before its first refund.


TAKING = Permit((Right.INGEST,), account_in_body, lambda call: [call.document.metric])
ROUTES = Routes()


@ROUTES.add(
    "POST", "/v1/take", {200: TakeAnswer}, TAKING, body=TakingEvent, finishes=True, repeats=Repeats.BY_IDS
)
async def take(context: ApiContext, call: Call) -> Answer:
    """Store an event if enough is left.

    Concurrent requests never take more than the account has left. If the cluster is too busy, the request
    waits. With the header `Prefer: report-overload`, it gets 429 instead: repeat it with the same `id`.
    """
    wanted: TakingEvent = call.document
    account = values.account(wanted.account)
    value, decimals = await stored_value(context, wanted.metric, wanted.value)
    timestamp = None if wanted.time is None else to_ns(wanted.time)
    request = TakeRequest(
        account, wanted.metric, value, wanted.id or _id_of(call), timestamp, wanted.properties
    )
    if "report-overload" in call.headers.get("Prefer", ""):
        found = await internal.take_unless_overloaded(context.client, request)
    else:
        found = await internal.take_one(context.client, request, None, None)
    if found.reason is not Reason.NO_FEATURE:
        decimals = (decimals or 0) + await rate_decimals(context, wanted.metric)
    return Answer(200, take_answer(found, decimals))


def _id_of(call: Call) -> str | None:
    """Return the id of an event without one, if a repeated request can be known by its key."""
    if not call.repeat_key:
        return None
    return f"take {keyed_digest(call.repeat_key, call.document).hex()}"


@ROUTES.add(
    "POST", "/v1/take/refund", {200: RefundAnswer}, TAKING, body=Refund, finishes=True, repeats=Repeats.BY_IDS
)
async def refund(context: ApiContext, call: Call) -> Answer:
    """Refund a take.

    Voids one event, whose id its client has made of a secret. If the event arrives later, it doesn't count
    either.
    """
    wanted: Refund = call.document
    account = values.account(wanted.account)
    found = await internal.refund(context.client, account, wanted.metric, wanted.secret)
    return Answer(200, RefundAnswer(found))


@ROUTES.add(
    "POST",
    "/v1/reservations",
    {200: ReservationAnswer},
    Permit((Right.INGEST,), account_in_body, lambda call: [grants_metric(call.document.feature)]),
    body=NewReservation,
    finishes=True,
    repeats=Repeats.BY_IDS,
)
async def reserve(context: ApiContext, call: Call) -> Answer:
    """Reserve an amount.

    The reservation ends when it is settled, or expires after `seconds`.
    """
    wanted: NewReservation = call.document
    account = values.account(wanted.account)
    decimals = await decimals_of(context, wanted.feature)
    try:
        found = await context.client.hold(
            account,
            wanted.feature,
            _number(wanted.amount, decimals),
            id=wanted.id,
            seconds=wanted.seconds,
            properties=wanted.properties,
            attempt=wanted.attempt,
        )
    except LimitReachedError as error:
        return Answer(200, refused_reservation(error, decimals))
    left, expires_at = values.shown_amount(found.left, decimals), values.shown_instant(found.resets_at)
    return Answer(200, ReservationAnswer(allowed=True, left=left, expires_at=expires_at))


def refused_reservation(error: LimitReachedError, decimals: int | None) -> ReservationAnswer:
    """Return the document of a reservation for which too little is left."""
    return ReservationAnswer(
        allowed=False,
        left=values.shown(error.left or 0, decimals),
        expires_at=None,
        cap=error.cap,
        cap_left=values.shown_amount(error.cap_left, decimals),
        message=error.message,
        retry_after=error.retry_after,
    )


@ROUTES.add(
    "POST",
    "/v1/reservations/settle",
    {204: None},
    Permit(
        (Right.INGEST,),
        account_in_body,
        lambda call: [grants_metric(call.document.feature), *call.document.used],
    ),
    body=Settlement,
    finishes=True,
    repeats=Repeats.BY_IDS,
)
async def settle(context: ApiContext, call: Call) -> Answer:
    """Settle a reservation.

    Stores the usage and ends the reservation. The usage counts even if it exceeds the reserved amount, or the
    reservation was released. A retry stores nothing more.
    """
    wanted: Settlement = call.document
    account = values.account(wanted.account)
    if not wanted.used:  # a settlement with nothing would refuse usage that is reported later
        await context.client.release(account, wanted.feature, wanted.id)
        return Answer(204)
    used = {metric: (await stored_value(context, metric, value))[0] for metric, value in wanted.used.items()}
    time = None if context.has_test_clock and values.is_own_time(wanted.time) else wanted.time
    if strange := sorted(set(wanted.estimated) - used.keys()):
        raise InvalidRequestError(f"estimated names {strange[0]!r:.80}, which used lacks")
    usage = with_estimates(used, wanted.estimated, wanted.properties)
    time_ns = None if time is None else to_ns(time)
    settlement = internal.settlement_of(context.client, account, wanted.feature, wanted.id, usage, time_ns)
    if values.is_own_time(time):  # the settlement has waited in a client's queue since that time
        settlement = msgspec.structs.replace(settlement, tracked_ns=time_ns)
    await internal.queue_errand(context.client, settlement, limits.CALL_SECONDS)
    return Answer(204)


async def stored_value(context: ApiContext, metric: str, given: Any) -> tuple[int, int | None]:
    """Return an event's value as the log has it, and the metric's decimals."""
    schema = await context.metrics.lookup(metric)
    if schema is None:
        raise NotFoundError(f"no metric has the code {metric!r:.80}")
    return _number(given, schema.places), schema.places


async def rate_decimals(context: ApiContext, metric: str) -> int:
    """Return how many more decimals than a metric's values the amounts of its feature have."""
    feature = await context.metrics.feature_of(metric)
    return 0 if feature is None or feature.unit is None else feature.unit.decimals


def _number(given: Any, decimals: int | None) -> int:
    return values.checked_number(given, decimals, "an amount must be a number")
