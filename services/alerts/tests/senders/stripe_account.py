"""The stand-in for Stripe on a bad day: rate limits, locks, short pages, reports that it rejects later, and
broken connections.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import random
from collections import defaultdict
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlencode

from aiohttp import web

from tallymark_node.stand_in import account as stand_in
from tallymark_node.stand_in.api import KEY, Api, page_of
from tallymark_node.stand_in.meters import CUSTOMER_FIELD

SECOND = 10**9
HOUR = 3_600 * SECOND
DAY = 24 * HOUR
METER = "requests"
SAMPLES = 2  # of rejected events that an error report names


class StripeAccount:
    """A stand-in with one meter, and with faults in front of its API.

    Attributes:
        totals: what customers used, by customer and hour.
        customers: the customers that exist; None: all.
        identifiers: when each event came, by identifier.
        stand_in: has the subscriptions, the events and the meter's rules.
        page_size: the most entries of a page.
        busy: calls that were refused because another one concerned the customer.
        looks_later: whether events are taken first, and those of missing customers rejected later.
        meter_error: the code of the error that all events have when Stripe looks at them later; "" for none.
        sample_request: returns the `request` of a sample error, given the rejected identifier.
        meters: as Stripe lists them.
        allowed: the beginnings of paths that the key may read.
    """

    def __init__(self, now_ns: Callable[[], int], *, calls_per_second: int = 1_000) -> None:
        self.totals: dict[tuple[str, int], int] = defaultdict(int)
        self.customers: set[str] | None = None
        self.page_size = 2
        self.repeats = 0
        self.limited = 0
        self.busy = 0
        self.looks_later = False
        self.meter_error = ""
        self.sample_request: Callable[[str], object] = lambda identifier: {"identifier": identifier}
        self.meters: list[dict[str, Any]] = [meter("mtr_test_0", "another"), meter("mtr_test_1", METER)]
        self.allowed = ("/v2/core/events", "/v1/customers/", "/v1/subscriptions", "/v1/events", "/v1/billing")
        self.deleted: set[str] = set()  # customers
        self.times: dict[str, list[tuple[int, int]]] = defaultdict(
            list
        )  # by customer: the time in seconds and amount of events
        self.rejected: dict[str, tuple[int, str]] = {}  # when, and the error's code, by identifier
        self._now_ns = now_ns
        self._calls_per_second = calls_per_second
        self._second = (0, 0)  # and the calls in it
        self.stand_in = stand_in.StripeAccount(lambda: now_ns() // SECOND)
        self.stand_in.meters.create(METER)
        self.identifiers = self.stand_in.meters.identifiers
        self._api = Api(self.stand_in)
        self._under_way: set[str] = set()

    def sums(self) -> dict[tuple[str, int], int]:
        """Return the totals that aren't 0."""
        return {key: amount for key, amount in self.totals.items() if amount}

    def end_period(self, customer: str, time_ns: int, *, renews: bool = True) -> None:
        """Give a customer a subscription whose first period ends at a time, which may be past."""
        stripe, now_s, end_s = self.stand_in, self.stand_in.now_s, time_ns // SECOND
        stripe.now_s = lambda: (time_ns - 20 * DAY) // SECOND
        made = stripe.subscribe(stripe.customer(customer), {"price_1": 1}, anchor_s=end_s)
        stripe.update(made, cancel_at_period_end=not renews)
        stripe.now_s = now_s
        stripe.catch_up()
        stripe.objects["event"] = dict(
            sorted(stripe.objects["event"].items(), key=lambda one: one[1]["created"])
        )

    def begin(self, headers: dict[str, str], body: bytes) -> tuple[int, bytes] | str:
        """Take a request in: return a refusal, or the customer whom it concerns until `end`."""
        second = self._now_ns() // SECOND
        calls = self._second[1] + 1 if self._second[0] == second else 1
        self._second = second, calls
        customer = dict(parse_qsl(body.decode(), strict_parsing=True))[CUSTOMER_FIELD]
        assert headers["stripe-version"] == "2026-04-22.dahlia"
        if calls > self._calls_per_second:
            self.limited += 1
            return _refusal(429, "Request rate limit exceeded", code="rate_limit")
        if customer in self._under_way:
            self.busy += 1
            return _refusal(429, "This object cannot be accessed right now", code="lock_timeout")
        if headers["authorization"] != f"Bearer {KEY}":
            return _refusal(401, "Invalid API Key provided: sk_test_***")
        self._under_way.add(customer)
        return customer

    def end(self, customer: str, body: bytes) -> tuple[int, bytes]:
        """Take an event that `begin` let in, and return the answer."""
        self._under_way.discard(customer)
        self._set_known(customer, is_known=self._exists(customer) or self.looks_later)
        status, answer = self._api.respond("POST", "/v1/billing/meter_events", f"Bearer {KEY}", body.decode())
        if status != 200:
            self.repeats += "already exists" in answer["error"]["message"]
        elif not self._exists(customer) or customer in self.deleted or self.meter_error:
            self.stand_in.meters.events[customer].pop()
            self.rejected[answer["identifier"]] = (
                self._now_ns(),
                self.meter_error or "meter_event_customer_not_found",
            )
        else:
            event = self.stand_in.meters.events[customer][-1]
            self.totals[customer, event.time_s // 3_600 * HOUR] += event.value
            self.times[customer].append((event.time_s, event.value))
        return status, _json(answer)

    def get(self, headers: dict[str, str], path: str) -> tuple[int, bytes]:
        """Answer a question."""
        assert headers["stripe-version"] == "2026-04-22.dahlia"
        if headers["authorization"] != f"Bearer {KEY}":
            return _refusal(401, "Invalid API Key provided: sk_test_***")
        self._api.forbidden = () if path.startswith(self.allowed) else ("/",)
        path = path.replace("limit=100", f"limit={self.page_size}")
        place, _, query = path.partition("?")
        if place.startswith("/v1/customers/"):
            customer = place.rpartition("/")[2]
            self._set_known(customer, is_known=self._exists(customer))
        self.stand_in.catch_up()
        status, answer = self._api.respond("GET", path, f"Bearer {KEY}")
        if status == 200 and place == "/v1/billing/meters":
            answer = page_of(self.meters, [], place, dict(parse_qsl(query)))
        if status == 200 and place == "/v2/core/events":
            return self._error_reports(dict(parse_qsl(query)))
        return status, _json(answer)

    def _exists(self, customer: str) -> bool:
        return self.customers is None or customer in self.customers

    def _set_known(self, customer: str, *, is_known: bool) -> None:
        known = self.stand_in.objects["customer"]
        known[customer] = {
            "id": customer,
            "object": "customer",
            "created": 0,
            "deleted": customer in self.deleted,
        }
        if not is_known:
            del known[customer]

    def _error_reports(self, asked: dict[str, str]) -> tuple[int, bytes]:
        """List what was rejected: a report for each ten seconds and kind of error, with some of the
        identifiers. Pages have two each.
        """
        windows: dict[tuple[int, str], list[str]] = defaultdict(list)
        for identifier, (time_ns, code) in self.rejected.items():
            windows[time_ns // SECOND // 10 * 10, code].append(identifier)
        first, last = (
            dt.datetime.fromisoformat(asked.get(f"created[{bound}]", default)).timestamp()
            for bound, default in (("gte", "1970-01-02T00:00Z"), ("lt", "2100-01-01T00:00Z"))
        )
        events = [
            _error_report(start, code, [self.sample_request(one) for one in identifiers])
            for (start, code), identifiers in sorted(windows.items(), reverse=True)
            if first <= start + 12 < last and start + 12 <= self._now_ns() / SECOND
        ]
        page = int(asked.get("page", "0"))
        following = {**asked, "page": str(page + 1)}
        more = f"/v2/core/events?{urlencode(following)}" if len(events) > 2 * page + 2 else None
        return 200, _json({"data": events[2 * page : 2 * page + 2], "next_page_url": more})


def meter(meter_id: str, event_name: str, **changes: object) -> dict[str, Any]:
    """Return a meter as Stripe's documentation shows it."""
    return {
        "id": meter_id,
        "object": "billing.meter",
        "created": 1_600_000_000,
        "customer_mapping": {"event_payload_key": "stripe_customer_id", "type": "by_id"},
        "default_aggregation": {"formula": "sum"},
        "event_name": event_name,
        "event_time_window": None,
        "status": "active",
        "value_settings": {"event_payload_key": "value"},
        **changes,
    }


def _error_report(start: int, code: str, requests: list[object]) -> dict[str, object]:
    """Return an event as Stripe's documentation shows it. Its id tells of what it is."""

    def time(seconds: int) -> str:
        return f"{dt.datetime.fromtimestamp(seconds, dt.UTC):%Y-%m-%dT%H:%M:%S}.000Z"

    samples = [{"error_message": "it is wrong", "request": one} for one in requests[:SAMPLES]]
    kind = {"code": code, "error_count": len(requests), "sample_errors": samples}
    return {
        "id": f"evt_test_{start}{code}",
        "object": "v2.core.event",
        "created": time(start + 12),
        "related_object": {
            "id": "mtr_test_1",
            "type": "billing.meter",
            "url": "/v1/billing/meters/mtr_test_1",
        },
        "type": "v1.billing.meter.error_report_triggered",
        "data": {
            "developer_message_summary": "There are invalid events",
            "reason": {"error_count": len(requests), "error_types": [kind]},
            "validation_start": time(start),
            "validation_end": time(start + 10),
        },
    }


def _refusal(status: int, message: str, **more: str) -> tuple[int, bytes]:
    error = {"type": "invalid_request_error", "message": message, **more}
    return status, _json({"error": error})


def _json(document: object) -> bytes:
    return json.dumps(document).encode()


class StripeServer:
    """The account behind a loopback address. Use it as `async with`.

    Attributes:
        fault: returns what happens to the next report: "" nothing; "before" and "after" the connection breaks
            before, or after, Stripe has taken the event; "500" the answer is that, and the event is taken.
        faults: how many there were.
    """

    def __init__(
        self, account: StripeAccount, host: str = "127.0.0.1", fault: Callable[[], str] = lambda: ""
    ) -> None:
        self.fault = fault
        self.faults = 0
        self.url = ""
        self._account = account
        self._host = host
        self._rng = random.Random(0)
        self._runner: web.AppRunner | None = None

    async def __aenter__(self) -> StripeServer:
        app = web.Application()
        app.router.add_post("/v1/billing/meter_events", self._handle)
        app.router.add_get("/{path:.*}", self._read)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, self._host, 0).start()
        self.url = f"http://{self._host}:{self._runner.addresses[0][1]}/v1/billing/meter_events"
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._runner is not None
        await self._runner.cleanup()

    async def _read(self, request: web.Request) -> web.Response:
        headers = {name.lower(): value for name, value in request.headers.items()}
        response = _answer(*self._account.get(headers, request.raw_path))
        response.enable_compression()
        return response

    async def _handle(self, request: web.Request) -> web.Response:
        response = await self._answer(request)
        response.enable_compression()  # as the request allows
        return response

    async def _answer(self, request: web.Request) -> web.Response:
        headers = {name.lower(): value for name, value in request.headers.items()}
        body = await request.read()
        fault = self.fault()
        self.faults += bool(fault)
        if fault == "before":
            return _broken(request)
        begun = self._account.begin(headers, body)
        if isinstance(begun, tuple):
            return _answer(*begun)
        await asyncio.sleep(self._rng.random() / 100)  # so that answers overtake each other
        status, content = self._account.end(begun, body)
        if fault == "after":
            return _broken(request)
        return _answer(500, b"{}") if fault == "500" else _answer(status, content)


def _answer(status: int, content: bytes) -> web.Response:
    return web.Response(status=status, body=content, content_type="application/json")


def _broken(request: web.Request) -> web.Response:
    assert request.transport is not None
    request.transport.abort()
    return web.Response()
