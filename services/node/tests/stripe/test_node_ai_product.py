"""The Stripe half of guides/ai-product.md. The page's recharge runs with Stripe's library and real alerts."""

import asyncio
import contextlib
import importlib
import json
import re
import shlex
import threading
from decimal import Decimal
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner

from tallymark import Event, LimitReachedError
from tallymark_node.main import cli
from tallymark_node.stand_in.server import KEY, StandIn

from .stripe_site import Site

pytestmark = pytest.mark.long

PAGE = (Path(__file__).parents[4] / "docs/guides/ai-product.md").read_text(encoding="utf-8")
SETUP = re.findall(r"^\$ tallymark ((?:init|rates|apply) .*)", PAGE, re.MULTILINE)
SENDER, WEBHOOK = re.findall(r"^tallymark (.*)", PAGE, re.MULTILINE)
RECIPE = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[-1]


class Product(Site):
    """Acme has $5 and a saved card. Webhooks wait until a test posts them to the recipe."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder, monkeypatch)
        self.stand_in = StandIn(self.stripe)
        self.acme = "cus_123"
        self.recipe = {}
        self._alerts = {code: asyncio.Queue() for code in ("below", "80%", "100%")}

    async def command(self, line):
        result = await asyncio.to_thread(
            CliRunner().invoke, cli, ["--server", self.address, *shlex.split(line)]
        )
        assert result.exit_code == 0, result.output
        return result.output

    async def receive(self, request):
        body = await request.read()
        message = {"data": body, "headers": dict(request.headers)}
        self._alerts[json.loads(body)["data"]["threshold_code"]].put_nowait(message)
        return web.Response()

    async def alert(self, code="below"):
        return await asyncio.wait_for(self._alerts[code].get(), 30)

    async def post(self, message):
        return (
            await asyncio.to_thread(self.recipe["app"].test_client().post, "/recharge", **message)
        ).status_code

    async def spend(self, dollars, account="acme"):
        await self.client.ingest(Event(account, "ai_reported_cost", int(Decimal(dollars) * 10**9)))

    async def state(self):
        """Return the dollars of Acme's successful payments, those of its paid grants, and what is left."""
        payments = self.stripe.objects["payment_intent"].values()
        return (
            [Decimal(one["amount"]) / 100 for one in payments if one["status"] == "succeeded"],
            [one.in_units.amount for one in await self.client.grants("acme", "ai") if one.paid],
            (await self.client.entitlement("acme", "ai")).in_units.left,
        )

    async def post_and_crash(self, message):
        """Let the application fail between its charge and its grant."""

        def crash(*_, **__):
            raise OSError

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(self.recipe["meter"]), "grant", crash)
            assert await self.post(message) == 500


