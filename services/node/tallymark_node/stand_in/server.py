"""Serves a `StripeAccount` on loopback: Stripe's API, its webhooks, and a few actions of a customer."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import email
import hmac
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final
from urllib.parse import parse_qsl

import aiohttp

from tallymark_node.stand_in.account import Object, StripeAccount
from tallymark_node.stand_in.api import KEY, LISTS, Api
from tallymark_protocol.rules.clock_times import TEST_CLOCK_HEADER
from tallymark_runtime.admission.callers import OPEN_CALLERS
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.http.connection import PLAIN_TEXT, DateHeader, Handlers, HttpConnection
from tallymark_runtime.http.request import BodyError, Request
from tallymark_runtime.http.server import HttpServer
from tallymark_runtime.system.clock import RealClock
from tallymark_runtime.system.randomness import secret_bytes

__all__ = ["KEY", "LISTS", "WEBHOOK_SECRET", "StandIn", "serve"]

_log = logging.getLogger(__name__)

WEBHOOK_SECRET: Final = "whsec_stand_in"  # noqa: S105 - the stand-in's is public

_EVENT_NAME: Final = "api_requests"  # of the meter for which each subscription of an action has a price
_METERED_PRICE: Final = f"price_{_EVENT_NAME}"
_TICK_S: Final = 1.0  # between two looks at the clock
_BODY_BYTES_MAX: Final = 1024 * 1024
_SHUTDOWN_S: Final = 0.1  # for the requests in progress to end
_JSON: Final = b"Content-Type: application/json; charset=utf-8\r\n"


class _TextError(Exception):
    """Refuses a request with a status and a plain text, its two arguments."""


class StandIn:
    """The HTTP side of an account. `start` it, `close` it.

    Args:
        account: its time must be the machine's plus `ahead_ns` if the stand-in is to follow a test clock.
        webhook_url: where events go.
        keeps_time: whether each request first calls `catch_up`. Otherwise a test decides when time passes.

    Attributes:
        api: counts the reads, and knows what the key may not read.
        url: where it listens.
        ahead_ns: by how much the account's time is ahead of the machine's, to follow the server's test clock.
        on_response: awaited between reading the objects and sending them, for tests that delay or fail a
            response. It may return a status and a document to send instead.
    """

    def __init__(self, account: StripeAccount, webhook_url: str = "", *, keeps_time: bool = False) -> None:
        self.account = account
        self.api = Api(account)
        self.keeps_time = keeps_time
        self.url = ""
        self.webhook_url = webhook_url
        self.on_response: Callable[[Request], Awaitable[tuple[int, Object] | None]] | None = None
        handlers = Handlers(self._handle, date=DateHeader(RealClock().now_ns).line)
        self._server = HttpServer(handlers, Admission(), None, lambda: OPEN_CALLERS)
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=20))
        self._customers: dict[str, str] = {}  # by the account that an action has named
        self.ahead_ns = 0

    @property
    def ahead_s(self) -> int:
        """`ahead_ns` in whole seconds."""
        return self.ahead_ns // 10**9

    @ahead_s.setter
    def ahead_s(self, seconds: int) -> None:
        self.ahead_ns = seconds * 10**9

    async def start(self, port: int = 0) -> None:
        """Listen. Raises OSError."""
        self.url = "http://" + await self._server.start(f"127.0.0.1:{port}")

    async def close(self) -> None:
        """Stop."""
        await self._session.close()
        await self._server.shut_down(_SHUTDOWN_S)

    async def deliver(self, event: Object) -> int:
        """Post an event, signed as in https://docs.stripe.com/webhooks#verify-manually.

        Return the status; 0 for none.
        """
        body, now_s = json.dumps(event).encode(), self.account.now_s() - self.ahead_s
        signature = hmac.new(WEBHOOK_SECRET.encode(), b"%d.%s" % (now_s, body), "sha256").hexdigest()
        headers = {"Stripe-Signature": f"t={now_s},v1={signature}", "Content-Type": "application/json"}
        try:
            async with self._session.post(self.webhook_url, data=body, headers=headers) as response:
                return response.status
        except aiohttp.ClientError, TimeoutError:
            return 0

    async def deliver_all(self) -> list[tuple[str, int]]:
        """Post the waiting events once, in order. Return their types and statuses."""
        events, self.account.events = self.account.events, []
        return [(event["type"], await self.deliver(event)) for event in events]

    async def catch_up(self) -> None:
        """Ask the server for the time of its test clock, if it has one, and do what is due.

        The events then wait.
        """
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, ValueError):
            async with self._session.options(self.webhook_url) as response:
                if time := response.headers.get(TEST_CLOCK_HEADER):
                    time_us = round(dt.datetime.fromisoformat(time).timestamp() * 10**6)
                    ahead_ns = time_us * 1_000 - RealClock().now_ns()
                    # A slow response must not turn the time back.
                    if not 0 < self.ahead_ns - ahead_ns < 10**9:
                        self.ahead_ns = ahead_ns
        self.account.catch_up()

    async def _handle(self, connection: HttpConnection, request: Request) -> None:
        request.finishes = True  # as at Stripe, a request takes effect although its client has gone
        try:
            body = await connection.read_body(request, _check_size)
            connection.respond(request, *await self._response_to(request, body.decode(errors="replace")))
        except BodyError as error:
            connection.respond(request, 400, PLAIN_TEXT, f"{error}\n".encode())
        except _TextError as error:
            connection.respond(request, error.args[0], PLAIN_TEXT, error.args[1].encode())
        except Exception:
            _log.exception("a request failed with an internal error")
            connection.respond(request, 500, PLAIN_TEXT, b"internal error\n")

    async def _response_to(self, request: Request, body: str) -> tuple[int, bytes, bytes]:
        """Return the status, the header lines and the body."""
        is_action = request.method == "POST" and not request.path.startswith("/v1/")
        if is_action or self.keeps_time:
            await self.catch_up()
        if is_action:
            text = self._act(request.path, form_fields(request.headers.get("Content-Type", ""), body))
            for kind, status in await self.deliver_all():
                text += f"\nsent {kind}: {status or f'no response from {self.webhook_url}'}"
            return 200, PLAIN_TEXT, f"{text}\n".encode()
        status, document = self.api.respond(
            request.method,
            request.target,
            request.headers.get("Authorization", ""),
            body,
            request.headers.get("Idempotency-Key", ""),
        )
        encoded = json.dumps(document)  # now: the objects may change while `on_response` waits
        if self.on_response is not None and status == 200 and (other := await self.on_response(request)):
            status, encoded = other[0], json.dumps(other[1])
        return status, _JSON, encoded.encode()

    # ------------------------------------------------------------ what a customer does

    def _act(self, path: str, form: Mapping[str, str]) -> str:
        stripe, name, quantity = self.account, form.get("account", ""), form.get("quantity", "1")
        is_valid = (
            name
            and set(form) <= {"account", "price", "quantity"}
            and quantity.isdecimal()
            and len(quantity) < 7
        )
        if not is_valid or ("price" in form) != (path in {"/subscribe", "/buy"}):
            raise _TextError(400, _ACTIONS.format(url=self.url))
        _create_meter(stripe)
        customer = self._customers[name] = self._customers.get(name) or stripe.customer()
        own = {
            kind: [one for one in found.values() if one.get("customer") == customer]
            for kind, found in stripe.objects.items()
        }
        running = [one for one in own["subscription"] if one["status"] != "canceled"]
        packs = {one["payment_intent"] for one in own["checkout.session"]}
        bought = [
            one
            for one in own["payment_intent"]
            if one["status"] == "succeeded" and (one["id"] in packs or one["metadata"])
        ]
        prices = {form.get("price", ""): int(quantity)}
        if path == "/subscribe" and running:
            stripe.update(running[-1], prices | {_METERED_PRICE: 0})
        elif path == "/subscribe":
            stripe.subscribe(customer, prices | {_METERED_PRICE: 0}, reference=name)
        elif path == "/buy":
            stripe.buy(customer, prices, reference=name)
        elif path == "/cancel" and running:
            stripe.update(running[-1], status="canceled")
        elif path == "/refund" and bought:
            stripe.refund(bought[-1])
        elif path == "/usage":
            return self._usage_of(name, customer)
        else:
            raise _TextError(404, f"there is nothing to {path[1:]}\n{_ACTIONS.format(url=self.url)}")
        return f"{name} is the customer {customer}"

    def _usage_of(self, name: str, customer: str) -> str:
        total = sum(one.value for one in self.account.meters.events[customer])
        lines = [
            f"invoiced from {_shown(one.start_s)} to {_shown(one.end_s)}: {one.quantity:,}"
            for one in self.account.invoices.usage[customer]
        ]
        return "\n".join([f"reported for {name}: {total:,}", *lines])


def _check_size(size: int) -> None:
    if size > _BODY_BYTES_MAX:
        raise _TextError(413, f"the body has over {_BODY_BYTES_MAX} bytes\n")


def _shown(time_s: int) -> str:
    return f"{dt.datetime.fromtimestamp(time_s, dt.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _create_meter(account: StripeAccount) -> None:
    if _METERED_PRICE not in account.objects["price"]:
        account.price(_METERED_PRICE, meter=_EVENT_NAME)


_ACTIONS: Final = """Act as a customer. PRICE is one of a plan's stripe_prices:
  curl {url}/subscribe -d account=acme -d price=PRICE -d quantity=1
  curl {url}/cancel -d account=acme
  curl {url}/buy -d account=acme -d price=PRICE
  curl {url}/refund -d account=acme
  curl {url}/usage -d account=acme
