"""The ASGI and WSGI middleware in FastAPI and Flask, and the refunds that it makes."""

import asyncio
import datetime as dt
import itertools
import socket
import time
import warnings
from contextlib import closing

import flask
import pytest
from fastapi import FastAPI, Response, WebSocket
from fastapi.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect, HTTPConnection, Request

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Client,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
    NotAllowedError,
    Plan,
    wsgi,
)
from tallymark.asgi import MeteringMiddleware
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.rules.refunds import refundable_id

with warnings.catch_warnings(action="ignore"):  # it prefers another HTTP client
    from starlette.testclient import TestClient, WebSocketDenialResponse

pytestmark = pytest.mark.ci

LIMIT = 3_000
PREFLIGHT = {"Origin": "https://shop.example", "Access-Control-Request-Method": "GET"}
_names = (f"customer {number}" for number in itertools.count())


@pytest.fixture(scope="module")
def client(server):
    """Return a client of a server with the metric `bytes`, and with `calls`, of which each account has
    `LIMIT`.
    """
    with Client(server) as found:
        for code in ("bytes", "calls"):
            found.metrics.create(MetricSchema(code=code))
        found.metrics.create(MetricSchema(code="also_calls", source=EventSource(metric="calls")))
        found.features.create(Feature("api", [Draw("calls")], Allowance(LIMIT)))
        yield found


@pytest.fixture(scope="module")
def key(client):
    return client.keys.create("application", "ingest").secret


@pytest.fixture
def nowhere():
    """Return an address of this test at which no server answers."""
    with closing(socket.socket()) as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


def stored(client, account, metric="bytes"):
    return list(client.list_events(account, 0, 2**62, metric_code=metric))


def counts(client, account):
    return [client.query(account, metric, ALL_TIME).count for metric in ("calls", "also_calls", "bytes")]


def fastapi_app(metering, **options):
    app = FastAPI()
    app.add_middleware(CORSMiddleware, allow_origins=["https://shop.example"])
    app.add_middleware(
        MeteringMiddleware,
        client=metering,
        account=lambda scope: HTTPConnection(scope).headers.get("account", ""),
        **options,
    )
    app.get("/")(lambda: "the answer")
    app.get("/status/{status}")(lambda status: Response(status_code=int(status)))
    app.get("/raises")(lambda: 1 / 0)

    @app.websocket("/socket")
    async def greet(socket: WebSocket):
        await socket.accept()
        await socket.close()

    return app


def flask_app(metering, **options):
    app = flask.Flask(__name__)
    app.wsgi_app = wsgi.MeteringMiddleware(
        app.wsgi_app, metering, account=lambda environ: environ.get("HTTP_ACCOUNT"), **options
    )
    app.add_url_rule("/", "root", lambda: "the answer", methods=["GET", "OPTIONS"])
    app.add_url_rule("/status/<int:status>", "status", lambda status: ("", status))
    app.add_url_rule("/raises", "raises", lambda: 1 / 0)
    return app


@pytest.fixture(params=["FastAPI", "Flask"])
def site(request, client, server, key):
    """Return a function that runs an application for some requests, and returns their responses."""

    def serve(requests, address=server, **options):
        options = {"take": "calls", "track": "bytes", "timeout": 30} | options
        if request.param == "FastAPI":
            metering = AsyncClient(address, key=key)
            with TestClient(fastapi_app(metering, **options), raise_server_exceptions=False) as http:
                return [
                    http.request(method, path, headers=headers, content=body)
                    for method, path, headers, body in requests
                ]
        with closing(Client(address, key=key)) as metering:
            http = flask_app(metering, **options).test_client()
            return [
                http.open(path, method=method, headers=headers, data=body, buffered=True)
                for method, path, headers, body in requests
            ]

    return serve


def get(account, path="/"):
    return "GET", path, {"account": account} if account else {}, None


def test_requests_count_until_the_limit_and_anonymous_ones_are_free(client, site):
    account = next(_names)
    client.grant(account, "api", 200, every="month")
    *served, refused, anonymous = site([get(account)] * 201 + [get(None)])
    assert [one.status_code for one in (*served, refused, anonymous)] == [200] * 200 + [429, 200]
    assert int(refused.headers["retry-after"]) > 86_400
    assert counts(client, account) == [200] * 3


def test_a_preflight_costs_nothing_and_gets_no_body(client, site):
    account = next(_names)
    headers = PREFLIGHT | {"account": account}
    preflight, forged, other = site(
        [
            ("OPTIONS", "/", headers, None),
            ("OPTIONS", "/", headers, b"work"),
            ("OPTIONS", "/", {"account": account}, None),
        ]
    )
    assert [(one.status_code, one.text) for one in (preflight, forged)] == [(200, ""), (400, "")]
    assert preflight.headers.get("content-length", "0") == "0"
    assert other.status_code in {200, 405}
    assert counts(client, account) == [1] * 3


