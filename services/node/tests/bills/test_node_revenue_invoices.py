"""`check revenue` lists the usage on invoices that nobody pays, each unit once.

Acme subscribes to 1,000 calls a month on 10 March at 14:00. Stripe gives up a payment after 15 days.
"""

import pytest

from tallymark import Event
from tallymark_api import limits
from tallymark_api.stripe import records
from tallymark_node.stand_in.server import KEY

from ..stripe import shop_site
from ..stripe.stripe_site import running
from .test_node_revenue import check, unpaid

pytestmark = pytest.mark.long

METERED = {"price_small": 1, "price_overage": 0}


async def send(site, metric="tallymark.overage.api", **options):
    site.stand_in.keeps_time = True  # or a sender's poll would pass the times of events that don't exist yet
    site.stripe.price("price_overage", meter="overage")
    url = f"{site.stand_in.url}/v1/billing/meter_events"
    await site.client.senders.create(
        metric, event_name="overage", kind="stripe", url=url, secret=KEY, **options
    )


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch, webhook_allow_private=True) as found:
        yield found


async def go(site, *times):
    for time in times:
        await site.move(time)
        await site.deliver()
        await site.client.advance_clock(minutes=15)  # the events of invoices have no webhook


async def decline(site, prices=METERED):
    """Let Acme run up an overage of 200, whose invoice of 10 April fails."""
    await send(site)
    made = await site.subscribe(prices)
    await site.use(1_200)
    site.stripe.decline(made["customer"])
    await go(site, "03-12", "04-11")
    return made


def invoice_of(site, made, index=1):
    return site.stripe.invoices.of(made["customer"])[index]


def on_invoices(**amounts):
    return {"unpaid_invoices": amounts}


@pytest.mark.ci
async def test_dollars_on_an_open_invoice_and_on_a_draft_are_listed_until_they_are_paid(
    tmp_path, monkeypatch
):
    async with shop_site.running(tmp_path, monkeypatch, follows=True) as shop:
        await send(shop, "tallymark.overage.ai", in_units=True)
        made = await shop.subscribe({"price_pro": 1, "price_overage": 0})

        async def listed():
            return [
                (one["cause"], one["feature"], float(one["amount"])) for one in (await check(shop))["unpaid"]
            ]

        await shop.use(22_050)
        shop.stripe.decline(made["customer"])
        await go(shop, "03-12", "04-11")
        await shop.use(22_000)
        assert (made["status"], await listed()) == ("past_due", [])
        await go(shop, "04-28")
        assert (made["status"], await listed()) == ("unpaid", [("unpaid_invoices", "ai", 200.5)])
        await go(shop, "05-10 14:10", "05-10 15:10")
        assert await listed() == [("unpaid_invoices", "ai", 400.5)]
        await shop.restart()
        await go(shop, "11-01")
        assert await listed() == [("unpaid_invoices", "ai", 400.5)]
        shop.stripe.pay_invoices(made["customer"])
        await go(shop, "11-02")
        assert await listed() == []
        assert not (await shop.coordinator.range(records.UNPAID)).items


async def test_an_older_invoice_stays_listed_when_a_newer_one_makes_the_subscription_active(site):
    made = await decline(site)
    await go(site, "04-28", "05-11")
    site.stripe.invoices.declined.clear()
    site.stripe.invoices.pay(invoice_of(site, made, 2))
    await go(site, "05-12")
    await site.compare()
    assert (made["status"], await unpaid(site)) == ("active", on_invoices(acme=200))


@pytest.mark.parametrize("how", ["void", "mark_uncollectible"])
async def test_an_invoice_that_is_given_up_is_listed_in_that_month(site, how):
    made = await decline(site)
    site.stripe.invoices.give_up(invoice_of(site, made), how)
    await go(site, "04-12")
    assert await unpaid(site) == on_invoices(acme=200)
    await go(site, "08-01")
    assert (await unpaid(site), await unpaid(site, period="2027-04")) == ({}, on_invoices(acme=200))
    site.stripe.pay_invoices(made["customer"])
    await go(site, "08-02")
    assert await unpaid(site, period="all") == (on_invoices(acme=200) if how == "void" else {})


