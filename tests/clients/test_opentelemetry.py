"""OpenTelemetry: its Python SDK, exports in JSON, and one service metered in three ways."""

import gzip
import json
import random
import re
import sys
import time
from collections import Counter

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from google.rpc.status_pb2 import Status

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    EventSource,
    InvalidRequestError,
    MetricSchema,
)
from tallymark_protocol.periods.boundaries import ALL_TIME

from .conftest import ADMIN
from .javascript import PACKAGE, PROGRAMS, ROOT, run

pytestmark = pytest.mark.ci

PAGE = (ROOT / "docs/guides/opentelemetry.md").read_text()
NOW = time.time_ns()
TYPE = [DimensionFilter(key="type")]


def metric(code, kind, value="$.value", **more):
    source = EventSource(
        type=f"otlp:{kind}", account="$.customer.id", value=value, dimensions={"type": "$.gen_ai.token.type"}
    )
    return MetricSchema(code=code, agg_type=AggType.SUM, filters=TYPE, source=source, **more)


@pytest.fixture
async def client(node):
    async with AsyncClient(node.address, key=ADMIN) as found:
        yield found


@pytest.fixture
async def post(address):
    """Return a function that posts JSON, and returns the status and the document."""
    async with aiohttp.ClientSession(address) as session:

        async def send(path, document, **headers):
            body = gzip.compress(document if isinstance(document, bytes) else json.dumps(document).encode())
            headers = {"Content-Type": "application/json", "Content-Encoding": "gzip"} | headers
            async with session.post(path, data=body, headers=headers) as answer:
                return answer.status, await answer.json(content_type=None)

        yield send


async def totals(client, code):
    return {
        (row.account, row.group["type"]): row.value.total
        async for row in client.list_totals(code, ALL_TIME, group_by="type")
    }


def attributes(**entries):
    return [{"key": key.replace("_", "."), "value": {"stringValue": text}} for key, text in entries.items()]


def export(*points, name="gb", temporality=1, resource=()):
    data = {
        "aggregationTemporality": temporality,
        "dataPoints": [{"timeUnixNano": str(NOW), **point} for point in points],
    }
    return {
        "resourceMetrics": [
            {
                "resource": {"attributes": list(resource)},
                "scopeMetrics": [{"metrics": [{"name": name, "sum": data}]}],
            }
        ]
    }


async def test_one_service_has_the_same_totals_in_three_ways(client, post, address):
    """Every request to the server is made twice, as after a lost answer."""
    rng = random.Random(7)
    calls = [
        (rng.choice(("acme", "Müller", "42")), rng.randrange(1, 9_000), rng.randrange(1, 900))
        for _ in range(70)
    ]
    usage = [
        (customer, kind, count)
        for customer, *both in calls
        for kind, count in zip(("input", "output"), both, strict=True)
    ]
    wanted = Counter()
    for customer, kind, count in usage:
        wanted[customer, kind] += count
    assert (await post("/v1/metrics", json.loads(re.search(r"-d '(.*)'", PAGE)[1])))[0] == 201
    for schema in (
        metric("histogram", "gen_ai.client.token.usage"),
        metric("calls", "calls"),
        metric("answers", "gen_ai.client.token.usage", "$.count"),
    ):
        await client.metrics.create(schema)
    for code in ("python", "javascript"):
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, filters=TYPE))

    async def twice(request):
        body, headers = await request.read(), {"Content-Type": request.content_type}
        for _ in range(2):
            async with session.post(request.path, data=body, headers=headers) as answer:
                found = web.Response(
                    status=answer.status, body=await answer.read(), content_type=answer.content_type
                )
        return found

    application = web.Application()
    application.router.add_post("/{path:.*}", twice)
    async with TestServer(application) as proxy, aiohttp.ClientSession(address) as session:
        url = f"http://127.0.0.1:{proxy.port}"
        settings = dict(
            re.findall(r"^(OTEL_\w+)=(.*)$", PAGE.replace("http://localhost:7080", url), re.MULTILINE)
        )
        assert (
            await run(
                sys.executable,
                PROGRAMS / "otel_service.py",
                json.dumps(calls),
                cwd=ROOT,
                no_proxy="*",
                **settings,
            )
            == ""
        )
        program = f"""import {{ Client }} from "tallymark"; const client = new Client("{url}");
            for (const [account, type, value] of {json.dumps(usage)})
              client.record({{ account, metric: "javascript", value, properties: {{ type }} }});"""
        assert await run("node", "--input-type=module", "-e", program, cwd=PACKAGE) == ""
    events = [
        Event(customer, "python", count, properties={"type": kind}, id=number)
        for number, (customer, kind, count) in enumerate(usage)
    ]
    await client.ingest(events * 2)
    for code in ("python", "javascript", "ai_tokens", "histogram"):
        assert await totals(client, code) == wanted, code
    assert (await client.query(None, "calls", ALL_TIME)).total == len(calls)
    assert (await client.query(None, "answers", ALL_TIME)).total == len(usage)


