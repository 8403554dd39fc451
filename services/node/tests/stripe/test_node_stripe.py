"""A server follows the stand-in for Stripe, and the fields that it reads are held to the types of Stripe's
library.
"""

import asyncio
import contextlib
import datetime as dt
import json
import re
import subprocess
import sys
import time
import typing

import aiohttp
import msgspec
import pytest
import stripe as library
from click.testing import CliRunner

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    Plan,
)
from tallymark_api import instance
from tallymark_api.config import ApiConfig, StripeConfig
from tallymark_api.stripe import objects
from tallymark_framing.shields import shield
from tallymark_node import config, dev
from tallymark_node.main import cli
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_runtime.system.clock import RealClock

pytestmark = pytest.mark.ci

ADMIN = "an administrator's key for tests"
PLANS = [
    Plan("free", {"api": Allowance(100)}, default=True),
    Plan("pro", {"api": Allowance(10_000)}, stripe_prices=["price_pro"]),
    Plan("team", {"api": Allowance(1_000, per_seat=True)}, stripe_prices=["team_monthly"]),
    Plan("extra", {"api": Allowance(500)}, kind="add_on", stripe_prices=["price_extra"]),
    Plan(
        "pack",
        {"credits": Allowance(1_000, every=None)},
        kind="pack",
        stripe_prices=["price_pack"],
        valid_days=30,
    ),
]


def now_s():
    return time.time_ns() // 10**9


class Scene:
    """A server that requires keys, with the stand-in that it follows."""

    def __init__(self, stand_in, node, client, http):
        self.stand_in, self.stripe, self.node, self.client, self.http = (
            stand_in,
            stand_in.account,
            node,
            client,
            http,
        )

    async def status(self, condition=lambda found: not found["waiting"] and not found["comparing"]):
        async with asyncio.timeout(30):
            while True:
                async with self.http.get("/v1/stripe") as response:
                    if condition(found := await response.json()):
                        return found
                await asyncio.sleep(0.005)

    async def deliver(self):
        """Deliver the waiting events, and wait for their effect."""
        assert {status for _, status in await self.stand_in.deliver_all()} == {204}
        return await self.status()

    async def compare(self):
        """Lose the waiting events, and compare."""
        self.stripe.events.clear()
        async with self.http.post("/v1/stripe/compare") as response:
            assert response.status == 202
        return await self.status()

    async def plans(self, account):
        return {one.plan: one.quantity for one in await self.client.subscriptions(account)}

    async def credits(self, account):
        return (await self.client.entitlement(account, "credits")).left

    async def command(self, *words):
        arguments = ["check", "stripe", "--api", f"http://{self.node.api_address}", *words]
        return await asyncio.to_thread(CliRunner().invoke, cli, arguments, env={"TALLYMARK_KEY": ADMIN})


@pytest.fixture
async def scene(tmp_path, monkeypatch):
    serve, coordinators = instance.serve, []
    monkeypatch.setattr(instance, "serve", lambda *given: coordinators.append(given[1]) or serve(*given))
    async with contextlib.AsyncExitStack() as stack:
        stand_in = StandIn(StripeAccount(now_s))
        stack.push_async_callback(stand_in.close)
        await stand_in.start()
        stripe = {"stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET, "stripe_url": stand_in.url}
        settings = config.Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN, **stripe)
        node = await stack.enter_async_context(dev.running(settings))
        stand_in.webhook_url = f"http://{node.api_address}/v1/stripe/webhook"
        client = await stack.enter_async_context(AsyncClient(node.address, key=ADMIN))
        await client.keys.require()
        for metric, feature in (("calls", "api"), ("tokens", "credits")):
            await client.metrics.create(MetricSchema(code=metric, agg_type=AggType.SUM))
            await client.features.create(Feature(feature, [Draw(metric)]))
        for plan in PLANS:
            await client.plans.create(plan)
        http = aiohttp.ClientSession(
            f"http://{node.api_address}", headers={"Authorization": f"Bearer {ADMIN}"}
        )
        found = Scene(stand_in, node, client, await stack.enter_async_context(http))
        found.coordinator = coordinators[0]
        await found.status(lambda status: status["compared_at"])
        yield found


