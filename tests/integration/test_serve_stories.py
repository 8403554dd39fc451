"""Businesses that run `tallymark serve` behind one URL. Each value is what the business expects."""

import asyncio
import contextlib
import csv
import datetime as dt
import json
import time

import openai
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from deployed import ADMIN, Deployed, SlowLine, command, wait_for_value
from server import wait_until

from tallymark import AsyncClient, Cap, Event, NotAllowedError, billed_to
from tallymark.asgi import MeteringMiddleware
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_protocol.periods.boundaries import ALL_TIME

pytestmark = pytest.mark.long

DEFINITIONS = """
[metrics.calls]
aggregation = "sum"
period = "calendar"

[features.api]
draws = ["calls"]
carry_debt = false
alert_at_percent = [80]

[plans.basic]
on_upgrade = "prorated"
features.api = 1000

[plans.pro]
on_upgrade = "prorated"
stripe_prices = ["price_pro"]
features.api = { amount = 100, limit = "soft", trial_overage = 0 }

[plans.pack]
kind = "pack"
stripe_prices = ["price_pack"]
features.api = 500
"""
BUDGET = Cap("budget", 50, "month", counts="overage")


@pytest.fixture
def host(tmp_path):
    server = Deployed(tmp_path, DEFINITIONS)
    yield server
    server.kill()
    assert "Traceback" not in server.log.read_text()


@pytest.fixture
async def admin(host):
    await host.start()
    async with host.client() as client:
        yield client


