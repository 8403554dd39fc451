"""An account at Stripe with one billing meter, which behaves as Stripe's documentation says; in memory, and over HTTP on loopback."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import random
import re
from collections import defaultdict
from collections.abc import Callable
from decimal import Decimal
from typing import Any
from urllib.parse import parse_qs, urlencode

from aiohttp import web

SECOND = 10**9
HOUR = 3_600 * SECOND
DAY = 24 * HOUR
KEY = "sk_test_4eC39HqLyjWDarjtT1zdp7dc"
METER = "requests"
SAMPLES = 2  # of rejected events that an error report names


class StripeAccount:
    """The meter of an account at Stripe.

    It refuses a known identifier for exactly 24 hours, and takes it as new from then on; Stripe promises no more.

    Attributes:
        totals: what customers used, by customer and hour.
        customers: the customers that exist; None: all.
        identifiers: when each event came, by identifier.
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
        self.repeats = 0
        self.limited = 0
        self.busy = 0
        self.looks_later = False
        self.meter_error = ""
        self.sample_request: Callable[[str], object] = lambda identifier: {"identifier": identifier}
        self.meters: list[dict[str, Any]] = [meter("mtr_test_0", "another"), meter("mtr_test_1", METER)]
        self.allowed = ("/v2/core/events", "/v1/customers/", "/v1/subscriptions", "/v1/events", "/v1/billing")
        self.renewals: list[tuple[str, int]] = []  # customers, and when a further billing period has begun
        self.deleted: set[str] = set()  # customers
        self.endings: list[tuple[str, int]] = []  # customers, and when a subscription has ended
        self.times: dict[str, list[tuple[int, int]]] = defaultdict(
            list
        )  # by customer: the time in seconds and amount of events
        self.rejected: dict[str, tuple[int, str]] = {}  # when, and the error's code, by identifier
        self._now_ns = now_ns
        self._calls_per_second = calls_per_second
        self._second = (0, 0)  # and the calls in it
        self.identifiers: dict[str, int] = {}
        self._under_way: set[str] = set()

    def sums(self) -> dict[tuple[str, int], int]:
        """Return the totals that aren't 0."""
        return {key: amount for key, amount in self.totals.items() if amount}

    def begin(self, headers: dict[str, str], body: bytes) -> tuple[int, bytes] | str:
        """Take a request in: return a refusal, or the customer whom it concerns until `end`."""
        second = self._now_ns() // SECOND
        calls = self._second[1] + 1 if self._second[0] == second else 1
        self._second = second, calls
        fields = {name: values[0] for name, values in parse_qs(body.decode(), strict_parsing=True).items()}
        customer = fields["payload[stripe_customer_id]"]
        assert headers["stripe-version"] == "2026-04-22.dahlia"
        if calls > self._calls_per_second:
            self.limited += 1
            return _refusal(429, "Request rate limit exceeded", code="rate_limit")
        if customer in self._under_way:
            self.busy += 1
            return _refusal(429, "This object cannot be accessed right now", code="lock_timeout")
        if headers["authorization"] != f"Bearer {KEY}":
            return _refusal(401, "Invalid API Key provided: sk_test_***")
        if fields["event_name"] != METER:
            return _refusal(400, "There is no meter with this event name", param="event_name")
        if self.customers is not None and customer not in self.customers and not self.looks_later:
            return _refusal(400, f"No such customer: '{customer}'", code="resource_missing")
        now_s, time_s = self._now_ns() / SECOND, int(fields["timestamp"])
        if not now_s - 35 * 86_400 <= time_s <= now_s + 300:
            return _refusal(400, "The timestamp is out of range", code="timestamp_too_far_in_past")
        if not re.fullmatch(r"-?\d+(\.\d+)?", fields["payload[value]"]):
            return _refusal(400, "The value must be a number", code="meter_event_invalid_value")
        if len(Decimal(fields["payload[value]"]).as_tuple().digits) > 15:
            return _refusal(
                400, "The value can have at most 15 digits", code="meter_event_value_too_many_digits"
            )
        self._under_way.add(customer)
        return customer

    def end(self, customer: str, body: bytes) -> tuple[int, bytes]:
        """Take an event that `begin` let in, and return the answer."""
        self._under_way.discard(customer)
        fields = {name: values[0] for name, values in parse_qs(body.decode()).items()}
        identifier = fields["identifier"]
        assert len(identifier) <= 100
        if self._now_ns() - self.identifiers.get(identifier, -DAY) < DAY:
            self.repeats += 1
            return _refusal(400, f"An event already exists with identifier {identifier}.")
        self.identifiers[identifier] = self._now_ns()
        is_missing = self.customers is not None and customer not in self.customers - self.deleted
        if is_missing or self.meter_error:
            code = self.meter_error or "meter_event_customer_not_found"
            self.rejected[identifier] = self._now_ns(), code
        else:
            hour = int(fields["timestamp"]) // 3_600 * HOUR
            text = fields["payload[value]"]
            value = Decimal(text) if "." in text else int(text)
            self.totals[customer, hour] += value
            self.times[customer].append((int(fields["timestamp"]), value))
        return 200, _json({"object": "billing.meter_event", "identifier": identifier})

    def get(self, headers: dict[str, str], path: str) -> tuple[int, bytes]:
        """Answer a question."""
        assert headers["stripe-version"] == "2026-04-22.dahlia"
        if headers["authorization"] != f"Bearer {KEY}":
            return _refusal(401, "Invalid API Key provided: sk_test_***")
        if not path.startswith(self.allowed):
            return _refusal(403, "The provided key 'rk_test_***abc' does not have the required permissions")
        place, _, query = path.partition("?")
        asked = {name: values[0] for name, values in parse_qs(query).items()}
        if place.startswith("/v1/customers/"):
            customer = place.rpartition("/")[2]
            if self.customers is not None and customer not in self.customers:
                return _refusal(404, f"No such customer: '{customer}'", code="resource_missing")
            return 200, _json({"id": customer, "object": "customer", "deleted": customer in self.deleted})
        if place == "/v1/billing/meters":
            return _page(self.meters, asked)
        if place == "/v1/subscriptions":
            return self._subscriptions(asked)
        return self._events(asked) if place == "/v1/events" else self._error_reports(asked)

    def _subscriptions(self, asked: dict[str, str]) -> tuple[int, bytes]:
        """List the subscriptions that renew, or those whose present period has begun within a time, without its bounds."""
        assert asked["status"] == "all"
        first, last = (
            int(asked.get(f"current_period_start[{bound}]", default))
            for bound, default in (("gt", 0), ("lt", 2**40))
        )
        found = []
        for number, (customer, time_ns) in enumerate(self.renewals):
            start_ns = time_ns if time_ns <= self._now_ns() else time_ns - 30 * DAY
            if first < start_ns // SECOND < last:
                found.append(_subscription(f"sub_{number}", customer, start_ns))
        return _page(found, asked)

    def _events(self, asked: dict[str, str]) -> tuple[int, bytes]:
        """List events about subscriptions that have renewed or ended, the newest first."""
        changes = [
            (time_ns, "updated", _subscription(f"sub_{number}", customer, time_ns))
            for number, (customer, time_ns) in enumerate(self.renewals)
        ]
        changes += [
            (time_ns, "deleted", _subscription(f"sub_old{number}", customer, time_ns - 30 * DAY, time_ns))
            for number, (customer, time_ns) in enumerate(self.endings)
        ]
        found = [
            {
                "id": f"evt_{about['id']}",
                "type": f"customer.subscription.{kind}",
                "created": time_ns // SECOND,
                "data": {"object": about},
            }
            for time_ns, kind, about in sorted(changes, key=lambda one: -one[0])
            if int(asked["created[gte]"]) * SECOND <= time_ns <= self._now_ns()
        ]
        assert {one["type"] for one in found} <= set(asked.values())
        return _page(found, asked)

    def _error_reports(self, asked: dict[str, str]) -> tuple[int, bytes]:
        """List what was rejected: a report for each ten seconds and kind of error, with some of the identifiers. Pages have two each."""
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


def _subscription(name: str, customer: str, start_ns: int, ended_ns: int = 0) -> dict[str, Any]:
    """Return a subscription with a licensed price, in a period of 30 days."""
    period = {
        "current_period_start": start_ns // SECOND,
        "current_period_end": (start_ns + 30 * DAY) // SECOND,
    }
    return {
        "id": name,
        "customer": customer,
        "start_date": 1_600_000_000,
        "ended_at": ended_ns // SECOND or None,
        "items": {"data": [{"price": {"id": "price_1"}, **period}]},
    }


def _page(found: list[dict[str, Any]], asked: dict[str, str]) -> tuple[int, bytes]:
    """Return two entries of a list, behind the one that the caller had last."""
    ids = [one["id"] for one in found]
    first = ids.index(asked["starting_after"]) + 1 if "starting_after" in asked else 0
    return 200, _json(
        {"object": "list", "data": found[first : first + 2], "has_more": first + 2 < len(found)}
    )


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
        fault: returns what happens to the next report: "" nothing; "before" and "after" the connection breaks before, or after, Stripe
            has taken the event; "500" the answer is that, and the event is taken.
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
