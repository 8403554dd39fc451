"""Stories of a branch whose bought credits have moved to acme, with the numbers that a business expects.

Unless a story says otherwise, the branch has bought 1,000 credits and used 300, and a join has moved 700.
"""

import asyncio
import contextlib
import random

import aiohttp
import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotAllowedError,
    Plan,
    TallymarkError,
)
from tallymark_node import dev
from tallymark_node.backup import layout
from tallymark_node.backup.restore import Restorer
from tallymark_node.backup.writer import BackupWriter
from tallymark_node.config import Settings
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_protocol.definitions.features import change_event, end_event
from tallymark_protocol.periods.instants import to_ns
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.object_stores.targets import FolderTarget
from tallymark_runtime.system.clock import RealClock

pytestmark = pytest.mark.long

ADMIN = "an administrator's key for tests"
SEGMENT_BYTES = 1024 * 1024


def at(day):
    return to_ns(f"2027-{day}T00:00:00Z")


@contextlib.asynccontextmanager
async def serving(folder, **more):
    more = {"partition_count": 2, "wal_segment_bytes": SEGMENT_BYTES, "admin_key": ADMIN, **more}
    async with (
        dev.running(Settings(data_dir=str(folder), port=0, **more)) as node,
        AsyncClient(node.address, key=ADMIN) as client,
    ):
        yield node, client


async def define(client):
    await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
    await client.features.create(Feature("api", [Draw("calls")]))


@pytest.fixture
async def running(tmp_path):
    async with serving(tmp_path, test_clock="2027-01-10") as found:
        await define(found[1])
        yield found


@pytest.fixture
def client(running):
    return running[1]


@pytest.fixture
def connect(running):
    """Return a function that connects with a new key for one account."""
    node, client = running

    @contextlib.asynccontextmanager
    async def connected(account, rights):
        key = await client.keys.create(f"{account} {rights[0]}", rights, accounts=[account])
        async with AsyncClient(node.address, key=key.secret) as found:
            yield found

    return connected


async def buy(client, account="branch", **terms):
    await client.grant(account, "api", 1_000, id="pack", **terms)
    await client.ingest(Event(account, "calls", 300, id="job"))


async def buy_and_join(client, account="branch", into="acme", **terms):
    await buy(client, account, **terms)
    await client.ingest(Event(into, "calls", 0))
    await client.accounts.join(account, into=into)


async def change(client, **terms):
    await client.change_grant("branch", "api", "pack", **terms)


async def void_all(client, account, code, *period):
    """Void an account's events with a correction that is named after the account."""
    await client.corrections.apply(await client.corrections.preview(code, period, account=account), account)


async def left(client, *accounts):
    return [(await client.entitlement(one, "api")).left for one in accounts or ("branch", "acme")]


async def billed(client, month):
    """Return what grants have covered on acme's bill, and its overage."""
    lines = (await client.bill("acme", month)).features
    return sum(one.included for one in lines), sum(one.over for one in lines)


async def adjusted(client, month):
    """Return the sums of the adjustments on acme's bill by metric, without sums of 0."""
    sums = {}
    for one in (await client.bill("acme", month)).adjustments:
        code = one.change.metric_code
        sums[code] = sums.get(code, 0) + one.change.after - one.change.before
    return {code: total for code, total in sums.items() if total}


async def test_a_refund_leaves_the_allowance_and_the_soft_limit_of_a_plan(client):
    await client.plans.create(Plan("pro", {"api": Allowance(100, limit="soft", max_overage=80)}))
    await client.subscribe("acme", "pro")
    await buy_and_join(client)
    assert await left(client) == [0, 800]
    await change(client, amount=500)
    taken = await client.take("acme", "calls", 350)
    assert (taken.allowed, taken.left, taken.over) == (True, 0, 50)
    assert not await client.take("acme", "calls", 31)
    await change(client, amount=600)  # a top-up repays no overage
    assert await left(client) == [0, 100]
    await client.advance_clock(to="2027-02-11")
    assert await left(client) == [0, 200]
    assert await billed(client, "2027-02") == (600, 50)  # the subscription has set the billing day 10


