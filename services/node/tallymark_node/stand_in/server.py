"""Serves a `StripeAccount` on loopback: the part of Stripe's API that Tallymark reads, and a few actions of a customer."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import aiohttp
from aiohttp import web

from tallymark_node.stand_in.account import Object, StripeAccount, listed
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.rules.clock_times import TEST_CLOCK_HEADER
from tallymark_runtime.system.clock import RealClock
from tallymark_runtime.system.randomness import secret_bytes

KEY: Final = "sk_test_stand_in"
WEBHOOK_SECRET: Final = "whsec_stand_in"  # noqa: S105 - the stand-in's is public

# By path: the kind of the listed objects, and the fields by which they can be filtered.
LISTS: Final = {
    "/v1/subscriptions": ("subscription", ("customer", "status")),
    "/v1/checkout/sessions": ("checkout.session", ("customer", "status", "payment_intent")),
    "/v1/refunds": ("refund", ()),
}
_PAGING: Final = ("limit", "starting_after", "created", "expand")


class StandIn:
    """The HTTP side of an account. `start` it, `close` it.

    Attributes:
        url: where it listens.
        webhook_url: where events go.
        ahead_s: by how much the account's time is ahead of the machine's, to follow the server's test clock.
        on_response: awaited between reading the objects and sending them, for tests that delay or fail a response.
    """

    def __init__(self, account: StripeAccount, webhook_url: str = "") -> None:
        self.account = account
        self.url = ""
        self.webhook_url = webhook_url
        self.on_response: Callable[[web.BaseRequest], Awaitable[None]] | None = None
        self._runner = web.ServerRunner(web.Server(self._handle), shutdown_timeout=0.1)
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=20))
        self._customers: dict[str, str] = {}  # by the account that an action has named
        self.ahead_s = 0

    async def start(self, port: int = 0) -> None:
        """Listen. Raises OSError."""
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", port).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def close(self) -> None:
        """Stop."""
        await self._session.close()
        await self._runner.cleanup()

    async def deliver(self, event: Object) -> int:
        """Post an event, signed as in https://docs.stripe.com/webhooks#verify-manually. Return the status; 0 for none."""
        body, now_s = json.dumps(event).encode(), self.account.now_s() - self.ahead_s
        signature = hmac.new(WEBHOOK_SECRET.encode(), b"%d.%s" % (now_s, body), "sha256").hexdigest()
        headers = {"Stripe-Signature": f"t={now_s},v1={signature}", "Content-Type": "application/json"}
        try:
            async with self._session.post(self.webhook_url, data=body, headers=headers) as response:
                return response.status
        except (aiohttp.ClientError, TimeoutError):
            return 0

    async def deliver_all(self) -> list[tuple[str, int]]:
        """Post the waiting events once, in order. Return their types and statuses."""
        events, self.account.events = self.account.events, []
        return [(event["type"], await self.deliver(event)) for event in events]

    async def _follow_test_clock(self) -> None:
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, InvalidRequestError):
            async with self._session.options(self.webhook_url) as response:
                if time := response.headers.get(TEST_CLOCK_HEADER):
                    self.ahead_s = (to_ns(time) - RealClock().now_ns()) // 10**9

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        if request.method == "POST" and not request.path.startswith("/v1/"):
            await self._follow_test_clock()
            text = self._act(
                request.path, {name: str(value) for name, value in (await request.post()).items()}
            )
            for kind, status in await self.deliver_all():
                text += f"\nsent {kind}: {status or f'no response from {self.webhook_url}'}"
            return web.Response(text=f"{text}\n")
        if request.headers.get("Authorization") != f"Bearer {KEY}":
            raise _error(web.HTTPUnauthorized, "Invalid API Key provided")
        response = web.json_response(self._read(request))
        if self.on_response is not None:
            await self.on_response(request)
        return response

    # ------------------------------------------------------------ Stripe's API

    def _read(self, request: web.BaseRequest) -> Object:
        path, query, objects = request.path, request.query, self.account.objects
        expanded = [value for name, value in query.items() if name.startswith("expand[")]
        checkout_id, _, below = path.removeprefix("/v1/checkout/sessions/").partition("/")
        if request.method != "GET":
            raise _error(web.HTTPNotFound, f"The stand-in has no {request.method} {path}")
        if path in LISTS:
            page = _page(self._matching(path, query), path, query)
            inside = [name.removeprefix("data.") for name in expanded if name.startswith("data.")]
            return page | {"data": [self.account.shown(one, inside) for one in page["data"]]}
        if path == "/v1/subscription_items" and query.get("subscription") in objects["subscription"]:
            return _page(objects["subscription"][query["subscription"]]["items"]["data"], path, query)
        if (checkout := objects["checkout.session"].get(checkout_id)) and below in {"", "line_items"}:
            return (
                _page(checkout[below]["data"], path, query)
                if below
                else self.account.shown(checkout, expanded)
            )
        raise _error(web.HTTPNotFound, f"No such object: {path}")

    def _matching(self, path: str, query: Mapping[str, str]) -> list[Object]:
        kind, fields = LISTS[path]
        for name in query:
            if name.partition("[")[0] not in {*fields, *_PAGING}:
                raise _error(web.HTTPBadRequest, f"Received unknown parameter: {name}")
        if "customer" in query and query["customer"] not in self.account.objects["customer"]:
            raise _error(web.HTTPBadRequest, f"No such customer: '{query['customer']}'")
        found = list(reversed(self.account.objects[kind].values()))
        for name in fields:
            if query.get(name, "all") != "all":
                found = [one for one in found if one[name] == query[name]]
        if kind == "subscription" and "status" not in query:
            found = [one for one in found if one["status"] != "canceled"]
        return [one for one in found if one["created"] >= int(query.get("created[gte]", 0))]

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
            raise web.HTTPBadRequest(text=_ACTIONS.format(url=self.url))
        customer = self._customers[name] = self._customers.get(name) or stripe.customer()
        own = {
            kind: [one for one in found.values() if one.get("customer") == customer]
            for kind, found in stripe.objects.items()
        }
        running = [one for one in own["subscription"] if one["status"] != "canceled"]
        bought = [one for one in own["checkout.session"] if one["payment_intent"]]
        prices = {form.get("price", ""): int(quantity)}
        if path == "/subscribe" and running:
            stripe.update(running[-1], prices)
        elif path == "/subscribe":
            stripe.subscribe(customer, prices, reference=name)
        elif path == "/buy":
            stripe.buy(customer, prices, reference=name)
        elif path == "/cancel" and running:
            stripe.update(running[-1], status="canceled")
        elif path == "/refund" and bought:
            stripe.refund(bought[-1])
        else:
            raise web.HTTPNotFound(text=f"there is nothing to {path[1:]}\n{_ACTIONS.format(url=self.url)}")
        return f"{name} is the customer {customer}"


