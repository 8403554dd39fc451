"""Commitments: a yearly allowance that rolls over, on a server with a test clock."""

import datetime as dt

import pytest

from tallymark import Allowance, InvalidRequestError, Plan, Rollover, UnavailableError
from tallymark_store.calls import subscriptions

from ..features.test_node_draws import at, site  # noqa: F401 - a fixture

pytestmark = pytest.mark.long


def commitment(code="commit", amount=12_000, term="year", **rollover):
    allowance = Allowance(amount, "year", "soft", rollover=Rollover(**rollover) if rollover else None)
    return Plan(code, {"api": allowance}, term=term)


def on(year, month, day):
    return dt.datetime(year, month, day, tzinfo=dt.UTC)


@pytest.fixture
async def shop(site):  # noqa: F811
    """Acme has committed to 12,000 a year from 1 May 2041, and has used 9,000."""
    await site.client.plans.create(commitment(months=12))
    await site.client.subscribe("acme", "commit", anchor=at(5, 1))
    await site.use(9_000)
    return site


async def left_on(shop, *date, account="acme"):
    await shop.client.advance_clock(to=on(*date))
    return await shop.left(account)


@pytest.mark.ci
async def test_the_rest_of_a_commitment_is_used_first_in_the_next_year_and_then_expires(shop):
    assert [await left_on(shop, 2042, 4, 30), await left_on(shop, 2042, 5, 2)] == [3_000, 15_000]
    await shop.use(1_000, at(12, 1))
    assert (await shop.client.entitlement("acme", "api")).rolled_over == 2_000
    await shop.use(500)
    assert [await left_on(shop, 2043, 4, 30), await left_on(shop, 2043, 5, 2)] == [13_500, 24_000]
    await shop.stop()
    await shop.start()
    assert await left_on(shop, 2050, 9, 9) == 24_000


@pytest.mark.parametrize(("more", "over", "left"), [(5_000, 2_000, 12_000), (0, 0, 15_000)])
async def test_an_early_renewal_begins_a_year_with_the_rest_and_repays_no_overage(shop, more, over, left):
    await shop.use(more)
    await shop.go_to(11, 25)
    renewed = await shop.client.subscribe("acme", "commit", first_month="new")
    assert (await shop.left(), f"{renewed.term_ends_at:%F}") == (left, "2042-11-25")
    assert (await left_on(shop, 2042, 5, 2), (await shop.month(5))[1]) == (left, over)
    await shop.client.subscribe("acme", "commit", first_month="new")
    assert [await shop.left(), await left_on(shop, 2043, 5, 4)] == [left + 12_000, 24_000]


@pytest.mark.parametrize(
    ("plan", "lefts"),
    [
        (commitment("other", 20_000), [23_000, 20_000, 20_000]),
        (commitment("other", 20_000, max=25_000), [23_000, 40_000, 45_000]),
        (commitment("other", 100, months=24), [3_100, 200, 300]),
        (Plan("other", {"api": Allowance(100)}), [100, 100, 100]),
    ],
)
async def test_carried_amounts_outlast_a_change_to_another_yearly_plan(shop, plan, lefts):
    await shop.client.plans.create(plan)
    await left_on(shop, 2042, 6, 1)
    await shop.client.subscribe("acme", "other", when="now")
    assert [await left_on(shop, year, 7, 1) for year in (2042, 2043, 2044)] == lefts


async def test_a_pause_keeps_the_rest_of_a_year_that_is_paid_by_the_month(shop):
    await shop.client.plans.create(commitment("monthly", term="month", months=12))
    await shop.client.subscribe("globex", "monthly")
    await shop.use(9_000, account="globex")
    assert await left_on(shop, 2042, 6, 1, account="globex") == 15_000
    await shop.use(4_000, account="globex")
    await shop.client.pause("globex")
    assert await left_on(shop, 2045, 2, 1, account="globex") == 0
    await shop.client.resume("globex")
    assert await shop.left("globex") == 23_000


async def test_a_cancelled_commitment_is_used_before_credits_that_outlast_it(shop):
    client = shop.client
    await shop.go_to(5, 3)
    await client.grant("acme", "api", 500, expires_at=on(2042, 9, 1))
    await shop.use(400)
    assert [one.left for one in await client.grants("acme", "api")] == [100]
    await shop.go_to(12, 5)
    await client.close_bills("2041-05")
    await client.cancel("acme")
    assert [one.left for one in await client.grants("acme", "api")] == [500]
    (adjustment,) = (await client.bill("acme", "2041-06")).adjustments
    assert (adjustment.included, adjustment.plans[0].features[0].included) == (0, 400)
    assert await left_on(shop, 2042, 5, 2) == 500
    await client.subscribe("acme", "commit")
    assert await shop.left() == 12_500


@pytest.mark.long
async def test_an_erasure_ends_a_commitment_and_adjusts_its_closed_plan_lines(shop):
    client, number = shop.client, await shop.client.account_number("acme")
    await shop.go_to(5, 3)
    await client.grant("acme", "api", 500, expires_at=on(2042, 9, 1))
    await shop.use(400)
    await shop.go_to(6, 5)
    await client.close_bills("2041-05")
    await client.bill("acme", "2041-06")
    await client.accounts.erase("acme")
    history = await client.balance_history(number, "api", "2041-06")
    assert (await client.entitlement(number, "api")).left == 0
    assert -500 in [one.amount for one in history.entries if one.kind == "expired"]  # the whole grant
    (adjustment,) = (await client.bill(number, "2041-06")).adjustments
    assert (adjustment.included, adjustment.plans[0].features[0].included) == (0, 400)


async def test_what_if_replays_the_end_of_a_year(shop):
    await left_on(shop, 2042, 5, 9)
    await shop.use(14_500)
    await left_on(shop, 2042, 6, 9)
    (found,) = (await shop.client.plans.what_if(commitment(months=12, max=1_000))).accounts
    assert [(one.included, one.over) for one in found.what_if.months if one.used] == [(13_000, 1_500)]


async def test_parts_of_years_and_older_stores_are_refused(shop, monkeypatch):
    with pytest.raises(InvalidRequestError, match="whole years"):
        await shop.client.plans.create(commitment("short", months=3))
    monkeypatch.setattr(subscriptions, "V14_PRORATED_WINDOWS", 99)
    with pytest.raises(UnavailableError, match="yearly rollover"):
        await shop.client.subscribe("globex", "commit", timeout=1)
