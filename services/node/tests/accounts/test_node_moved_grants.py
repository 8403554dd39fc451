"""Changes of a grant whose credits a join has moved. The balances are those of a grant that never moved."""

import asyncio
import time
import zlib
from typing import NamedTuple

import pytest

from tallymark import (
    AggType,
    AsyncClient,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    UnavailableError,
)
from tallymark_ingest.operations import forwarded_changes
from tallymark_ingest.operations.moved_credits import MovedCredits
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.instants import to_ns

pytestmark = pytest.mark.ci

DAY_NS = 86_400 * 10**9


class Shop(NamedTuple):
    """A feature, and three accounts. `own` has bought 1,000 credits, and its event "job" has used 300."""

    client: Client
    code: str
    own: str
    payer: str
    third: str

    def run(self, steps):
        """Carry out steps such as "join", "amount=500", or "payer=100" for usage of an account."""
        client, code, own = self.client, self.code, self.own
        for step, _, value in (one.partition("=") for one in steps.split()):
            if step == "join":
                client.accounts.join(own, into=getattr(self, value or "payer"))
            elif step in {"separate", "leave"}:
                client.accounts.separate(own, move_credits=step == "separate")
            elif step == "pass":
                client.accounts.join(self.payer, into=self.third)
            elif step == "amount":
                client.change_grant(own, code, "pack", amount=None if value == "unlimited" else int(value))
            elif step in {"expire", "extend"}:
                client.change_grant(
                    own, code, "pack", expires_at=time.time_ns() if step == "expire" else None
                )
            elif step == "void":
                client.void(getattr(self, value or "own"), code, id=value or "job")
            elif step == "amend":
                client.amend(own, code, id="job", value=int(value))
            elif step == "erase":
                client.accounts.erase(self.payer)
            else:
                client.ingest(Event(getattr(self, step), code, int(value), id=step))

    def balances(self):
        """Return for each account what is left, or its overage as a negative number."""
        found = [self.client.entitlement(one, self.code) for one in (self.own, self.payer, self.third)]
        assert not any(one.left and one.overage for one in found)
        return [one.left if one.left != 0 else -one.overage for one in found]


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def shop(client, request):
    code = f"m{zlib.crc32(request.node.name.encode())}"
    found = Shop(client, code, f"{code} own", f"{code} payer", f"{code} third")
    client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    client.features.create(Feature(code, [Draw(code)]))
    client.grant(found.own, code, 1_000, id="pack")
    client.ingest(
        [Event(found.own, code, 300, id="job"), Event(found.payer, code, 0), Event(found.third, code, 0)]
    )
    return found


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("steps", "wanted"),
    [
        ("join separate amount=0", [0, 0, 0]),
        ("join payer=100 amount=500", [0, 100, 0]),
        slow("join amount=0", [0, 0, 0]),
        slow("join amount=1500", [0, 1_200, 0]),
        slow("join payer=700 amount=0", [0, 0, 0]),
        slow("join payer=700 amount=1200", [0, 200, 0]),
        slow("join payer=400 amount=0 amount=1000", [0, 300, 0]),
        slow("join amount=500 amount=500 separate", [200, 0, 0]),
        slow("join payer=100 separate own=50 amount=500", [50, 0, 0]),
        slow("join payer=100 separate amount=1500", [1_100, 0, 0]),
        ("join payer=100 separate join=third third=50 amount=500", [0, 0, 50]),
        slow("join amount=0 separate join amount=800", [0, 500, 0]),
        slow("join leave amount=500", [0, 200, 0]),
        slow("join payer=100 leave pass amount=500", [0, 0, 100]),
        slow("join amount=unlimited", [0, None, 0]),
        slow("join amount=unlimited payer=100 separate amount=500", [100, 0, 0]),
    ],
)
def test_a_new_amount_reaches_the_credits(shop, steps, wanted):
    shop.run(steps)
    assert shop.balances() == wanted


@pytest.mark.long
def test_a_new_amount_reaches_the_credits_that_an_erased_account_has_returned(shop):
    shop.run("join payer=100 amount=900 separate erase amount=600")
    assert shop.client.entitlement(shop.own, shop.code).left == 200