_ACTIONS: Final = """Act as a customer. PRICE is one of a plan's stripe_prices:
  curl {url}/subscribe -d account=acme -d price=PRICE -d quantity=1
  curl {url}/cancel -d account=acme
  curl {url}/buy -d account=acme -d price=PRICE
  curl {url}/refund -d account=acme
"""


def _page(found: list[Object], path: str, query: Mapping[str, str]) -> Object:
    limit, after = int(query.get("limit", 10)), query.get("starting_after")
    if not 1 <= limit <= 100:
        raise _error(web.HTTPBadRequest, "The limit must be between 1 and 100")
    # Ids ascend with time, and an object that has left the list still marks a place in it.
    is_newest_first = path in LISTS
    rest = [
        one for one in found if after is None or (one["id"] < after if is_newest_first else one["id"] > after)
    ]
    return listed(rest[:limit], path, len(rest) > limit)


def _error(kind: type[web.HTTPClientError], message: str) -> web.HTTPClientError:
    body = {"error": {"type": "invalid_request_error", "message": message}}
    return kind(text=json.dumps(body), content_type="application/json")


async def serve(port: int, webhook_url: str, say: Callable[[str], None]) -> None:
    """Run a stand-in until cancelled. Raises OSError if it can't listen."""
    clock = RealClock()
    account = StripeAccount(lambda: clock.now_ns() // 10**9 + stand_in.ahead_s, secret_bytes(4).hex())
    stand_in: StandIn = StandIn(account, webhook_url)
    try:
        await stand_in.start(port)
        say(
            f"A stand-in for Stripe runs at {stand_in.url}, and sends events to {webhook_url}. Start the server with:\n"
            f"  export TALLYMARK_STRIPE_URL={stand_in.url} TALLYMARK_STRIPE_KEY={KEY} "
            f"TALLYMARK_STRIPE_WEBHOOK_SECRET={WEBHOOK_SECRET}\n{_ACTIONS.format(url=stand_in.url)}"
        )
        await asyncio.Event().wait()
    finally:
        await stand_in.close()
