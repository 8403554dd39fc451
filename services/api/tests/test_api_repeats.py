"""Every route that writes honours an `Idempotency-Key`: a repeated request has the effect of one, and gets
the same answer.
"""

import json

import pytest

from tallymark_api.requests.route import Repeats
from tallymark_api.route_table import OTHER_ROUTES, ROUTES
from tallymark_protocol.definitions.recharges import Recharge, recharge_id

pytestmark = pytest.mark.ci

SETTINGS = {"webhook_allow_private": True}
TIME = "2026-11-01T00:00:00Z"
CLOUD = {"specversion": "1.0", "source": "s", "type": "request", "subject": "acme", "time": TIME}
NOBODY = "http://127.0.0.1:9/"  # where nobody listens
WRITING = {
    f"{route.method} {route.path}"
    for route in ROUTES + OTHER_ROUTES
    if route.repeated is not Repeats.HARMLESS
} - {"POST /v1/clock/advance"}  # it needs a server with a test clock: `test_node_clock.py` repeats it
BY_IDS = {
    f"{route.method} {route.path}" for route in ROUTES + OTHER_ROUTES if route.repeated is Repeats.BY_IDS
}
OTLP = {"account": "$.a", "value": "$.value"}
ATTRIBUTES = [
    {"key": "a", "value": {"stringValue": "acme"}},
    {"key": "gen_ai.usage.input_tokens", "value": {"intValue": 2}},
]
GAUGE = {
    "name": "g",
    "gauge": {"dataPoints": [{"asInt": 1, "timeUnixNano": 10**18, "attributes": ATTRIBUTES}]},
}
SPAN = {"traceId": "01", "spanId": "01", "endTimeUnixNano": 10**18, "attributes": ATTRIBUTES}
CAP = {"code": "monthly", "amount": 800, "every": "month"}
RULE = {
    "account": 9,
    "feature": "plan",
    "below": 0,
    "credits": 9,
    "price": 1,
    "currency": "USD",
    "monthly_max": 5,
}
RECHARGE = recharge_id("plan", Recharge(9, 1, 9, 100, "USD"))
JOB = {"account": "acme", "feature": "plan", "id": "job", "amount": 7, "attempt": "tallymark.block.a"}
CALL = {"account": "acme", "feature": "ai", "id": "call"}
ASKED = {"path": "/v1/embeddings", "request": {"fields": {"/model": {"count": 1, "names": ["m"]}}, "size": 9}}
ANSWERED = {"terms": "<terms>", "response": {"counts": {"/usage/input_tokens": 3}}, "is_whole": True}
# A request for each route: the path, where it isn't the route's, and the document. `<name>` is what an
# earlier answer has as its `name`.
REQUESTS = [
    ("POST /v1/metrics", "", {"code": "gb", "aggregation": "sum"}),
    (
        "PUT /v1/metrics/{code}",
        "/v1/metrics/gb",
        {"code": "gb", "aggregation": "sum", "description": "Gigabytes"},
    ),
    ("POST /v1/features", "", {"code": "plan", "draws": [{"metric": "gb"}]}),
    (
        "PUT /v1/features/{code}",
        "/v1/features/plan",
        {"code": "plan", "draws": [{"metric": "gb"}], "description": "A"},
    ),
    ("POST /v1/features/{code}/backdate", "/v1/features/plan/backdate", {"since": "2020-01-01T00:00:00Z"}),
    ("POST /v1/plans", "", {"code": "pro", "features": {"plan": {"amount": 5}}}),
    ("POST /v1/subscriptions", "", {"account": "initech", "plan": "pro"}),
    ("PUT /v1/plans/{code}", "/v1/plans/pro", {"code": "pro", "features": {"plan": {"amount": 6}}}),
    ("POST /v1/plans/{code}/migrate", "/v1/plans/pro/migrate", {}),
    ("POST /v1/subscriptions/change", "", {"account": "initech", "plan": "pro", "quantity": 3}),
    ("POST /v1/subscriptions/pause", "", {"account": "initech"}),
    ("POST /v1/subscriptions/resume", "", {"account": "initech"}),
    ("POST /v1/subscriptions/cancel", "", {"account": "initech"}),
    ("POST /v1/subscriptions/withdraw", "", {"account": "initech"}),
    ("POST /v1/subscriptions/cancel", "", {"account": "initech", "when": "now"}),
    ("DELETE /v1/plans/{code}", "/v1/plans/pro", None),
    ("PUT /v1/billing", "", {"account": "globex", "day": 17, "time_zone": "UTC", "since": "2026-01-17"}),
    ("POST /v1/grants", "", {"account": "acme", "feature": "plan", "id": "trial", "amount": 1000}),
    ("PUT /v1/grants", "", {"account": "acme", "feature": "plan", "id": "trial", "amount": 900}),
    ("PUT /v1/caps", "", {"account": "acme", "feature": "plan", "cap": CAP}),
    ("POST /v1/caps/remove", "", {"account": "acme", "feature": "plan", "code": "monthly"}),
    ("PUT /v1/caps", "", {"account": "acme", "feature": "plan", "cap": CAP | {"amount": 700}}),
    ("PUT /v1/recharges", "", RULE),
    ("POST /v1/recharges/remove", "", {"account": 9, "feature": "plan"}),
    ("PUT /v1/recharges", "", RULE | {"price": 2}),
    ("POST /v1/recharges/failed", "", {"id": RECHARGE}),
    ("POST /v1/recharges/paid", "", {"id": RECHARGE, "payment_id": "payment"}),
    ("POST /v1/events", "", [{"account": "acme", "metric": "gb", "value": 3, "id": one} for one in "abc"]),
    ("POST /v1/events", "", {"account": "acme", "metric": "gb", "value": 3}),
    ("POST /v1/cloudevents", "", {"account": "acme", "metric": "gb", "value": 4}),
    ("POST /v1/metrics", "", {"code": "points", "aggregation": "sum", "source": OTLP | {"type": "otlp:g"}}),
    (
        "POST /v1/metrics",
        "",
        {"code": "spans", "aggregation": "sum", "source": OTLP | {"type": "otlp:spans:gen_ai.usage"}},
    ),
    ("POST /otlp/v1/metrics", "", {"resourceMetrics": [{"scopeMetrics": [{"metrics": [GAUGE]}]}]}),
    ("POST /otlp/v1/traces", "", {"resourceSpans": [{"scopeSpans": [{"spans": [SPAN]}]}]}),
    ("POST /v1/metrics", "", {"code": "seats", "aggregation": "time_average"}),
    ("POST /v1/levels", "", {"account": "acme", "metric": "seats", "value": 5}),
    ("POST /v1/levels", "", {"account": "acme", "metric": "seats", "value": 3}),
    ("POST /v1/take", "", {"account": "acme", "metric": "gb", "value": 5}),
    ("POST /v1/take/refund", "", {"account": "acme", "metric": "gb", "secret": "s"}),
    ("POST /v1/shares", "", {"account": "acme", "metric": "gb", "id": "share", "wanted": 1000}),
    ("POST /v1/reservations", "", JOB),
    ("POST /v1/reservations/take-over", "", JOB),
    (
        "POST /v1/reservations/settle",
        "",
        {"account": "acme", "feature": "plan", "id": "job", "used": {"gb": 6}},
    ),
    ("POST /v1/metrics", "", {"code": "input_tokens", "aggregation": "sum"}),
    (
        "POST /v1/features",
        "",
        {"code": "ai", "draws": [{"metric": "input_tokens"}], "default": {"amount": 900}},
    ),
    ("POST /v1/model-calls", "", CALL | ASKED),
    ("POST /v1/model-calls/settle", "", CALL | ANSWERED),
    ("POST /v1/events/void", "", {"account": "acme", "metric": "gb", "id": "a", "reason": "a trial"}),
    ("POST /v1/events/amend", "", {"account": "acme", "metric": "gb", "id": "b", "value": 4}),
    (
        "POST /v1/metrics/{code}/corrections",
        "/v1/metrics/gb/corrections",
        {"account": "acme", "period": "all", "name": "all"},
    ),
    ("POST /v1/metrics/{code}/corrections/{name}/revert", "/v1/metrics/gb/corrections/all/revert", None),
    (
        "POST /v1/metrics/{code}/adjustments/settle",
        "/v1/metrics/gb/adjustments/settle",
        {"ids": [], "invoice": "7"},
    ),
    ("POST /v1/metrics/{code}/adjustments/reopen", "/v1/metrics/gb/adjustments/reopen", {"ids": None}),
    ("POST /v1/bills/close", "", {"month": "2026-01"}),
    ("POST /v1/joins", "", {"account": "acme", "into": 5}),
    ("POST /v1/joins/separate", "", {"account": "acme"}),
    ("POST /v1/files", "/v1/files?metric=gb&load=aws&replace=true", b"customer,at,gb\nacme,2026-11-01,5\n"),
    ("POST /v1/metrics/{code}/loads", "/v1/metrics/gb/loads", {"name": "gcp", "replace": True}),
    ("POST /v1/loads/apply", "", {"name": "aws", "versions": {"gb": "<version>"}}),
    ("POST /v1/metrics/{code}/loads/{name}/apply", "/v1/metrics/gb/loads/aws/apply", {}),
    ("POST /v1/metrics/{code}/loads/{name}/revert", "/v1/metrics/gb/loads/aws/revert", None),
    ("DELETE /v1/metrics/{code}/loads/{name}", "/v1/metrics/gb/loads/gcp", None),
    ("POST /v1/webhooks", "", {"url": NOBODY}),
    ("POST /v1/webhooks/{id}/redeliver", "/v1/webhooks/<id>/redeliver", None),
    ("POST /v1/webhooks/{id}/resume", "/v1/webhooks/<id>/resume", None),
    ("DELETE /v1/webhooks/{id}", "/v1/webhooks/<id>", None),
    ("POST /v1/senders", "", {"metric": "gb", "url": NOBODY, "kind": "cloudevents"}),
    ("POST /v1/senders/{id}/update", "/v1/senders/<id>/update", {"late": None}),
    ("POST /v1/senders/{id}/pause", "/v1/senders/<id>/pause", None),
    ("POST /v1/senders/{id}/settle", "/v1/senders/<id>/settle", {"identifier": "unknown", "taken": True}),
    ("POST /v1/senders/{id}/resume", "/v1/senders/<id>/resume", {}),
    ("DELETE /v1/senders/{id}", "/v1/senders/<id>", None),
    ("POST /v1/stripe/resume", "", None),
    ("PUT /v1/customers", "", {"acme": "cus_1"}),
    ("POST /v1/keys", "", {"name": "billing", "allow": ["read"]}),
    ("DELETE /v1/keys/{name}", "/v1/keys/billing", None),
    ("POST /api/v1/meters", "", {"slug": "requests", "eventType": "request", "aggregation": "COUNT"}),
    ("PUT /api/v1/meters/{meter}", "/api/v1/meters/requests", {"description": "Requests"}),
    ("POST /api/v1/events", "", [CLOUD | {"id": "1"}]),
    ("POST /api/v3/openmeter/events", "", [CLOUD | {"id": "2"}]),
    ("POST /api/v1/subjects", "", [{"key": "rival"}]),
    ("DELETE /api/v1/meters/{meter}", "/api/v1/meters/requests", None),
    (
        "POST /api/v1/billable_metrics",
        "",
        {"billable_metric": {"name": "Calls", "code": "calls", "aggregation_type": "count_agg"}},
    ),
    (
        "POST /api/v1/events/batch",
        "",
        {
            "events": [
                {
                    "transaction_id": "1",
                    "external_subscription_id": "acme",
                    "code": "calls",
                    "timestamp": 1793491200,
                }
            ]
        },
    ),
    ("DELETE /api/v1/billable_metrics/{code}", "/api/v1/billable_metrics/calls", None),
    ("DELETE /v1/features/{code}", "/v1/features/plan", None),
    ("DELETE /v1/metrics/{code}", "/v1/metrics/gb", None),
    ("DELETE /v1/accounts/{account}", "/v1/accounts/acme", None),
]
STATE = [
    "/v1/metrics",
    "/v1/features",
    "/v1/plans",
    "/v1/subscriptions?account=initech",
    "/v1/accounts",
    "/v1/joins",
    "/v1/webhooks",
    "/v1/senders",
    "/v1/keys",
    "/v1/events?account=acme&metric=gb",
    "/v1/events?account=acme&metric=seats",
    "/v1/events?account=acme&metric=points",
    "/v1/events?account=acme&metric=spans",
    "/v1/metrics/gb/loads",
    "/v1/metrics/gb/corrections",
    "/v1/usage?account=acme&metric=gb&period=all",
    "/v1/entitlements?account=acme&feature=plan",
    "/v1/entitlements?account=acme&feature=ai",
    "/v1/grants?account=acme&feature=plan",
    "/v1/caps?account=acme",
    "/v1/recharges?account=9",
]
OF_THE_MOMENT = {
    "as_of",
    "checked_at",
    "behind",
    "last_error",
    "created_at",
    "resets_at",
    "now",
    "usable_seconds",
}


