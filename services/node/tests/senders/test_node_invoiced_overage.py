"""A sender of overage, measured by the invoices of the stand-in for Stripe: invoiced and listed usage add up
to what was due.
"""

import contextlib
import datetime as dt
import time

import msgspec
import pytest
from tests.plugins.tiers import rest_for_release

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    Plan,
)
from tallymark_alerts.senders.invoicing.uninvoiced import list_schema
from tallymark_alerts.senders.usage_kinds import OverageUsage
from tallymark_api import limits
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_protocol.definitions.senders import ledger_code
from tallymark_protocol.errors import ErrorCode, InvalidRequestError

pytestmark = pytest.mark.long

OVERAGE = "tallymark.overage.api"


def moment(text):
    return dt.datetime.fromisoformat(f"2027-{text}Z")


class Shop:
    """A server on a test clock that at first doesn't follow Stripe.

    Each account may use 100 calls for free, and pays for more.
    """

    def __init__(self, folder, stand_in):
        self.stand_in, self.stripe = stand_in, stand_in.account
        self.running = contextlib.AsyncExitStack()
        self._settings = Settings(
            port=0,
            data_dir=str(folder),
            partition_count=1,
            test_clock="2027-01-05",
            webhook_allow_private=True,
        )

    async def restart(self, **settings):
        await self.running.aclose()
        node = await self.running.enter_async_context(
            dev.running(msgspec.structs.replace(self._settings, **settings))
        )
        self.client = await self.running.enter_async_context(AsyncClient(node.address))
        self.stand_in.webhook_url = f"http://{node.api_address}/v1/stripe/webhook"

    async def send(self, code=OVERAGE, event_name="overage"):
        url = f"{self.stand_in.url}/v1/billing/meter_events"
        return await self.client.senders.create(
            code, event_name=event_name, kind="stripe", url=url, secret=KEY
        )

    async def at(self, text):
        await self.client.advance_clock(to=moment(text))
        await self.stand_in.catch_up()

    async def subscribe(self, account, customer=None, **options):
        """Subscribe at Stripe, and use up what is free."""
        customer = customer or self.stripe.customer(f"cus_{account}")
        await self.client.senders.set_customers({account: customer})
        await self.client.grant(account, "api", 0, limit="soft", id="agreed")
        await self.use(100, account)
        return self.stripe.subscribe(customer, {"base": 1, "calls": 1}, **options)

    async def use(self, amount, account="acme", when=None):
        await self.client.ingest(Event(account, "calls", amount, when and moment(when)))

    def invoiced(self, account="acme"):
        return [one.quantity for one in self.stripe.invoices.usage[f"cus_{account}"]]

    async def sender(self):
        return (await self.client.senders.list())[0]

    async def listed(self, account="acme"):
        """Return by reason what the sender lists of an account."""
        sender = await self.sender()
        assert (sender.notes, sender.paused, sender.behind.amount) == ([], "", 0)
        if not sender.uninvoiced.accounts:
            return {}
        year = moment("01-01T00:00"), moment("12-31T00:00")
        rows = await self.client.breakdown(account, sender.uninvoiced_code, year, group_by="reason")
        return {row.group["reason"]: row.value.sum for row in rows if row.value.sum}


