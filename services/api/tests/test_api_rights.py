"""Every HTTP route, and the SDK's call for the same, is asked with keys of every right and scope: both refuse
the same keys.
"""

import asyncio
import contextlib
import http.client
import json
import re
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec
import pytest

from tallymark import (
    AggType,
    AsyncClient,
    Cap,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    NotAllowedError,
    NotFoundError,
    Plan,
    TallymarkError,
    last_billing_period,
)
from tallymark.limits.reservations import hold_event
from tallymark.limits.shares import InUse
from tallymark.limits.signs_of_life import RunningBlock
from tallymark_api.route_table import OTHER_ROUTES, ROUTES
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.recharges import Recharge, recharge_id
from tallymark_protocol.messages import (
    ClusterInfo,
    ClusterStatus,
    CorrectionApply,
    CorrectionEffect,
    ModelCallReserve,
    ModelCallReserved,
    ModelCallSettle,
    ModelCallSettled,
    ModelQuote,
    ModelQuoteGet,
    Outline,
)
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.account_names import first_number

from .optional_fields import optional_fields
from .socket_ways import WAYS, url_of

ADMIN = "an administrator's key for tests"
ALL = Period(0, 2**62)
GB = MetricSchema(code="gb", agg_type=AggType.SUM, decimals=0, grace_seconds=0)
REQUESTS = MetricSchema(code="requests", source=EventSource(type="request"))
PLAN = Feature(code="plan", draws=[Draw("gb")])
POINTS = [
    MetricSchema(
        code=code,
        agg_type=AggType.SUM,
        source=EventSource(type=f"otlp:{kind}", account="$.a", value="$.value"),
    )
    for code, kind in (("points", "g"), ("spans", "spans:gen_ai.usage"))
]
ACME = {"key": "a", "value": {"stringValue": "acme"}}
GAUGE = {"name": "g", "gauge": {"dataPoints": [{"asInt": 1, "timeUnixNano": 10**18, "attributes": [ACME]}]}}
TOKENS = {"key": "gen_ai.usage.input_tokens", "value": {"intValue": 1}}
SPAN = {"traceId": "01", "spanId": "01", "endTimeUnixNano": 10**18, "attributes": [ACME, TOKENS]}
COVERED = ["gb", "requests", "points", "spans", "gone", *map(grants_metric, ("plan", "gone"))]
CSV = b"customer,at,gb\nacme,2026-11-01,5\n"
CLOUD = {"specversion": "1.0", "source": "s", "type": "request", "subject": "acme", "id": "1"}
LAGO = {"transaction_id": "1", "external_subscription_id": "acme", "code": "request"}
METRIC = {"code": "gb", "aggregation": "sum"}
FEATURE = {"code": "plan", "draws": [{"metric": "gb"}]}
BLOCK = "tallymark.block.1"
OF_PLAN = {"account": "acme", "feature": "plan", "id": "1"}
CAP = {"code": "daily", "amount": 900, "every": "day"}
TERMS = {"below": 0, "credits": 9, "price": 1, "currency": "USD", "monthly_max": 5}
RECHARGE = recharge_id("plan", Recharge(first_number(b"acme"), 1, 9, 100, "USD"))
CHOICE = {"account": "acme", "period": "all", "id_prefix": "none"}
NOWHERE = "ftp://127.0.0.1/"  # refused after the key was looked at


class Rule(NamedTuple):
    """Who may make a route's request about `acme` and `gb`, and the SDK's call for the same."""

    rights: str  # their initials: ingest, read, manage, credit, admin; one is needed, or with "+" each
    # Which keys of a narrower scope are enough. "a": for the account; "m": for the metric; "c": a customer's
    # token. Their capitals: those of other accounts and metrics, where the answer names nothing else.
    scopes: str
    query: str = ""  # the path, where it isn't the route's, and the query
    body: Any = None
    call: Callable[[AsyncClient], Awaitable[Any]] | None = None