"""
_SENDER: Final = """Each subscription bills the meter {event_name}. To send it the overage of the feature api:
  tallymark senders create tallymark.overage.api --event-name {event_name} --kind stripe \\
    --url {url}/v1/billing/meter_events --secret {key} --late next_invoice"""


async def serve(port: int, webhook_url: str, say: Callable[[str], None]) -> None:
    """Run a stand-in until cancelled. Raises OSError if it can't listen."""
    clock = RealClock()
    account = StripeAccount(lambda: (clock.now_ns() + stand_in.ahead_ns) // 10**9, secret_bytes(4).hex())
    stand_in: StandIn = StandIn(account, webhook_url, keeps_time=True)
    _create_meter(account)
    try:
        await stand_in.start(port)
        say(
            f"A stand-in for Stripe runs at {stand_in.url}, and sends events to {webhook_url}. Start the "
            "server with:\n"
            f"  export TALLYMARK_STRIPE_URL={stand_in.url} TALLYMARK_STRIPE_KEY={KEY} "
            f"TALLYMARK_STRIPE_WEBHOOK_SECRET={WEBHOOK_SECRET} TALLYMARK_WEBHOOK_ALLOW_PRIVATE=true\n"
            + _ACTIONS.format(url=stand_in.url)
            + _SENDER.format(url=stand_in.url, event_name=_EVENT_NAME, key=KEY)
        )
        while True:
            await asyncio.sleep(_TICK_S)
            await stand_in.catch_up()
            await stand_in.deliver_all()
    finally:
        await stand_in.close()


def form_fields(content_type: str, body: str) -> dict[str, str]:
    """Return the fields of a form as `curl -d` or `curl -F` sends them."""
    if not content_type.startswith("multipart/"):
        return dict(parse_qsl(body.rstrip(), keep_blank_values=True))
    form = email.message_from_string(f"Content-Type: {content_type}\r\n\r\n{body}")
    named = ((part.get_param("name", header="content-disposition"), part) for part in form.walk())
    return {str(name): str(part.get_payload()) for name, part in named if name}
