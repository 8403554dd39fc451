"""The worked examples of docs/reference/revenue.md. Each test begins on 10 March 2027 at 14:00 UTC."""

import pytest
from services.node.tests.bills.test_node_revenue import unpaid
from services.node.tests.bills.test_node_revenue_invoices import METERED, go, send
from services.node.tests.stripe.stripe_site import running

from tallymark import Allowance, Event, Plan

pytestmark = pytest.mark.long


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch, webhook_allow_private=True) as found:
        yield found


async def test_a_pack_is_refunded_after_its_use(site):
    pack = {"phone": Allowance(1_000, every=None)}
    await site.client.plans.create(Plan("minutes", pack, kind="pack", stripe_prices=["minutes"]))
    bought = site.stripe.buy(site.stripe.customer(), {"minutes": 1}, reference="acme")
    await site.deliver()
    await site.client.ingest(Event("acme", "phone", 900))
    for month, percent, listed in (("03", 20, 100), ("05", 80, 800)):
        await site.move(f"{month}-15")
        site.stripe.refund(bought, percent)
        await go(site, f"{month}-16")
        assert await unpaid(site, period=f"2027-{month}") == {"refunded_credits": {"acme": listed}}


async def test_stripe_gives_up(site):
    await send(site)
    made = await site.subscribe(METERED)
    await site.use(1_000 + 200)
    site.stripe.decline(made["customer"])
    await go(site, "03-12", "04-11")
    await site.use(1_000 + 300)
    await go(site, "04-25 12:00")
    assert await unpaid(site) == {}
    await go(site, "04-25 16:00")
    assert (made["status"], await unpaid(site)) == ("unpaid", {"unpaid_invoices": {"acme": 200}})
    await go(site, "05-10 16:00", "09-01")
    assert await unpaid(site) == {"unpaid_invoices": {"acme": 500}}
    site.stripe.pay_invoices(made["customer"])
    await go(site, "09-02")
    assert await unpaid(site, period="all") == {}
