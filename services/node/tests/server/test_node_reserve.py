"""A server whose memory is full refuses strangers first, and says whom the operator could erase."""

import asyncio
import re
from datetime import UTC, datetime

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
)
from tallymark_protocol.definitions.features import grant_event
from tallymark_protocol.messages import AccountNumbers, AccountNumbersResult

from ..bucket.backed_up_servers import until
from ..storage.test_node_move import verified
from . import test_node_capacity
from .test_node_capacity import FULL, KNOWN, long_members

pytestmark = pytest.mark.ci

site = test_node_capacity.site
MAY = datetime(2041, 5, 1, tzinfo=UTC), datetime(2041, 6, 1, tzinfo=UTC)


def member(account, name):
    return Event(account, "tokens", 1, properties={"member": name})


async def with_ballast(site):
    """Give the state 2 MB more, so that the reserve has room for some hundred values."""
    assert (await site.client.ingest(long_members("abuser"))).ok


async def test_paying_accounts_go_on_while_sign_ups_are_refused(site):
    client = site.client
    await with_ballast(site)
    await client.subscribe("pro", "pro")
    await client.grant("buyer", "ai", 50, paid=True)
    await client.grant("gifted", "ai", 50)
    await client.subscribe("former", "pro")
    await client.cancel("former", when="now")
    await site.fill(0.95)
    accounts = ["pro", "buyer", "gifted", "former", "acme", "stranger"]
    events = [member(account, f"colleague of {account}") for account in accounts]
    assert await site.reasons(*events) == [None, None, FULL, FULL, FULL, FULL]
    assert (await client.take("pro", "tokens", 1, properties={"member": "taker"})).allowed
    assert await client.hold("pro", "ai", 5, id="job", properties={"member": "holder"})
    await client.advance_clock(months=1)
    assert await site.reasons(member("pro", "in the next month")) == [None]
    await site.fill(1.15)
    assert await site.reasons(member("pro", "too late"), member("pro", "taker")) == [FULL, None]


@pytest.mark.parametrize("account", ["newco", 9])
@pytest.mark.parametrize("way", ["subscribe", "buy", "subscribe over HTTP"])
async def test_a_new_account_that_pays_is_accepted(site, account, way):
    await with_ballast(site)
    await site.fill(0.95)
    assert await site.reasons(member(account, "owner")) == [FULL]
    if way == "subscribe":
        await site.client.subscribe(account, "pro")
    elif way == "buy":
        await site.client.grant(account, "ai", 4_000, paid=True)
    else:
        await site.http("/v1/subscriptions", {"account": str(account), "plan": "pro"})
    assert await site.reasons(member(account, "owner")) == [None]
    assert (await site.client.entitlement(account, "ai")).left == 4_999


async def test_only_a_paid_grant_of_a_batch_makes_an_account(site):
    await site.fill(0.95)
    grants = [grant_event(account, "ai", 50, id="first", paid=account == 10) for account in (9, 10)]
    assert await site.reasons(*grants) == [FULL, None]


async def test_a_key_that_only_sends_events_gets_no_name_from_the_reserve(site):
    key = await site.client.keys.create("app", ["ingest"])
    await site.fill(0.95)
    async with AsyncClient(site.node.address, key=key.secret) as app:
        with pytest.raises(NotAllowedError):
            await app._call(
                AccountNumbers(["newco"], registers=True, for_payers=True), AccountNumbersResult, None
            )


async def test_one_subscriber_cannot_use_up_the_reserve(site):
    await with_ballast(site)
    for account in ("greedy", "modest"):
        await site.client.subscribe(account, "pro")
    await site.fill(0.92)
    reserve = site.watch.limit_bytes // 5
    reasons = await site.reasons(*long_members("greedy", 500))
    assert 0 < reasons.count(None) * 1_000 < reserve / 16
    assert await site.reasons(*long_members("greedy", 600)[500:]) == [FULL] * 100
    assert await site.reasons(*long_members("modest", 10)) == [None] * 10