async def test_late_usage_after_a_refund_adjusts_the_closed_bill(client):
    await buy_and_join(client)
    await client.advance_clock(to="2027-01-20")
    await client.ingest(Event("acme", "calls", 650))
    await client.advance_clock(to="2027-02-02")
    await client.close_bills("2027-01")
    await change(client, amount=0)
    assert await adjusted(client, "2027-02") == {}
    await client.ingest(Event("acme", "calls", 80, timestamp=at("01-15")))  # 50 were still paid for then
    await client.advance_clock(to="2027-02-03")
    assert await billed(client, "2027-01") == (950, 0)
    assert await adjusted(client, "2027-02") == {"calls": 80, "tallymark.overage.api": 30}
    assert await left(client) == [0, 0]


@pytest.mark.parametrize("steps", ["late change void", "change late void", "void change late"])
async def test_the_order_of_a_late_event_a_void_and_a_refund_makes_no_difference(client, steps):
    await buy(client)
    await client.advance_clock(to="2027-01-12")
    await client.ingest(Event("acme", "calls", 0))
    await client.accounts.join("branch", into="acme")
    await client.advance_clock(to="2027-01-13")
    for step in steps.split():
        if step == "late":
            await client.ingest(Event("branch", "calls", 100, timestamp=at("01-11")))
        elif step == "void":
            await client.void("branch", "calls", id="job")
        else:
            await change(client, amount=500)
    await client.advance_clock(to="2027-01-14")
    assert await left(client) == [0, 400]
    assert await billed(client, "2027-01") == (100, 0)


@pytest.mark.parametrize(("used", "wanted", "bill"), [(0, 200, (300, 0)), (600, 0, (900, 0))])
async def test_a_reservation_of_the_payer_outlasts_a_refund(client, used, wanted, bill):
    await buy_and_join(client)
    assert await client.hold("acme", "api", 600, id="render")
    await client.advance_clock(to="2027-01-10T00:01:00Z")
    await change(client, amount=500)
    assert not await client.take("acme", "calls", 201)
    await client.advance_clock(to="2027-01-10T00:02:00Z")
    await client.settle("acme", "api", "render", {"calls": used})
    await client.advance_clock(to="2027-01-11")
    assert await left(client) == [0, wanted]
    assert await billed(client, "2027-01") == bill


async def test_a_reservation_that_was_open_at_the_join_counts_once_after_a_refund(client):
    await buy(client)
    assert await client.hold("branch", "api", 150, id="render")
    await client.ingest(Event("acme", "calls", 0))
    await client.advance_clock(to="2027-01-10T00:01:00Z")
    await client.accounts.join("branch", into="acme")
    await change(client, amount=500)
    await client.advance_clock(to="2027-01-10T00:02:00Z")
    await client.settle("branch", "api", "render", {"calls": 150})
    await client.advance_clock(to="2027-01-11")
    assert await left(client) == [0, 50]
    assert await billed(client, "2027-01") == (450, 0)


@pytest.mark.parametrize("separates", [False, True])
async def test_an_extension_brings_expired_credits_back(client, separates):
    await buy_and_join(client, expires_at=at("01-15"))
    await client.ingest(Event("acme", "calls", 100))
    await client.advance_clock(to="2027-01-16")
    assert await left(client) == [0, 0]
    if separates:
        await client.accounts.separate("branch")
    await change(client, expires_at=at("01-20"))
    assert await left(client) == ([600, 0] if separates else [0, 600])
    await client.advance_clock(to="2027-01-20")
    assert await left(client) == [0, 0]


async def test_a_retry_counts_once_and_a_repeated_amount_counts_again(client):
    await buy_and_join(client)
    refund = change_event("branch", "api", "pack", amount=500, id="refund-1")
    await client.ingest(refund)
    await change(client, amount=800)
    await client.ingest(refund)
    assert await left(client) == [0, 500]
    await change(client, amount=500)
    assert await left(client) == [0, 200]
    await client.grant("branch", "api", 1_000, id="pack")  # the payment provider repeats its call
    assert await left(client) == [0, 200]


async def test_keys_and_tokens_reach_only_their_own_account(running, connect):
    node, client = running
    await buy_and_join(client)
    (moved,) = await client.grants("acme", "api")
    async with connect("branch", ["credit", "read", "ingest"]) as branch:
        await change(branch, amount=500)
        assert await left(branch, "branch") == [0]
        for call in (branch.grants("acme", "api"), branch.change_grant("acme", "api", moved.id, amount=9)):
            with pytest.raises(NotAllowedError):
                await call
    async with connect("acme", ["credit", "read"]) as acme:
        with pytest.raises(NotAllowedError):
            await acme.grants("branch", "api")
    async with (
        connect("branch", ["ingest"]) as sender,
        AsyncClient(node.address, key=await client.keys.token("branch")) as customer,
    ):
        for caller in (sender, customer):
            with pytest.raises(NotAllowedError):
                await change(caller, amount=9_000)
    assert await left(client) == [0, 200]


