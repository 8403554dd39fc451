"""Excess over a hard limit as a debt, on a server with a test clock."""

import pytest
from msgspec.structs import replace

from tallymark import Draw, Event, Feature
from tallymark_documents.exports.rows import Rows
from tallymark_documents.periods import RangeParams, period_of
from tallymark_protocol.definitions.debt_moves import DebtStep, debt_event, debt_step_of
from tallymark_protocol.definitions.features import moves_credits
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.ledger.reads.debts import debtors

from .test_node_draws import at, site  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci


@pytest.fixture
async def shop(site):  # noqa: F811
    """A site on 5 May. Acme has bought 10, and used 13 on 3 May."""
    await carry(site, True)
    await site.client.grant("acme", "api", 10, id="first")
    await site.go_to(5, 5)
    await site.client.ingest(Event("acme", "calls", 13, at(5, 3), id="job"))
    return site


async def carry(shop, value):
    await shop.client.features.update(Feature("api", [Draw("calls")], carry_debt=value))


async def balance(shop, account="acme"):
    """Return what is left, and the debt."""
    found = await shop.client.entitlement(account, "api")
    return found.left, found.debt


async def billed(shop, month, account="acme"):
    """Return the debt that a bill has incurred and paid; None without a line."""
    lines = (await shop.client.bill(account, f"2041-{month:02}")).features
    return (lines[0].debt_incurred, lines[0].debt_paid) if lines else None


async def adjusted(shop, month):
    lines = (await shop.client.bill("acme", f"2041-{month:02}")).adjustments
    return {one.change.period.start.month: (one.debt_incurred, one.debt_paid) for one in lines if one.feature}


async def test_the_next_top_up_pays_what_a_job_cost_beyond_the_balance(shop):
    client = shop.client
    await client.grant("globex", "api", 10)
    async with client.reserve("globex", "api", 9) as job:
        job.use({"calls": 13})
    assert await balance(shop, "globex") == (0, 3)
    await client.grant("globex", "api", 10)
    assert not await client.take("globex", "calls", 8)
    found = await client.entitlement("globex", "api")
    assert (found.amount, found.total_used, found.overage, found.left, found.debt) == (20, 13, 0, 7, 0)


async def test_usage_that_a_future_grant_will_pay_is_debt_and_overage_until_then(site):  # noqa: F811
    async def figures():
        found, grants = await client.entitlement("acme", "api"), await client.grants("acme", "api")
        listed = (await client.customers("api", has_overage=True)).total
        return found.total_used, found.overage, found.debt, found.left, grants[1].used, listed

    client = site.client
    await carry(site, True)
    await client.grant("acme", "api", 10)
    await client.grant("acme", "api", 10, starts_at=at(5, 8))
    await site.use(13)
    assert await figures() == (13, 3, 3, 0, 0, 1)
    await site.go_to(5, 9)
    assert await figures() == (13, 0, 0, 7, 3, 0)


async def test_a_payment_is_on_the_bill_of_its_own_time_and_a_void_returns_its_credits(shop):
    client = shop.client
    await shop.go_to(6, 2)
    await client.close_bills("2041-05")
    await client.grant("acme", "api", 2)
    assert await balance(shop) == (0, 1)
    await client.grant("acme", "api", 8)
    assert [await billed(shop, 5), await billed(shop, 6), await adjusted(shop, 6)] == [(3, 0), (0, 3), {}]
    await shop.go_to(7, 2)
    assert (await client.close_bills("2041-06")).closed == 1
    await client.void("acme", "calls", id="job")
    assert await balance(shop) == (20, 0)
    assert [await billed(shop, 6), await adjusted(shop, 7)] == [(0, 3), {5: (-3, 0), 6: (0, -3)}]
    await shop.go_to(8, 2)
    await client.close_bills("2041-07")
    for month, expected in (("2041-06", [["0", "3"]]), ("2041-07", [["-3", "0"], ["0", "-3"]])):
        pages = Rows(client, period_of(RangeParams(period=month)), has_debt=True).of_features(["api"])
        assert sorted([cells[3:] async for page in pages for *_, cells in page]) == expected


@pytest.mark.parametrize(("amount", "limit", "over"), [(3, "hard", 0), (0, "soft", 3)])
async def test_credits_return_if_a_backdated_grant_covers_the_debt_or_makes_it_payable(
    shop, amount, limit, over
):
    await shop.client.grant("acme", "api", 10)
    await shop.client.grant("acme", "api", amount, every="month", limit=limit, starts_at=at(5, 2))
    assert (await balance(shop), await billed(shop, 5), (await shop.month(5))[1]) == ((10, 0), (0, 0), over)


async def test_no_allowance_pays_debt_and_no_trial_incurs_it(shop):
    await shop.client.subscribe("acme", "plain", trial_ends_at=at(5, 10), after_trial="continue")
    await shop.go_to(5, 6)
    await shop.use(150)
    assert await balance(shop) == (0, 3)
    await shop.client.grant("acme", "api", 50, every="month")
    await shop.client.grant("acme", "api", None, expires_at=at(5, 7))
    await shop.go_to(6, 20)
    assert await balance(shop) == (150, 3)


async def test_only_usage_from_the_time_of_the_setting_is_debt(shop):
    await carry(shop, False)
    await shop.use(100)
    await shop.go_to(5, 8)
    await carry(shop, True)
    await shop.use(4)
    assert await balance(shop) == (0, 7)
    await shop.use(100, at(5, 7))
    await shop.use(1, at(5, 4))
    await carry(shop, None)
    await shop.client.grant("acme", "api", 10)
    assert await balance(shop) == (2, 0)