@pytest.mark.long
def test_a_change_is_refused_if_the_credits_stayed_with_an_erased_account(shop):
    shop.run("join leave erase")
    with pytest.raises(InvalidRequestError, match="the other account is erased"):
        shop.run("amount=2000")
    assert shop.client.entitlement(shop.own, shop.code).left == 0


@pytest.mark.parametrize(
    ("steps", "wanted"),
    [
        ("join amount=1000 amount=1000 void", [0, 1_000, 0]),
        ("join amount=500 payer=200 amend=400", [0, -100, 0]),
        slow("join amount=0 void", [0, 0, 0]),
        slow("join amount=200 void", [0, 200, 0]),
        slow("join amount=500 payer=250 void", [0, 250, 0]),
        slow("join payer=700 amount=1000 amend=400", [0, -100, 0]),
        slow("join amount=500 separate void", [500, 0, 0]),
        ("join payer=100 separate amount=500 void void=payer", [500, 0, 0]),
        slow("join amount=900 separate amount=500 join=third void", [0, 0, 500]),
    ],
)
def test_a_correction_counts_once_after_a_new_amount(shop, steps, wanted):
    shop.run(steps)
    assert shop.balances() == wanted


@pytest.mark.parametrize(("steps", "holder"), [("join", 1), slow("join separate", 0)])
def test_a_new_expiry_reaches_the_credits(shop, steps, holder):
    shop.run(steps)
    client, code, account = shop.client, shop.code, (shop.own, shop.payer)[holder]
    now_ns = time.time_ns() // 10**9 * 10**9
    for expires_ns in (now_ns + 9 * DAY_NS, now_ns + DAY_NS, None, now_ns + 90 * DAY_NS):
        client.change_grant(shop.own, code, "pack", expires_at=expires_ns)
        moved = client.grants(account, code)[-1]
        assert (moved.left, moved.expires_at and to_ns(moved.expires_at)) == (700, expires_ns)
    client.change_grant(shop.own, code, "pack", expires_at=now_ns)
    assert shop.balances() == [0, 0, 0]
    client.change_grant(shop.own, code, "pack", amount=400, expires_at=None)
    assert shop.balances()[holder] == sum(shop.balances()) == 100


@pytest.mark.parametrize(
    ("steps", "wanted"),
    [
        ("expire join extend payer=100", [0, 600, 0]),
        slow("expire join extend payer=100 separate", [600, 0, 0]),
        slow("expire join separate extend", [700, 0, 0]),
        slow("expire join separate join=third extend", [0, 0, 700]),
        slow("expire join amount=500 void extend", [0, 500, 0]),
        slow("own=700 expire join extend amount=1200", [0, 200, 0]),
        slow("join expire separate join=third extend", [0, 0, 700]),
    ],
)
def test_an_expired_grant_moves_when_it_is_extended(shop, steps, wanted):
    shop.run(steps)
    assert shop.balances() == wanted


@pytest.mark.long
def test_an_expired_grant_gives_the_paying_account_no_grant(shop):
    shop.run("expire join void separate")
    assert shop.client.grants(shop.payer, shop.code) == []
    assert [one.amount for one in shop.client.grants(shop.own, shop.code)] == [1_000]


def test_the_command_changes_and_ends_a_moved_grant(shop, tally):
    shop.run("join")
    tally("grants", "change", shop.own, shop.code, "pack", "--amount", "500")
    assert shop.balances() == [0, 200, 0]
    tally("grants", "end", shop.own, shop.code, "pack")
    assert shop.balances() == [0, 0, 0]


def test_a_change_follows_a_join_that_left_no_note(shop, monkeypatch):
    """Joins under rules below 13 leave none."""
    with monkeypatch.context() as patch:
        patch.setattr("tallymark_store.ledger.updates.grant_changes._add_moved_note", lambda *_: None)
        shop.run("join payer=100 separate")
        with pytest.raises(InvalidRequestError, match="upgrade all stores"):
            shop.run("amount=500")
        assert shop.balances() == [600, 0, 0]
    shop.run("amount=500")
    assert shop.balances() == [100, 0, 0]
    shop.run("void")
    assert shop.balances() == [400, 0, 0]