async def test_a_change_follows_the_credits_after_a_restart_and_a_restore(tmp_path):
    storage = FolderTarget(tmp_path / "backups")
    async with serving(tmp_path / "first") as (node, client):
        await define(client)
        await buy_and_join(client)
        await change(client, amount=900)
        coordinator = RemoteCoordinator(node.store_address, rng=random.Random(1))
        try:
            await BackupWriter(storage, coordinator, random.Random(2)).run(RealClock().now_ns())
        finally:
            await coordinator.close()
    backup, rng = layout.load_manifest(storage, 1), random.Random(3)
    Restorer(
        storage, backup, tmp_path / "restored", node_id="node-1", rng=rng, segment_bytes=SEGMENT_BYTES
    ).restore()
    for folder in ("first", "restored"):
        async with serving(tmp_path / folder) as (_, client):
            assert await left(client) == [0, 600]
            await change(client, amount=500)
            assert await left(client) == [0, 200]
            await client.void("branch", "calls", id="job")
            assert await left(client) == [0, 500]


async def test_hundreds_of_changes_at_once_end_with_the_last_amount(client, connect):
    await buy_and_join(client)
    async with connect("branch", ["credit"]) as branch:
        changes = asyncio.gather(*(change(branch, amount=600 + n) for n in range(200)))
        taken = [await client.take("acme", "calls", 10) for _ in range(20)]
        await changes
    assert all(taken)
    events = client.list_events("branch", 0, at("12-31"), metric_code="tallymark.grants.api")
    last = max([one async for one in events], key=lambda one: one.offset)
    assert await left(client) == [0, int(last.properties["amount"]) - 300 - 200]


async def test_a_forged_move_reaches_no_other_customer(client, connect):
    await buy_and_join(client)
    await buy_and_join(client, "shop", "globex")
    (moved,) = await client.grants("globex", "api")
    async with connect("branch", ["credit"]) as branch:
        with contextlib.suppress(TallymarkError):
            await branch.ingest(change_event("branch", "api", "pack", amount=0, id=f"{moved.id}/out"))
        await change(branch, amount=400)
    assert await left(client, "globex", "acme") == [700, 100]


async def test_a_forged_return_reaches_no_other_customer(client, connect):
    await buy_and_join(client)
    await buy_and_join(client, "shop", "globex")
    (moved,) = await client.grants("globex", "api")
    async with connect("branch", ["credit"]) as branch:
        with contextlib.suppress(TallymarkError):
            await branch.grant("branch", "api", 5, id=moved.id)
            await branch.ingest(change_event("branch", "api", moved.id, amount=0, id=f"{moved.id}/back/out"))
            await branch.change_grant("branch", "api", moved.id, amount=5)
    await client.accounts.separate("shop")
    assert await left(client, "shop", "globex") == [700, 0]


@pytest.mark.parametrize("forged", ["forward/{moved}/{offset}", "{moved}/out", "{moved}/back/out"])
async def test_the_payer_cannot_escape_a_refund_with_the_ids_of_its_reservations(client, connect, forged):
    await buy_and_join(client)
    (moved,) = await client.grants("acme", "api")
    async with connect("acme", ["ingest"]) as acme:
        for offset in range(40 if "offset" in forged else 1):
            with contextlib.suppress(TallymarkError):
                await acme.hold("acme", "api", 1, id=forged.format(moved=moved.id, offset=offset))
    await client.advance_clock(to="2027-01-11")
    await change(client, amount=500)
    assert await left(client) == [0, 200]
    await client.accounts.separate("branch")
    assert await left(client) == [200, 0]


@pytest.mark.parametrize("forged", ["forward/{moved}/{offset}", "{moved}/back/out"])
async def test_a_key_for_usage_cannot_take_the_ids_of_moves(client, connect, forged):
    await buy_and_join(client)
    (moved,) = await client.grants("acme", "api")
    ids = {forged.format(moved=moved.id, offset=offset) for offset in range(50, 110)}
    async with connect("acme", ["ingest"]) as acme:
        with contextlib.suppress(NotAllowedError):
            await acme.ingest([end_event("acme", "api", "render", id=one) for one in sorted(ids)])
    await change(client, amount=500)
    assert await left(client) == [0, 200]
    await client.accounts.separate("branch")
    assert await left(client) == [200, 0]