RULES = {
    "POST /v1/events": Rule(
        "i",
        "am",
        "",
        {"account": "acme", "metric": "gb", "value": 1},
        lambda c: c.ingest([Event("acme", "gb", 1)]),
    ),
    "POST /v1/levels": Rule("i+r", "am", "", {"account": "acme", "metric": "gb", "value": 1}),
    "POST /v1/files": Rule("i", "am", "?metric=gb", CSV),
    "POST /v1/files/preview": Rule("i", "am", "?metric=gb", CSV),
    "GET /v1/usage": Rule("r", "amc", "?account=acme&metric=gb", None, lambda c: c.query("acme", "gb", ALL)),
    "GET /v1/events": Rule(
        "rm",
        "am",
        "?account=acme&metric=gb",
        None,
        lambda c: c.page_of_events("acme", 0, 1, metric_code="gb"),
    ),
    "GET /v1/events/latest": Rule(
        "r", "am", "?account=acme&metric=gb", None, lambda c: c.latest_events("acme", metric_code="gb")
    ),
    "GET /v1/changes": Rule(
        "r", "m", "?metric=gb&from=2026-11-01&to=2026-12-01&before_from=2026-10-01&before_to=2026-11-01"
    ),
    "GET /v1/bills": Rule("r", "amMc", "?account=acme", None, lambda c: c.bill("acme")),
    "GET /v1/bills/total": Rule("r", "mM", "?period=2026-11"),
    "POST /v1/bills/close": Rule(
        "m",
        "a",
        "",
        {"account": "acme", "month": "2025-01"},
        lambda c: c.close_bills("2025-01", account="acme"),
    ),
    "GET /v1/plans": Rule("rmc", "aA", "", None, lambda c: c.plans.list()),
    "POST /v1/plans": Rule("m", "", "", {"code": "pro"}, lambda c: c.plans.create(Plan("pro"))),
    "GET /v1/plans/{code}": Rule("rmc", "aA", "/v1/plans/pro", None, lambda c: c.plans.get("pro")),
    "PUT /v1/plans/{code}": Rule(
        "m", "", "/v1/plans/pro", {"code": "pro"}, lambda c: c.plans.update(Plan("pro"))
    ),
    "DELETE /v1/plans/{code}": Rule("m", "", "/v1/plans/gone"),
    "GET /v1/plans/{code}/versions": Rule(
        "rmc", "aA", "/v1/plans/pro/versions", None, lambda c: c.plans.versions("pro")
    ),
    "POST /v1/plans/{code}/preview": Rule(
        "m", "", "/v1/plans/pro/preview", {"code": "pro"}, lambda c: c.plans.preview(Plan("pro"))
    ),
    "POST /v1/plans/{code}/migrate": Rule(
        "m+c", "", "/v1/plans/pro/migrate", {}, lambda c: c.plans.migrate("pro")
    ),
    "POST /v1/what-if": Rule("r", "", "", {"plan": {"code": "pro"}}, lambda c: c.plans.what_if(Plan("pro"))),
    "GET /v1/subscriber-counts": Rule("rm", "", "", None, lambda c: c.plans.subscriber_counts()),
    "GET /v1/subscribers": Rule("r", "", "", None, lambda c: c.plans._page(None, "", None)),
    "POST /v1/subscriptions": Rule(
        "c", "a", "", {"account": "acme", "plan": "pro"}, lambda c: c.subscribe("acme", "pro")
    ),
    "POST /v1/subscriptions/cancel": Rule("c", "a", "", {"account": "acme"}, lambda c: c.cancel("acme")),
    "POST /v1/subscriptions/change": Rule(
        "c",
        "a",
        "",
        {"account": "acme", "plan": "pro", "quantity": 2},
        lambda c: c.change_subscription("acme", "pro", quantity=2),
    ),
    "POST /v1/subscriptions/pause": Rule("c", "a", "", {"account": "acme"}, lambda c: c.pause("acme")),
    "POST /v1/subscriptions/resume": Rule("c", "a", "", {"account": "acme"}, lambda c: c.resume("acme")),
    "POST /v1/subscriptions/withdraw": Rule(
        "c", "a", "", {"account": "acme"}, lambda c: c.withdraw_change("acme")
    ),
    "GET /v1/subscriptions": Rule("rc", "ac", "?account=acme", None, lambda c: c.subscriptions("acme")),
    "GET /v1/entitlements/all": Rule("r", "amMc", "?account=acme", None, lambda c: c.entitlements("acme")),
    "GET /v1/customer-view": Rule("r", "amMc", "?account=acme&metrics=gb&features=plan"),
    "GET /v1/export": Rule("r", "m", "?metric=gb&period=2026-11"),
    "GET /v1/alerts/latest": Rule("r", "", "", None, lambda c: c.latest_alerts()),
    "GET /v1/alerts": Rule(
        "r", "am", "?account=acme&metric=gb", None, lambda c: c.list_alerts("acme", metric_code="gb")
    ),
    "GET /v1/metrics": Rule("irma", "amAM", "", None, lambda c: c.metrics.list()),
    "POST /v1/metrics": Rule("m", "m", "", METRIC, lambda c: c.metrics.create(GB)),
    "GET /v1/metrics/{code}": Rule("irma", "amA", "/v1/metrics/gb", None, lambda c: c.metrics.get("gb")),
    "PUT /v1/metrics/{code}": Rule("m", "m", "/v1/metrics/gb", METRIC, lambda c: c.metrics.update(GB)),
    "DELETE /v1/metrics/{code}": Rule("m", "m", "/v1/metrics/gone", None, lambda c: c.metrics.delete("gone")),
    "GET /v1/accounts": Rule("r", "", "", None, lambda c: c.accounts.page()),
    "DELETE /v1/accounts/{account}": Rule(
        "m", "", "/v1/accounts/nobody", None, lambda c: c.accounts.forget("nobody")
    ),
    "GET /v1/joins": Rule("rm", "mM", "", None, lambda c: c.accounts.joins()),
    "POST /v1/joins": Rule("m+r+c", "", "", {"account": 1, "into": 2}, lambda c: c.accounts.join(1, into=2)),
    "POST /v1/joins/separate": Rule("m+r+c", "", "", {"account": 1}, lambda c: c.accounts.separate(1)),
    "POST /v1/erasures": Rule("m", "", "", {"account": "nobody"}, lambda c: c.accounts.erase("nobody")),
    "GET /v1/erasures": Rule("m", "", "", None, lambda c: c.accounts.erasures()),
    "GET /v1/erasures/{account}": Rule("m", "", "/v1/erasures/7", None, lambda c: c.accounts.erasure(7)),
    "GET /v1/metrics/{code}/loads": Rule(
        "rm", "m", "/v1/metrics/gb/loads", None, lambda c: c.loads.list("gb")
    ),
    "POST /v1/metrics/{code}/loads": Rule(
        "m", "m", "/v1/metrics/gb/loads", {"name": "x"}, lambda c: c.loads.create("gb", "x")
    ),
    "POST /v1/metrics/{code}/loads/{name}/apply": Rule(
        "m", "m", "/v1/metrics/gb/loads/x/apply", {}, lambda c: c.loads.apply("gb", "x", "")
    ),
    "POST /v1/loads/apply": Rule("m", "m", "", {"name": "x", "versions": {"gb": "x"}}),
    "GET /v1/operations": Rule(
        "ma", "amM", "?account=acme", None, lambda c: anext(c.operations.list(account="acme"), None)
    ),
    "GET /v1/metrics/{code}/loads/{name}/repeats": Rule(
        "rm", "m", "/v1/metrics/gb/loads/x/repeats", None, lambda c: c.loads.repeats("gb", "x")
    ),
    "POST /v1/metrics/{code}/loads/{name}/revert": Rule(
        "m", "m", "/v1/metrics/gb/loads/x/revert", None, lambda c: c.loads.revert("gb", "x")
    ),
    "DELETE /v1/metrics/{code}/loads/{name}": Rule(
        "m", "m", "/v1/metrics/gb/loads/x", None, lambda c: c.loads.discard("gb", "x", "")
    ),
    "POST /v1/events/void": Rule(
        "m", "am", "", {"account": "acme", "metric": "gb", "id": "a"}, lambda c: c.void("acme", "gb", id="a")
    ),
    "POST /v1/events/amend": Rule(
        "m",
        "am",
        "",
        {"account": "acme", "metric": "gb", "id": "b", "value": 7},
        lambda c: c.amend("acme", "gb", id="b", value=7),
    ),
    "POST /v1/metrics/{code}/corrections/preview": Rule(
        "m",
        "am",
        "/v1/metrics/gb/corrections/preview",
        CHOICE,
        lambda c: c.corrections.preview("gb", ALL, account="acme"),
    ),
    "POST /v1/metrics/{code}/corrections": Rule(
        "m", "am", "/v1/metrics/gb/corrections", CHOICE | {"name": "x"}
    ),
    "GET /v1/metrics/{code}/corrections": Rule(
        "rm",
        "am",
        "/v1/metrics/gb/corrections?account=acme",
        None,
        lambda c: c.corrections.list("gb", account="acme"),
    ),
    "POST /v1/metrics/{code}/corrections/{name}/revert": Rule(
        "m", "am", "/v1/metrics/gb/corrections/x/revert?account=acme"
    ),
    "GET /v1/metrics/{code}/adjustments": Rule(
        "rm",
        "am",
        "/v1/metrics/gb/adjustments?account=acme",
        None,
        lambda c: c.adjustments.list("gb", account="acme"),
    ),
    "POST /v1/metrics/{code}/adjustments/settle": Rule(
        "m", "am", "/v1/metrics/gb/adjustments/settle", {"ids": None, "account": "acme", "invoice": "1"}
    ),
    "GET /v1/metrics/{code}/adjustments/unsent": Rule(
        "rm",
        "am",
        "/v1/metrics/gb/adjustments/unsent?account=acme",
        None,
        lambda c: c.adjustments.unsent("gb", account="acme"),
    ),
    "POST /v1/metrics/{code}/adjustments/reopen": Rule(
        "m",
        "am",
        "/v1/metrics/gb/adjustments/reopen",
        {"ids": None, "account": "acme"},
        lambda c: c.adjustments.reopen("gb", account="acme"),
    ),
    "GET /v1/explain": Rule(
        "rm", "am", "?account=acme&metric=gb", None, lambda c: c.explain("acme", "gb", ALL)
    ),
    "GET /v1/statement": Rule(
        "rm",
        "am",
        "?account=acme&metric=gb",
        None,
        lambda c: c.statement("acme", "gb", last_billing_period()),
    ),
    "GET /v1/features": Rule("irm", "amAM", "", None, lambda c: c.features.list()),
    "POST /v1/features": Rule("m", "m", "", FEATURE, lambda c: c.features.create(PLAN)),
    "GET /v1/features/{code}": Rule(
        "irm", "amA", "/v1/features/plan", None, lambda c: c.features.get("plan")
    ),
    "PUT /v1/features/{code}": Rule(
        "m", "m", "/v1/features/plan", FEATURE, lambda c: c.features.update(PLAN)
    ),
    "POST /v1/features/{code}/backdate": Rule(
        "m",
        "m",
        "/v1/features/plan/backdate",
        {"since": "2020-01-01T00:00:00Z"},
        lambda c: c.features.backdate(PLAN, "2020-01-01T00:00:00Z"),
    ),
    "DELETE /v1/features/{code}": Rule(
        "m", "m", "/v1/features/gone", None, lambda c: c.features.delete("gone")
    ),
    "GET /v1/grants": Rule("r", "am", "?account=acme&feature=plan", None, lambda c: c.grants("acme", "plan")),
    "POST /v1/grants": Rule(
        "c", "am", "", OF_PLAN | {"amount": 9}, lambda c: c.grant("acme", "plan", 9, id="1")
    ),
    "PUT /v1/grants": Rule(
        "c", "am", "", OF_PLAN | {"amount": 9}, lambda c: c.change_grant("acme", "plan", "1", amount=9)
    ),
    "GET /v1/caps": Rule(
        "r", "amc", "?account=acme&feature=plan", None, lambda c: c.caps.list("acme", "plan")
    ),
    "PUT /v1/caps": Rule(
        "c",
        "am",
        "",
        {"account": "acme", "feature": "plan", "cap": CAP},
        lambda c: c.caps.set("acme", "plan", Cap(**CAP)),
    ),
    "POST /v1/caps/remove": Rule(
        "c",
        "am",
        "",
        {"account": "acme", "feature": "plan", "code": "daily"},
        lambda c: c.caps.remove("acme", "plan", "daily"),
    ),
    "GET /v1/recharges": Rule(
        "r", "amc", "?account=acme&feature=plan", None, lambda c: c.recharges.list("acme", "plan")
    ),
    "PUT /v1/recharges": Rule(
        "c",
        "am",
        "",
        {"account": "acme", "feature": "plan"} | TERMS,
        lambda c: c.recharges.set("acme", "plan", **TERMS),
    ),
    "POST /v1/recharges/remove": Rule(
        "c", "am", "", {"account": "acme", "feature": "plan"}, lambda c: c.recharges.remove("acme", "plan")
    ),
    "POST /v1/recharges/paid": Rule(
        "c", "am", "", {"id": RECHARGE, "payment_id": "p"}, lambda c: c.recharges.paid(RECHARGE, "p")
    ),
    "POST /v1/recharges/failed": Rule(
        "c", "am", "", {"id": RECHARGE}, lambda c: c.recharges.failed(RECHARGE)
    ),
    "GET /v1/entitlements": Rule(
        "r", "amc", "?account=acme&feature=plan", None, lambda c: c.entitlement("acme", "plan")
    ),
    "GET /v1/customers": Rule("r", "m", "?feature=plan", None, lambda c: c.customers("plan")),
    "GET /v1/entitlements/least": Rule("r", "m", "?feature=plan"),
    "GET /v1/feature-usage": Rule(
        "r", "amc", "?account=acme&feature=plan", None, lambda c: c.feature_usage("acme", "plan", "current")
    ),
    "GET /v1/spend": Rule("r", "amc", "?account=acme&feature=plan", None, lambda c: c.spend("acme", "plan")),
    "GET /v1/balance-history": Rule(
        "r", "amc", "?account=acme&feature=plan", None, lambda c: c.balance_history("acme", "plan")
    ),
    "GET /v1/balance-history/export": Rule("r", "m", "?feature=plan&month=2026-11"),
    "GET /v1/paid-credits": Rule("r", "m", "?feature=plan", None, lambda c: c.paid_credits("plan")),
    "GET /v1/roll-forward": Rule(
        "r", "m", "?feature=plan&month=2026-11", None, lambda c: c.roll_forward("2026-11", "plan")
    ),
    "GET /v1/roll-forward/export": Rule("r", "m", "?feature=plan&month=2026-11"),
    "GET /v1/refusals": Rule(
        "r", "am", "?account=acme&feature=plan", None, lambda c: c.refusals("acme", "plan")
    ),
    "GET /v1/billing": Rule("rc", "amMc", "?account=acme", None, lambda c: c.accounts.billing("acme")),
    "PUT /v1/billing": Rule(
        "c",
        "a",
        "",
        {"account": "acme", "day": 1, "time_zone": "Nowhere"},
        lambda c: c.accounts.set_billing("acme", day=1, time_zone="Nowhere"),
    ),
    "POST /v1/take": Rule("i", "am", "", {"account": "acme", "metric": "gb"}, lambda c: c.take("acme", "gb")),
    "POST /v1/take/refund": Rule(
        "i",
        "am",
        "",
        {"account": "acme", "metric": "gb", "secret": "s"},
        lambda c: c._refund("acme", "gb", "s"),
    ),
    "POST /v1/shares": Rule(
        "i",
        "am",
        "",
        {"account": "acme", "metric": "gb", "id": "share", "wanted": 1},
        lambda c: c._share("acme", "gb", "share", 1),
    ),
    "POST /v1/shares/check": Rule(
        "i",
        "am",
        "",
        {"shares": [{"account": "acme", "metric": "gb", "feature": "plan", "rate": 1}]},
        lambda c: c._ended_shares([InUse("acme", "gb", "plan", 1)]),
    ),
    "POST /v1/reservations": Rule(
        "i", "am", "", OF_PLAN | {"amount": 1}, lambda c: c.hold("acme", "plan", 1, id="1")
    ),
    "POST /v1/reservations/alive": Rule(
        "i",
        "am",
        "",
        {"reservations": [OF_PLAN | {"attempt": BLOCK}]},
        lambda c: c._show_life([RunningBlock("acme", "plan", "1", BLOCK)]),
    ),
    "POST /v1/reservations/take-over": Rule(
        "i",
        "am",
        "",
        OF_PLAN | {"amount": 1, "attempt": BLOCK},
        lambda c: c._try_takeover(
            "plan", hold_event("acme", "plan", 1, "1", 600, None, BLOCK), "", None, is_hurried=False
        ),
    ),
    "POST /v1/reservations/settle": Rule(
        "i", "am", "", OF_PLAN | {"used": {"gb": 1}}, lambda c: c.settle("acme", "plan", "1", {"gb": 1})
    ),
    "POST /v1/model-calls/quote": Rule(
        "i",
        "aAm",
        "",
        {"feature": "plan", "model": "m", "most": {}},
        lambda c: c._call_new(ModelQuoteGet("plan", "m", {}), ModelQuote, None),
    ),
    "POST /v1/model-calls": Rule(
        "i",
        "am",
        "",
        OF_PLAN | {"path": "/", "request": {}},
        lambda c: c._call_new(
            ModelCallReserve("acme", "plan", "1", {}, "", "/", Outline(), 1, 1, 1), ModelCallReserved, None
        ),
    ),
    "POST /v1/model-calls/settle": Rule(
        "i",
        "am",
        "",
        OF_PLAN | {"terms": "", "response": {}, "is_whole": True},
        lambda c: c._call_new(
            ModelCallSettle("acme", "plan", "1", {}, "", Outline(), True), ModelCallSettled, None
        ),
    ),
    "GET /v1/webhooks": Rule("m", "", "", None, lambda c: c.webhooks.list()),
    "POST /v1/webhooks": Rule("m", "", "", {"url": NOWHERE}, lambda c: c.webhooks.create(NOWHERE)),
    "GET /v1/webhooks/{id}": Rule("m", "", "/v1/webhooks/x", None, lambda c: c.webhooks.get("x")),
    "DELETE /v1/webhooks/{id}": Rule("m", "", "/v1/webhooks/x", None, lambda c: c.webhooks.delete("x")),
    "GET /v1/webhooks/{id}/dead-letters": Rule(
        "m", "", "/v1/webhooks/x/dead-letters", None, lambda c: c.webhooks.dead_letters("x")
    ),
    "POST /v1/webhooks/{id}/redeliver": Rule(
        "m", "", "/v1/webhooks/x/redeliver", None, lambda c: c.webhooks.redeliver("x")
    ),
    "POST /v1/webhooks/{id}/resume": Rule(
        "m", "", "/v1/webhooks/x/resume", None, lambda c: c.webhooks.resume("x")
    ),
    "GET /v1/senders": Rule("m", "", "", None, lambda c: c.senders.list()),
    "POST /v1/senders": Rule(
        "m",
        "",
        "",
        {"metric": "gb", "url": NOWHERE, "kind": "cloudevents"},
        lambda c: c.senders.create("gb", url=NOWHERE, kind="cloudevents"),
    ),
    "GET /v1/senders/{id}": Rule("m", "", "/v1/senders/x", None, lambda c: c.senders.get("x")),
    "DELETE /v1/senders/{id}": Rule("m", "", "/v1/senders/x", None, lambda c: c.senders.delete("x")),
    "POST /v1/senders/{id}/update": Rule(
        "m", "", "/v1/senders/x/update", {"late": "list"}, lambda c: c.senders.update("x", late="list")
    ),
    "POST /v1/senders/{id}/pause": Rule("m", "", "/v1/senders/x/pause", None, lambda c: c.senders.pause("x")),
    "POST /v1/senders/{id}/resume": Rule(
        "m", "", "/v1/senders/x/resume", {}, lambda c: c.senders.resume("x")
    ),
    "POST /v1/senders/{id}/settle": Rule(
        "m",
        "",
        "/v1/senders/x/settle",
        {"identifier": "x", "taken": True},
        lambda c: c.senders.settle("x", "x", taken=True),
    ),
    "PUT /v1/customers": Rule("m", "", "", {"acme": ""}, lambda c: c.senders.set_customers({"acme": ""})),
    "GET /v1/revenue": Rule("r+m", ""),
    "GET /v1/stripe": Rule("m", ""),
    "POST /v1/stripe/compare": Rule("m", ""),
    "POST /v1/stripe/resume": Rule("m", "", "", None, lambda c: c.stripe.resume()),
    "POST /v1/stripe/webhook": Rule("", "", "", {}),  # its signature is checked instead
    "GET /v1/keys": Rule("a", "", "", None, lambda c: c.keys.list()),
    "POST /v1/keys": Rule(
        "a", "", "", {"name": "x", "allow": ["read"]}, lambda c: c.keys.create("x", "read")
    ),
    "DELETE /v1/keys/{name}": Rule("a", "", "/v1/keys/x", None, lambda c: c.keys.revoke("x")),
    "POST /v1/tokens": Rule("r", "amM", "", {"account": "acme"}, lambda c: c.keys.token("acme")),
    "GET /v1/rights": Rule("irmca", "amcAMC"),
    "GET /v1/cluster": Rule("a", "", "", None, lambda c: c._call(ClusterStatus(), ClusterInfo, None)),
    "POST /v1/clock/advance": Rule("a", "", "", {}, lambda c: c.advance_clock()),
    "POST /v1/cloudevents": Rule("i", "am", "", [{"account": "acme", "metric": "gb", "value": 1}]),
    "POST /otlp/v1/metrics": Rule(
        "i", "am", "", {"resourceMetrics": [{"scopeMetrics": [{"metrics": [GAUGE]}]}]}
    ),
    "POST /otlp/v1/traces": Rule("i", "am", "", {"resourceSpans": [{"scopeSpans": [{"spans": [SPAN]}]}]}),
    "POST /api/v1/events": Rule("i", "am", "", [CLOUD]),
    "POST /api/v3/openmeter/events": Rule("i", "am", "", [CLOUD]),
    "GET /api/v1/meters": Rule("rma", "amAM"),
    "POST /api/v1/meters": Rule("m", "m", "", {"slug": "gone", "eventType": "", "aggregation": "COUNT"}),
    "GET /api/v1/meters/{meter}": Rule("rma", "amA", "/api/v1/meters/requests"),
    "PUT /api/v1/meters/{meter}": Rule("m", "m", "/api/v1/meters/requests", {}),
    "DELETE /api/v1/meters/{meter}": Rule("m", "m", "/api/v1/meters/gone"),
    "GET /api/v1/meters/{meter}/query": Rule("r", "amc", "/api/v1/meters/requests/query?subject=acme"),
    "POST /api/v1/meters/{meter}/query": Rule(
        "r", "amc", "/api/v1/meters/requests/query", {"subject": ["acme"]}
    ),
    "GET /api/v1/meters/{meter}/subjects": Rule("r", "m", "/api/v1/meters/requests/subjects"),
    "GET /api/v1/meters/{meter}/group-by/{group}/values": Rule(
        "r", "m", "/api/v1/meters/requests/group-by/x/values"
    ),
    "GET /api/v1/subjects": Rule("r", ""),
    "POST /api/v1/subjects": Rule("im", "a", "", [{"key": "acme"}]),
    "GET /api/v1/subjects/{subject}": Rule("r", "a", "/api/v1/subjects/acme"),
    "POST /api/v1/events/batch": Rule("i", "am", "", {"events": [LAGO]}),
    "GET /api/v1/billable_metrics": Rule("rma", "amAM"),
    "POST /api/v1/billable_metrics": Rule(
        "m", "m", "", {"billable_metric": {"name": "x", "code": "gone", "aggregation_type": "none"}}
    ),
    "GET /api/v1/billable_metrics/{code}": Rule("rma", "amA", "/api/v1/billable_metrics/requests"),
    "DELETE /api/v1/billable_metrics/{code}": Rule("m", "m", "/api/v1/billable_metrics/gone"),
    "GET /api/v1/customers/{customer}/current_usage": Rule(
        "r", "amM", "/api/v1/customers/acme/current_usage?external_subscription_id=acme"
    ),
}


