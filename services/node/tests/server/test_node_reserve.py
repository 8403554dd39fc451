"""A server whose memory is full refuses strangers first, and says whom the operator could erase."""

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


@pytest.mark.parametrize("pays", [False, True])
async def test_one_account_doesnt_use_up_the_reserve_with_the_members_of_a_cap(site, pays):
    client = site.client
    await client.metrics.create(MetricSchema(code="hits"))
    caps = [Cap("daily", 100, "day", per="user")]
    await client.features.create(Feature("api", [Draw("hits")], Allowance(10**9), caps=caps))
    await with_ballast(site)
    for account in ("pro", "greedy" if pays else "pro"):
        await client.subscribe(account, "pro")
    await client.ingest([Event(one, "hits", properties={"user": "ann"}) for one in ("greedy", "acme")])
    await site.fill(0.91)
    for first in range(0, 20_000, 100):
        events = [
            Event("greedy", "hits", properties={"user": f"user {n}"}) for n in range(first, first + 100)
        ]
        reasons = await site.reasons(*events)
        await site.watch.check()
        if set(reasons) == {FULL}:
            break
    memory = site.watch.capacity().memory
    assert 1 <= memory.used_bytes / memory.limit_bytes < 1.08
    others = [
        Event(one, "hits", properties={"user": user}) for one, user in [("greedy", "ann"), ("acme", "bob")]
    ]
    assert await site.reasons(*others, member("pro", "colleague")) == [None] * 3
    assert await client.subscribe("newco", "pro")