async def test_a_comparison_heals_lost_events_and_then_writes_nothing(scene, monkeypatch):
    stripe = scene.stripe
    made = [
        stripe.subscribe(stripe.customer(), {"price_pro": 1}, reference=f"a{n}", trial_days=n)
        for n in range(3)
    ]
    stripe.update(made[2], cancel_at_period_end=True)
    bought = [stripe.buy(None, {"price_pack": 2}, reference=f"a{n}") for n in range(2)]
    await scene.compare()
    stripe.update(made[0], status="canceled")
    stripe.refund(bought[0])
    await scene.client.subscribe("a1", "team", when="month_end")
    await scene.compare()
    assert [await scene.plans(f"a{n}") for n in range(3)] == [{"free": 1}, {"pro": 1}, {"pro": 1}]
    assert (await scene.client.subscriptions("a1"))[0].ends_at is None
    assert [await scene.credits(f"a{n}") for n in range(2)] == [0, 2_000]

    writes = []
    for owner, name in (
        (AsyncClient, "_change_subscription"),
        (AsyncClient, "ingest"),
        (type(scene.client.accounts), "set_billing"),
    ):
        monkeypatch.setattr(owner, name, lambda *arguments, **_: writes.append(arguments))
    assert ((await scene.compare())["mismatches"], writes) == ([], [])


async def test_a_slow_fetch_is_not_applied_after_a_later_change(scene, monkeypatch):
    """The second signal goes to another instance, and a comparison runs meanwhile."""
    stripe, fetched, goes_on = scene.stripe, asyncio.Event(), asyncio.Event()
    made = stripe.subscribe(stripe.customer(), {"team_monthly": 1}, reference="acme")
    await scene.deliver()

    async def hold_the_first(request):
        if request.path == "/v1/subscriptions" and not fetched.is_set():
            fetched.set()
            await goes_on.wait()

    async def change(client, account, plan, **terms):
        quantities.append(terms["quantity"])
        return await original(client, account, plan, **terms)

    quantities, original = [], AsyncClient.change_subscription
    monkeypatch.setattr(AsyncClient, "change_subscription", change)

    following = StripeConfig(
        key=KEY,
        webhook_secret=WEBHOOK_SECRET,
        url=scene.stand_in.url,
        keeps_past_due=True,
        compare_interval_s=60,
    )
    other = await instance.serve(ApiConfig(stripe=following), scene.coordinator, RealClock())
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(other.close)
        scene.stand_in.on_response = hold_the_first
        stripe.update(made, {"team_monthly": 2})
        await scene.stand_in.deliver_all()
        await fetched.wait()
        scene.stand_in.webhook_url = f"http://{other.address}/v1/stripe/webhook"
        stripe.update(made, {"team_monthly": 3})
        assert await scene.stand_in.deliver_all() == [("customer.subscription.updated", 204)]
        comparison = asyncio.create_task(scene.compare())
        with pytest.raises(TimeoutError):  # it waits for the customer's first fetch
            await asyncio.wait_for(shield(comparison), 0.5)
        goes_on.set()
        await comparison
    assert (quantities, await scene.plans("acme")) == ([2, 3], {"team": 3})


async def test_a_pack_is_granted_once_when_it_is_paid(scene):
    stripe, client = scene.stripe, scene.client
    customer = stripe.customer()
    bought = stripe.buy(customer, {"price_pack": 3}, reference="acme", is_delayed=True)
    events = list(stripe.events)
    await scene.deliver()
    assert await scene.credits("acme") == 0
    stripe.pay(bought)
    await scene.deliver()
    (grant,) = await client.grants("acme", "credits")
    assert (grant.amount, round((grant.expires_at - grant.starts_at) / dt.timedelta(days=1))) == (3_000, 30)

    more = {"credits": Allowance(7, every=None), "api": Allowance(7, every=None)}
    await client.plans.update(msgspec.structs.replace(PLANS[-1], features=more))
    await client.senders.set_customers({"other": customer})
    stripe.events += events
    assert (await scene.deliver())["mismatches"] == (await scene.compare())["mismatches"] == []
    assert (
        await scene.credits("acme"),
        await scene.credits("other"),
        await client.grants("acme", "api"),
    ) == (3_000, 0, [])