async def test_a_refund_with_the_id_of_a_move_is_forwarded_or_refused(client, connect):
    await buy_and_join(client)
    async with connect("branch", ["credit"]) as branch:
        with contextlib.suppress(TallymarkError):
            await branch.ingest(change_event("branch", "api", "pack", amount=1_000, id="join/again"))
    assert await left(client) == [0, 700]


@pytest.mark.parametrize(
    "payer", ["stays", "returns the credits and is erased", "is erased with the credits"]
)
async def test_stripe_refunds_a_part_and_then_the_rest(tmp_path, payer):
    async with contextlib.AsyncExitStack() as stack:
        stand_in = StandIn(stripe := StripeAccount(lambda: RealClock().now_ns() // 10**9))
        stack.push_async_callback(stand_in.close)
        await stand_in.start()
        given = {"stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET, "stripe_url": stand_in.url}
        node, client = await stack.enter_async_context(serving(tmp_path, **given))
        stand_in.webhook_url = f"http://{node.api_address}/v1/stripe/webhook"
        http = await stack.enter_async_context(
            aiohttp.ClientSession(f"http://{node.api_address}", headers={"Authorization": f"Bearer {ADMIN}"})
        )

        async def deliver():
            """Deliver the waiting events, and return the mismatches that remain."""
            await stand_in.deliver_all()
            async with asyncio.timeout(30):
                while True:
                    async with http.get("/v1/stripe") as response:
                        status = await response.json()
                    if status["compared_at"] and not status["waiting"] and not status["comparing"]:
                        return status["mismatches"]
                    await asyncio.sleep(0.01)

        await define(client)
        pack = {"api": Allowance(1_000, every=None)}
        await client.plans.create(Plan("pack", pack, kind="pack", stripe_prices=["price_pack"]))
        bought = stripe.buy(None, {"price_pack": 1}, reference="branch")
        await deliver()
        await client.ingest([Event("branch", "calls", 300), Event("acme", "calls", 0)])
        await client.accounts.join("branch", into="acme")
        await client.ingest(Event("acme", "calls", 100))
        if payer != "stays":
            await client.accounts.separate("branch", move_credits="returns" in payer)
            await client.accounts.erase("acme")
        for percent, wanted in ((25, 350), (100, 0)):
            stripe.refund(bought, percent)
            # Nobody can tell where the credits of an erased account went, so the refund is reported.
            assert [one["cause"] for one in await deliver()] == ["refund"] * ("with the" in payer)
            assert await left(client, "branch") == [wanted if "returns" in payer else 0]
            if payer == "stays":
                assert await left(client, "acme") == [wanted]


async def test_a_line_that_loses_all_its_events_is_credited_and_billed_again(client):
    await buy_and_join(client)
    await client.ingest(Event("acme", "calls", 750))
    await client.advance_clock(to="2027-02-02")
    await client.close_bills("2027-01")
    for account in ("branch", "acme"):
        await void_all(client, account, "calls", at("01-01"), at("02-01"))
    await client.advance_clock(to="2027-02-03")
    assert await adjusted(client, "2027-02") == {"calls": -1_050, "tallymark.overage.api": -50}
    assert await left(client) == [0, 1_000]
    await change(client, amount=500)
    for account in ("branch", "acme"):
        await client.corrections.revert("calls", account)
    await client.advance_clock(to="2027-02-04")
    assert await adjusted(client, "2027-02") == {}
    assert await left(client) == [0, 0]


@pytest.mark.parametrize("grace", [{}, {"grace_seconds": 3_600}], ids=["closed", "sealed"])
async def test_a_metric_that_is_created_again_adjusts_no_closed_bill(client, grace):
    schema = MetricSchema(code="pages", agg_type=AggType.SUM, **grace)
    await client.metrics.create(schema)
    await client.ingest(Event("acme", "pages", 40))
    await client.advance_clock(to="2027-02-02")
    await client.close_bills("2027-01")
    closed = await client.bill("acme", "2027-01")
    await client.metrics.delete("pages")
    await client.metrics.create(schema)
    await client.ingest(Event("acme", "pages", 7))
    await void_all(client, "acme", "pages", at("02-01"), at("03-01"))
    await client.corrections.revert("pages", "acme")
    await client.advance_clock(to="2027-02-03")
    assert await adjusted(client, "2027-02") == {}
    assert await client.bill("acme", "2027-01") == closed