class Key(NamedTuple):
    """A key for the tests."""

    name: str
    rights: str  # initials
    scope: str = ""  # as in `Rule.scopes`; "": everything
    secret: str = ""


KEYS = [
    Key("nobody", ""),
    Key("false", ""),
    *(Key(right.value, right.value[0]) for right in Right),
    Key("for acme", "irmca", "a"),
    Key("for rival", "irmca", "A"),
    Key("for gb", "irmca", "m"),
    Key("for secrets", "irmca", "M"),
    Key("acme's token", "r", "c"),
    Key("rival's token", "r", "C"),
]


@pytest.fixture
async def node(tmp_path):
    """Return a server that asks for keys."""
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)) as running:
        yield running


async def created(node):
    """Define what the requests are about; return the keys with their secrets."""
    bounds = {
        "for acme": {"accounts": "acme"},
        "for rival": {"accounts": "rival"},
        "for gb": {"metric_codes": COVERED},
        "for secrets": {"metric_codes": "secrets"},
    }
    async with AsyncClient(node.address, key=ADMIN) as client:
        for schema in (GB, REQUESTS, *POINTS, MetricSchema(code="secrets")):
            await client.metrics.create(schema)
        await client.features.create(PLAN)
        await client.loads.create("gb", "x")
        assert (await client.ingest([Event("acme", "gb", 1, id=one) for one in "ab"])).ok
        secrets = {"false": "tm_false", "nobody": ""}
        for key in KEYS[2:-2]:
            allow = [right.value for right in Right if right.value[0] in key.rights]
            secrets[key.name] = (await client.keys.create(key.name, allow, **bounds.get(key.name, {}))).secret
        for account in ("acme", "rival"):
            secrets[f"{account}'s token"] = await client.keys.token(account)
        await client.keys.require()
    return [key._replace(secret=secrets[key.name]) for key in KEYS]