@pytest.fixture
async def shop(tmp_path):
    account = StripeAccount(lambda: time.time_ns() // 10**9 + stand_in.ahead_s)
    stand_in = StandIn(account, keeps_time=True)
    await stand_in.start()
    found = Shop(tmp_path, stand_in)
    async with contextlib.aclosing(found.running):
        await found.restart()
        await found.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await found.client.features.create(
            Feature("api", [Draw("calls")], default=Allowance(100, every=None))
        )
        await found.at("01-05T15:00:30")
        for price in ("calls", "cheaper_calls"):
            account.price(price, meter="overage")
        await found.send()
        yield found
    await stand_in.close()


@pytest.mark.ci
async def test_usage_is_on_the_invoice_of_its_period_and_late_usage_is_listed(shop):
    """The period ends 30 seconds after a full hour, so its invoice is final before that hour's report."""
    await shop.subscribe("acme")
    await shop.at("02-05T15:00:10")
    await shop.use(8)
    await shop.at("02-05T15:00:50")
    await shop.use(30)
    await shop.at("02-05T15:30")
    await shop.use(1, when="02-05T09:00")
    await shop.at("02-05T16:30")
    assert (shop.invoiced(), await shop.listed()) == ([9], {})
    await shop.use(4, when="02-05T15:00:20")
    await shop.at("03-05T17:00")
    assert (shop.invoiced(), await shop.listed()) == ([9, 30], {"late": 4})
    assert (await shop.sender()).uninvoiced.examples == ["acme"]


async def defer(shop):
    await shop.client.senders.update((await shop.sender()).id, late="next_invoice")


@pytest.mark.parametrize("day", [pytest.param("02-10", marks=pytest.mark.ci), "03-01"])
async def test_late_usage_and_a_void_are_on_the_next_invoice_and_settle_their_adjustments(shop, day):
    """On 1 March, the voided event is older than Stripe accepts."""
    await defer(shop)
    await shop.subscribe("acme")
    await shop.at("01-15T08:00")
    await shop.client.ingest([Event("acme", "calls", 5), Event("acme", "calls", 5, id="double")])
    await shop.at("02-05T18:00")
    await shop.client.close_bills("2027-01")
    await shop.use(3, when="01-31T23:00")
    await shop.at(f"{day}T08:00")
    await shop.client.void("acme", "calls", id="double")
    await shop.at(f"{day}T10:00")
    assert (await shop.sender()).waiting_credit.largest == [("acme", -2)]
    await shop.restart()
    await shop.use(10)
    await shop.at("03-06T00:00")
    sender = await shop.sender()
    assert (shop.invoiced(), await shop.listed()) == ([10, 3 - 5 + 10], {})
    assert (sender.waiting_credit.amount, sender.expired.amount) == (0, 0)
    adjustments = await shop.client.adjustments.list(OVERAGE, settled=True)
    assert ({one.settled_by for one in adjustments}, sum(one.change.difference for one in adjustments)) == (
        {"sender"},
        -2,
    )


async def test_an_adjustment_that_was_too_old_before_the_setting_stays_open(shop):
    await shop.subscribe("acme")
    await shop.at("02-20T00:00")
    await shop.client.close_bills("2027-01")
    await shop.use(7, when="01-10T00:00")
    await shop.at("02-21T00:00")
    await defer(shop)
    await shop.at("03-20T00:00")
    await shop.use(1, when="01-11T00:00")
    await shop.at("03-21T00:00")
    await shop.use(3, when="01-30T00:00")
    await shop.at("04-06T00:00")
    assert (shop.invoiced(), (await shop.sender()).unreported.largest) == ([0, 0, 3], [("acme", 8)])
    assert sum(one.change.difference for one in await shop.client.adjustments.list(OVERAGE)) == 8


async def test_the_credit_of_a_joined_account_is_set_against_its_payers_usage(shop):
    await defer(shop)
    subscription = await shop.subscribe("acme")
    await shop.client.grant("branch", "api", 0, limit="soft", id="agreed")
    await shop.client.accounts.join("branch", into="acme", move_credits=False)
    await shop.client.ingest(Event("branch", "calls", 130, id="wrong"))
    await shop.at("02-06T00:00")
    await shop.client.void("branch", "calls", id="wrong")
    await shop.use(20)
    await shop.at("03-06T00:00")
    assert (shop.invoiced(), (await shop.sender()).waiting_credit.amount) == ([30, 0], -10)
    shop.stripe.cancel(subscription)
    await shop.at("03-07T00:00")
    assert (await shop.listed(), (await shop.sender()).waiting_credit.amount) == ({"late": -10}, 0)


async def test_deferred_usage_is_listed_if_stripe_drops_its_new_period(shop):
    await defer(shop)
    subscription = await shop.subscribe("acme")
    await shop.at("02-06T00:00")
    await shop.use(8, when="01-20T00:00")
    await shop.at("02-07T00:00")
    await shop.restart()
    shop.stripe.pause(subscription, bills_usage=False)
    await shop.at("02-08T00:00")
    assert await shop.listed() == {"dropped": 8}


async def test_a_day_without_raw_events_is_deferred_by_its_total(shop, monkeypatch):
    series = OverageUsage._series

    async def without_january(self, account_id, span, unit):
        if unit == "hour" and span.start < moment("02-01T00:00"):
            raise InvalidRequestError("the events are dropped", code=ErrorCode.EVENTS_DROPPED)
        return await series(self, account_id, span, unit)

    await defer(shop)
    await shop.subscribe("acme")
    await shop.at("01-20T10:00")
    await shop.use(5)
    await shop.at("03-20T00:00")
    monkeypatch.setattr(OverageUsage, "_series", without_january)
    await shop.use(8, when="01-20T12:00")
    await shop.at("04-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([5, 0, 8], {})


async def test_the_credit_of_an_erased_account_stays_visible(shop):
    await defer(shop)
    await shop.subscribe("acme")
    await shop.client.ingest(Event("acme", "calls", 30, id="wrong"))
    await shop.at("02-06T00:00")
    await shop.client.void("acme", "calls", id="wrong")
    await shop.use(20)
    await shop.at("02-07T00:00")
    await shop.client.accounts.erase("acme")
    await shop.at("03-06T00:00")
    sender = await shop.sender()
    assert (shop.invoiced(), sender.last_error) == ([30, 0], "")
    assert sender.waiting_credit.amount + sender.unreported.amount == -10
    assert "acme" not in repr(sender)


CHEAPER = {"base": 1, "cheaper_calls": 1}
CHANGES = {
    "classic swap": ("classic", {"prices": CHEAPER}, [5], {"dropped": 27}),
    "flexible swap": ("flexible", {"prices": CHEAPER}, [20, 5], {"late": 7}),
    "removed price": ("flexible", {"prices": {"base": 1}}, [20], {"late": 7, "no_price": 5}),
    "unprorated swap": ("flexible", {"prices": CHEAPER, "prorates": False}, [5], {"dropped": 27}),
    "unprorated removal": (
        "flexible",
        {"prices": {"base": 1}, "prorates": False},
        [],
        {"dropped": 27, "no_price": 5},
    ),
    "scheduled swap": ("classic", {"schedule": CHEAPER}, [27, 5], {}),
    "new anchor": ("classic", {"restarts": True}, [20, 5], {"late": 7}),
    "other base price": ("classic", {"prices": {"large": 1, "calls": 1}}, [32], {}),
    "scheduled end": ("classic", {"cancel_at_period_end": True}, [32], {}),
    "cancellation": ("classic", None, [], {"dropped": 27, "no_price": 5}),
    "last invoice": ("classic", {"invoice_now": True}, [20], {"late": 7, "no_price": 5}),
}


@pytest.mark.parametrize("api_version", rest_for_release([None, "2024-06-20"], 1))
@pytest.mark.parametrize("name", CHANGES)
async def test_what_a_change_at_stripe_leaves_uninvoiced_is_listed(shop, name, api_version):
    mode, change, invoiced, listed = CHANGES[name]
    shop.stripe.api_version = api_version or shop.stripe.api_version
    subscription = await shop.subscribe("acme", mode=mode)
    await shop.use(20)
    await shop.at("01-20T10:10")
    await shop.use(7)
    await shop.at("01-20T10:20")
    if change is None or "invoice_now" in change:
        shop.stripe.cancel(subscription, **change or {})
    elif "schedule" in change:
        shop.stripe.schedule(subscription, change["schedule"], start_s=shop.stripe.now_s() + 30)
    else:
        shop.stripe.update(subscription, **change)
    await shop.at("01-20T10:21")
    await shop.use(5)
    await shop.at("02-21T00:00")
    assert (shop.invoiced(), await shop.listed()) == (invoiced, listed)


async def test_an_invoice_item_that_stripe_lists_late_takes_its_usage_off_the_list(shop):
    subscription = await shop.subscribe("acme")
    await shop.use(20)
    await shop.at("01-20T09:00")
    await shop.at("01-20T09:55")
    shop.stripe.update(subscription, CHEAPER)
    (event,) = [one for one in shop.stripe.objects["event"].values() if one["type"] == "invoiceitem.created"]
    event["type"] = "unlisted"
    await shop.at("01-20T10:01")
    assert await shop.listed() == {"dropped": 20}
    event["type"] = "invoiceitem.created"
    await shop.at("01-20T12:00")
    assert await shop.listed() == {}


async def test_a_drop_while_the_server_is_stopped_is_listed_once(shop):
    subscription = await shop.subscribe("acme", mode="classic")
    await shop.use(20)
    await shop.at("01-20T10:10")
    await shop.running.aclose()
    shop.stripe.update(subscription, {"base": 1, "cheaper_calls": 1})
    for day in (21, 22):
        await shop.restart()
        await shop.at(f"01-{day}T00:00")
        assert await shop.listed() == {"dropped": 20}


async def test_the_former_customer_of_a_returning_account_is_checked(shop):
    subscription = await shop.subscribe("acme")
    await shop.use(20)
    await shop.at("01-20T10:10")
    shop.stripe.cancel(subscription)
    shop.stripe.subscribe(shop.stripe.customer("cus_new"), {"base": 1, "calls": 1})
    await shop.client.senders.set_customers({"acme": "cus_new"})
    await shop.at("01-21T00:00")
    assert await shop.listed() == {"dropped": 20}


async def test_a_longer_grace_period_takes_a_report_off_the_list(shop):
    shop.stripe.invoices.grace_s = 48 * 3_600
    await shop.subscribe("acme")
    await shop.at("02-06T00:00")
    await shop.use(4, when="02-05T09:00")
    await shop.at("02-06T01:00")
    await shop.at("02-08T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([4], {})


async def test_a_renewal_is_met_with_a_key_that_may_not_read_events(shop):
    shop.stand_in.api.forbidden = ("/v1/events",)
    await shop.subscribe("acme")
    for month in ("02", "03"):
        await shop.at(f"{month}-05T15:00:10")
        await shop.use(8)
        await shop.at(f"{month}-05T17:00")
    assert shop.invoiced() == [8, 8]
    assert "events can't be read" in (await shop.sender()).notes[0]


async def test_two_teams_of_one_customer_are_listed_and_not_sent(shop):
    """Each of the two subscriptions would bill the usage of both."""
    await shop.subscribe("acme")
    await shop.subscribe("labs", "cus_acme")
    await shop.use(20)
    await shop.at("01-06T00:00")
    assert (await shop.sender()).shared.examples == ["acme: cus_acme"]
    await shop.use(3, "labs")
    await shop.at("01-07T00:00")
    sender = await shop.sender()
    assert (sender.shared.amount, sender.behind.amount, shop.stripe.meters.identifiers) == (23, 23, {})
    await shop.client.senders.set_customers({"labs": shop.stripe.customer("cus_labs")})
    await shop.at("02-06T00:00")
    assert (await shop.sender()).shared.accounts == 0


async def test_a_joined_account_is_listed_under_its_payer(shop):
    subscription = await shop.subscribe("acme")
    await shop.client.grant("branch", "api", 0, limit="soft", id="agreed")
    await shop.client.accounts.join("branch", into="acme", move_credits=False)
    await shop.use(103, "branch")
    await shop.use(20)
    await shop.at("01-06T00:00")
    shop.stripe.cancel(subscription)
    await shop.at("01-07T00:00")
    assert await shop.listed() == {"dropped": 23}


@pytest.mark.ci
async def test_excess_over_a_hard_limit_is_withheld_until_a_backdated_upgrade_covers_it(shop):
    await shop.client.plans.create(Plan("metered", {"api": Allowance(0, limit="soft")}))
    await shop.client.senders.set_customers({"acme": shop.stripe.customer("cus_acme")})
    shop.stripe.subscribe("cus_acme", {"base": 1, "calls": 1})
    await shop.client.accounts.set_billing("acme", day=5, time_zone="UTC")
    await shop.use(130)
    await shop.use(110, "stranger")
    await shop.at("01-06T12:00")
    await shop.use(50)
    await shop.at("01-07T00:00")
    sender = await shop.sender()
    assert (sender.withheld.amount, sender.unknown.accounts, shop.stripe.meters.identifiers) == (90, 0, {})
    await shop.client.subscribe("acme", "metered", when=moment("01-06T00:00"))
    await shop.at("02-06T00:00")
    assert (shop.invoiced(), (await shop.sender()).withheld.amount) == ([50], 40)


async def close_january(shop):
    """Close a month with 30 of excess on its second day, and 50 on its last day."""
    await shop.client.plans.create(Plan("metered", {"api": Allowance(0, limit="soft")}))
    await shop.client.senders.set_customers({"acme": shop.stripe.customer("cus_acme")})
    await shop.client.accounts.set_billing("acme", day=5, time_zone="UTC")
    await shop.at("01-06T12:00")
    await shop.use(130)
    await shop.at("02-04T12:00")
    await shop.use(50)
    await shop.at("02-05T12:00")
    await shop.client.close_bills((await shop.client.bill("acme", "last")).month)


def reported(shop, event_name="overage"):
    meter = shop.stripe.meters.create(event_name)["id"]
    return shop.stripe.meters.total("cus_acme", meter, 0, 2**40)


async def open_overage(shop):
    """Return how much payable overage the next bill has as adjustments."""
    lines = [one for one in (await shop.client.bill("acme", "2027-03")).adjustments if one.feature]
    return sum(line.change.difference - line.over_hard_limit for line in lines)


@pytest.mark.parametrize(("day", "sent"), [("02-06", 180), ("02-20", 50), ("03-20", 0)])
async def test_excess_that_becomes_payable_in_a_closed_bill_is_billed_once(shop, day, sent):
    """The sender reports the hours that aren't too old, and the next bill has the rest."""
    await close_january(shop)
    await shop.client.grant("acme", "api", 0, id="divides the month", starts_at=moment("01-10T00:00"))
    await shop.at(f"{day}T00:00")
    await shop.client.subscribe("acme", "metered", when=moment("01-06T00:00"))
    await shop.at(f"{day}T01:00")
    assert (reported(shop), await open_overage(shop)) == (sent, 180 - sent)


async def adjusted_lines(shop):
    """Return by settlement, and by plan, the differences of the overage and of its part over a hard limit."""
    return {
        one.settled_by: {
            line.plan: (part.over, part.over_hard_limit) for line in one.plans for part in line.features
        }
        for one in await shop.client.adjustments.list(OVERAGE, settled=True)
    }


@pytest.mark.parametrize(("limit", "open_line"), [("soft", (7, 0)), ("hard", (7, 7))])
async def test_the_open_and_the_sent_part_of_an_adjustment_have_their_own_plan_lines(shop, limit, open_line):
    """The first two plans' hours are too old to report. Both parts come from one review."""
    await shop.client.senders.set_customers({"acme": shop.stripe.customer("cus_acme")})
    for plan, own_limit, day in (("first", limit, "06"), ("second", "soft", "08"), ("third", "soft", "25")):
        await shop.client.plans.create(Plan(plan, {"api": Allowance(0, limit=own_limit)}))
        await shop.at(f"01-{day}T00:00")
        await shop.client.subscribe("acme", plan, when="now")
        await shop.use(1)
    await shop.at("02-20T00:00")
    await shop.client.close_bills((await shop.client.bill("acme", "last")).month)
    before = reported(shop)
    late = {"01-07": 7, "01-09": 3, "02-04": 11}
    await shop.client.ingest(
        [Event("acme", "calls", amount, moment(f"{day}T12:00")) for day, amount in late.items()]
    )
    await shop.at("02-20T01:00")
    assert await adjusted_lines(shop) == {
        None: {"first": open_line, "second": (3, 0)},
        "sender": {"third": (11, 0)},
    }
    assert reported(shop) - before == 11


async def test_a_sender_of_adjustments_reports_only_payable_overage(shop):
    await shop.client.senders.delete((await shop.sender()).id)
    shop.stripe.meters.create("late")
    await shop.send(f"tallymark.adjustments.{OVERAGE}", "late")
    await close_january(shop)
    await shop.use(7, when="02-04T13:00")
    await shop.at("02-06T00:00")
    (withheld,) = [one for one in (await shop.client.bill("acme", "2027-03")).adjustments if one.feature]
    assert (reported(shop, "late"), withheld.change.difference, withheld.over_hard_limit) == (0, 7, 7)
    await shop.client.subscribe("acme", "metered", when=moment("02-01T00:00"))
    await shop.at("02-07T00:00")
    assert (reported(shop, "late"), await open_overage(shop)) == (57, 0)


async def test_a_report_that_arrived_in_time_is_not_listed_when_its_lost_response_is_made_up_for(shop):
    async def fail(request):
        return (500, {}) if request.method == "POST" else None

    await shop.subscribe("acme")
    await shop.at("02-05T14:30")
    await shop.use(8)
    shop.stand_in.on_response = fail
    await shop.at("02-05T17:00")
    shop.stand_in.on_response = None
    await shop.at("02-05T21:00")
    await shop.restart()
    await shop.at("02-05T23:00")
    assert (shop.invoiced(), await shop.listed()) == ([8], {})


async def test_the_list_of_an_erased_account_keeps_its_amount(shop):
    subscription = await shop.subscribe("acme")
    await shop.use(20)
    await shop.at("01-06T00:00")
    shop.stripe.cancel(subscription)
    await shop.at("01-07T00:00")
    await shop.client.accounts.erase("acme")
    await shop.restart()
    await shop.at("01-08T00:00")
    sender = await shop.sender()
    assert (sender.uninvoiced.amount, sender.last_error) == (20, "")
    assert "acme" not in repr(sender)


async def test_a_followed_plan_has_the_overage_of_each_period_on_its_invoice(shop):
    """The last hours of a period draw on its own allowance.

    An upgrade whose webhook is lost ends the overage at Stripe's second.
    """
    await shop.restart(stripe_url=shop.stand_in.url, stripe_key=KEY, stripe_webhook_secret=WEBHOOK_SECRET)
    for code, amount in (("base", 1_000), ("large", 9_000)):
        await shop.client.plans.create(
            Plan(code, {"api": Allowance(amount, limit="soft")}, stripe_prices=[code])
        )
    subscription = shop.stripe.subscribe(
        shop.stripe.customer("cus_acme"), {"base": 1, "calls": 1}, reference="acme"
    )
    await shop.stand_in.deliver_all()
    for when, amount in (("01-20T12:00", 1_000), ("02-05T10:00", 60), ("02-20T12:00", 1_002)):
        await shop.at(when)
        await shop.use(amount)
    await shop.at("02-21T12:58")
    shop.stripe.update(subscription, {"large": 1, "calls": 1})
    await shop.at("02-21T12:59")
    await shop.use(500)
    await shop.at("02-21T14:00")
    await shop.at("03-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([60, 2], {})


@pytest.mark.release
@pytest.mark.timeout(900)
async def test_idle_senders_and_the_follower_read_under_5000_times_a_month(shop):
    """Two senders have reported for 100 subscribers.

    Three days, in which all renew, stand for every three days of a month. The clock stops for each of the
    follower's polls. Comparisons go by the machine's clock, so their whole budget is added.
    """
    await shop.restart(stripe_url=shop.stand_in.url, stripe_key=KEY, stripe_webhook_secret=WEBHOOK_SECRET)
    await shop.client.plans.create(Plan("base", {"api": Allowance(10, limit="soft")}, stripe_prices=["base"]))
    shop.stripe.meters.create("calls")
    await shop.send("calls", "calls")
    accounts = [f"a{number}" for number in range(100)]
    for number, account in enumerate(accounts):
        if number % 20 == 0:
            await shop.at(f"01-06T{number // 5:02}:07")
        shop.stripe.subscribe(
            shop.stripe.customer(f"cus_{account}"), {"base": 1, "calls": 1}, reference=account
        )
        await shop.stand_in.deliver_all()
    await shop.at("02-04T20:00")
    await shop.client.ingest([Event(account, "calls", 17) for account in accounts])
    for hour in ("04T22", "05T00"):
        await shop.at(f"02-{hour}:00")
    reads = shop.stand_in.api.read_counts
    reads.clear()
    for _ in range(3 * 24 * 60 // 14 + 1):
        await shop.client.advance_clock(minutes=14)
        await shop.stand_in.catch_up()
        await shop.stand_in.deliver_all()
    assert [shop.invoiced(account)[0] for account in accounts] == [7] * 100
    assert [(one.notes, one.paused) for one in await shop.client.senders.list()] == [([], "")] * 2
    monthly = reads.total() * 31 // 3 + limits.STRIPE_COMPARISON_READS
    assert 31 * 24 * 4 < monthly < 5_000, reads  # the follower alone polls four times an hour
    print(f"{monthly:,} reads in 31 days; in three days: {dict(reads)}")


@pytest.mark.parametrize("is_cut", [True, False])
async def test_a_change_in_a_bills_first_hour_stays_open_once_that_hour_is_too_old(shop, is_cut):
    """The month starts inside the hour. If that was set later, the hour was reported whole."""

    async def subscribe():
        start = moment("01-06T08:08:34")
        await shop.client.subscribe("acme", "flat", anchor=start, when=start)

    await shop.client.plans.create(Plan("flat", {"api": Allowance(1_000)}))
    await shop.client.senders.set_customers({"acme": shop.stripe.customer("cus_acme")})
    shop.stripe.meters.create("calls")
    await shop.send("calls", "calls")
    await shop.at("01-06T08:30")
    if is_cut:
        await subscribe()
    await shop.use(5, when="01-06T08:01")
    await shop.client.ingest(Event("acme", "calls", 40, id="wrong"))
    await shop.at("01-07T00:00")
    if not is_cut:
        await subscribe()
    await shop.at("02-20T00:00")
    await shop.client.close_bills((await shop.client.bill("acme", "last")).month)
    await shop.client.void("acme", "calls", id="wrong")
    await shop.use(2, when="02-01T00:00")
    await shop.at("02-20T01:00")
    lines = [one for one in (await shop.client.bill("acme")).adjustments if not one.feature]
    assert (sum(one.total for one in lines), reported(shop, "calls")) == (-40, 47)


async def test_a_list_of_an_earlier_release_gets_the_reason_unsure(shop):
    subscription = await shop.subscribe("acme")
    sender = await shop.sender()
    schema = list_schema(sender.id, await shop.client.metrics.get(ledger_code(sender.id)))
    earlier = DimensionFilter(key="reason", values=["late", "dropped", "no_price"])
    await shop.client.metrics.create(msgspec.structs.replace(schema, filters=[earlier]))
    await shop.use(20)
    await shop.at("01-20T10:10")
    shop.stripe.cancel(subscription)
    await shop.at("01-21T00:00")
    assert await shop.listed() == {"dropped": 20}
    assert (await shop.client.metrics.get(schema.code)).filters == schema.filters
