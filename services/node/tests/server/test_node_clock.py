"""A server with a test clock: its folder, its route and its rights."""

import asyncio
import contextlib
import sys
import time

import aiohttp
import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    BackpressureError,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    PeriodType,
    Plan,
)
from tallymark_api import limits as api_limits
from tallymark_ingest.cluster import clock_watchers
from tallymark_ingest.operations.moved_credits import MovedCredits
from tallymark_node import dev, processes, run
from tallymark_node.backup.keys import check_free
from tallymark_node.config import Settings
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_protocol.messages import CallOrder, ClockAdvance, ClockTime
from tallymark_protocol.periods.instants import from_ns
from tallymark_runtime.cluster.clock_record import TEST_CLOCK
from tallymark_runtime.coordinator import KeyValue

ADMIN = "an-admin-key-of-sufficient-length"
CALLS = MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)


def settings(folder, **more):
    return Settings(port=0, data_dir=str(folder), partition_count=1, **more)


async def date_of(client):
    return (await client.advance_clock()).date().isoformat()


async def test_only_a_new_folder_gets_a_test_clock(tmp_path):
    async with dev.running(settings(tmp_path)) as node, AsyncClient(node.address) as client:
        with pytest.raises(
            InvalidRequestError, match="no test clock: start one with `tallymark dev --test-clock`"
        ):
            await client.advance_clock(days=1)
    with pytest.raises(InvalidRequestError, match="created without a test clock"):
        async with dev.running(settings(tmp_path, test_clock="now")):
            pass


@pytest.mark.ci
async def test_a_folder_and_its_backup_keep_the_clock_and_only_dev_serves_them(tmp_path):
    data, said = tmp_path / "data", []
    async with (
        dev.running(settings(data, test_clock="2040-01-01")) as node,
        AsyncClient(node.address) as client,
    ):
        await client.metrics.create(CALLS)
        await client.advance_clock(days=45)
        await client.ingest(Event("acme", "calls", 3))
        await command("--server", node.address, "cluster", "backup", tmp_path / "backups")
    await command("cluster", "restore", tmp_path / "backups", "--data-dir", tmp_path / "restored")
    for folder in (data, tmp_path / "restored"):
        async with dev.running(settings(folder), said.append) as node, AsyncClient(node.address) as client:
            assert await date_of(client) == "2040-02-15"
            assert (await client.query_realtime("acme", "calls")).total == 3
    assert sum("its test clock is at 2040-02-15" in line for line in said) == 2

    live = {"stripe_key": "rk_live_1", "stripe_url": "http://127.0.0.1:9"}
    for server, cause in (
        (dev.running(settings(data, test_clock="2041-01-01")), "has started at 2040-01-01"),
        (dev.running(settings(data, **live)), "no live Stripe key"),
        (processes.running(settings(data), 2, print), "in one process"),
        (run.running("store", settings(data), print), "in one process"),
        (run.running("store", settings(tmp_path / "new", test_clock="now"), print), "in one process"),
    ):
        with pytest.raises(InvalidRequestError, match=cause):
            async with server:
                pass
    with pytest.raises(InvalidRequestError, match="restore it without a coordinator"):
        await check_free(None, [KeyValue(TEST_CLOCK, b"", 1, 1, 1)])


async def command(*words):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tallymark_node.main", *map(str, words)
    )
    assert await process.wait() == 0


async def test_a_move_needs_the_right_admin_is_logged_and_counts_once(tmp_path):
    async with (
        dev.running(settings(tmp_path, test_clock="2027-01-01", admin_key=ADMIN)) as node,
        AsyncClient(node.address, key=ADMIN) as admin,
    ):
        await admin.keys.require()
        made = await admin.keys.create("app", allow=["ingest", "read", "manage", "credit"])
        async with AsyncClient(node.address, key=made.secret) as app:
            with pytest.raises(NotAllowedError, match="admin"):
                await app.advance_clock(days=1)
            call = ClockAdvance(CallOrder(7, 1), months=2)
            await asyncio.gather(*(admin._call(call, ClockTime, None) for _ in range(3)))
            await admin.advance_clock(days=1)
            await admin._call(call, ClockTime, None)
            await app.metrics.create(CALLS)
            await app.ingest(Event("acme", "calls", 1))
            assert (await app.bill("acme")).month == "2027-03"
        assert await date_of(admin) == "2027-03-02"
        assert [one.kind async for one in admin.operations.list()].count("clock_advance") == 2