def is_covered(key, rule):
    """Return whether a key is enough for a request."""
    has_rights = all(not set(key.rights).isdisjoint(needed) for needed in rule.rights.split("+"))
    return not rule.rights or (has_rights and (not key.scope or key.scope in rule.scopes))


def over_http(connection, route, rule, key):
    """Send a route's request; return the answer's status and text."""
    method, _, path = route.partition(" ")
    target = rule.query if rule.query.startswith("/") else path + rule.query
    body = rule.body if rule.body is None or isinstance(rule.body, bytes) else json.dumps(rule.body)
    headers = {"Authorization": f"Bearer {key.secret}"} if key.secret else {}
    connection.request(method, target, body, headers)
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


async def over_the_sdk(client, rule, is_shown):
    """Make the SDK's call; return whether the client's key was enough.

    Usage that the key doesn't cover may look as if it weren't there.
    """
    try:
        await rule.call(client)
    except NotAllowedError:
        return False
    except NotFoundError:
        return is_shown
    except TallymarkError:
        pass
    return True


def test_every_route_has_its_rule_here():
    """A route that is added needs one."""
    assert {f"{route.method} {route.path}" for route in ROUTES + OTHER_ROUTES} == set(RULES)


@pytest.mark.ci
async def test_every_route_and_call_asks_for_the_same_key(node):
    """Whatever else is wrong with a request, its key is looked at."""
    keys = await created(node)
    connection = http.client.HTTPConnection(node.api_address, timeout=30)
    wrong = []
    for key in keys:
        async with AsyncClient(node.address, key=key.secret or None, timeout=10) as client:
            for route, rule in RULES.items():
                wanted = is_covered(key, rule)
                status, _ = await asyncio.to_thread(over_http, connection, route, rule, key)
                if (status not in {401, 403}) != wanted:
                    wrong.append((key.name, route, status))
                if rule.call is not None and await over_the_sdk(client, rule, wanted) != wanted:
                    wrong.append((key.name, route, "the SDK"))
    connection.close()
    assert not wrong, "\n".join(map(str, wrong))