async def test_a_value_that_has_a_rate_is_never_refused(site):
    client, keys = site.client, [DimensionFilter(key="model")]
    await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, filters=keys))
    draw = Draw("calls", by="model", rates={"mini": 1, "maxi": 9, "midi": 4}, otherwise=20)
    await client.features.create(Feature("calls", [draw], Allowance(100)))
    await site.fill(1.15)
    events = [
        Event(account, "calls", 1, properties={"model": model})
        for account, model in [("acme", "mini"), ("acme", "made up"), ("stranger", "mini")]
    ]
    assert await site.reasons(*events) == [None, FULL, FULL]
    assert (await client.take("acme", "calls", 1, properties={"model": "maxi"})).left == 90
    assert await client.hold("acme", "calls", 4, id="job", properties={"model": "midi"})


@pytest.mark.parametrize("are_cells_in_files", [False, True])
async def test_the_warning_names_the_accounts_that_hold_the_most_until_they_are_erased(
    site, are_cells_in_files
):
    client = site.client
    await with_ballast(site)
    await client.ingest([*long_members("second", 300), *(Event("counter", "users", n) for n in range(2_000))])
    if are_cells_in_files:
        await site.node._store.store.wait_applied(site.partition)
        await site.node._store.spilling.spill(site.partition, 1.0)
        await client.ingest([Event("counter", "users", n) for n in range(2_000)])
    await site.fill(0.85)
    status = " ".join((await site.command("status")).output.split())
    assert re.search(r"hold the most are 'abuser' \(2\.\d MB\), 'second' \(0\.3 MB\), 'counter' \(", status)
    assert str(await client.account_number("abuser")) in " ".join(site.reports)
    assert "abuser" not in " ".join(site.reports), "the process's log has no names"
    await site.fill(0.95)
    assert await site.reasons(Event("newco", "tokens", 1, properties=KNOWN)) == [FULL]
    assert (await client.accounts.erase("abuser", wait=60)).is_finished
    await site.watch.check()
    assert "memory is" not in (await site.command("status")).output
    assert await site.reasons(Event("newco", "tokens", 1, properties=KNOWN)) == [None]


async def test_the_status_says_full_for_as_long_as_the_store_refuses(site):
    await with_ballast(site)
    await site.fill(0.95)
    await site.fill(0.88)
    assert re.search(r"that can't spill, 88% of \d+ MB; full\n", (await site.command("status")).output)


async def test_a_call_that_no_frame_can_carry_is_an_invalid_request(site):
    with pytest.raises(InvalidRequestError, match="at most 4,194,304 are allowed"):
        await site.client.spend("acme", "ai", filters={"member": [f"{n:01000}" for n in range(5_000)]})


async def test_an_erasure_frees_the_accounts_sets_and_keeps_their_sizes(site):
    client, number = site.client, 8
    assert (await client.ingest_columns("users", account_ids=number, values=list(range(140_000)))).ok
    await site.fill(0.95)
    assert await site.reasons(Event("newco", "tokens", 1, properties=KNOWN)) == [FULL]
    assert (await client.accounts.erase(number, wait=60)).is_finished
    await until(lambda: site.watch.capacity().memory.kinds["sets"] < 1_000)
    await site.watch.check()
    assert await site.reasons(Event("newco", "tokens", 1, properties=KNOWN)) == [None]
    assert (await client.ingest([Event(7, "users", 1), Event(7, "users", 2)])).ok
    for _ in range(2):
        totals = [await site.client.query(one, "users", MAY) for one in (number, 7)]
        assert [one.total for one in totals] == [140_000, 2]
        await site.stop()
        await verified(site.folder)
        await site.start()