def lasting(document):
    """Return a document without what changes by itself."""
    if isinstance(document, list):
        return [lasting(item) for item in document]
    if isinstance(document, dict):
        return {name: lasting(value) for name, value in document.items() if name not in OF_THE_MOMENT}
    return document


def test_a_repeated_request_has_the_effect_of_one(api):
    """On all routes that write; a late repeat undoes nothing that came in between."""
    assert {route for route, _, _ in REQUESTS} == WRITING, "each route that writes needs a request here"
    known, sent = {}, []

    def send(number):
        route, path, document = REQUESTS[number]
        method, _, own = route.partition(" ")
        path = (path or own).replace("<id>", known.get("id", ""))
        body = document if isinstance(document, bytes) else None if document is None else json.dumps(document)
        for name in ("version", "terms") if isinstance(body, str) else ():
            body = body.replace(f'"<{name}>"', json.dumps(known.get(name, "")))
        answer = api(method, path, body=body, headers={"Idempotency-Key": f"request {number}"})[:2]
        return lasting(list(answer)) if route in BY_IDS else answer  # Lago's answers say when they are made

    def state():
        return [lasting(api("GET", path)[1]) for path in STATE]

    for number, (route, _, _) in enumerate(REQUESTS):
        answer = send(number)
        if "settle" not in route or "senders" not in route:  # there is no unclear report to settle
            assert answer[0] < 300, (route, answer)
        known |= {name: answer[1][name] for name in ("id", "terms") if answer[1] and name in answer[1]}
        known |= {"version": answer[1]["versions"]["gb"]} if route == "POST /v1/files" else {}
        after = state()
        assert send(number) == answer, route
        assert state() == after, route
        sent.append((answer, dict(known)))
    end = state()
    for number, (answer, then) in enumerate(sent):
        known = then
        # What is known by its ids would find its metric gone, and what was refused is judged anew.
        if REQUESTS[number][0] not in BY_IDS and answer[0] < 300:
            assert send(number) == answer, REQUESTS[number]
    assert state() == end