async def test_a_refund_takes_back_what_is_left_also_after_a_join(scene):
    stripe, client = scene.stripe, scene.client
    bought = stripe.buy(None, {"price_pack": 1}, reference="trial")
    await scene.deliver()
    await client.ingest(Event("trial", "tokens", 100))
    stripe.refund(bought, 20)
    stripe.events *= 2
    await scene.deliver()
    assert await scene.credits("trial") == 700
    await client.grant("acme", "credits", 5, id="other")
    await client.accounts.join("trial", into="acme")
    stripe.refund(bought, 30)
    await scene.deliver()
    await scene.compare()
    assert (await scene.credits("trial"), await scene.credits("acme")) == (0, 405)
    changes = [one.subject async for one in client.operations.list() if one.kind == "grant_change"]
    described = sorted(re.sub(r"from 20\S+Z", "from then", one.partition(": ")[2]) for one in changes)
    assert described == ["500, from then, 50% paid back", "800, from then, 20% paid back"]
    stripe.refund(bought)
    await scene.deliver()
    assert await scene.credits("acme") == 5
    assert (await client.entitlement("trial", "credits")).overage == 0


async def test_earlier_checkouts_are_not_granted_but_their_refunds_are_followed(scene):
    """The application has granted those from before the first start itself."""
    stripe = scene.stripe
    stripe.now_s = lambda: now_s() - 3_600
    late = stripe.buy(None, {"price_pack": 1}, reference="acme", is_delayed=True)
    stripe.buy(None, {"price_pack": 5}, reference="acme")
    stripe.now_s = now_s
    await scene.compare()
    stripe.pay(late)
    await scene.deliver()
    assert await scene.credits("acme") == 1_000
    stripe.refund(late)
    await scene.compare()
    assert await scene.credits("acme") == 0


async def test_long_lists_are_read_to_their_end(scene):
    stripe, others = scene.stripe, {f"price_{number}": 0 for number in range(12)}
    made = stripe.subscribe(stripe.customer("cus_named"), others | {"price_pro": 1})
    for item in made["items"]["data"][:-1]:
        item["price"]["recurring"]["usage_type"] = "metered"
    await scene.client.ingest(Event("cus_named", "calls"))
    stripe.buy("cus_named", others | {"price_pack": 1})
    for _ in range(100):
        stripe.buy(None, {"price_pack": 1}, is_delayed=True)
    assert (await scene.compare())["mismatches"] == []
    assert (await scene.plans("cus_named"), await scene.credits("cus_named")) == ({"pro": 1}, 1_000)


async def test_what_does_not_match_is_shown_until_it_is_resolved(scene):
    stripe, client = scene.stripe, scene.client
    made = {
        name: stripe.subscribe(stripe.customer(), {"price_pro": 1}, reference=name)
        for name in ("acme", "twice", "gone")
    }
    await scene.deliver()
    stripe.update(made["acme"], {"price_new": 1})
    stripe.subscribe(made["twice"]["customer"], {"team_monthly": 1})
    await client.accounts.erase("gone")
    stripe.subscribe(stripe.customer("cus_nobody"), {"price_pro": 1})
    stripe.subscribe(stripe.customer("cus_second"), {"price_pro": 1}, reference="twice")
    guest = stripe.buy(None, {"price_pack": 1})
    for name in ("unmapped", "elsewhere", "never"):
        await client.subscribe(name, "pro", source="stripe")
    await client.senders.set_customers({"elsewhere": "cus_unknown", "never": stripe.customer("cus_never")})
    found = await scene.compare()
    assert {one["stripe_id"]: one["cause"] for one in found["mismatches"]} == {
        made["acme"]["customer"]: "unknown_price",
        made["twice"]["customer"]: "plan_conflict",
        made["gone"]["customer"]: "erased",
        "cus_nobody": "no_account",
        "cus_second": "plan_conflict",
        guest["id"]: "no_account",
        None: "no_customer",
        "cus_unknown": "refused",
        "cus_never": "not_at_stripe",
    }
    for name in ("acme", "unmapped", "elsewhere", "never"):
        assert await scene.plans(name) == {"pro": 1}
    assert await client.accounts.page(prefix="gone") == []

    await client.plans.update(msgspec.structs.replace(PLANS[2], stripe_prices=["team_monthly", "price_new"]))
    await client.cancel("unmapped", when="now")
    shown = await scene.command("--compare")
    assert (shown.exit_code, "cus_nobody: no account has this customer" in shown.stdout) == (1, True), (
        shown.output
    )
    assert json.loads((await scene.command("--json")).stdout)["mismatch_count"] == 7
    assert await scene.plans("acme") == {"team": 1}