def now():
    return dt.datetime.fromtimestamp(time.time_ns() // 10**9, dt.UTC)


async def total(client, account, metric="calls"):
    return (await client.query(account, metric, ALL_TIME)).total


async def test_a_budget_a_reservation_and_a_closed_bill_outlast_a_deployment(host, admin):
    """Acme has 100 calls a month, and pays for at most 50 more."""
    start = (now().replace(day=1) - dt.timedelta(days=40)).replace(day=1, hour=0)
    month, during = f"{start:%Y-%m}", start + dt.timedelta(days=3)
    await admin.subscribe("acme", "pro", when=start)
    await admin.ingest(Event("acme", "calls", 130, timestamp=during))
    await admin.close_bills(month)
    await admin.caps.set("acme", "api", BUDGET)
    async with host.client(await host.key("app", "ingest")) as app:
        assert await app.take("acme", "calls", 90, id="order-1")
        async with app.reserve("acme", "api", 40) as job:
            await host.deploy()
            assert await app.take("acme", "calls", 90, id="order-1")
            assert (await app.take("acme", "calls", 30)).cap == "budget"
            job.use({"calls": 25})
        assert await app.take("acme", "calls", 35)
        assert not await app.take("acme", "calls")
        await app.ingest(Event("acme", "calls", 7, timestamp=during))
    bills = [await admin.bill("acme", period) for period in (month, "current")]
    assert [(bill.features[0].used, bill.features[0].over) for bill in bills] == [(130, 30), (150, 50)]
    assert (bills[0].state, await total(admin, "acme")) == ("closed", 287)


async def test_ci_lets_a_month_pass_through_the_url(host):
    """The application hasn't flushed when the clock moves. Its calls belong to March all the same."""
    await host.start_dev("--test-clock", "2027-03-01")
    async with host.client() as admin, host.client() as app:
        await admin.subscribe("acme", "pro")
        app.track(Event("acme", "calls", 150))
        await admin.advance_clock(months=1, days=1)
        await admin.close_bills("2027-03")
        bill = await admin.bill("acme", "2027-03")
        assert (bill.state, bill.features[0].over) == ("closed", 50)
        assert (await app.take("acme", "calls", local=True)).left == 99


async def test_an_outbox_moves_from_dev_to_serve(host, tmp_path):
    await host.start_dev()
    async with AsyncClient(host.address, outbox=tmp_path / "outbox") as app:
        app.track(Event("acme", "calls", 100))
        await app.flush()
        assert await host.stop() == 0
        app.track(Event("acme", "calls", 50))
        assert await app.close(timeout=0.1) == 1
    await host.start()
    async with host.client(await host.key("app", "ingest", "read"), outbox=tmp_path / "outbox") as app:
        app.track(Event("acme", "calls", 25))
        await app.flush()
        assert await total(app, "acme") == 175


async def test_local_takes_serve_exactly_the_limit_across_a_deployment_and_a_pause(host, admin, tmp_path):
    await admin.subscribe("acme", "basic")
    served = 0

    async def serve(app):
        nonlocal served
        while await app.take("acme", "calls", local=True):
            served += 1
            await asyncio.sleep(0.001)

    async with host.client(await host.key("app", "ingest"), outbox=tmp_path / "outbox") as app:
        serving = asyncio.create_task(serve(app))
        assert await wait_until(lambda: served >= 300)
        await host.deploy()
        assert await wait_until(lambda: served >= 700)
        host.halt()
        for _ in range(5):
            assert await app.take("globex", "calls", timeout=0.25, otherwise=True)
        host.go_on()
        await serving
    assert (served, await total(admin, "acme"), await total(admin, "globex")) == (1_000, 1_000, 5)
    assert (await admin.entitlement("acme", "api")).held == 0


@pytest.mark.parametrize("end", ["revoked", "expired", "replaced by a deployment"])
async def test_no_request_is_free_when_the_key_of_the_middleware_ends(host, admin, tmp_path, end):
    await admin.grant("acme", "api", 10**6, id="plenty")
    new = await host.key("new", "ingest", "read")
    old = await host.key("old", "ingest", "read", expires_in=3 if end == "expired" else None)
    served = []

    async def site(scope, *_):
        served.append(scope)

    async def visit(middleware):
        while True:
            await middleware({"type": "http", "method": "GET", "headers": []}, None, None)
            await asyncio.sleep(0.005)

    async with host.client(ADMIN if "deployment" in end else old, outbox=tmp_path / "outbox") as app:
        visits = asyncio.create_task(
            visit(MeteringMiddleware(site, app, account=lambda _: "acme", take="calls"))
        )
        assert await wait_until(lambda: len(served) >= 30 or visits.done())
        if end == "revoked":
            await admin.keys.revoke("old")
        elif "deployment" in end:
            host.set(admin_key=ADMIN[::-1])
            await host.deploy()
        with pytest.raises(NotAllowedError):
            await asyncio.wait_for(visits, 60)
        await app.close(timeout=0.1)
    async with host.client(new, outbox=tmp_path / "outbox") as app:
        await app.flush()
        assert await total(app, "acme") == len(served)


async def test_a_model_call_is_billed_although_its_key_is_revoked_meanwhile(host, admin, tmp_path):
    await command("rates", "gpt-5.4-mini", "--budget", "5", "--file", host.definitions)
    await host.deploy()
    old, calls = await host.key("old", "ingest", "read"), []

    async def provider(request):
        calls.append(await request.json())
        await admin.keys.revoke("old")
        await host.wait_refused(old)
        usage = {"prompt_tokens": 12, "completion_tokens": 300, "total_tokens": 312}
        answer = {"object": "chat.completion", "model": "gpt-5.4-mini", "choices": [], "usage": usage}
        return web.json_response(answer)

    async with (
        RawTestServer(provider) as stand_in,
        openai.AsyncOpenAI(base_url=str(stand_in.make_url("/v1")), api_key="made-up") as plain,
        host.client(old, outbox=tmp_path / "outbox") as app,
    ):
        create = app.meter(plain, "ai").chat.completions.create
        question = {"model": "gpt-5.4-mini", "messages": [{"role": "user", "content": "Hello"}]}
        with billed_to("acme"):
            assert (await create(**question, max_completion_tokens=500)).usage.completion_tokens == 300
            with pytest.raises(NotAllowedError):
                await create(**question, max_completion_tokens=500)
        await app.close(timeout=0.1)
    async with host.client(await host.key("new", "ingest"), outbox=tmp_path / "outbox") as app:
        await app.flush()
    tokens = [await total(admin, "acme", f"ai_{kind}_tokens") for kind in ("input", "output")]
    assert (len(calls), tokens, (await admin.entitlement("acme", "ai")).held) == (1, [12, 300], 0)


async def test_a_mailer_gets_each_alert_across_a_deployment_and_a_new_key(host, admin):
    async def use_most(account):
        await admin.subscribe(account, "basic")
        assert await admin.take(account, "calls", 800)

    old = await host.key("old", "read")
    async with host.client(old) as mailer, mailer.alerts.subscribe() as alerts:
        await host.deploy()
        await use_most("acme")
        first = await anext(alerts)
        assert first.account == "acme"
        position = alerts.offsets()
        await admin.keys.revoke("old")
        await host.wait_refused(old)
        await use_most("globex")
        with pytest.raises(NotAllowedError):
            await anext(alerts)
    async with (
        host.client(await host.key("new", "read")) as mailer,
        mailer.alerts.subscribe(since=position) as alerts,
    ):
        await use_most("initech")
        mailed = {first.id: first.account}  # delivery is at least once, so the mailer remembers ids
        while len(mailed) < 3:
            alert = await anext(alerts)
            mailed[alert.id] = alert.account
    assert sorted(mailed.values()) == ["acme", "globex", "initech"]


async def test_customers_reach_only_their_own_account_and_the_audit_log_names_each_key(host, admin):
    await admin.ingest(Event("globex", "calls", 11))
    async with host.client(await host.key("portal", "read", "credit")) as portal:
        token = await portal.keys.token("acme", sets_caps=True)
    async with host.client(await host.key("sales", "credit")) as sales:
        await sales.subscribe("acme", "pro")
    key = await host.key("acme-app", "ingest", "read", accounts="acme")
    async with host.client(key) as app, host.client(token) as page:
        assert await app.take("acme", "calls", 7)
        await host.deploy()
        await page.caps.set("acme", "api", BUDGET, by_customer=True)
        for client in (app, page):
            assert await total(client, "acme") == 7
            for call in (
                total(client, "globex"),
                client.take("globex", "calls", otherwise=True),
                client.grant("acme", "api", 5, id="gift"),
                client.keys.token("globex"),
            ):
                with pytest.raises(NotAllowedError):
                    await call
        await admin.keys.revoke("portal")
        await host.wait_refused(token)
        with pytest.raises(NotAllowedError):
            await total(page, "acme")
    keys = {entry.kind: entry.key async for entry in admin.operations.list(account="acme")}
    assert (keys["subscribe"], keys["cap_set"], await total(admin, "globex")) == ("sales", "portal", 11)


async def test_a_pack_that_is_bought_during_a_deployment_is_granted_once(host):
    stripe = StripeAccount(lambda: time.time_ns() // 10**9)
    stand_in = StandIn(stripe)
    stand_in.webhook_url = f"{host.url}/v1/stripe/webhook"
    async with contextlib.AsyncExitStack() as stack:
        await stand_in.start()
        stack.push_async_callback(stand_in.close)
        host.set(stripe_key=KEY, stripe_webhook_secret=WEBHOOK_SECRET, stripe_url=stand_in.url)
        await host.start()
        admin = await stack.enter_async_context(host.client())

        async def state():
            waiting = json.loads((await host.request("GET", "/v1/stripe"))[1])["waiting"]
            return bool(waiting), (await admin.entitlement("acme", "api")).left

        customer = stripe.customer()
        stripe.subscribe(customer, {"price_pro": 1}, reference="acme")
        assert (await host.request("POST", "/v1/stripe/webhook", "", json=stripe.events[0]))[0] in {400, 401}
        assert {status for _, status in await stand_in.deliver_all()} == {204}
        assert await host.stop() == 0
        stripe.buy(customer, {"price_pack": 1}, reference="acme")
        await host.start()
        for _ in range(2):
            assert {await stand_in.deliver(event) for event in stripe.events} == {204}
            await wait_for_value(state, (False, 600))


async def test_a_restart_of_the_image_keeps_what_ci_has_applied(host, admin, tmp_path):
    await admin.subscribe("acme", "basic")
    (tmp_path / "ci.toml").write_text(DEFINITIONS.replace("1000", "2000") + "[metrics.exports]\n")
    ci = {"server": host.url, "key": await host.key("ci", "manage", "read")}
    await command("apply", tmp_path / "ci.toml", "--yes", **ci)
    await host.deploy()
    await admin.subscribe("globex", "basic")
    assert [(await admin.entitlement(name, "api")).left for name in ("acme", "globex")] == [1_000, 2_000]
    assert (await admin.ingest(Event("acme", "exports"))).n_stored == 1
    assert {entry.kind async for entry in admin.operations.list(key="ci")} == {"metric_create", "plan_update"}


async def test_a_file_is_loaded_over_a_slow_line_during_a_deployment(host, admin, tmp_path):
    day, file = now().date(), tmp_path / "usage.csv"
    rows = (f"row-{row},customer {row % 4},{day},{1 + row % 4}\n" for row in range(100_000))
    file.write_text("id,customer,time,calls\n" + "".join(rows))
    line = SlowLine(host, 1_000_000)
    async with line.open(tmp_path / "certificates") as settings:
        loading = asyncio.create_task(command("ingest", file, "--yes", key=ADMIN, **settings))
        assert await wait_until(lambda: line.uploaded > 1_000_000 or loading.done())
        assert not loading.done(), loading.result()
        await host.deploy()
        await loading
    assert [await total(admin, f"customer {n}") for n in range(4)] == [25_000, 50_000, 75_000, 100_000]


async def test_awkward_names_strangers_and_an_erasure_at_the_gate(host):
    host.set(account_names_max=40)
    await host.start()
    key = await host.key("proxy", "ingest")

    async def gate(name):
        return (await host.request("GET", "/v1/gate/calls", key, {"Tallymark-Account": name}))[0]

    assert set(await asyncio.gather(*(gate(f"stranger {n}") for n in range(200)))) == {429}
    paid = {"bob": 1, "bob ": 2, "a;=3+3": 3, "\uff1d2+2": 4, "42": 5, "zoe@example.com": 6}
    async with host.client() as admin:
        for name, calls in paid.items():
            await admin.grant(name, "api", calls, id="payment")
        assert await gate("042") != 200
        for name, calls in paid.items():
            assert [await gate(name) for _ in range(calls + 1)] == [200] * calls + [429], name
        _, export = await host.request("GET", f"/v1/export?period={now():%Y-%m}")
        billed = {row["account"]: int(row["total"]) for row in csv.DictReader(export.splitlines())}
        assert billed == {"bob": 1, "bob ": 2, "a;'=3+3": 3, "'\uff1d2+2": 4, "42": 5, "zoe@example.com": 6}

        await admin.subscribe("zoe@example.com", "pro", source="zoe_example_order")
        await admin.caps.set("zoe@example.com", "api", Cap("zoe_example_cap", 1, "day"))
        await admin.accounts.erase("zoe@example.com")
        await host.deploy()
        assert await gate("zoe@example.com") != 200
        await admin.accounts.erase("zoe@example.com", wait=120)
        assert await gate("zoe@example.com") != 200
    assert await host.stop() == 0
    for file in [host.log, *host.data.rglob("*")]:
        data = file.read_bytes() if file.is_file() else b""
        assert [text for text in (b"zoe@example", b"zoe_example") if text in data] == [], file
