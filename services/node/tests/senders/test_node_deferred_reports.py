"""`late="next_invoice"` with amounts over time, adjustments and retention, by the stand-in's invoices."""

import datetime as dt

import msgspec
import pytest

from tallymark import AggType, Event, MetricSchema, PeriodType
from tallymark_alerts.senders.runs.clock_stops import ClockStops
from tallymark_protocol.errors import ErrorCode, InvalidRequestError

from .test_node_invoiced_overage import defer, moment, shop

__all__ = ["shop"]

pytestmark = pytest.mark.long

ADJUSTMENTS = "tallymark.adjustments.jobs"


async def sell_jobs(shop, agg_type=AggType.SUM, **options):
    """Create the metric `jobs` and a subscription, and leave no sender."""
    await shop.client.senders.delete((await shop.sender()).id)
    await shop.client.metrics.create(
        MetricSchema(code="jobs", agg_type=agg_type, period_type=PeriodType.CALENDAR, **options)
    )
    await shop.client.senders.set_customers({"acme": shop.stripe.customer("cus_acme")})
    shop.stripe.subscribe("cus_acme", {"base": 1, "calls": 1})


async def send(shop, code="jobs"):
    await shop.send(code)
    await defer(shop)


async def use(shop, *amounts):
    events = [Event("acme", "jobs", amount, moment(when), id=when) for amount, when in amounts]
    assert (await shop.client.ingest(events)).ok


async def close_months(shop, first, last):
    """Close months, counted from January 2027, and let retention act. Only months with events count."""
    starts = [
        dt.datetime(2027 + one // 12, one % 12 + 1, 10, tzinfo=dt.UTC) for one in range(first - 1, last + 1)
    ]
    await shop.client.advance_clock(to=starts.pop())
    assert (await shop.client.ingest([Event("globex", "calls", 1, start) for start in starts])).ok
    for start in starts:
        await shop.client.close_bills(f"{start:%Y-%m}")
    for _ in range(2):
        await shop.client.advance_clock(days=2)


async def has_january(shop):
    try:
        await shop.client.query("acme", "jobs", (moment("01-20T00:00"), moment("01-21T00:00")))
    except InvalidRequestError as error:
        if error.code != ErrorCode.EVENTS_DROPPED:
            raise
        return False
    return True


@pytest.mark.parametrize("day", ["02-10", "03-01"])
async def test_late_changes_of_an_amount_over_time_are_invoiced_once_with_their_fractions(
    shop, day, monkeypatch
):
    """On 1 March, the changes are older than Stripe accepts. The clock doesn't stop at each idle hour."""
    monkeypatch.setattr(
        "tallymark_alerts.senders.runs.reporter.ClockStops",
        lambda sender, zone: ClockStops(msgspec.structs.replace(sender, is_over_time=False), zone),
    )
    await sell_jobs(shop, AggType.TIME_SUM, time_unit="day")
    await send(shop)
    await shop.at("01-21T00:00")
    await use(shop, (101, "01-20T00:00"), (-101, "01-20T12:00"))  # 50.5 job-days
    await shop.at(f"{day}T00:00")
    await shop.client.close_bills("2027-01")
    await use(shop, (43, "01-10T00:00"), (-43, "01-10T06:00"))  # 10.75
    await use(shop, (-101, "01-20T06:00"), (101, "01-20T12:00:00"))  # -25.25
    await shop.at("03-10T00:00")
    assert (await shop.sender()).waiting_credit.amount == -14
    await shop.restart()
    await use(shop, (120, "03-09T00:00"), (-120, "03-09T04:00"))  # 20
    await shop.at("04-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([50, 0, 6], {})
    assert await shop.client.adjustments.list("jobs") == []


async def test_late_usage_goes_on_the_next_invoice_of_an_unpaid_subscription(shop):
    await sell_jobs(shop)
    await send(shop)
    shop.stripe.decline("cus_acme")
    await shop.at("01-21T00:00")
    await use(shop, (30, "01-20T00:00"))
    await shop.at("02-25T00:00")
    assert [one["status"] for one in shop.stripe.objects["subscription"].values()] == ["unpaid"]
    await use(shop, (8, "01-30T00:00"))
    await shop.at("03-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([30, 8], {})


async def test_a_negative_adjustment_waits_for_a_positive_one(shop):
    await sell_jobs(shop)
    await send(shop, ADJUSTMENTS)
    await shop.at("02-02T00:00")
    await use(shop, (30, "01-20T00:00"))
    await shop.client.close_bills("2027-01")
    await shop.client.void("acme", "jobs", id="01-20T00:00")
    await shop.at("02-03T00:00")
    await shop.at("03-20T00:00")
    assert (await shop.sender()).waiting_credit.amount == -30
    await shop.restart()
    await use(shop, (50, "01-21T00:00"))
    await shop.at("03-21T00:00")
    await shop.at("04-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([0, 0, 20], {})
    assert (await shop.sender()).waiting_credit.amount == 0


async def test_retention_does_not_turn_an_invoiced_adjustment_into_a_credit(shop):
    """The adjustment is of February, and the sender settles it in June."""
    await shop.restart(retain_months=13)
    await sell_jobs(shop)
    await close_months(shop, 1, 1)
    await use(shop, (30, "01-20T00:00"))
    await shop.at("02-20T00:00")
    assert len(await shop.client.adjustments.list("jobs")) == 1
    await shop.at("06-10T00:00")
    await send(shop, ADJUSTMENTS)
    await shop.at("06-10T00:10")
    await shop.at("06-11T00:00")
    await close_months(shop, 2, 15)
    assert (sum(shop.invoiced()), await shop.listed()) == (30, {})
    assert (await shop.sender()).waiting_credit.amount == 0


async def report_january(shop):
    await shop.restart(retain_daily_months=3)
    await sell_jobs(shop)
    await send(shop)
    await shop.at("01-21T00:00")
    await use(shop, (30, "01-20T00:00"))
    await shop.at("04-20T00:00")


async def test_a_waiting_credit_holds_retention_until_it_is_invoiced(shop):
    await report_january(shop)
    await shop.client.void("acme", "jobs", id="01-20T00:00")
    await close_months(shop, 1, 5)
    assert (await has_january(shop), (await shop.sender()).waiting_credit.amount) == (True, -30)
    await use(shop, (50, "06-12T00:00"))
    await close_months(shop, 6, 6)
    assert not await has_january(shop)
    await use(shop, (4, "05-20T00:00"))
    await shop.at("08-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([30, 0, 0, 0, 0, 20, 4], {})


async def test_usage_that_has_moved_from_a_deleted_month_is_not_invoiced_again(shop):
    await report_january(shop)
    await shop.client.amend("acme", "jobs", id="01-20T00:00", timestamp=moment("03-02T00:00"))
    await close_months(shop, 1, 5)
    assert not await has_january(shop)
    await shop.at("07-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([30, 0, 0, 0, 0, 0], {})


async def test_usage_that_arrives_just_before_retention_seals_its_day_is_deferred(shop, monkeypatch):
    """A paused sender without a hold stands for one that hasn't seen the usage yet."""
    monkeypatch.setattr("tallymark_ingest.history.retention._hold_of", lambda _: None)
    await report_january(shop)
    sender = await shop.sender()
    await shop.client.senders.pause(sender.id)
    await use(shop, (7, "03-02T00:00"))
    await close_months(shop, 1, 5)
    assert not await has_january(shop)
    await shop.client.senders.resume(sender.id)
    await shop.at("07-06T00:00")
    assert (shop.invoiced(), await shop.listed()) == ([30, 0, 0, 0, 0, 7], {})