async def with_capped_feature(site, *, pays):
    """Fill the store to 91 %. The account "greedy" has used a feature that counts each user three times."""
    client = site.client
    await client.metrics.create(MetricSchema(code="hits"))
    caps = [Cap(every, 100, every, per="user") for every in ("hour", "day", "month")]
    await client.features.create(Feature("api", [Draw("hits")], Allowance(10**9), caps=caps))
    await with_ballast(site)
    for account in ("pro", "greedy" if pays else "pro"):
        await client.subscribe(account, "pro")
    await client.ingest([Event(one, "hits", properties={"user": "ann"}) for one in ("greedy", "acme")])
    await site.fill(0.91)


def users(first, count):
    return [Event("greedy", "hits", properties={"user": f"user {n}"}) for n in range(first, first + count)]


async def used_fraction(site):
    await site.node._store.store.wait_applied(site.partition)
    await site.watch.check()
    memory = site.watch.capacity().memory
    return memory.used_bytes / memory.limit_bytes


async def check_that_others_go_on(site):
    others = [
        Event(one, "hits", properties={"user": user}) for one, user in [("greedy", "ann"), ("acme", "bob")]
    ]
    assert await site.reasons(*others, Event("acme", "users", 5), member("pro", "colleague")) == [None] * 4
    assert await site.client.hold("acme", "api", 1, id="job", properties={"user": "ann"})
    assert await site.client.subscribe("newco", "pro")


@pytest.mark.parametrize("batch", [100, 10_000])
@pytest.mark.parametrize("pays", [False, True])
async def test_one_account_doesnt_use_up_the_reserve_with_the_members_of_a_cap(site, pays, batch):
    """Nor with the values of a set afterwards. One large batch is several times the reserve."""
    await with_capped_feature(site, pays=pays)
    for first in range(0, 20_000, batch):
        reasons = await site.reasons(*users(first, batch))
        await site.watch.check()
        if set(reasons) == {FULL}:
            break
    assert 0.98 <= await used_fraction(site) < 1.05
    assert FULL in await site.reasons(*(Event("greedy", "users", n) for n in range(10_000)))
    assert await used_fraction(site) < 1.05
    await check_that_others_go_on(site)


@pytest.mark.parametrize("pays", [False, True])
async def test_one_account_doesnt_use_up_the_reserve_with_reservations(site, pays):
    """The warning names it, and their memory is free once they have expired."""
    await with_capped_feature(site, pays=pays)
    before, properties = await used_fraction(site), {"user": "ann", "a": "x" * 1_000, "b": "x" * 1_000}
    holds = [site.client.hold("greedy", "ai", 1, id=f"job {n}", properties=properties) for n in range(400)]
    results = await asyncio.gather(*holds, return_exceptions=True)
    assert {one.details["reason"] for one in results if isinstance(one, Exception)} == {FULL}
    assert 0.98 <= await used_fraction(site) < 1.05
    assert re.search(r"'greedy' \(0\.[1-4] MB\)", " ".join((await site.command("status")).output.split()))
    await check_that_others_go_on(site)
    await site.client.advance_clock(days=1)
    assert await site.reasons(Event("acme", "tokens", 1, properties=KNOWN)) == [None]
    assert await used_fraction(site) < before + 0.02
    assert await site.client.hold("greedy", "ai", 1, id="later", properties=properties)


async def test_a_large_subscribers_settled_reservations_use_no_ration(site):
    """Together they would take several rations."""
    await site.client.subscribe("abuser", "pro")
    await with_ballast(site)
    await site.fill(1.02)
    for number in range(100):
        async with site.client.reserve(
            "abuser", "ai", 1, properties={"note": f"{number}".ljust(1_000)}
        ) as job:
            job.use({"tokens": 1})
    assert await site.reasons(member("abuser", "colleague")) == [None]