@pytest.fixture
async def product(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv("STRIPE_SECRET_KEY", KEY)
    found, library = Product(tmp_path / "data", monkeypatch), importlib.import_module("stripe")
    async with contextlib.AsyncExitStack() as stack:
        await found.stand_in.start()
        stack.push_async_callback(found.stand_in.close)
        http = library.RequestsClient(
            session=stack.enter_context(importlib.import_module("requests").Session())
        )
        settings = {
            "api_base": found.stand_in.url,
            "api_key": None,
            "enable_telemetry": False,
            "default_http_client": http,
            "max_network_retries": 0,
        }
        for name, value in settings.items():
            monkeypatch.setattr(library, name, value)
        receiver = await stack.enter_async_context(RawTestServer(found.receive))
        stack.push_async_callback(found.stop)
        await found.start(test_clock="2027-03-10T13:00:00Z", webhook_allow_private=True)
        found.stripe.customer(found.acme)
        for line in SETUP:
            await found.command(line)
        shown = await found.command(WEBHOOK.replace("https://app.example.com/", str(receiver.make_url("/"))))
        monkeypatch.setenv("WEBHOOK_SECRET", re.search(r"whsec_\S+", shown)[0])
        await asyncio.to_thread(exec, RECIPE.replace("localhost:7001", found.address), found.recipe)
        stack.push_async_callback(asyncio.to_thread, found.recipe["meter"].close)
        yield found


async def test_checkouts_give_the_plan_and_a_top_up_and_the_rest_is_invoiced(product):
    await product.command(
        f"{SENDER} --kind stripe --url {product.stand_in.url}/v1/billing/meter_events --secret {KEY}"
    )
    product.stripe.price("price_overage", meter="ai_overage")
    product.stripe.buy(product.acme, {"top_up_10": 1}, reference="acme")
    await product.subscribe({"pro_monthly": 1, "price_overage": 0}, customer=product.acme)
    assert (await product.state())[1:] == ([10], 30)
    await product.spend("42.5")
    await product.move("03-10 16:00")
    async with asyncio.timeout(30):
        while not product.stripe.meters.events[product.acme]:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    await product.move("04-11 00:00")
    assert sum(one.quantity for one in product.stripe.invoices.usage[product.acme]) == Decimal("12.5")


@pytest.mark.ci
async def test_an_alert_charges_once_and_the_next_alert_charges_again(product):
    await product.spend(4)
    first = await product.alert()
    assert [await product.post(first) for _ in range(2)] == [200, 200]
    assert await product.state() == ([10], [10], 11)
    await product.move("03-13 13:00")
    await product.spend(10)
    assert await product.post(first) == 200  # the balance is low again, and Stripe has forgotten the key
    assert await product.state() == ([10], [10], 1)
    assert await product.post(await product.alert()) == 200
    assert await product.state() == ([10, 10], [10, 10], 11)


async def test_parallel_requests_of_two_alerts_charge_once(product, monkeypatch):
    """All four have seen a low balance before any of them charges."""
    await product.spend(4)
    messages = [await product.alert(), await product.alert("80%")] * 2
    payments, barrier = product.recipe["stripe"].PaymentIntent, threading.Barrier(4, timeout=30)
    create = payments.create

    def create_together(**fields):
        barrier.wait()
        return create(**fields)

    monkeypatch.setattr(payments, "create", create_together)
    assert sorted(await asyncio.gather(*map(product.post, messages))) == [200, 200, 500, 500]
    assert await asyncio.gather(*map(product.post, messages)) == [200] * 4
    assert await product.state() == ([10], [10], 11)


@pytest.mark.parametrize("retried_at", ["03-10 13:30", "03-12 13:00"])
async def test_a_crash_between_the_charge_and_the_grant(product, retried_at):
    await product.spend(4)
    await product.post_and_crash(message := await product.alert())
    assert await product.state() == ([10], [], 1)
    await product.move(retried_at)
    assert await product.post(message) == 200
    assert await product.state() == ([10], [10], 11)


async def test_a_pending_payment_is_neither_granted_nor_repeated(product):
    await product.spend(4)
    await product.post_and_crash(await product.alert())
    (payment,) = product.stripe.objects["payment_intent"].values()
    payment["status"] = "processing"
    other = await product.alert("80%")
    assert await product.post(other) == 500
    assert await product.state() == ([], [], 1)
    payment["status"] = "succeeded"
    assert await product.post(other) == 200
    assert await product.state() == ([10], [10], 11)


async def test_a_declined_card_is_tried_once_for_each_alert(product, caplog):
    product.stripe.decline(product.acme)
    await product.spend(4)
    message = await product.alert()
    for time in ("03-10 14:00", "03-10 15:00", "03-12 15:00"):
        await product.move(time)
        assert await product.post(message) == 200
    assert caplog.text.count("ask acme for another card") == 1
    assert await product.state() == ([], [], 1)
    product.stripe.pay_invoices(product.acme)
    with pytest.raises(LimitReachedError):
        await product.client.hold("acme", "ai", Decimal(3), id="call")
    assert await product.post(await product.alert("100%")) == 200
    assert await product.state() == ([10], [10], 11)


@pytest.mark.parametrize(("meanwhile", "left", "charged"), [("9.5", "0.5", "10"), ("25.001", "0", "25.01")])
async def test_a_balance_that_stays_low_is_recharged_at_the_next_refusal(product, meanwhile, left, charged):
    """Acme owes $3 when it is charged, and uses more before the grant."""
    await product.spend(8)
    await product.alert("100%")
    await product.post_and_crash(message := await product.alert())
    await product.spend(meanwhile)
    assert await product.post(message) == 200
    assert await product.state() == ([13], [13], Decimal(left))
    with pytest.raises(LimitReachedError):
        await product.client.hold("acme", "ai", Decimal(1), id="call")
    assert await product.post(await product.alert("100%")) == 200
    payments, grants, balance = await product.state()
    assert payments == grants == [13, Decimal(charged)]
    assert 10 < balance < 11


async def test_a_refunded_recharge_is_not_granted_again(product):
    await product.spend(4)
    await product.post(message := await product.alert())
    (payment,) = product.stripe.objects["payment_intent"]
    await product.client.change_grant("acme", "ai", payment, amount=Decimal(5))
    assert await product.post(message) == 200
    assert await product.state() == ([10], [5], 6)


async def test_nobody_is_charged_without_a_signature_a_card_or_a_need(product):
    await product.spend(4, "globex")
    message = await product.alert()
    assert await product.post(message) == 200
    await product.spend(4)
    changed = message["data"].replace(b'"globex"', b'"acme"  ')
    assert await product.post(message | {"data": changed}) != 200
    product.stripe.buy(product.acme, {"top_up_10": 1}, reference="acme")
    await product.deliver()
    before = await product.state()
    assert await product.post(await product.alert()) == 200
    assert await product.state() == before
