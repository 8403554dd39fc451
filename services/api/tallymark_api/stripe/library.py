"""Reads from Stripe, and checks its signatures, with Stripe's own library. Nothing is ever written to Stripe.

Responses are decoded into `objects` instead of the library's classes, which build every nested field in
Python.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import aiohttp
import msgspec
import stripe

from tallymark_api import limits
from tallymark_api.config import StripeConfig
from tallymark_api.stripe.objects import (
    Checkout,
    Dispute,
    Event,
    Invoice,
    InvoiceLine,
    InvoicePayment,
    LineItem,
    Meter,
    Page,
    PaymentIntent,
    PhaseItem,
    Price,
    Recurring,
    Refund,
    Subscription,
    SubscriptionItem,
    SubscriptionSchedule,
)
from tallymark_protocol.errors import InvalidRequestError, UnavailableError

if TYPE_CHECKING:
    from stripe.params import (
        DisputeListParams,
        EventListParams,
        InvoiceListParams,
        RefundListParams,
        SubscriptionListParams,
    )
    from stripe.params.checkout import SessionListParams


_PAGE: Final = 100  # Stripe's maximum
_EXPANDED: Final = ("line_items", "payment_intent.latest_charge")
_RATE_LIMIT_WAITS_S: Final = (0.5, 1.0, 2.0, 4.0)


class _Listed(Protocol):
    @property
    def id(self) -> str: ...


class _ForbiddenError(UnavailableError):
    """The key lacks a permission."""


class StripeReader:
    """One account at Stripe. `close` it.

    Every read raises UnavailableError if it may succeed later, and InvalidRequestError if Stripe refuses it
    for good.

    Attributes:
        read_count: the requests so far.
    """

    def __init__(self, config: StripeConfig) -> None:
        stripe.enable_telemetry = False  # the library would keep an id in the home folder
        logging.getLogger("stripe").setLevel(logging.WARNING)  # it logs every request
        self.read_count = 0
        self._config = config
        self._http = stripe.AIOHTTPClient(timeout=limits.STRIPE_REQUEST_SECONDS)
        self._client = stripe.StripeClient(
            config.key, base_addresses={"api": config.url}, http_client=self._http, max_network_retries=1
        )

    async def close(self) -> None:
        """Close the connections."""
        await self._http.close_async()  # type: ignore[no-untyped-call]

    def check_signature(self, body: bytes, header: str) -> None:
        """Raise InvalidRequestError unless Stripe has signed a webhook's body in the last five minutes."""
        try:
            stripe.WebhookSignature.verify_header(
                body, header, self._config.webhook_secret, stripe.Webhook.DEFAULT_TOLERANCE
            )
        except stripe.SignatureVerificationError, ValueError, TypeError:
            # The library's message may quote a part of the secret.
            raise InvalidRequestError(
                "the Stripe-Signature header is missing, wrong or over five minutes old: "
                "check the setting stripe_webhook_secret, and the server's clock"
            ) from None

    async def subscriptions(self, customer: str | None = None) -> list[Subscription]:
        """Return all subscriptions of a customer; without a customer, everyone's that aren't cancelled."""
        params: SubscriptionListParams = {} if customer is None else {"customer": customer, "status": "all"}
        found = await self._list("/v1/subscriptions", Page[Subscription], params)
        for index, one in enumerate(found):
            if one.items.has_more:
                asked = {"subscription": one.id}
                items = await self._list("/v1/subscription_items", Page[SubscriptionItem], asked)
                found[index] = msgspec.structs.replace(one, items=Page(items, has_more=False))
        return found

    async def invoices(self, params: InvoiceListParams) -> list[Invoice] | None:
        """Return the invoices that match a filter, the oldest first; None if the key may not read them."""
        try:
            return (await self._list("/v1/invoices", Page[Invoice], params))[::-1]
        except _ForbiddenError:
            return None

    async def with_all_lines(self, invoice: Invoice) -> Invoice:
        """Return an invoice with all its lines. In a list it has only the first ones."""
        if not invoice.lines.has_more:
            return invoice
        lines = await self._list(f"/v1/invoices/{invoice.id}/lines", Page[InvoiceLine], {})
        return msgspec.structs.replace(invoice, lines=Page(lines, has_more=False))

    async def event_name_of(self, price: str) -> str | None:
        """Return the event name of a price's meter; empty without a meter, None without the permissions."""
        try:
            recurring = (await self._get(f"/v1/prices/{price}", Price, {})).recurring
            if recurring is None or recurring.meter is None:
                return ""
            return (await self._get(f"/v1/billing/meters/{recurring.meter}", Meter, {})).event_name
        except _ForbiddenError:
            return None
        except InvalidRequestError:  # the price of a single invoice item may be gone
            return ""

    async def phase_items(self, schedule: str, start_s: int) -> list[SubscriptionItem]:
        """Return the items of the phase that begins at a time, with the phase as their period.

        Returns no items if the key may not read schedules, or if Stripe refuses the schedule for good.
        """
        try:
            found = await self._get(f"/v1/subscription_schedules/{schedule}", SubscriptionSchedule, {})
        except _ForbiddenError, InvalidRequestError:
            return []
        return [
            SubscriptionItem("", await self._price_of(item), start_s, phase.end_date, item.quantity)
            for phase in found.phases
            if found.status == "active" and phase.start_date == start_s
            for item in phase.items
        ]

    async def _price_of(self, item: PhaseItem) -> Price:
        """Return an item's price; without its lookup key and interval if the key may not read prices."""
        try:
            return await self._get(f"/v1/prices/{item.price}", Price, {})
        except _ForbiddenError, InvalidRequestError:
            return Price(item.price, None, Recurring("", "metered" if item.quantity is None else "licensed"))

    async def checkout(self, checkout_id: str) -> Checkout:
        """Return a checkout."""
        found = await self._get(f"/v1/checkout/sessions/{checkout_id}", Checkout, {"expand": [*_EXPANDED]})
        return await self._with_all_items(found)

    async def checkouts(self, params: SessionListParams) -> list[Checkout]:
        """Return the checkouts that match a filter, the newest first."""
        asked = {**params, "expand": [f"data.{name}" for name in _EXPANDED]}
        found = await self._list("/v1/checkout/sessions", Page[Checkout], asked)
        return [await self._with_all_items(one) for one in found]

    async def checkouts_paid_by(self, payment: str) -> list[Checkout]:
        """Return the complete checkout of a payment intent, if it has one."""
        return await self.checkouts({"payment_intent": payment, "status": "complete"})

    async def disputes(self, params: DisputeListParams) -> list[Dispute] | None:
        """Return the disputes that match a filter; None if the key may not read disputes."""
        try:
            return await self._list("/v1/disputes", Page[Dispute], params)
        except _ForbiddenError:
            return None

    async def payment(self, payment: str) -> PaymentIntent:
        """Return a payment intent."""
        return await self._get(f"/v1/payment_intents/{payment}", PaymentIntent, {"expand": ["latest_charge"]})

    async def recharges(self, since_s: int) -> list[PaymentIntent]:
        """Return the payment intents of recharges from a time on."""
        params = {"created": {"gte": since_s}, "expand": ["data.latest_charge"]}
        return [
            one
            async for one in self._each("/v1/payment_intents", Page[PaymentIntent], params)
            if one.recharge
        ]

    async def invoice_payments(self, invoice: str) -> list[InvoicePayment] | None:
        """Return an invoice's payments; None if the key may not read invoices."""
        try:
            return await self._list("/v1/invoice_payments", Page[InvoicePayment], {"invoice": invoice})
        except _ForbiddenError:
            return None

    async def refunds(self, params: RefundListParams) -> list[Refund]:
        """Return the refunds that match a filter."""
        return await self._list("/v1/refunds", Page[Refund], params)

    async def events[Decoded](
        self, types: Sequence[str], since_s: int, keep: Callable[[Event], Decoded]
    ) -> list[Decoded] | None:
        """Return what `keep` makes of the events of some types from a time on, the oldest first.

        Returns None if the key may not read events, or if Stripe refuses the list for good.
        """
        params: EventListParams = {"types": [*types], "created": {"gte": since_s}}
        try:
            return [keep(one) async for one in self._each("/v1/events", Page[Event], params)][::-1]
        except _ForbiddenError, InvalidRequestError:
            return None

    async def _with_all_items(self, checkout: Checkout) -> Checkout:
        if checkout.line_items is None or not checkout.line_items.has_more:
            return checkout
        items = await self._list(f"/v1/checkout/sessions/{checkout.id}/line_items", Page[LineItem], {})
        return msgspec.structs.replace(checkout, line_items=Page(items, has_more=False))

    async def _list[Listed: _Listed](
        self, path: str, kind: type[Page[Listed]], params: Mapping[str, Any]
    ) -> list[Listed]:
        return [one async for one in self._each(path, kind, params)]

    async def _each[Listed: _Listed](
        self, path: str, kind: type[Page[Listed]], params: Mapping[str, Any]
    ) -> AsyncIterator[Listed]:
        after: dict[str, str] = {}
        for _ in range(limits.STRIPE_LISTED_MAX // _PAGE):
            page = await self._get(path, kind, {**params, **after, "limit": _PAGE})
            for one in page.data:
                yield one
            if not page.has_more or not page.data:
                return
            after = {"starting_after": page.data[-1].id}
        raise InvalidRequestError(f"Stripe lists over {limits.STRIPE_LISTED_MAX:,} objects at {path}")

    async def _get[Decoded](self, path: str, kind: type[Decoded], params: Mapping[str, Any]) -> Decoded:
        waits = list(_RATE_LIMIT_WAITS_S)
        while True:
            self.read_count += 1
            try:
                response = await self._client.raw_request_async("get", path, **params)
                return msgspec.json.decode(response.body, type=kind)
            except msgspec.DecodeError as error:
                raise InvalidRequestError(f"Stripe's response to {path} can't be read: {error}") from None
            except stripe.StripeError as error:
                if error.http_status != 429 or not waits:
                    raise self._error_of(error) from None
            except (OSError, TimeoutError, aiohttp.ClientError) as error:
                raise UnavailableError(f"Stripe's response was cut off: {type(error).__name__}") from None
            await asyncio.sleep(waits.pop(0))

    def _error_of(self, error: stripe.StripeError) -> InvalidRequestError | UnavailableError:
        if error.http_status is None:
            return UnavailableError(f"Stripe can't be reached at {self._config.url}")
        said = " ".join(str(error.user_message).replace(self._config.key, "…").split())
        text = f"Stripe answered {error.http_status}: {said:.300}"
        if error.http_status in {401, 403}:
            kind = _ForbiddenError if error.http_status == 403 else UnavailableError
            return kind(f"{text}; check the setting stripe_key")
        return InvalidRequestError(text) if error.http_status in {400, 404} else UnavailableError(text)
