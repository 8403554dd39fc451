"""What an account has used in its running period, in its entitlement and in the list of customers."""

import pytest

from tallymark import AggType, Allowance, Draw, Event, Feature, MetricSchema, Plan

from ..features.test_node_draws import at, site  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci


async def figures(shop):
    """Return what Acme has used in its period, the overage in that, and the amount.

    The core computes the same for the list's filter, and the check of the filter compares the two.
    """
    found = await shop.client.entitlement("acme", "api")
    fraction = found.period_used / found.period_amount if found.period_amount else 0
    pages = [await shop.client.customers("api", min_share=fraction + more) for more in (0, 1e-9)]
    assert [[row.period_share or 0 for row in page.rows] for page in pages] == [[fraction], []]
    return found.period_used, found.period_overage, found.period_amount


async def subscribe(shop, allowance):
    await shop.client.plans.create(Plan("pro", {"api": allowance}))
    await shop.client.subscribe("acme", "pro")


async def test_top_ups_that_are_long_gone_are_not_used_in_this_month(site):  # noqa: F811
    client = site.client
    await subscribe(site, Allowance(20))
    for month in (5, 6, 7):
        await site.go_to(month, 10)
        await client.grant("acme", "api", 40, paid=True)
        assert await client.take("acme", "calls", 60)
        assert await figures(site) == (60, 0, 60)
    await site.go_to(8, 1, 9)
    assert await figures(site) == (0, 0, 20)
    (row,) = (await client.customers("api")).rows
    assert (row.entitlement.total_used, row.entitlement.amount, row.share) == (120, 140, 120 / 140)
    await site.use(5)
    await site.use(7, at(7, 20))
    assert await figures(site) == (5, 0, 20)


async def test_the_list_sorts_by_the_running_period(site):  # noqa: F811
    for account, amount, used in (("acme", 100, 95), ("globex", 50, 0)):
        await site.client.grant(account, "api", amount)
        await site.use(used, account=account)
    await site.go_to(6, 2)
    await site.client.ingest([Event("acme", "calls", 1), Event("globex", "calls", 20)])
    for order in ("-share", "-used", "-amount"):
        page = await site.client.customers("api", order=order)
        assert [row.account for row in page.rows] == ["globex", "acme"]


async def test_credits_alone_count_in_the_billing_month(site):  # noqa: F811
    await site.client.accounts.set_billing("acme", day=17, time_zone="UTC")
    await site.client.grant("acme", "api", 10)
    await site.use(13)
    assert await figures(site) == (13, 3, 10)
    await site.go_to(5, 18)
    assert await figures(site) == (0, 0, 0)
    await site.client.grant("acme", "api", 4, expires_at=at(5, 20))
    await site.client.grant("acme", "api", 30)
    await site.use(9)
    await site.go_to(6, 2)
    assert await figures(site) == (9, 0, 34)


@pytest.mark.parametrize(("every", "reset"), [("day", (5, 11)), ("month", (6, 10))])
async def test_an_allowance_with_other_windows_than_the_billing_month_sets_the_period(site, every, reset):  # noqa: F811
    await site.go_to(5, 10)
    await site.client.grant("acme", "api", 10, every=every, limit="soft")
    await site.client.grant("acme", "api", 30)
    await site.go_to(reset[0], reset[1] - 1, 12)
    await site.use(25)
    assert await figures(site) == (25, 0, 40)
    await site.go_to(*reset, 12)
    assert await figures(site) == (0, 0, 25)
    await site.use(27)
    assert await figures(site) == (27, 2, 25)


async def test_a_load_counts_in_the_period_once_it_is_applied(site):  # noqa: F811
    client = site.client
    await client.grant("acme", "api", 10, every="day")
    await client.grant("acme", "api", 30)
    await site.use(25)
    await site.go_to(5, 2, 12)
    load = await client.loads.create("calls", "missed")
    await client.ingest(Event("acme", load.code, 12, at(5, 2, 6)))
    assert await figures(site) == (0, 0, 25)
    await client.loads.apply("calls", "missed")
    assert await figures(site) == (12, 0, 25)


async def test_usage_from_before_the_feature_does_not_count(site):  # noqa: F811
    client = site.client
    await site.go_to(5, 10, 12)
    await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM))
    await client.features.create(Feature("ci", [Draw("jobs")], default=Allowance(30, "day")))
    await client.ingest([Event("acme", "jobs", 7, at(5, 10, 6)), Event("acme", "jobs", 2)])
    found = await client.entitlement("acme", "ci")
    assert (found.period_used, found.period_amount, found.left) == (2, 30, 28)


async def test_a_yearly_allowance_counts_in_its_year_and_credits_in_the_month(site):  # noqa: F811
    await subscribe(site, Allowance(100, "year"))
    await site.use(90)
    await site.go_to(6, 2)
    assert await figures(site) == (90, 0, 100)
    await site.client.grant("acme", "api", 50)
    await site.use(40)
    assert await figures(site) == (130, 0, 150)
    await site.go_to(11, 2)
    await site.use(5)
    assert await figures(site) == (105, 0, 120)


async def test_a_change_of_plan_does_not_begin_a_period(site):  # noqa: F811
    await subscribe(site, Allowance(10))
    await site.client.grant("acme", "api", 30)
    await site.use(25)
    await site.go_to(5, 12)
    await site.client.plans.create(Plan("max", {"api": Allowance(100)}))
    await site.client.subscribe("acme", "max")
    assert await figures(site) == (25, 0, 130)