@pytest.mark.ci
@pytest.mark.parametrize("way", WAYS)
async def test_every_call_asks_for_the_same_key_over_the_websocket(node, way, monkeypatch):
    url, wrong = url_of(node, way, monkeypatch), []
    for key in await created(node):
        client = AsyncClient(url, key=key.secret or None, timeout=10)
        if key.name in {"false", "nobody"}:
            with pytest.raises(NotAllowedError):
                await client.connect()
            continue
        async with client:
            for route, rule in RULES.items():
                wanted = is_covered(key, rule)
                if rule.call is not None and await over_the_sdk(client, rule, wanted) != wanted:
                    wrong.append((key.name, route))
    assert not wrong


async def of_others(client, scope):
    """Return all that a key of a scope may not change."""
    metrics = [schema for schema in await client.metrics.list() if scope == "a" or schema.code not in COVERED]
    metrics = [schema for schema in metrics if not schema.code.startswith("tallymark.")]
    account = "rival" if scope == "a" else None
    return [
        (schema, await client.loads.list(schema.code), (await client.query(account, schema.code, ALL)).total)
        for schema in metrics
    ]


@pytest.mark.ci
@pytest.mark.parametrize("name", ["for acme", "for gb"])
async def test_no_optional_field_changes_what_a_key_does_not_cover(node, name):
    """Each route gets its request once with each optional field."""
    key = next(key for key in await created(node) if key.name == name)
    async with AsyncClient(node.address, key=ADMIN) as client:
        shared = await client.loads.create("gb", "shared")
        events = [Event("rival", code, 5, id="r") for code in ("gb", "secrets", shared.code)]
        assert (await client.ingest(events)).ok
        before, refused = await of_others(client, key.scope), set()
        with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:
            for route, rule in RULES.items():
                for number, (field, value) in enumerate(optional_fields(route).items()):
                    if not is_covered(key, rule):
                        continue
                    body = rule.body | {field: value}
                    if (
                        route == "POST /v1/metrics/{code}/corrections"
                    ):  # a new correction that covers an event
                        assert (await client.ingest(Event("acme", "gb", 1, id=f"a{number}"))).ok
                        body |= {"name": f"c{number}", "id_prefix": "a"}
                    status, text = await asyncio.to_thread(
                        over_http, connection, route, rule._replace(body=body), key
                    )
                    assert status < 500, (route, field, text)
                    assert await of_others(client, key.scope) == before, (route, field)
                    refused |= {field} if status == 403 else set()
    assert refused == (
        {"account", "load", "with_load"} if key.scope == "a" else {"source", "draws", "feature", "used"}
    )


