"""The worked examples of docs/reference/senders.md. Stripe is played by the stand-in.

Each test begins on 10 March 2027 at 14:30 UTC. Times are those of 2027.
"""

import datetime as dt
import time

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, StandIn

pytestmark = pytest.mark.ci


def at(text):
    return dt.datetime.fromisoformat(f"2027-{text}").replace(tzinfo=dt.UTC)


class Shop:
    """A server whose accounts `acme` and `globex` have Stripe customers, and the metric `calls`."""

    def __init__(self, client, stand_in):
        self.client, self.stand_in, self.stripe = client, stand_in, stand_in.account

    async def send(self, metric="calls", **options):
        url = f"{self.stand_in.url}/v1/billing/meter_events"
        await self.client.senders.create(
            metric, event_name="calls", kind="stripe", url=url, secret=KEY, **options
        )

    def subscribe(self, account="acme"):
        return self.stripe.subscribe(f"cus_{account}", {"base": 1, "calls": 1})

    async def go(self, text):
        await self.client.advance_clock(to=at(text))
        await self.stand_in.catch_up()

    async def use(self, amount, account="acme", *, dated=None, event_id=None):
        await self.client.ingest(Event(account, "calls", amount, dated and at(dated), id=event_id))

    def invoiced(self, account="acme"):
        return [one.quantity for one in self.stripe.invoices.usage[f"cus_{account}"]]

    def reported(self, account="acme"):
        return [one.value for one in self.stripe.meters.events[f"cus_{account}"]]

    async def sender(self):
        (sender,) = await self.client.senders.list()
        return sender

    async def uninvoiced(self):
        """Return Acme's uninvoiced usage, by reason."""
        sender = await self.sender()
        if not sender.uninvoiced.accounts:
            return {}
        year = at("01-01"), at("12-31")
        rows = await self.client.breakdown("acme", sender.uninvoiced_code, year, group_by="reason")
        return {row.group["reason"]: row.value.sum for row in rows if row.value.sum}


