"""A subscription that resumes at Stripe with a reset anchor puts all its usage on exactly one bill."""

import pytest

from tallymark_node.stand_in.server import KEY

from ..stripe.stripe_site import running

pytestmark = pytest.mark.ci


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch, webhook_allow_private=True) as found:
        yield found


async def bills(site, *months):
    """Return the start and the end of each bill, with what it includes of "api" and what is over."""
    return [
        (
            f"{bill.period.start:%m-%d %H:%M}",
            f"{bill.period.end:%m-%d %H:%M}",
            [(line.included, line.over) for line in bill.features if line.feature == "api"],
        )
        for month in months
        async for bill in site.client.bills(f"2027-{month}", account="acme")
    ]


async def test_a_resumption_whose_webhook_is_lost_leaves_a_closed_bill_as_it_is(site):
    made = await site.subscribe({"price_small": 1})
    await site.use(1_200)
    await site.move("03-20")
    site.stripe.pause(made)
    await site.deliver()
    await site.move("04-12 09:00")
    await site.client.close_bills("2027-04")
    site.stripe.resume(made, restarts=True)
    await site.move("04-12 10:00")
    await site.use(70)
    assert (await site.compare(), await site.left()) == ([], 930)
    assert await bills(site, "04", "05") == [
        ("03-10 14:00", "04-10 14:00", [(1_000, 200)]),
        ("04-10 14:00", "04-12 09:00", []),
        ("04-12 09:00", "05-12 09:00", [(70, 0)]),
    ]


async def test_overage_before_and_after_a_pause_is_invoiced_once(site):
    """The subscription resumes an hour before its former renewal."""
    site.stripe.price("calls", meter="overage")
    url = f"{site.stand_in.url}/v1/billing/meter_events"
    await site.client.senders.create(
        "tallymark.overage.api", event_name="overage", kind="stripe", url=url, secret=KEY
    )
    made = await site.subscribe({"price_small": 1, "calls": 1})
    await site.use(1_200)
    await site.move("03-20")
    site.stripe.pause(made)
    await site.deliver()
    await site.move("04-10 13:00")
    site.stripe.resume(made, restarts=True)
    await site.deliver()
    await site.use(400)
    await site.move("04-10 15:00")
    await site.use(630)
    await site.move("04-12")
    await site.move("05-10 15:00")
    await site.deliver()
    assert [one.quantity for one in site.stripe.invoices.usage[made["customer"]]] == [200, 30]
    assert await bills(site, "04", "05") == [
        ("03-10 14:00", "04-10 13:00", [(1_000, 200)]),
        ("04-10 13:00", "05-10 13:00", [(1_000, 30)]),
    ]


async def test_a_resumption_doesnt_refill_another_subscription(site):
    made = await site.subscribe({"price_small": 1})
    await site.move("03-18 10:00")
    await site.subscribe({"price_phone": 1}, customer=made["customer"])
    await site.use(900)
    await site.client.take("acme", "phone", 50)
    await site.move("03-20")
    site.stripe.pause(made)
    await site.deliver()
    await site.move("04-11 09:00")
    site.stripe.resume(made, restarts=True)
    assert (await site.deliver(), await site.left(), await site.left(feature="phone")) == ([], 1_000, 10)
    await site.move("04-18 10:01")
    assert await site.left(feature="phone") == 60