@pytest.mark.ci
async def test_a_key_for_one_account_switches_no_load_by_a_correction(node):
    """Neither by reverting an administrator's correction, nor by leaving one for an administrator to
    revert.
    """
    key = next(key for key in await created(node) if key.name == "for acme")
    async with (
        AsyncClient(node.address, key=ADMIN) as admin,
        AsyncClient(node.address, key=key.secret) as bound,
    ):
        assert (await admin.ingest(Event("rival", (await admin.loads.create("gb", "shared")).code, 500))).ok
        preview = await admin.corrections.preview("gb", ALL, account="acme", id_prefix="a")
        await admin.corrections.apply(preview, "x", with_load="shared")
        route = "POST /v1/metrics/{code}/corrections/{name}/revert"
        with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:
            assert (await asyncio.to_thread(over_http, connection, route, RULES[route], key))[0] == 403
        with pytest.raises(NotAllowedError):
            await bound.corrections.revert("gb", "x", account="acme")
        terms = (await admin.corrections.preview("gb", ALL, account="acme", id_prefix="b")).terms
        terms = msgspec.structs.replace(terms, name="y", with_load="shared")
        with pytest.raises(NotAllowedError):
            await bound._call(CorrectionApply(next(iter(terms.until)), terms, 1), CorrectionEffect, None)
        assert [(one.name, one.state) for one in await admin.corrections.list("gb")] == [("x", "in_force")]
        assert (await admin.query("rival", "gb", ALL)).total == 500