async def test_an_import_into_an_empty_store_takes_nothing_from_a_subscribers_reserve(site):
    site.watch.limit_bytes = 50_000_000
    await site.watch.check()
    await site.client.subscribe("bigco", "pro")
    assert (await site.client.ingest(long_members("bigco"))).ok
    await site.fill(0.92)
    assert await site.reasons(member("bigco", "colleague")) == [None]
    assert (await site.client.take("bigco", "tokens", 1, properties={"member": "taker"})).allowed


async def test_the_status_names_an_account_that_was_refused_before_memory_looks_nearly_full(site):
    """The refusal sends the operator to the status, and by then the state may have shrunk."""
    site.watch.limit_bytes = 2_000_000
    await site.watch.check()
    assert FULL in await site.reasons(*long_members("bigco"))
    await site.fill(0.75)
    status = await site.command("status")
    assert "values of 'bigco' were refused in the last 24 hours" in " ".join(status.output.split())
    assert status.exit_code == 1
    assert any(text.startswith("warning: memory was nearly full") for text in site.reports)
    await site.client.advance_clock(days=2)
    assert "memory was" not in (await site.command("status")).output


async def test_the_log_warns_again_when_the_reserve_is_gone(site):
    await site.fill(0.92)
    await site.fill(1.12)
    assert ["refused, also for paying" in text for text in site.reports if "is full" in text] == [False, True]


@pytest.mark.parametrize("stranger", ["newco", 9])
async def test_an_entitlement_allows_no_account_whose_takes_are_refused(site, stranger):
    """An application that checks first, and sends its events later, would serve such an account for free."""
    client = site.client
    await client.features.create(Feature("sso", [], Allowance(None)))
    await client.take("gone", "tokens", 1, properties=KNOWN)
    assert (await client.accounts.erase("gone", wait=60)).is_finished
    accounts = ["acme", stranger, "gone"]
    assert [(await client.entitlement(one, "ai")).allowed for one in accounts] == [True, True, False]
    await site.fill(0.95)
    assert [(await client.entitlement(one, "ai")).allowed for one in accounts] == [True, False, False]
    found = await client.entitlements(stranger)
    assert (found["ai"].allowed, found["sso"].allowed) == (False, True)
    assert (await site.http(f"/v1/entitlements?account={stranger}&feature=ai"))["allowed"] is False
    assert await site.reasons(Event(stranger, "tokens", 1, properties=KNOWN)) == [FULL]
    await client.subscribe(stranger, "pro")
    assert (await client.entitlement(stranger, "ai")).allowed


async def test_the_command_shows_that_an_erased_account_isnt_allowed_its_allowance(site):
    await site.client.grant("gone", "ai", 70, id="top-up")
    assert (await site.client.accounts.erase("gone", wait=60)).is_finished
    assert [(one.id, one.left) for one in await site.client.grants("gone", "ai")] == [(None, 0)]
    shown = await site.command("entitlement", "gone", "ai")
    assert shown.exit_code == 1
    assert re.match(r"allowed +no\nleft +1,000\n", shown.output), shown.output
    assert "allowed" not in (await site.command("entitlement", "acme", "ai")).output


@pytest.mark.parametrize("account", ["newco", 9])
async def test_a_contract_that_starts_next_month_makes_a_new_account(site, account):
    """Its months are those of an account whose billing day was set beforehand."""
    client, start = site.client, datetime(2041, 6, 15, tzinfo=UTC)
    await client.accounts.set_billing("early", day=15, time_zone="UTC")
    await client.subscribe("early", "pro", when=start)
    await site.fill(0.95)
    await client.subscribe(account, "pro", when=start, billing_day=15)
    for day, left in (("2041-06-14", 1_000), ("2041-06-16", 5_000)):
        await client.advance_clock(to=day)
        ours, early = [await client.entitlement(one, "ai") for one in (account, "early")]
        assert (ours.allowed, ours.left, ours.resets_at) == (True, left, early.resets_at)
    assert ours.resets_at == datetime(2041, 7, 15, tzinfo=UTC)