@pytest.mark.parametrize("refund_errors", [False, True])
def test_errors_are_refunded_on_request(client, site, refund_errors):
    """The key has only the right `ingest`. There are enough requests for some to be taken from a share."""
    account = next(_names)
    paths = ["/", "/status/404", "/status/503", "/raises"] * 25
    answers = site([get(account, path) for path in paths], refund_errors=refund_errors)
    assert [one.status_code for one in answers] == [200, 404, 503, 500] * 25
    cost = 50 if refund_errors else 100
    found = client.entitlement(account, "api")
    assert (counts(client, account), found.used, found.held) == ([cost] * 3, cost, 0)
    assert not [one for one in client.operations.list() if one.kind == "void"]


def test_a_refund_gives_a_cap_its_room_back(client, site):
    account = next(_names)
    client.caps.set(account, "api", Cap("daily", 2, every="day"))
    site([get(account, "/raises")] * 2, refund_errors=True)
    assert [one.status_code for one in site([get(account)] * 3)] == [200, 200, 429]


def test_a_retry_right_after_an_error_gets_the_refunded_unit(client, site):
    account = next(_names)
    client.ingest([Event(account, "calls") for _ in range(LIMIT - 1)])
    answers = site([get(account, "/raises")] * 5 + [get(account)] * 2, refund_errors=True)
    assert [one.status_code for one in answers] == [500] * 5 + [200, 429]


async def test_a_refund_reaches_only_the_take_of_its_secret(client, server, key):
    account = next(_names)
    client.ingest([Event(account, "calls", id=refundable_id("mine")), Event(account, "calls", id="other")])
    async with AsyncClient(server, key=key) as found:
        assert [await found._refund(account, "calls", text) for text in ("other", refundable_id("mine"))] == [
            False
        ] * 2
        assert [await found._refund(account, "calls", "mine") for _ in range(2)] == [True] * 2
    assert counts(client, account) == [1, 1, 0]
    async with AsyncClient(
        server, key=client.keys.create("elsewhere", "ingest", accounts=["7"]).secret
    ) as found:
        with pytest.raises(NotAllowedError):
            await found._refund(client.account_number(account), "calls", "mine")


async def test_a_take_that_arrives_after_its_refund_does_not_count(client, server, key):
    """A slow request brings it, or a resend of kept events."""
    account = next(_names)
    async with AsyncClient(server, key=key) as found:
        assert not await found._refund(account, "calls", "early")
        for timestamp in (None, time.time_ns()):
            await found.ingest(Event(account, "calls", timestamp=timestamp, id=refundable_id("early")))
    assert (counts(client, account), client.entitlement(account, "api").used) == ([0] * 3, 0)


async def test_a_refund_reaches_metrics_that_cannot_subtract(client, server, key):
    client.metrics.create(MetricSchema(code="size", agg_type=AggType.SUM))
    client.metrics.create(
        MetricSchema(code="largest", agg_type=AggType.MAX, source=EventSource(metric="size"))
    )
    client.ingest([Event("sizes", "size", 10), Event("sizes", "size", 500, id=refundable_id("large"))])
    async with AsyncClient(server, key=key) as found:
        assert await found._refund("sizes", "size", "large")
    assert [client.query("sizes", code, ALL_TIME).total for code in ("size", "largest")] == [10, 10]


async def test_a_reader_that_hangs_up_during_its_upload_pays(client, server):
    async def app(scope, receive, send):
        await Request(scope, receive).body()

    async def receive():
        return {"type": "http.disconnect"}

    account = next(_names)
    async with AsyncClient(server) as found:
        metered = MeteringMiddleware(
            app, found, account=lambda _: account, take="calls", track="bytes", timeout=30, refund_errors=True
        )
        with pytest.raises(ClientDisconnect):
            await metered({"type": "http", "method": "POST"}, receive, None)
    assert counts(client, account) == [1] * 3


@pytest.mark.parametrize("websockets", [False, True])
def test_a_handshake_is_a_request_on_request(client, server, websockets):
    account = next(_names)
    client.grant(account, "api", 1, every="month")
    with TestClient(
        fastapi_app(AsyncClient(server), take="calls", timeout=30, websockets=websockets)
    ) as http:
        statuses = []
        for _ in range(2):
            try:
                with http.websocket_connect("/socket", headers={"account": account}):
                    statuses.append(101)
            except WebSocketDenialResponse as denial:
                statuses.append(denial.status_code)
    assert (statuses, counts(client, account)[0]) == (([101, 429], 1) if websockets else ([101, 101], 0))