@pytest.mark.ci
async def test_a_route_that_forgets_a_check_does_no_more_than_its_caller_may(node, monkeypatch):
    """All permits are switched off here. The role's client still refuses the calls and the events."""
    keys = {key.name: key for key in await created(node)}

    async def unchecked(*_):
        pass

    monkeypatch.setattr("tallymark_api.server.permissions.check", unchecked)
    with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:
        for name in ("for rival", "for secrets"):
            for route in (
                "POST /v1/events",
                "POST /v1/take",
                "POST /v1/grants",
                "GET /v1/usage",
                "POST /v1/events/void",
                "POST /v1/metrics/{code}/loads/{name}/apply",
            ):
                status, text = await asyncio.to_thread(over_http, connection, route, RULES[route], keys[name])
                assert status == 403, (name, route, text)


@pytest.mark.ci
async def test_a_key_for_one_account_creates_no_metric_by_a_file(node):
    key = next(key for key in await created(node) if key.name == "for acme")
    rule = RULES["POST /v1/files"]._replace(query="", body=b"customer,at,minutes\nacme,2026-11-01,5\n")
    with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:
        assert (await asyncio.to_thread(over_http, connection, "POST /v1/files", rule, key))[0] == 403


@pytest.mark.ci
async def test_narrow_keys_read_their_own_month_and_correct_the_copies_of_their_events(node):
    keys = {key.name: key for key in await created(node)}
    async with AsyncClient(node.address, key=ADMIN) as client:
        await client.accounts.set_billing("acme", day=5, time_zone="UTC")
        await client.metrics.create(
            MetricSchema(code="peak", agg_type=AggType.MAX, decimals=0, source=EventSource(metric="gb"))
        )
        assert (
            await client.ingest([Event("acme", "gb", value, id=str(value)) for value in (5, 900, 9_000)])
        ).ok
        with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:

            async def status(route, name, **changes):
                return (
                    await asyncio.to_thread(
                        over_http, connection, route, RULES[route]._replace(**changes), keys[name]
                    )
                )[0]

            query = "?account=acme&metric=gb&period=2025-11&billing_day=own"
            for name, wanted in (
                ("for acme", 200),
                ("acme's token", 200),
                ("for gb", 200),
                ("for rival", 403),
            ):
                assert await status("GET /v1/usage", name, query=query) == wanted, name
            event = {"account": "acme", "metric": "gb"}
            assert await status("POST /v1/events/void", "for gb", body=event | {"id": "9000"}) == 200
            assert (
                await status("POST /v1/events/amend", "for gb", body=event | {"id": "900", "value": 9}) == 200
            )
        assert (await client.query("acme", "peak", ALL)).total == 9