@pytest.fixture
async def shop(tmp_path):
    stripe = StripeAccount(lambda: time.time_ns() // 10**9 + stand_in.ahead_s)
    stand_in = StandIn(stripe, keeps_time=True)
    await stand_in.start()
    settings = Settings(
        port=0, data_dir=str(tmp_path), partition_count=1, test_clock="2027-03-10", webhook_allow_private=True
    )
    try:
        async with dev.running(settings) as node, AsyncClient(node.address) as client:
            stand_in.webhook_url = f"http://{node.api_address}/v1/stripe/webhook"  # which tells the time
            shop = Shop(client, stand_in)
            await shop.go("03-10 14:30:02")  # the stand-in may be a second behind
            stripe.price("calls", meter="calls")
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            await client.senders.set_customers(
                {one: stripe.customer(f"cus_{one}") for one in ("acme", "globex")}
            )
            yield shop
    finally:
        await stand_in.close()


async def test_overage_under_a_soft_and_a_hard_limit(shop):
    await shop.client.features.create(Feature("api", [Draw("calls")]))
    await shop.send("tallymark.overage.api")
    for account, limit in {"acme": "soft", "globex": "hard"}.items():
        await shop.client.plans.create(Plan(limit, {"api": Allowance(1_000, limit=limit)}))
        await shop.client.subscribe(account, limit)
        shop.subscribe(account)
        await shop.use(1_200, account)
    await shop.go("03-10 16:00")
    assert (shop.reported(), shop.reported("globex")) == ([200], [])
    assert (await shop.sender()).withheld.amount == 200
    assert (await shop.client.bill("globex")).features[0].over_hard_limit == 200


async def test_a_renewal_in_the_middle_of_an_hour(shop):
    await shop.send()
    shop.subscribe()
    await shop.go("04-10 14:10")
    await shop.use(8)
    await shop.go("04-10 14:31")
    await shop.go("04-10 14:40")
    assert shop.reported() == [8]
    await shop.use(30)
    await shop.go("04-10 15:10")
    assert shop.reported() == [8, 30]
    await shop.go("04-10 16:00")
    await shop.use(4, dated="04-09")
    await shop.go("05-10 16:00")
    assert (shop.invoiced(), await shop.uninvoiced()) == ([8, 30], {"late": 4})
    ends = [dt.datetime.fromtimestamp(one.end_s, dt.UTC) for one in shop.stripe.invoices.usage["cus_acme"]]
    assert f"{ends[0]:%m-%d %H:%M}" == "04-10 14:30"


async def test_a_cancellation_without_a_last_invoice(shop):
    await shop.send()
    subscription = shop.subscribe()
    await shop.go("03-15")
    await shop.use(500)
    await shop.go("03-20")
    shop.stripe.cancel(subscription)
    await shop.go("03-21")
    assert (shop.reported(), shop.invoiced(), await shop.uninvoiced()) == ([500], [], {"dropped": 500})


async def test_a_paused_collection(shop):
    await shop.send()
    await shop.go("04-05 12:00")
    subscription = shop.subscribe()
    await shop.go("04-15")
    await shop.use(100)
    await shop.go("04-20")
    pause = {"behavior": "void", "resumes_at": int(at("05-10").timestamp())}
    shop.stripe.update(subscription, pause_collection=pause)
    await shop.go("05-07")
    assert await shop.uninvoiced() == {"dropped": 100}
    await shop.use(40)
    await shop.go("06-05 15:00")
    lines = [(one.quantity, one.invoice["status"]) for one in shop.stripe.invoices.usage["cus_acme"]]
    assert (lines, await shop.uninvoiced()) == ([(100, "void"), (40, "paid")], {"dropped": 100})


async def test_late_usage_and_a_void_go_on_the_next_invoice(shop):
    await shop.send(late="next_invoice")
    shop.subscribe()
    await shop.go("03-20")
    await shop.use(15)
    await shop.use(5, event_id="wrong")
    await shop.go("04-12")
    assert shop.invoiced() == [20]
    await shop.use(8, dated="04-09")
    await shop.client.void("acme", "calls", id="wrong")
    await shop.use(10)
    await shop.go("05-10 16:00")
    assert (shop.invoiced(), await shop.uninvoiced()) == ([20, 10 + 8 - 5], {})
    assert shop.invoiced()[-1] == 13


async def test_a_credit_waits_for_usage(shop):
    await shop.send(late="next_invoice")
    shop.subscribe()
    await shop.use(50, event_id="wrong")
    await shop.go("04-12")
    await shop.client.void("acme", "calls", id="wrong")
    await shop.use(20)
    await shop.go("05-10 16:00")
    assert (shop.invoiced(), (await shop.sender()).waiting_credit.amount) == ([50, 0], -30)
    await shop.use(40)
    await shop.go("06-10 16:00")
    assert (shop.invoiced(), (await shop.sender()).waiting_credit.amount) == ([50, 0, 10], 0)


async def test_two_accounts_have_one_customer(shop):
    await shop.send()
    await shop.client.senders.set_customers({"labs": "cus_acme"})
    shop.subscribe()
    shop.subscribe()
    await shop.use(20)
    await shop.use(3, "labs")
    await shop.go("03-11")
    assert (shop.reported(), (await shop.sender()).shared.amount) == ([], 23)
    await shop.client.senders.set_customers({"labs": shop.stripe.customer("cus_labs")})
    await shop.go("03-12")
    assert (shop.reported(), shop.reported("labs")) == ([20], [3])


async def test_an_account_is_mapped_later(shop):
    await shop.client.senders.set_customers({"acme": ""})
    await shop.client.metrics.create(
        MetricSchema(code="jobs", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    )
    await shop.send("jobs")
    await shop.go("04-02")
    await shop.client.ingest(Event("acme", "jobs", 100, at("03-31 12:00")))
    await shop.client.close_bills("2027-03")
    await shop.client.ingest(Event("acme", "jobs", 80, at("03-31 10:00")))
    await shop.go("05-02")
    await shop.client.close_bills("2027-04")
    assert [one.total for one in (await shop.client.bill("acme", "2027-04")).adjustments] == [80]
    await shop.client.senders.set_customers({"acme": "cus_acme"})
    await shop.go("05-02 02:00")
    assert shop.reported() == [100]