async def test_a_refund_reopens_the_debt_that_its_grant_no_longer_covers(shop):
    await shop.client.grant("acme", "api", 10, id="second")
    await shop.go_to(6, 2)
    for amount, expected in ((5, (2, 0)), (1, (0, 2)), (0, (0, 3)), (10, (7, 0)), (0, (0, 3))):
        await shop.client.change_grant("acme", "api", "second", amount=amount)
        assert await balance(shop) == expected
        assert (await shop.client.entitlement("acme", "api")).total_used == 13
    assert [await billed(shop, 5), await billed(shop, 6)] == [(3, 3), (0, -3)]


async def test_a_grant_that_starts_later_pays_at_its_start(shop):
    await shop.client.accounts.set_billing("acme", day=1, time_zone="UTC")
    await shop.client.grant("acme", "api", 10, starts_at=at(7, 20))
    await shop.go_to(5, 6)
    await shop.use(2)
    await shop.client.accounts.set_billing("acme", day=15, time_zone="UTC")
    await shop.go_to(7, 19)
    assert (await balance(shop), await billed(shop, 8)) == ((0, 5), None)
    await shop.go_to(7, 20)
    assert not await shop.client.take("acme", "calls", 6)
    assert (await balance(shop), await billed(shop, 7), await billed(shop, 8)) == ((5, 0), None, (0, 5))


async def test_debt_outlasts_shed_months_and_a_restart(shop):
    await shop.go_to(7, 2)
    await shop.client.grant("acme", "api", 2, id="second")
    await shop.go_to(12, 1)
    await shop.stop()
    await shop.start()
    assert (len(shop.ledger.tables.months), len(debtors(shop.ledger, 0, -1, 10))) == (0, 1)
    assert (await balance(shop), await billed(shop, 7)) == ((0, 1), (0, 2))
    await shop.use(4, at(5, 4))
    await shop.client.grant("acme", "api", 1, starts_at=at(6, 10), expires_at=at(6, 11))
    await shop.client.change_grant("acme", "api", "second", amount=0)
    assert (await balance(shop), await billed(shop, 5), await billed(shop, 6)) == ((0, 6), (7, 0), (0, 1))


async def test_a_sealed_month_keeps_its_debt_and_gets_an_adjustment(shop):
    schema = await shop.client.metrics.get("calls")
    await shop.client.metrics.update(replace(schema, grace_seconds=3_600))
    await shop.go_to(6, 2)
    await shop.client.grant("acme", "api", 10, starts_at=at(5, 2))
    assert await balance(shop) == (7, 0)
    for month in (7, 12):
        await shop.go_to(month, 1)
        await shop.stop()
        await shop.start()
        assert (await billed(shop, 5), await adjusted(shop, 6)) == ((3, 0), {5: (-3, 0)})


async def test_of_the_credits_that_a_join_brings_those_that_expire_first_pay_the_debt(shop):
    await shop.client.grant("team", "api", 3, expires_at=at(6, 1))
    await shop.client.grant("team", "api", 50)
    await shop.client.accounts.join("team", into="acme")
    await shop.go_to(6, 2)
    assert await balance(shop) == (50, 0)


async def test_a_join_moves_debt_and_a_separation_returns_what_is_unpaid(shop):
    client = shop.client

    async def balances():
        await client.advance_clock(minutes=1)
        return [await balance(shop), await balance(shop, "payer")]

    await client.grant("payer", "api", 1)
    await client.accounts.join("acme", into="payer")
    assert await balances() == [(0, 0), (0, 2)]
    await shop.use(4, at(5, 4))
    await shop.use(20, account="payer")
    assert await balances() == [(0, 0), (0, 26)]
    assert await billed(shop, 5, "payer") == (27, 1)
    await client.accounts.separate("acme")
    assert await balances() == [(0, 6), (0, 20)]
    await shop.go_to(12, 1)
    await shop.stop()
    await shop.start()
    client = shop.client
    number, payer = [await client.account_number(one) for one in ("acme", "payer")]
    await client.ingest(debt_event(payer, "api", DebtStep(f"join/{number}/1/0", 1, 3)))  # a late repeat
    assert await balance(shop, "payer") == (0, 20)
    await client.void("acme", "calls", id="job")
    assert await balances() == [(6, 0), (0, 19)]


async def test_moved_credits_have_paid_their_debt_and_debt_can_stay_with_the_credits(shop):
    await shop.client.account_number("payer", registers=True)
    await shop.client.accounts.join("acme", into="payer", move_credits=False)
    assert await balance(shop) == (0, 3)
    await shop.client.accounts.separate("acme")
    await shop.client.grant("acme", "api", 10, id="second")
    await shop.client.accounts.join("acme", into="payer")
    assert [await balance(shop), await balance(shop, "payer")] == [(0, 0), (7, 0)]


def test_an_event_moves_debt_only_under_an_id_that_needs_the_right_to_move_credits():
    event = debt_event(7, "api", step := DebtStep("join/7/1/0", 2, 30))
    assert debt_step_of(encode_event_id(event.id), event.properties) == step
    assert moves_credits(encode_event_id(event.id), event.properties)
    for other in ("job", event.id.encode(), "join/bonus/debt/0", f"x{event.id}"):
        assert debt_step_of(encode_event_id(other), event.properties) is None