async def answer_to(node, secret, route, **changes):
    """Send a route's request with other fields in its body; return the answer's status and document."""
    rule = RULES[route]._replace(body=RULES[route].body and RULES[route].body | changes)
    with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:
        status, text = await asyncio.to_thread(over_http, connection, route, rule, Key("", "", "", secret))
    return status, json.loads(text or "null")


@pytest.mark.ci
async def test_a_token_that_sets_caps_changes_only_the_customers_own_caps(node):
    """Whatever `by_customer` says.

    A plain token and a read-only key change none, and that key issues no such token.
    """
    secrets = {key.name: key.secret for key in await created(node)}
    setting, removing = "PUT /v1/caps", "POST /v1/caps/remove"
    assert (await answer_to(node, secrets["read"], "POST /v1/tokens", sets_caps=True))[0] == 403
    token = (await answer_to(node, secrets["for acme"], "POST /v1/tokens", sets_caps=True))[1]["token"]
    async with AsyncClient(node.address, key=ADMIN) as admin:

        async def caps(account):
            return [(one.source, one.cap.amount) for one in await admin.caps.list(account)]

        for account in ("acme", "rival"):
            await admin.caps.set(account, "plan", Cap(**CAP))
        await admin.caps.set("rival", "plan", Cap("daily", 7, "day"), by_customer=True)
        lower = CAP | {"amount": 5}
        assert (await answer_to(node, token, setting, cap=lower, by_customer=False))[0] == 200
        assert (await answer_to(node, token, setting, cap=CAP | {"amount": 901}))[0] == 400
        for route in (setting, removing):
            assert (await answer_to(node, token, route, account="rival"))[0] == 403
            for name in ("acme's token", "read"):
                for by_customer in (False, True):
                    assert (await answer_to(node, secrets[name], route, by_customer=by_customer))[0] == 403
        assert (await answer_to(node, token, "POST /v1/grants"))[0] == 403
        assert await caps("acme") == [("account", 900), ("customer", 5)]
        assert (await answer_to(node, token, setting, cap=CAP | {"amount": None}))[0] == 200
        assert await caps("acme") == [("account", 900), ("customer", None)]
        assert (await answer_to(node, token, removing, by_customer=False))[0] == 200
        assert (await answer_to(node, token, removing))[0] == 400
        assert await caps("acme") == [("account", 900)]
        assert await caps("rival") == [("account", 900), ("customer", 7)]


@pytest.mark.ci
async def test_a_caller_learns_its_own_rights(node):
    secrets = {key.name: key.secret for key in await created(node)}
    secrets["setter"] = (await answer_to(node, ADMIN, "POST /v1/tokens", sets_caps=True))[1]["token"]
    reader = {"allow": ["read"], "accounts": None, "metrics": None, "is_customer": False, "sets_caps": False}
    every = {"allow": [right.value for right in Right], "sets_caps": True}
    for name, differences in {
        "read": {},
        "credit": {"allow": ["credit"], "sets_caps": True},
        "for acme": every | {"accounts": ["acme"]},
        "for secrets": every | {"metrics": ["secrets"]},
        "acme's token": {"accounts": ["acme"], "is_customer": True},
        "setter": {"accounts": ["acme"], "is_customer": True, "sets_caps": True},
    }.items():
        assert await answer_to(node, secrets[name], "GET /v1/rights") == (200, reader | differences), name


@pytest.mark.ci
async def test_a_key_that_only_credits_changes_a_grant_by_the_id_that_lists_show(node):
    """The SDK gives a grant without an id an integer."""
    secrets = {key.name: key.secret for key in await created(node)}
    async with AsyncClient(node.address, key=ADMIN) as admin:
        await admin.grant("acme", "plan", 5)
        (shown,) = (await answer_to(node, ADMIN, "GET /v1/grants"))[1]["grants"]
        assert await answer_to(node, secrets["credit"], "PUT /v1/grants", id=shown["id"]) == (204, None)
        assert [one.amount for one in await admin.grants("acme", "plan")] == [9]
        assert (await answer_to(node, secrets["credit"], "PUT /v1/grants", id="12"))[0] == 404


@pytest.mark.ci
async def test_no_answer_tells_whether_a_metric_exists(node):
    """To a key that doesn't cover the metric, on any route that takes one."""
    key = next(key for key in await created(node) if key.name == "for gb")
    connection = http.client.HTTPConnection(node.api_address, timeout=30)

    def about(rule, name):
        """Return a route's request about another metric."""
        text = rule.body.decode() if isinstance(rule.body, bytes) else json.dumps(rule.body)
        body = text.replace('"gb"', f'"{name}"').replace("customer,at,gb", f"customer,at,{name}")
        changed = body.encode() if isinstance(rule.body, bytes) else json.loads(body)
        return rule._replace(query=re.sub(r"\bgb\b", name, rule.query), body=changed)

    asked = 0
    for route, rule in RULES.items():
        if about(rule, "x") != rule:
            answers = set()
            for name in ("secrets", "nothing"):
                status, text = await asyncio.to_thread(over_http, connection, route, about(rule, name), key)
                answers.add((status, re.sub(r'"as_of":"[^"]*"', "", text).replace(name, "it")))
            assert len(answers) == 1, (route, answers)
            asked += 1
    connection.close()
    assert asked > 20