@pytest.mark.parametrize("has_outbox", [False, True])
def test_a_test_client_may_run_each_request_on_another_loop(client, server, tmp_path, has_outbox):
    account = next(_names)
    app = fastapi_app(
        AsyncClient(server, outbox=tmp_path if has_outbox else None), take="calls", track="bytes", timeout=30
    )
    for count in (1, 2):
        assert TestClient(app).get("/", headers={"account": account}).status_code == 200
        assert counts(client, account) == [count] * 3
    for _ in range(2):
        with TestClient(app) as http:
            assert http.get("/", headers={"account": account}).status_code == 200
    assert (counts(client, account), client.entitlement(account, "api").held) == ([4] * 3, 0)


def test_a_wsgi_generator_that_fails_before_its_first_piece_is_refunded(client, server):
    def app(environ, start_response):
        start_response("200 OK", [])
        yield from [b"a piece"] * environ["pieces"]
        raise RuntimeError

    account = next(_names)
    with closing(Client(server)) as metering:
        metered = wsgi.MeteringMiddleware(
            app, metering, account=lambda _: account, take="calls", timeout=30, refund_errors=True
        )
        for pieces in (0, 1):
            with pytest.raises(RuntimeError), closing(metered({"pieces": pieces}, lambda *_: None)) as body:
                list(body)
    assert counts(client, account)[0] == 1


def test_each_middleware_names_its_client(server):
    for middleware, wrong in ((MeteringMiddleware, Client), (wsgi.MeteringMiddleware, AsyncClient)):
        with pytest.raises(InvalidRequestError, match="needs a"):
            middleware(None, wrong(server), account=str, take="calls")


def test_a_refusal_says_when_another_allowance_starts(client):
    """A grant that only expires cures nothing."""
    client.metrics.create(MetricSchema(code="exports"))
    client.features.create(Feature("exporting", [Draw("exports")]))
    soon = dt.datetime.fromtimestamp(int(client.entitlement(1, "api").as_of.timestamp()) + 3_600, dt.UTC)
    client.grant("expires", "exporting", 0, expires_at=soon)
    client.grant("starts", "exporting", 5, starts_at=soon)
    assert [client.take(account, "exports").retry_at for account in ("expires", "starts")] == [None, soon]
    client.grant("starts", "exporting", 0, every="year")
    assert client.take("starts", "exports").retry_at == soon
    client.plans.create(Plan("free", {"exporting": Allowance(1)}, default=True))
    client.plans.create(Plan("pro", {"exporting": Allowance(0)}))
    client.subscribe("trial", "pro", trial_ends_at=soon)
    client.subscribe("cancelled", "pro")
    (cancelled,) = client.cancel("cancelled")
    assert [client.take(account, "exports").retry_at for account in ("trial", "cancelled")] == [
        soon,
        cancelled.ends_at,
    ]
    with pytest.raises(LimitReachedError) as refused:
        client.hold("trial", "exporting", 1, id="job")
    assert 3_500 < refused.value.retry_after <= 3_601


class Site:
    """An application behind the middleware."""

    def __init__(self, client, **options):
        self.app = MeteringMiddleware(self._serve, client, account=lambda scope: scope.get("user"), **options)

    async def _serve(self, scope, receive, send):
        kind = "lifespan.shutdown.complete" if scope["type"] == "lifespan" else "http.response.start"
        await send({"type": kind, "status": 200})

    async def call(self, kind="http", **scope):
        sent = []

        async def send(message):
            sent.append(message)

        await self.app({"type": kind, **scope}, None, send)
        return sent[0]


async def test_the_middleware_stores_its_events_for_an_application_without_a_lifespan(client, server):
    async def serve(scope, receive, send):
        if scope["type"] != "http":
            raise ValueError("Django can only handle ASGI/HTTP connections")

    app = MeteringMiddleware(serve, AsyncClient(server), account=lambda scope: "django", track="bytes")
    received, sent = asyncio.Queue(), asyncio.Queue()
    lifespan = asyncio.create_task(app({"type": "lifespan"}, received.get, sent.put))
    async with asyncio.timeout(30):
        received.put_nowait({"type": "lifespan.startup"})
        assert await sent.get() == {"type": "lifespan.startup.complete"}
        await app({"type": "http"}, None, None)
        received.put_nowait({"type": "lifespan.shutdown"})
        await lifespan
    assert sent.get_nowait() == {"type": "lifespan.shutdown.complete"}
    assert len(stored(client, "django")) == 1


@pytest.mark.parametrize(("otherwise", "status"), [(True, 200), (False, 503)])
async def test_the_middleware_starts_during_an_outage(nowhere, otherwise, status):
    away = AsyncClient(nowhere)
    site = Site(away, take="calls", timeout=0.01, otherwise=otherwise)
    assert (await site.call(user="web"))["status"] == status
    await away.close(timeout=0)
