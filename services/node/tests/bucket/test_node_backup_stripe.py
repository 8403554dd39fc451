"""Following Stripe across a lost second, and across a time without the bucket."""

import asyncio
import contextlib
import shutil
import time

import pytest

from tallymark import AggType, Allowance, Draw, Feature, MetricSchema, NotFoundError, Plan
from tallymark_node.backup.continuous import copier
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_runtime.object_stores.urls import open_conditional_target

from .backed_up_servers import Line, served, until

pytestmark = pytest.mark.long


@pytest.fixture
async def following():
    stripe = StripeAccount(lambda: time.time_ns() // 10**9)
    stand_in = StandIn(stripe)
    await stand_in.start()
    settings = {"stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET, "stripe_url": stand_in.url}
    yield stripe, stand_in, settings
    await stand_in.close()


async def sell_first_pack(server, stripe, stand_in):
    client, stand_in.webhook_url = server.client, f"{server.url}/v1/stripe/webhook"
    await client.metrics.create(MetricSchema(code="api", agg_type=AggType.SUM))
    await client.features.create(Feature("api", [Draw("api")]))
    await client.plans.create(
        Plan("pack", {"api": Allowance(30, every=None)}, kind="pack", stripe_prices=["price_pack"])
    )
    await sell_pack(stripe, stand_in)
    await wait_credits(server, 30)


async def sell_pack(stripe, stand_in):
    stripe.buy(None, {"price_pack": 1}, reference="acme")
    return {status for _, status in await stand_in.deliver_all()}


async def wait_credits(server, amount):
    async with asyncio.timeout(30):
        while True:
            with contextlib.suppress(NotFoundError):
                if (await server.client.entitlement("acme", "api")).left == amount:
                    return
            await asyncio.sleep(0.05)


async def test_a_purchase_of_the_lost_second_is_granted_without_its_webhook(tmp_path, following):
    stripe, stand_in, settings = following
    async with served(tmp_path / "old", tmp_path / "bucket", backup_interval_s=60, **settings) as old:
        await sell_first_pack(old, stripe, stand_in)
        await old.copier.wait_copied()
        shutil.copytree(tmp_path / "bucket", tmp_path / "kept")
        assert await sell_pack(stripe, stand_in) == {204}
    async with served(
        tmp_path / "new", tmp_path / "kept", backup_replaces=old.copier.writer.name, **settings
    ) as new:
        await wait_credits(new, 60)


async def test_following_stops_while_the_server_refuses(tmp_path, following, monkeypatch):
    monkeypatch.setattr(copier, "STALE_S", 2.0)
    stripe, stand_in, settings = following
    line = Line(open_conditional_target(str(tmp_path / "bucket")))
    async with served(tmp_path / "data", line, backup_wait=True, **settings) as server:
        await sell_first_pack(server, stripe, stand_in)
        line.is_cut = True
        blocked = asyncio.create_task(server.client.keys.create("blocks-the-coordinator", "read"))
        await until(lambda: server.node.http._service.stripe._owner is None)
        assert await sell_pack(stripe, stand_in) == {503}
        await until(lambda: server.copier.behind_s > 5)  # the follower couldn't give its lease back
        line.is_cut = False
        await blocked
        await wait_credits(server, 60)