def test_a_key_used_again_for_another_request_stands_for_that_as_well(api):
    """Whatever the route; the same JSON in another order is the same request."""
    headers = {"Idempotency-Key": "constant"}
    assert api("POST", "/v1/metrics", {"code": "one", "description": "x"}, headers=headers)[0] == 201
    assert api("POST", "/v1/metrics", {"description": "x", "code": "one"}, headers=headers)[0] == 201
    assert api("POST", "/v1/metrics", {"code": "two"}, headers=headers)[0] == 201
    assert (
        api("POST", "/v1/features", {"code": "one", "draws": [{"metric": "one"}]}, headers=headers)[0] == 201
    )
    assert (
        api(
            "POST", "/v1/grants", {"account": "a", "feature": "one", "id": "1", "amount": 5}, headers=headers
        )[0]
        == 201
    )
    left = [
        api(
            "POST", "/v1/take", {"account": "a", "metric": "one", "properties": {"job": job}}, headers=headers
        )[1]["left"]
        for job in ("1", "1", "2")
    ]
    assert left == ["4", "4", "3"]


def test_a_refused_request_is_judged_anew(api):
    """What it lacked may be there when it is repeated."""
    headers = {"Idempotency-Key": "too early"}
    feature = {"code": "early", "draws": [{"metric": "late"}]}
    assert api("POST", "/v1/features", feature, headers=headers)[0] == 404
    assert api("DELETE", "/v1/metrics/late", headers=headers)[0] == 404
    assert api("DELETE", "/v1/metrics/late", headers=headers)[0] == 404
    assert api("POST", "/v1/metrics", {"code": "late"})[0] == 201
    assert api("POST", "/v1/features", feature, headers=headers)[0] == 201
    status, found, _ = api("DELETE", "/v1/features/early", headers={"Idempotency-Key": "x" * 256})
    assert (status, "255" in found["detail"]) == (400, True)