async def test_signals_wait_while_stripe_fails(scene):
    async def fail(_):
        return 401, {"error": {"message": f"Expired API Key provided: {KEY}"}}

    scene.stand_in.on_response = fail
    scene.stripe.subscribe(scene.stripe.customer(), {"price_pro": 1}, reference="acme")
    await scene.stand_in.deliver_all()
    found = await scene.status(lambda status: status["error"])
    assert (found["waiting"], found["error"]) == (
        2,
        "Stripe answered 401: Expired API Key provided: …; check the setting stripe_key",
    )
    assert (await scene.command("--compare")).exit_code == 1
    scene.stand_in.on_response = None
    await scene.status(lambda status: not status["waiting"] and not status["error"])
    assert (await scene.plans("acme"), (await scene.command()).exit_code) == ({"pro": 1}, 0)


async def test_the_webhook_needs_a_recent_signature_and_no_key(scene):
    body = json.dumps({"type": "invoice.paid", "data": {"object": {}}})

    async def status(data, header):
        async with aiohttp.request(
            "POST", scene.stand_in.webhook_url, data=data, headers={"Stripe-Signature": header}
        ) as response:
            return response.status

    sign = library.WebhookSignature.generate_signature_header
    assert await status(body, sign(body, WEBHOOK_SECRET)) == 204
    for header in (
        "",
        "t=1",
        f"t={now_s()},v1=é",
        sign(body, "whsec_other"),
        sign(body, WEBHOOK_SECRET, now_s() - 301),
    ):
        assert await status(body, header) == 400, header
    assert (
        await status(b"\xff", sign(body, WEBHOOK_SECRET))
        == await status("[]", sign("[]", WEBHOOK_SECRET))
        == 400
    )
    assert await status(" " * 300_000, "") == 413
    async with aiohttp.request("GET", f"http://{scene.node.api_address}/v1/stripe") as response:
        assert response.status == 401


async def test_a_newcomer_acts_through_the_stand_in(scene):
    async def act(action, status=200, **form):
        async with aiohttp.request(
            "POST", f"{scene.stand_in.url}/{action}", data={"account": "acme", **form}
        ) as response:
            assert response.status == status, await response.text()
        await scene.status()
        return await scene.plans("acme"), await scene.credits("acme")

    assert await act("subscribe", price="price_pro") == ({"pro": 1}, 0)
    assert await act("subscribe", price="team_monthly", quantity="3") == ({"team": 3}, 0)
    assert await act("buy", price="price_pack") == ({"team": 3}, 1_000)
    assert await act("cancel") == await act("cancel", 404) == await act("buy", 400) == ({"free": 1}, 1_000)
    assert await act("refund") == ({"free": 1}, 0)


@pytest.mark.parametrize(
    "settings",
    [{"stripe_key": "rk_1"}, {"stripe_past_due": "free"}, {"stripe_url": "http://stripe.example"}],
)
def test_wrong_settings_are_refused(settings):
    with pytest.raises(InvalidRequestError, match=next(iter(settings))):
        config.load(None, {}, settings)


def test_stripes_library_is_not_imported_without_a_key():
    code = "import sys, tallymark_api.service, tallymark_node.main; sys.exit('stripe' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


# ---------------------------------------------------------------- the types of Stripe's library

CLASSES = {
    one.OBJECT_NAME: one
    for one in (
        *(
            library.Subscription,
            library.SubscriptionItem,
            library.Price,
            library.checkout.Session,
            library.LineItem,
        ),
        *(library.PaymentIntent, library.Charge, library.Refund, library.Event),
    )
}


def test_every_field_that_is_read_is_in_stripes_library_and_may_be_null_only_there():
    for ours, theirs in {
        objects.Recurring: library.Price.Recurring,
        objects.AnchorConfig: library.Subscription.BillingCycleAnchorConfig,
        objects.PauseCollection: library.Subscription.PauseCollection,
        objects.SubscriptionSchedule: library.SubscriptionSchedule,
        objects.Phase: library.SubscriptionSchedule.Phase,
        objects.PhaseItem: library.SubscriptionSchedule.Phase.Item,
        objects.MethodDetails: library.Charge.PaymentMethodDetails,
        objects.PaymentError: library.PaymentIntent.LastPaymentError,
        objects.InvoicePayment: library.InvoicePayment,
        objects.PaidWith: library.InvoicePayment.Payment,
        objects.Checkout: library.checkout.Session,
        **{getattr(objects, one.__name__): one for one in CLASSES.values() if hasattr(objects, one.__name__)},
    }.items():
        for field in msgspec.structs.fields(ours):
            may_be_null = type(None) in typing.get_args(theirs.__annotations__[field.name])
            assert (field.default is None) == may_be_null, (ours, field)
