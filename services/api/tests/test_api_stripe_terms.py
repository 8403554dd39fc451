"""What an account should have according to Stripe's subscriptions, and what an event signals."""

import datetime as dt
import json

import pytest

from tallymark import InvalidRequestError, Plan
from tallymark_api.stripe.objects import AnchorConfig, Page, Price, Recurring, Subscription, SubscriptionItem
from tallymark_api.stripe.signals import subjects_of
from tallymark_api.stripe.terms import Terms, target_of

PLANS = {
    "price_pro": Plan("pro"),
    "price_pro_usage": Plan("pro"),
    "team_monthly": Plan("team"),
    "price_extra": Plan("extra", kind="add_on"),
}


def seconds(text):
    return int(dt.datetime.fromisoformat(f"{text}T15:00Z").timestamp())


NOW = seconds("2027-02-10")


def item(price="price_pro", quantity=1, *, key=None, end="2027-03-05", interval="month", usage="licensed"):
    return SubscriptionItem(
        "si", Price(price, key, Recurring(interval, usage)), NOW - 1, seconds(end), quantity
    )


def subscription(*items, created=0, status="active", anchor="2027-01-05", at_period_end=False, **fields):
    page = Page(list(items or [item()]), has_more=False)
    return Subscription(
        f"sub_{created}", "cus_1", created, status, page, seconds(anchor), at_period_end, **fields
    )


def target(*subscriptions, keeps_past_due=True):
    return target_of(subscriptions, PLANS, NOW, keeps_past_due=keeps_past_due)


@pytest.mark.parametrize(
    ("anchor", "end", "interval", "config", "day"),
    [
        ("2027-01-31", "2027-02-28", "month", None, 31),
        ("2027-01-29", "2027-02-28", "month", None, 29),
        ("2027-01-28", "2027-02-28", "month", None, 28),
        ("2024-02-29", "2027-02-28", "year", None, 29),
        ("2027-02-28", "2027-02-28", "month", AnchorConfig(31), 31),
        ("2027-01-05", "2027-02-20", "month", None, 20),  # the item's period counts, not the anchor
        ("2027-01-05", "2027-02-16", "week", None, None),
    ],
)
def test_the_billing_day_survives_short_months(anchor, end, interval, config, day):
    cycle = target(
        subscription(item(end=end, interval=interval), anchor=anchor, billing_cycle_anchor_config=config)
    ).cycle
    assert (cycle and cycle.day) == day


def test_a_period_that_a_cancellation_cuts_short_keeps_the_billing_day():
    assert target(subscription(item(end="2027-02-20"), cancel_at=seconds("2027-02-20"))).cycle.day == 5


def test_only_paid_subscriptions_and_trials_give_a_plan():
    states = (
        "active",
        "trialing",
        "past_due",
        "unpaid",
        "paused",
        "incomplete",
        "incomplete_expired",
        "canceled",
    )
    assert [one for one in states if target(subscription(status=one)).plans] == [
        "active",
        "trialing",
        "past_due",
    ]
    assert not target(subscription(status="past_due"), keeps_past_due=False).plans


def test_times_that_have_passed_hold_though_stripe_is_behind():
    assert target(subscription(status="trialing", trial_end=NOW)).plans == {"pro": Terms(1, None, None)}
    assert not target(subscription(cancel_at=NOW)).plans
    assert target(subscription(at_period_end=True)).plans["pro"].ends_at.timestamp() == seconds("2027-03-05")


def test_quantities_add_up_and_metered_prices_have_none():
    metered = [item(price, None, usage="metered") for price in ("price_pro_usage", "price_overage")]
    found = target(
        subscription(item(quantity=3), *metered, item("price_extra", 2)),
        subscription(item("price_extra", 5), created=1),
    )
    assert ({code: terms.quantity for code, terms in found.plans.items()}, found.mismatches) == (
        {"pro": 3, "extra": 7},
        [],
    )
    assert not target(subscription(item(quantity=0))).plans


def test_the_newest_plan_of_a_group_holds():
    found = target(subscription(item("price_9", key="team_monthly"), created=2), subscription(created=1))
    assert (list(found.plans), [one.cause for one in found.mismatches]) == (["team"], ["plan_conflict"])


def test_an_event_signals_only_ids():
    def subjects(kind, **fields):
        return subjects_of(json.dumps({"type": kind, "data": {"object": fields}}).encode())

    assert subjects("checkout.session.completed", id="cs_1", customer="cus_1") == [("checkout", "cs_1")]
    assert subjects("customer.subscription.paused", customer="cus_1") == [("customer", "cus_1")]
    assert subjects("customer.subscription.paused", customer="../all") == []
    assert (
        subjects("charge.refunded", payment_intent=None) == subjects("invoice.paid", customer="cus_1") == []
    )
    with pytest.raises(InvalidRequestError, match="not a snapshot event"):
        subjects_of(b'{"type": "v1.billing.meter.no_meter_found"}')
