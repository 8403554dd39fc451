"""`/v1/stripe`: Stripe's webhook, and what differs from Stripe."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError
from tallymark_api import limits
from tallymark_api.requests.route import MANAGING, SIGNED, Answer, ApiContext, Call, Repeats, Route, Routes
from tallymark_api.stripe.records import Cause
from tallymark_protocol.periods.instants import rfc3339

if TYPE_CHECKING:
    from tallymark_api.stripe.follower import StripeFollower


class MismatchOut(msgspec.Struct, frozen=True):
    """A difference from Stripe that a person has to resolve."""

    cause: Cause
    detail: str  # What differs, and what to do.
    stripe_id: str | None  # The customer, checkout or payment at Stripe.
    account_id: str | None


class StripeOut(msgspec.Struct, frozen=True):
    """How far subscriptions and credit packs are equal to Stripe's."""

    configured: bool = False  # Whether the setting `stripe_key` is set.
    compared_at: str | None = None  # When the last complete comparison began.
    comparing: bool = False  # Whether the comparison after a start, or a requested one, is unfinished.
    waiting: int = 0  # Stripe's objects that wait to be fetched after an event.
    error: str | None = None  # Why events or the comparison are being retried.
    mismatch_count: int = 0
    mismatches: Annotated[
        list[MismatchOut], Meta(description=f"The first {limits.STRIPE_MISMATCHES_MAX}.")
    ] = []
    paused: bool = False  # Whether this is a separate copy, which reads nothing from Stripe until you resume.


ROUTES = Routes()


@ROUTES.add("GET", "/v1/stripe", {200: StripeOut}, MANAGING)
async def get_stripe_status(context: ApiContext, _: Call) -> Answer:
    """Show what differs from Stripe."""
    if context.stripe is None:
        return Answer(200, StripeOut())
    report, waiting, is_comparing, is_paused = await context.stripe.status()
    mismatches = [
        MismatchOut(
            one.cause,
            one.detail,
            one.stripe_id or None,
            None if one.account_id is None else str(one.account_id),
        )
        for one in report.mismatches
    ]
    compared_at = rfc3339(report.compared_ns) if report.compared_ns else None
    return Answer(
        200,
        StripeOut(
            True,
            compared_at,
            is_comparing,
            waiting,
            report.error or None,
            report.mismatch_count,
            mismatches,
            is_paused,
        ),
    )


@ROUTES.add("POST", "/v1/stripe/compare", {202: None}, MANAGING, repeats=Repeats.HARMLESS)
async def compare_with_stripe(context: ApiContext, _: Call) -> Answer:
    """Compare all customers with Stripe now.

    The comparison is finished when `GET /v1/stripe` has `comparing: false`.
    """
    await _follower(context).ask_for_comparison()
    return Answer(202)


@ROUTES.add("POST", "/v1/stripe/resume", {204: None}, MANAGING)
async def resume_stripe(context: ApiContext, _: Call) -> Answer:
    """Let a separate copy follow Stripe.

    Nothing changes if the following isn't paused.
    """
    await context.client.stripe.resume()
    return Answer(204)


async def receive_stripe_event(context: ApiContext, call: Call) -> Answer:
    """Store the signals of an event."""
    await _follower(context).receive(call.body, call.headers.get("Stripe-Signature", ""))
    return Answer(204)


def _follower(context: ApiContext) -> StripeFollower:
    if context.stripe is None:
        raise InvalidRequestError(
            "this server doesn't follow Stripe: set stripe_key and stripe_webhook_secret"
        )
    return context.stripe


WEBHOOK: Final = Route(
    "POST",
    "/v1/stripe/webhook",
    "Receive an event from Stripe",
    receive_stripe_event,
    {204: None},
    SIGNED,
    body=bytes,
    bytes_max=limits.STRIPE_EVENT_BYTES_MAX,
    values_max=None,  # only a signed body is parsed
    takes_bytes=True,
    repeats=Repeats.HARMLESS,
)