@pytest.mark.ci
async def test_a_client_that_hangs_delays_one_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(clock_watchers, "PATIENCE_S", 0.2)
    async with (
        dev.running(settings(tmp_path, test_clock="2027-01-01", close_after_days=1)) as node,
        AsyncClient(node.address) as client,
        AsyncClient(node.address) as hanging,
    ):
        woken, calls = asyncio.Event(), []

        async def hang():
            calls.append(None)
            await woken.wait()

        await client.advance_clock()
        hanging._gateways._on_test_clock = hang
        await client.advance_clock(months=3)
        assert len(calls) == 1
        woken.set()
        assert await date_of(hanging) == "2027-04-01"


@pytest.mark.ci
@pytest.mark.parametrize("error", [TimeoutError(), BackpressureError("too many calls are in flight")])
async def test_a_client_follows_the_clock_after_a_busy_server_has_failed_a_watch(
    tmp_path, monkeypatch, error
):
    watch, failed = clock_watchers.ClockWatchers.watch, set()

    async def fail_once(self, connection, call):
        if call.seen and connection not in failed:
            failed.add(connection)
            raise error
        return await watch(self, connection, call)

    monkeypatch.setattr(clock_watchers.ClockWatchers, "watch", fail_once)
    async with (
        dev.running(settings(tmp_path, test_clock="2027-01-01")) as node,
        AsyncClient(node.address) as client,
    ):
        await client.metrics.create(CALLS)
        await client.advance_clock(months=1)
        assert failed
        assert (await client.ingest(Event("acme", "calls", 1))).n_stored == 1


@pytest.mark.ci
async def test_over_http_one_route_moves_the_clock_and_a_clients_own_times_follow_it(tmp_path):
    async with (
        dev.running(settings(tmp_path, test_clock="2040-01-01")) as node,
        AsyncClient(node.address) as client,
        aiohttp.ClientSession(f"http://{node.api_address}") as http,
    ):

        async def post(path, document, **headers):
            async with http.post(path, json=document, headers=headers) as response:
                assert response.headers["Tallymark-Test-Clock"].startswith("2040-")
                assert "2040" not in response.headers["Date"]
                return response.status, await response.json(content_type=None)

        await client.metrics.create(CALLS)
        await client.features.create(Feature("api", [Draw("calls")], default=Allowance(100)))
        for _ in range(2):
            status, found = await post("/v1/clock/advance", {"days": 45}, **{"Idempotency-Key": "once"})
            assert (status, found["now"][:10]) == (200, "2040-02-15")
        own, given = "2026-12-01T00:00:00-00:00", "2040-01-20T00:00:00Z"
        await post(
            "/v1/events",
            [
                {"account": "acme", "metric": "calls", "value": value, "time": time}
                for value, time in ((1, own), (2, given))
            ],
        )
        await client.hold("acme", "api", 10, id="job")
        await post(
            "/v1/reservations/settle",
            {"account": "acme", "feature": "api", "id": "job", "used": {"calls": 4}, "time": own},
        )
        assert [(await client.bill("acme", month)).usage[0].total for month in ("2040-01", "2040-02")] == [
            2,
            5,
        ]

        for document, cause in (
            ({"days": -1}, "only moves forward"),
            ({"to": "2040-01-01"}, "only moves forward"),
            ({"to": "2041-01-01", "days": 1}, "either"),
            ({"days": 1e300}, "must be numbers"),
            ({"months": 10**30}, "at most 3,700 days"),
            ({"weeks": 1}, "weeks"),
        ):
            status, found = await post("/v1/clock/advance", document)
            assert (status, cause in found["detail"]) == (400, True), found
        assert await date_of(client) == "2040-02-15"