async def test_a_refused_point_costs_no_other(client, post, address):
    await client.metrics.create(metric("gb", "gb", decimals=1))
    acme = attributes(customer_id="acme")
    points = [
        {"asDouble": 0.1 + 0.2, "attributes": acme},
        {"asInt": "4"},
        {"asDouble": "NaN", "attributes": acme},
        {"asInt": "0"},
        {"asInt": "7", "attributes": acme},
        {"asInt": "9", "attributes": acme, "flags": 1},
    ]
    for _ in range(2):
        status, answer = await post("/otlp/v1/metrics", export(*points))
        assert (status, answer["partialSuccess"]["rejectedDataPoints"]) == (200, "2")
    assert "no attribute customer.id" in answer["partialSuccess"]["errorMessage"]
    assert await post("/otlp/v1/metrics", export({"asInt": "100"}, resource=acme)) == (200, {})
    assert await post("/otlp/v1/metrics", export({"asInt": "5"}, name="of no metric", temporality=2)) == (
        200,
        {},
    )
    assert str((await totals(client, "gb"))["acme", None]) == "107.3"
    async with aiohttp.ClientSession(address) as session, session.get("/v1/events/latest") as latest:
        assert any("customer.id" in one["detail"] for one in (await latest.json())["requests"])


async def test_points_that_differ_in_anything_count_each(client, post):
    await client.metrics.create(metric("gb", "gb"))
    for value, scope in (
        (5, {}),
        (7, {}),
        (5, {"version": "2"}),
        (5, {"attributes": attributes(team="x")}),
        (5, {}),
    ):
        document = export({"asInt": value, "attributes": attributes(customer_id="acme")})
        document["resourceMetrics"][0]["scopeMetrics"][0]["scope"] = scope
        assert await post("/otlp/v1/metrics", document) == (200, {})
    assert await totals(client, "gb") == {("acme", None): 22}


async def test_cumulative_values_are_refused_with_the_setting(client, post):
    await client.metrics.create(metric("gb", "gb"))
    status, answer = await post(
        "/otlp/v1/metrics",
        export({"asInt": "5", "attributes": attributes(customer_id="acme")}, temporality=2),
    )
    assert (status, "TEMPORALITY_PREFERENCE=delta" in answer["message"]) == (400, True)
    assert await totals(client, "gb") == {}


async def test_many_points_count_each_in_its_place(client, post):
    await client.metrics.create(metric("gb", "gb"))
    points = [
        {"asInt": "1", "attributes": attributes(customer_id="acme") if number % 100 else []}
        for number in range(1_300)
    ]
    assert (await post("/otlp/v1/metrics", export(*points)))[1]["partialSuccess"][
        "rejectedDataPoints"
    ] == "13"
    assert await totals(client, "gb") == {("acme", None): 1_287}


async def test_a_span_in_json_counts_once(client, post):
    await client.metrics.create(metric("spans", "spans:gen_ai.usage"))
    tokens = {"key": "gen_ai.usage.prompt_tokens", "value": {"intValue": "12"}}
    span = {
        "traceId": "ab" * 16,
        "spanId": "cd" * 8,
        "endTimeUnixNano": NOW,
        "attributes": [tokens, *attributes(customer_id="acme")],
    }
    assert await post(
        "/otlp/v1/traces",
        {"resourceSpans": [{"scopeSpans": [{"spans": [span, span, span | {"spanId": "ef" * 8}]}]}]},
    ) == (200, {})
    assert await totals(client, "spans") == {("acme", "input"): 24}


async def test_keys_cover_the_accounts_and_metrics_of_points(client, post):
    await client.metrics.create(metric("gb", "gb"))
    for name, bound, status in (
        ("a", {"accounts": ["rival"]}, 403),
        ("b", {"metric_codes": ["other"]}, 403),
        ("c", {"accounts": ["acme"]}, 200),
    ):
        secret = (await client.keys.create(name, ["ingest"], **bound)).secret
        document = export({"asInt": "5", "attributes": attributes(customer_id="acme")})
        assert (await post("/otlp/v1/metrics", document, Authorization=f"Bearer {secret}"))[0] == status


async def test_bad_bodies_and_sources_are_refused(client, post, address):
    for body in (
        b"[]",
        b"{",
        b'{"resourceMetrics": 7}',
        b'{"resourceMetrics": [null]}',
        b"[" * 100_000,
        rb'{"\ud800": 1}',
    ):
        status, answer = await post("/otlp/v1/metrics", body)
        assert (status, answer["code"], "not an export of metrics" in answer["message"]) == (400, 3, True)
    spans = b'{"resourceSpans": [{"scopeSpans": [{"spans": [{"spanId": "no hex"}]}]}]}'
    status, answer = await post("/otlp/v1/traces", spans)
    assert (status, "not an export of trace" in answer["message"]) == (400, True)
    assert (
        "not an export of trace"
        in (await post("/otlp/v1/traces", b"\xff\xff", **{"Content-Type": "text/plain"}))[1]["message"]
    )
    async with aiohttp.ClientSession(address, headers={"Content-Type": "application/x-protobuf"}) as session:
        for path, wanted, words in (
            ("traces", (400, 3), "not an export of trace"),
            ("logs", (404, 5), "there is no path"),
        ):
            async with session.post(f"/otlp/v1/{path}", data=b"\xff\xff") as answer:
                found = Status.FromString(await answer.read())
                assert (answer.status, found.code) == wanted
                assert (answer.content_type, words in found.message) == ("application/x-protobuf", True)
    for kind, aggregation, said in (
        ("gb", AggType.SUM, "its subject"),
        ("otlp:gb", AggType.COUNT, "sum aggregation"),
    ):
        with pytest.raises(InvalidRequestError, match=said):
            await client.metrics.create(
                MetricSchema(
                    code="m",
                    agg_type=aggregation,
                    source=EventSource(type=kind, account="$.a", value="$.value"),
                )
            )