def test_a_change_is_refused_while_a_replica_would_apply_it(shop, monkeypatch):
    shop.run("join")
    monkeypatch.setattr("tallymark_store.partition.takes.V14_FORWARDED_CHANGES", 2**31)
    with pytest.raises(InvalidRequestError, match="not all stores are upgraded"):
        shop.run("amount=500")
    assert shop.balances() == [0, 700, 0]


def settings(folder, **more):
    return Settings(data_dir=str(folder), port=0, partition_count=2, **more)


async def join_with_credits(client):
    """Move 700 of the branch's 1,000 credits to acme."""
    await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
    await client.features.create(Feature("api", [Draw("calls")]))
    await client.grant("branch", "api", 1_000, id="pack")
    await client.ingest([Event("branch", "calls", 300, id="job"), Event("acme", "calls", 0)])
    await client.accounts.join("branch", into="acme")


async def left(client):
    return [(await client.entitlement(account, "api")).left for account in ("branch", "acme")]


@pytest.mark.long
@pytest.mark.parametrize("copies", [0, 1])
async def test_a_change_that_was_cut_off_is_finished_after_a_restart(tmp_path, monkeypatch, copies):
    store_copy, stored = forwarded_changes.store_copy, set()

    async def store_some(target, name, *more):
        if len(stored | {name}) > copies:
            raise UnavailableError("the leader is away")
        stored.add(name)
        return await store_copy(target, name, *more)

    with monkeypatch.context() as patch:
        patch.setattr(forwarded_changes, "store_copy", store_some)
        async with dev.running(settings(tmp_path)) as node, AsyncClient(node.address) as client:
            await join_with_credits(client)
            await client.accounts.separate("branch")
            with pytest.raises(UnavailableError):
                await client.change_grant("branch", "api", "pack", amount=500, timeout=1)
            assert await left(client) == [700, 0]
    monkeypatch.setattr("tallymark_ingest.operations.moved_credits._POLL_S", 0.05)
    async with dev.running(settings(tmp_path)) as node, AsyncClient(node.address) as client:
        async with asyncio.timeout(60):
            while await left(client) != [200, 0]:  # noqa: ASYNC110 - the server polls
                await asyncio.sleep(0.02)
        await client.change_grant("branch", "api", "pack", amount=500)
        await client.void("branch", "calls", id="job")
        assert await left(client) == [500, 0]


@pytest.mark.long
async def test_a_change_leaves_closed_bills_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(MovedCredits, "start", lambda _: None)  # the call itself must forward the change
    own = settings(tmp_path, test_clock="2027-01-20", close_after_days=3)
    async with dev.running(own) as node, AsyncClient(node.address) as client:
        await join_with_credits(client)
        await client.ingest(Event("acme", "calls", 750))
        await client.advance_clock(to="2027-02-05")
        before = await client.bill("acme", "2027-01")
        assert (before.state, sum(line.over for line in before.features)) == ("closed", 50)
        for amount, wanted in ((0, 0), (1_200, 200)):
            await client.change_grant("branch", "api", "pack", amount=amount)
            assert await left(client) == [0, wanted]
        await client.advance_clock(to="2027-03-05")
        assert (await client.bill("acme", "2027-01")).features == before.features
        assert not (await client.bill("acme", "2027-02")).adjustments


async def test_a_key_for_the_original_account_makes_the_change_and_its_only_entry(tmp_path):
    admin = "k" * 32
    async with (
        dev.running(settings(tmp_path, admin_key=admin)) as node,
        AsyncClient(node.address, key=admin) as client,
    ):
        await join_with_credits(client)
        keys = {one: await client.keys.create(one, ["credit"], accounts=[one]) for one in ("acme", "branch")}
        async with AsyncClient(node.address, key=keys["acme"].secret) as other:
            with pytest.raises(NotAllowedError):
                await other.change_grant("branch", "api", "pack", amount=2_000)
        async with AsyncClient(node.address, key=keys["branch"].secret) as other:
            await other.change_grant("branch", "api", "pack", amount=500)
        assert await left(client) == [0, 200]
        entries = [one async for one in client.operations.list() if one.kind == "grant_change"]
        assert [(one.subject, one.accounts) for one in entries] == [("pack: 500", ["branch"])]
