"""Floods pass no limit of the ASGI and WSGI middleware, however short their timeout is."""

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tallymark import (
    Allowance,
    AsyncClient,
    BackpressureError,
    Client,
    Draw,
    Feature,
    MetricSchema,
    asgi,
    wsgi,
)
from tallymark.limits import outages, shares
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.cluster.move_switch import STAYING

pytestmark = pytest.mark.ci

OPTIONS = {"account": lambda request: request["account"], "take": "calls", "timeout": 0.001}


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as found:
        found.metrics.create(MetricSchema(code="calls"))
        found.features.create(Feature("api", [Draw("calls")], Allowance(100)))
        yield found


@pytest.fixture(autouse=True)
def _slow_machine(monkeypatch):
    monkeypatch.setattr(outages, "OVERLOAD_S", 60.0)


async def statuses(metering, accounts):
    """Send a request for each account at once."""
    found = Counter()

    async def send(message):
        found.update([message["status"]] if "status" in message else [])

    app = asgi.MeteringMiddleware(lambda *_: send({"status": 200}), metering, **OPTIONS)
    await asyncio.gather(*(app({"type": "http", "account": one}, None, send) for one in accounts))
    return found


@pytest.mark.parametrize("count", [1, 5])
async def test_a_flood_gets_exactly_the_limit(client, server, count):
    accounts = [f"{number} of {count}" for number in range(count)]
    async with AsyncClient(server) as metering:
        assert await statuses(metering, accounts * (1_000 // count)) == {
            200: 100 * count,
            429: 1_000 - 100 * count,
        }
    assert {client.query(account, "calls", ALL_TIME).count for account in accounts} == {100}


def test_a_flood_of_threads_gets_exactly_the_limit(client, server):
    found = []
    with Client(server) as metering, ThreadPoolExecutor(32) as threads:
        app = wsgi.MeteringMiddleware(lambda _, start: start("200 OK", []), metering, **OPTIONS)
        list(
            threads.map(
                app, [{"account": "threads"}] * 300, [lambda status, _: found.append(status[:3])] * 300
            )
        )
    assert Counter(found) == {"200": 100, "429": 200}


@pytest.mark.parametrize(
    ("account", "error", "status"),
    [
        (1, BackpressureError("too busy"), 503),
        ("a name without a number", BackpressureError("too busy"), 503),
        (2, BackpressureError("no space", code=ErrorCode.DISK_FULL), 200),
        (3, STAYING.refusal(), 200),
    ],
)
async def test_too_busy_is_no_outage(client, server, monkeypatch, account, error, status):
    """A full disk and a move are outages."""
    monkeypatch.setattr(outages, "OUTAGE_S", 0.05)
    if status == 503:
        monkeypatch.setattr(outages, "OVERLOAD_S", 0.2)
    async with AsyncClient(server) as metering:
        link, loop = metering._gateways.link, asyncio.get_running_loop()
        link.request = lambda waiter, *_, **__: loop.call_soon(waiter.refused, error)
        assert await statuses(metering, [account]) == {status: 1}
        del link.request
    stored = [event.properties for event in client.list_events(account, 0, 2**62, metric_code="calls")]
    assert stored == [{"tallymark.unchecked": "true"}] * (status == 200)


async def test_a_take_that_expires_at_a_busy_server_is_sent_again(client, server, monkeypatch):
    monkeypatch.setattr("tallymark.events.sender.LATE_S", -5.0)
    async with AsyncClient(server) as metering:
        assert (await metering.take("expired", "calls", timeout=0, otherwise=True)).left == 99


async def test_a_key_that_only_takes_releases_many_shares_at_once(client, server, monkeypatch):
    monkeypatch.setattr(shares, "IDLE_NS", 10**12)
    accounts = range(1_000, 1_070)
    async with AsyncClient(server, key=client.keys.create("taking", "ingest").secret) as metering:
        for account in accounts:
            while not metering._start_local_takes().take(account, "calls", 1, None):  # noqa: ASYNC110
                await asyncio.sleep(0.002)
    assert {client.entitlement(account, "api").held for account in accounts} == {0}