async def test_a_cancellation_lists_its_open_invoice_and_not_a_last_draft_that_will_be_collected(site):
    made = await decline(site)
    leaving = await site.subscribe(METERED, "globex")
    site.stripe.update(leaving, cancel_at_period_end=True)
    site.stripe.cancel(made)
    await site.use(1_030, "globex")
    await go(site, "04-12", "05-11 00:20")
    assert (leaving["status"], invoice_of(site, leaving)["status"]) == ("canceled", "draft")
    assert await unpaid(site) == on_invoices(acme=200)
    site.stripe.decline(leaving["customer"])
    await go(site, "05-11 01:30")
    assert await unpaid(site) == on_invoices(acme=200, globex=30)


@pytest.mark.parametrize("paid", ["04-20", "09-01"])
async def test_a_waived_invoice_is_listed_only_by_its_sender_and_only_until_it_is_paid(site, paid):
    await send(site)
    made = await site.subscribe(METERED)
    await site.use(1_200)
    site.stripe.update(made, pause_collection={"behavior": "mark_uncollectible"})
    await go(site, "03-12", "04-11")
    await site.use(7, time="04-09")  # too late for that invoice
    await go(site, "04-12", paid)
    assert await unpaid(site, period="all") == {"uninvoiced": {"acme": 207}}
    site.stripe.invoices.pay(invoice_of(site, made))
    await go(site, f"{paid} 09:00")
    await site.compare()
    assert await unpaid(site, period="all") == {"uninvoiced": {"acme": 7}}
    assert (await unpaid(site, period="2027-03"), await unpaid(site, period="2027-04")) == (
        {},
        {"uninvoiced": {"acme": 7}},
    )


async def test_a_comparison_finds_invoices_without_events_and_reads_lines_beyond_the_tenth(site):
    site.stand_in.api.forbidden = ("/v1/events",)
    await send(site)
    made = await site.subscribe(METERED | {"team": 1})
    for seats in range(2, 9):
        site.stripe.update(made, METERED | {"team": seats})
    site.stripe.update(made, METERED)
    await go(site, "03-11")
    await site.use(1_200)
    site.stripe.decline(made["customer"])
    await go(site, "03-12")
    await site.start(follows=False, webhook_allow_private=True)
    await site.move("04-28")
    await site.start(webhook_allow_private=True)
    assert len(invoice_of(site, made)["lines"]["data"]) > 10
    assert await unpaid(site) == on_invoices(acme=200)
    site.stripe.pay_invoices(made["customer"])
    await site.compare()
    assert await unpaid(site) == {}


async def test_an_erased_account_stays_listed_under_its_number_and_without_stripes_ids(site):
    made, number = await decline(site), await site.client.account_number("acme")
    await go(site, "04-28")
    await site.client.accounts.erase("acme")
    await go(site, "04-29")
    await site.compare()
    assert await unpaid(site) == on_invoices(**{str(number): 200})
    (stored,) = (await site.coordinator.range(records.UNPAID)).items
    assert not any(one.encode() in stored.key + stored.value for one in (made["customer"], "in_", "acme"))
    site.stripe.pay_invoices(made["customer"])
    await go(site, "04-30")
    assert await unpaid(site) == {}


async def test_an_invoice_that_fails_after_an_erasure_has_no_account(site):
    await decline(site)
    await site.client.accounts.erase("acme")
    await go(site, "04-12", "04-28")
    assert await unpaid(site) == on_invoices(**{"(no account)": 200})


async def test_the_accounts_of_one_customer_share_its_invoice_of_a_metric(site):
    await send(site, "api")
    made = await site.subscribe(METERED)
    await site.client.senders.set_customers({"labs": made["customer"]})
    await site.client.ingest([Event("acme", "api", 20), Event("labs", "api", 3)])
    site.stripe.decline(made["customer"])
    await go(site, "03-12", "04-11", "04-28")
    (row,) = (await check(site))["unpaid"]
    assert (row["feature"], row["metric"], await unpaid(site)) == (None, "api", on_invoices(acme=20, labs=3))


@pytest.mark.parametrize("path", ["/v1/invoices", "/v1/prices", "/v1/billing/meters", "none"])
async def test_a_missing_permission_and_too_many_customers_are_named(site, monkeypatch, path):
    await decline(site)
    site.stand_in.api.forbidden = (path,)
    with monkeypatch.context() as patch:
        if path == "none":
            patch.setattr(limits, "STRIPE_DEBTORS_MAX", 0)
        await go(site, "04-28")
        async with site.http.get("/v1/revenue") as response:
            (text,) = (await response.json())["unanswered"]
        assert "unpaid invoices" in text
        assert await site.listed() == ["refused"]
    site.stand_in.api.forbidden = ()
    assert (await site.compare(), await unpaid(site)) == ([], on_invoices(acme=200))