@pytest.mark.long
async def test_a_move_outlasts_its_request_and_its_server_and_happens_once(tmp_path, monkeypatch):
    monkeypatch.setattr(api_limits, "CALL_SECONDS", 0.3)
    do_due_work, is_stuck = dev.do_due_work, True

    async def stuck_in_march(clock, *rest):
        if is_stuck and from_ns(clock.now_ns()).month == 3:
            await asyncio.Event().wait()
        return await do_due_work(clock, *rest)

    async def advance(node):
        async with aiohttp.ClientSession(headers={"Idempotency-Key": "once"}) as http:
            response = await http.post(f"http://{node.api_address}/v1/clock/advance", json={"months": 8})
            return response.status, await response.json(content_type=None)

    monkeypatch.setattr(dev, "do_due_work", stuck_in_march)
    chosen = settings(tmp_path, test_clock="2027-01-01", close_after_days=1)
    async with dev.running(chosen) as node, AsyncClient(node.address) as client:
        await client.metrics.create(CALLS)
        await client.ingest(Event("acme", "calls", 1))
        for _ in range(2):
            status, found = await advance(node)
            assert (status, "may still be moving" in found["detail"]) == (503, True)
    is_stuck = False
    monkeypatch.setattr(api_limits, "CALL_SECONDS", 25.0)
    async with dev.running(chosen) as node, AsyncClient(node.address) as client:
        assert (await advance(node))[1]["now"].startswith("2027-09-01")
        closed = [(await client.bill("acme", f"2027-{month:02}")).closed_at for month in range(1, 8)]
        assert [(one.month, one.day) for one in closed] == [(month, 2) for month in range(2, 9)]


@pytest.mark.long
async def test_a_subscription_at_the_stand_in_begins_at_the_test_clocks_time(tmp_path):
    stand_in = StandIn(StripeAccount(lambda: time.time_ns() // 10**9 + stand_in.ahead_s))
    await stand_in.start()
    stripe = {"stripe_url": stand_in.url, "stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET}
    async with (
        contextlib.AsyncExitStack() as stack,
        dev.running(settings(tmp_path, test_clock="2040-01-10", **stripe)) as node,
        AsyncClient(node.address) as client,
        aiohttp.ClientSession(stand_in.url) as http,
    ):
        stack.push_async_callback(stand_in.close)
        stand_in.webhook_url = f"http://{node.api_address}/v1/stripe/webhook"
        await client.metrics.create(CALLS)
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.plans.create(Plan("pro", {"api": Allowance(100)}, stripe_prices=["pro"]))
        for month in range(1, 4):
            async with http.post("/subscribe", data={"account": f"a{month}", "price": "pro"}) as response:
                assert ": 204" in await response.text()
            await client.advance_clock(months=1)
            (subscription,) = await client.subscriptions(f"a{month}")
            assert subscription.started_at.month == month


@pytest.mark.ci
async def test_moved_credits_follow_a_late_event_before_a_bill_closes(tmp_path, monkeypatch):
    monkeypatch.setattr(MovedCredits, "start", lambda _: None)  # a poll could come in time by chance
    own = settings(tmp_path, test_clock="2027-01-20", close_after_days=3)
    async with dev.running(own) as node, AsyncClient(node.address) as client:
        await client.metrics.create(CALLS)
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.grant("branch", "api", 500, starts_at="2027-01-01T00:00:00Z")
        await client.ingest(Event("acme", "calls", 0))
        await client.accounts.join("branch", into="acme")
        late = Event("branch", "calls", 130, "2027-01-02T00:00:00Z")
        await client.ingest([Event("acme", "calls", 600), late])
        await client.advance_clock(to="2027-02-05")
        bill = await client.bill("acme", "2027-01")
        assert (bill.state, sum(line.over for line in bill.features)) == ("closed", 230)
