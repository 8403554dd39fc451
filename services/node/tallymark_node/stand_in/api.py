"""The part of Stripe's API that Tallymark and the manual's recharge call, without I/O.

See https://docs.stripe.com/api/pagination, https://docs.stripe.com/api/events/list and
https://docs.stripe.com/keys/restricted-api-keys. An unknown parameter is refused, as at Stripe.
"""

from __future__ import annotations

import fnmatch
import itertools
import operator
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final
from urllib.parse import parse_qsl

from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.errors import RefusalError
from tallymark_node.stand_in.objects import EVENTS_KEPT_S, Object, listed
from tallymark_node.stand_in.payments import Payments

KEY: Final = "sk_test_stand_in"

# By path: the kind of the listed objects, and the parameters by which they can be filtered.
LISTS: Final = {
    "/v1/subscriptions": (
        "subscription",
        ("created", "customer", "status", "price", "current_period_start", "current_period_end"),
    ),
    "/v1/subscription_schedules": ("subscription_schedule", ("created", "customer")),
    "/v1/checkout/sessions": (
        "checkout.session",
        ("created", "customer", "status", "payment_intent", "subscription"),
    ),
    "/v1/invoices": ("invoice", ("created", "customer", "status", "subscription")),
    "/v1/invoice_payments": ("invoice_payment", ("invoice", "payment")),
    "/v1/customers": ("customer", ("created",)),
    "/v1/prices": ("price", ("created", "lookup_keys", "product")),
    "/v1/payment_intents": ("payment_intent", ("created", "customer")),
    "/v1/charges": ("charge", ("created", "customer", "payment_intent")),
    "/v1/refunds": ("refund", ("created", "charge", "payment_intent")),
    "/v1/disputes": ("dispute", ("created", "charge", "payment_intent")),
    "/v1/billing/meters": ("billing.meter", ("status",)),
    "/v1/events": ("event", ("created", "type", "types")),
}
_PAGING: Final = ("limit", "starting_after", "ending_before", "expand")
_COMPARISONS: Final = {
    "": operator.eq,
    "gt": operator.gt,
    "gte": operator.ge,
    "lt": operator.lt,
    "lte": operator.le,
}
_TYPES_MAX: Final = 20
_ENDED: Final = frozenset({"canceled", "incomplete_expired"})

Query = list[tuple[str, str]]
Filter = Callable[[Object], bool]


class Api:
    """Responds to requests about an account.

    Attributes:
        forbidden: the beginnings of the paths that the key may not read, such as "/v1/events".
        read_counts: the GET requests, by the path of their list. Stripe limits their number in a month.
    """

    def __init__(self, account: StripeAccount) -> None:
        self.forbidden: tuple[str, ...] = ()
        self.read_counts: Counter[str] = Counter()
        self._account = account
        self._payments = Payments(account)

    def respond(
        self, method: str, target: str, authorization: str, body: str = "", idempotency_key: str = ""
    ) -> tuple[int, Object]:
        """Return the status and the document for a request. `target` is the path with its query."""
        path, _, query = target.partition("?")
        try:
            if authorization != f"Bearer {KEY}":
                raise RefusalError(401, "Invalid API Key provided")
            if (method, path) == ("POST", "/v1/payment_intents"):
                return self._payments.create(dict(parse_qsl(body)), idempotency_key)
            return 200, self._route(method, path, parse_qsl(query if method == "GET" else body))
        except RefusalError as refusal:
            return refusal.status, refusal.body

    def _route(self, method: str, path: str, query: Query) -> Object:
        if (method, path) == ("POST", "/v1/billing/meter_events"):
            return self._account.meters.record(dict(query))
        if method != "GET":
            raise RefusalError(404, f"The stand-in has no {method} {path}")
        root = next((one for one in LISTS if f"{path}/".startswith(f"{one}/")), path)
        self.read_counts[root] += 1
        if path.startswith(self.forbidden):
            raise RefusalError(
                403, "The provided key does not have the required permissions for this endpoint"
            )
        if path in LISTS:
            return self._list(path, query)
        if root in LISTS:
            return self._retrieve(root, path, query)
        if path == "/v1/subscription_items":
            subscription = self._find("subscription", dict(query).get("subscription", ""))
            return page_of(subscription["items"]["data"], [], path, dict(query))
        if path == "/v2/core/events":
            return {"data": [], "next_page_url": None}
        raise RefusalError(404, f"Unrecognized request URL (GET: {path})")

    def _find(self, kind: str, object_id: str, status: int = 404) -> Object:
        if object_id not in self._account.objects[kind]:
            raise RefusalError(status, f"No such {kind}: '{object_id}'", code="resource_missing")
        return self._account.objects[kind][object_id]

    def _retrieve(self, root: str, path: str, query: Query) -> Object:
        object_id, _, below = path.removeprefix(f"{root}/").partition("/")
        found = self._find(LISTS[root][0], object_id)
        if not below:
            return self._account.shown(found, _values(query, "expand"))
        if below not in {"line_items", "lines"} & set(found):
            raise RefusalError(404, f"Unrecognized request URL (GET: {path})")
        return page_of(found[below]["data"], [], path, dict(query))

    def _list(self, path: str, query: Query) -> Object:
        (kind, names), asked = LISTS[path], dict(query)
        for name in asked:
            if name.partition("[")[0] not in {*names, *_PAGING}:
                raise RefusalError(400, f"Received unknown parameter: {name}")
        if "customer" in asked:
            self._find("customer", asked["customer"], 400)
        found: Iterable[Object] = reversed(self._account.objects[kind].values())
        if kind == "event":
            # Events are stored in the order of their times, so the search can stop at the first that is too
            # old.
            bounds = [_integer(asked[name]) for name in ("created[gt]", "created[gte]") if name in asked]
            oldest_s = max([self._account.now_s() - EVENTS_KEPT_S, *bounds])
            if not {"starting_after", "ending_before"} & set(asked):
                found = itertools.takewhile(lambda one: one["created"] >= oldest_s, found)
            query = [*query, ("created[gte]", str(oldest_s))]
        page = page_of(found, _filters(kind, query), path, asked)
        inside = [name.removeprefix("data.") for name in _values(query, "expand") if name.startswith("data.")]
        return page | {"data": [self._account.shown(one, inside) for one in page["data"]]}


