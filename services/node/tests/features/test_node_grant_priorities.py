"""The priority of a grant, on a server with a test clock."""

import pytest
from msgspec.structs import replace

from tallymark import Allowance, AlreadyExistsError, Draw, Event, Feature, InvalidRequestError, Plan, Rollover
from tallymark_protocol.definitions.features import change_event, grant_event
from tallymark_store.partition import takes

from .test_node_draws import at, site  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci


@pytest.fixture
async def shop(site):  # noqa: F811
    """A site on 5 May. Acme has bought 50 on 1 May, and has got a gift of 10 with a priority on 2 May."""
    await site.client.grant("acme", "api", 50, id="payment", paid=True)
    await site.go_to(5, 2)
    await site.client.grant("acme", "api", 10, id="sorry", label="Sorry", priority=10)
    await site.go_to(5, 5)
    return site


async def lefts(shop, account="acme"):
    """Return what is left of an account's grants, by their priorities."""
    return {one.priority: one.left for one in await shop.client.grants(account, "api")}


@pytest.mark.parametrize("time", [None, at(5, 3), at(5, 1, 12)], ids=["now", "late", "before the gift"])
async def test_a_gift_is_used_before_bought_credits(shop, time):
    await shop.client.ingest(Event("acme", "calls", 10, time))
    expected = {10: 10, 50: 40} if time == at(5, 1, 12) else {10: 0, 50: 50}
    assert await lefts(shop) == expected
    assert (await shop.client.paid_credits("api")).outstanding == expected[50]
    await shop.go_to(6, 2)
    assert (await shop.client.balance_history("acme", "api", "2041-05")).paid_closing == expected[50]


async def test_a_priority_survives_a_restart_and_a_void_gives_back_the_bought_credits_first(shop):
    await shop.stop()
    await shop.start()
    await shop.client.ingest([Event("acme", "calls", 7, id="first"), Event("acme", "calls", 8)])
    assert await lefts(shop) == {10: 0, 50: 45}
    await shop.client.void("acme", "calls", id="first")
    assert await lefts(shop) == {10: 2, 50: 50}


async def test_what_expires_first_is_used_before_any_priority(shop):
    await shop.client.grant("acme", "api", 5, expires_at=at(9, 1), priority=100)
    await shop.use(7)
    assert await lefts(shop) == {100: 0, 10: 8, 50: 50}


@pytest.mark.parametrize("time", [None, at(5, 4)], ids=["now", "late"])
async def test_a_gift_comes_before_an_allowance_that_rolls_over_for_ever(shop, time):
    await shop.client.plans.create(Plan("pro", {"api": Allowance(100, rollover=Rollover())}))
    await shop.client.subscribe("acme", "pro", when=at(5, 3))
    await shop.use(12, time)
    assert (await lefts(shop), await shop.left()) == ({10: 0, 50: 50}, 148)


async def test_a_settlement_draws_on_expired_grants_by_priority(site):  # noqa: F811
    client, end = site.client, at(5, 1, 0, 10)
    await client.grant("acme", "api", 50, expires_at=end)
    await client.grant("acme", "api", 10, expires_at=end, priority=10)
    async with client.reserve("acme", "api", 20, seconds=1_800) as job:
        await site.go_to(5, 1, 0, 15)
        job.use({"calls": 12})
    assert [one.used for one in await client.grants("acme", "api")] == [2, 10]


async def test_a_gift_pays_debt_first(site):  # noqa: F811
    await site.client.features.update(Feature("api", [Draw("calls")], carry_debt=True))
    await site.use(12)
    await site.client.grant("acme", "api", 50, starts_at=at(5, 3))
    await site.client.grant("acme", "api", 10, starts_at=at(5, 3), priority=10)
    await site.go_to(5, 4)
    assert await lefts(site) == {10: 0, 50: 48}


async def test_a_priority_moves_with_a_join_and_back(shop):
    client = shop.client
    await client.features.update(Feature("api", [Draw("calls")], carry_debt=True))
    await shop.use(4, account="globex")
    await client.accounts.join("acme", into="globex")
    assert await lefts(shop, "globex") == {10: 6, 50: 50}  # the gift has paid Globex's debt
    await client.accounts.separate("acme")
    await shop.use(7)
    assert await lefts(shop) == {10: 0, 50: 49}


async def test_a_priority_is_never_ignored(shop, monkeypatch):
    client = shop.client
    assert not await client.grant("acme", "api", 10, id="sorry", label="Sorry", priority=10)
    with pytest.raises(AlreadyExistsError):
        await client.grant("acme", "api", 10, id="sorry", label="Sorry", priority=11)
    for wrong in (-1, 101, 1.5, "10", True, None):
        with pytest.raises(InvalidRequestError, match="priority must be a whole number from 0 to 100"):
            await client.grant("acme", "api", 1, priority=wrong)
    with pytest.raises(TypeError, match="priority"):
        await client.change_grant("acme", "api", "sorry", priority=90)
    made, change = (
        grant_event("acme", "api", 1, priority=90, id="x"),
        change_event("acme", "api", "sorry", id="y"),
    )
    for event, properties in ((change, made.properties), (made, {"priority": "101"})):
        assert not (await client.ingest(replace(event, properties=event.properties | properties))).ok
    monkeypatch.setattr(takes, "V15_PRIORITIES", 99)
    with pytest.raises(InvalidRequestError, match="a store isn't upgraded yet, which a priority needs"):
        await client.grant("acme", "api", 1, priority=0)
    assert await lefts(shop) == {10: 10, 50: 50}