def _filters(kind: str, query: Query) -> list[Filter]:
    """Return the conditions that a listed object must meet."""
    types, keys = _values(query, "types"), _values(query, "lookup_keys")
    if len(types) > _TYPES_MAX or (types and _values(query, "type")):
        raise RefusalError(400, f"Pass either type, or up to {_TYPES_MAX} types", param="types")
    single = [
        (name, value)
        for name, value in query
        if name.partition("[")[0] not in {*_PAGING, "types", "lookup_keys"}
    ]
    filters = [_filter(kind, name, value) for name, value in single]
    if types:
        filters.append(lambda one: one["type"] in types)
    if keys:
        filters.append(lambda one: one["lookup_key"] in keys)
    if kind == "subscription" and not _values(query, "status"):
        filters.append(lambda one: one["status"] != "canceled")
    return filters


def _filter(kind: str, parameter: str, value: str) -> Filter:
    name, _, key = parameter.removesuffix("]").partition("[")
    if name in {"created", "current_period_start", "current_period_end"}:
        if key not in _COMPARISONS:
            raise RefusalError(400, f"Received unknown parameter: {parameter}")
        bound_s = _integer(value)
        return lambda one: _COMPARISONS[key](_time_of(one, name), bound_s)
    special: dict[tuple[str, str], Filter] = {
        ("event", "type"): lambda one: fnmatch.fnmatchcase(one["type"], value),
        ("subscription", "status"): lambda one: (
            value in {"all", one["status"]} or (value == "ended" and one["status"] in _ENDED)
        ),
        ("subscription", "price"): lambda one: any(
            item["price"]["id"] == value for item in one["items"]["data"]
        ),
        ("invoice", "subscription"): lambda one: (
            one["parent"]["subscription_details"]["subscription"] == value
        ),
        ("invoice_payment", "payment"): lambda one: one["payment"].get(key) == value,
    }
    return special.get((kind, name), lambda one: one[name] == value)


def _time_of(found: Object, name: str) -> int:
    if name == "created":
        return int(found[name])
    times = [int(item[name]) for item in found["items"]["data"]]
    return max(times) if name == "current_period_start" else min(times)


def page_of(found: Iterable[Object], filters: list[Filter], path: str, asked: Mapping[str, str]) -> Object:
    """Return a page of a list. An object that doesn't meet the filters any more still is a valid cursor."""
    limit = _integer(asked.get("limit", "10"))
    if not 1 <= limit <= 100:
        raise RefusalError(400, "The limit must be between 1 and 100", param="limit")
    if "starting_after" in asked and "ending_before" in asked:
        raise RefusalError(400, "Pass either starting_after or ending_before")
    rest, is_backwards = iter(found), "ending_before" in asked
    if cursor := asked.get("starting_after") or asked.get("ending_before"):
        passed = []
        for one in rest:
            if one["id"] == cursor:
                break
            passed.append(one)
        else:
            raise RefusalError(400, f"No such object: '{cursor}'", code="resource_missing")
        rest = reversed(passed) if is_backwards else rest
    for condition in filters:
        rest = filter(condition, rest)
    page = list(itertools.islice(rest, limit + 1))
    return listed(page[:limit][:: -1 if is_backwards else 1], path, len(page) > limit)


def _values(query: Query, name: str) -> list[str]:
    """Return the entries of a parameter that is an array."""
    return [value for parameter, value in query if parameter.partition("[")[0] == name]


def _integer(text: str) -> int:
    if not text.removeprefix("-").isdecimal() or len(text) > 18:
        raise RefusalError(400, f"Invalid integer: {text}")
    return int(text)
