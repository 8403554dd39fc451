"""A copy from `cluster restore --separate` acts on nobody until somebody resumes each part.

The servers have a test clock. An advance waits for all deliveries, reports and reads that are due, so
whatever hasn't arrived after it isn't on its way.
"""

import asyncio
import contextlib
import json
import os
from unittest import mock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    Plan,
)
from tallymark_node import dev
from tallymark_node.cli.definitions.commands import apply_at_start, read_file
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_runtime.cluster.separate_copy import PAUSED, own_erasure_list
from tallymark_runtime.object_stores.erasure_list import read_list
from tallymark_runtime.object_stores.targets import FolderTarget
from tallymark_runtime.system.clock import RealClock

START, START_S = "2027-03-10T13:00:00Z", 1_804_683_600
RULE = {"below": 20, "credits": 100, "price": 10, "currency": "USD", "monthly_max": 50}
SECRET = "whsec_" + "A" * 32
DEFINITIONS = """
[metrics.calls]
aggregation = "sum"

[webhooks.app]
url = "{url}/production"
metrics = ["tallymark.alerts.api"]
secret_env = "HOOK"

[senders.calls]
metric = "calls"
kind = "stripe"
url = "{url}/v1/billing/meter_events"
secret_env = "STRIPE"
"""


async def command(*arguments, status=0):
    result = await asyncio.to_thread(CliRunner().invoke, cli, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


class World:
    """One server at a time, and an endpoint that keeps each request's path and document."""

    def __init__(self, root):
        self.root, self.got, self.status = root, [], 200
        self.running = contextlib.AsyncExitStack()

    async def receive(self, request):
        self.got.append((request.path, json.loads(await request.read() or "{}")))
        return web.Response(status=self.status)

    def accounts(self, path="/production"):
        return [document["data"]["account"] for one, document in self.got if one == path]

    async def serve(self, name, **settings):
        await self.running.aclose()
        self.got.clear()
        settings |= {"data_dir": str(self.root / name), "test_clock": START, "webhook_allow_private": True}
        node = await self.running.enter_async_context(
            dev.running(Settings(port=0, partition_count=2, **settings))
        )
        self.address, self.api = node.address, f"http://{node.api_address}"
        self.client = await self.running.enter_async_context(AsyncClient(node.address))
        self.http = await self.running.enter_async_context(aiohttp.ClientSession(self.api))

    async def command(self, *arguments, status=0):
        return await command("--server", self.address, *arguments, status=status)

    async def restore(self, name, *options, **settings):
        """Back the server up, and serve what a restore makes of that."""
        backups = self.root / f"backups for {name}"
        await self.command("cluster", "backup", backups)
        said = await command("cluster", "restore", backups, "--data-dir", self.root / name, *options)
        await self.serve(name, **settings)
        return said

    async def pass_time(self, seconds=1):
        await self.client.advance_clock(seconds=seconds)

    async def alert(self, account):
        assert await self.client.take(account, "calls", 85)
        await self.pass_time()

    async def paused(self):
        """Return the sentences of `tallymark status` about pauses."""
        found = await asyncio.to_thread(
            CliRunner().invoke, cli, ["--server", self.address, "--json", "status"]
        )
        return [one for one in json.loads(found.stdout)["problems"] if "paused" in one]


@pytest.fixture
async def world(tmp_path):
    made = World(tmp_path)
    async with RawTestServer(made.receive, host="127.0.0.1") as endpoint, made.running:
        made.url = str(endpoint.make_url("")).rstrip("/")
        await made.serve("production")
        await made.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await made.client.features.create(
            Feature("api", [Draw("calls")], default=Allowance(100), alert_at_percent=[80])
        )
        made.webhook = (await made.client.webhooks.create(f"{made.url}/production")).id
        yield made


@pytest.mark.ci
async def test_a_testers_take_posts_nothing_and_a_resume_posts_only_later_alerts(world):
    await world.client.take("acme", "calls", 10)
    assert "are paused until you resume each" in await world.restore("staging", "--separate")
    assert await world.client.take("acme", "calls", 75)
    await world.pass_time()
    assert await world.paused() == [f"the webhook {world.webhook} is paused: {PAUSED}"]
    with pytest.raises(InvalidRequestError, match="webhooks resume"):
        await world.client.webhooks.redeliver(world.webhook)

    await world.client.webhooks.create(f"{world.url}/tester")
    await world.alert("bob")
    assert (world.accounts(), world.accounts("/tester")) == ([], ["bob"])

    assert await world.client.take("just before", "calls", 85)
    assert f"{world.url}/production: healthy" in await world.command("webhooks", "resume", world.webhook)
    assert await world.client.take("just after", "calls", 85)
    assert not (await world.client.webhooks.resume(world.webhook)).paused, "a repeat skips nothing"
    await world.pass_time()
    assert (world.accounts(), await world.paused()) == (["just after"], [])
    entries = [one.subject async for one in world.client.operations.list() if one.kind == "webhook_resume"]
    assert entries == [world.webhook]


@pytest.mark.ci
async def test_what_production_had_yet_to_deliver_is_never_posted(world):
    world.status = 500
    await world.alert("dead")
    await world.pass_time(4 * 86_400)
    await world.alert("pending")
    async with asyncio.timeout(60):
        while ((hook := await world.client.webhooks.get(world.webhook)).pending, hook.dead) != (1, 1):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    await world.restore("staging", "--separate")
    world.status = 200
    async with world.http.post(f"/v1/webhooks/{world.webhook}/resume") as response:
        assert [(await response.json())[name] for name in ("paused", "pending", "dead")] == ["", 0, 0]
    await world.client.webhooks.redeliver(world.webhook)
    await world.pass_time(86_400)
    await world.alert("new")
    assert world.accounts() == ["new"]


@pytest.mark.ci
async def test_a_pause_and_a_resume_outlast_restarts_and_restores(world):
    await world.restore("staging", "--separate")
    await world.serve("staging")
    await world.alert("restarted")
    assert world.got == []
    await world.restore("staging again")
    await world.alert("restored")
    assert (world.got, len(await world.paused())) == ([], 1)

    await world.client.webhooks.resume(world.webhook)
    await world.restore("resumed")
    await world.alert("resumed")
    assert world.accounts() == ["resumed"]
    await world.restore("a copy of the copy", "--separate")
    await world.alert("copied")
    assert world.got == []


@pytest.mark.ci
async def test_a_resume_after_410_posts_the_waiting_alerts(world):
    world.status = 410
    await world.alert("refused")
    await world.alert("waiting")
    async with asyncio.timeout(60):
        while not (await world.client.webhooks.get(world.webhook)).paused:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    world.status, world.got = 200, []
    assert not (await world.client.webhooks.resume(world.webhook)).paused
    await world.pass_time()
    assert sorted(world.accounts()) == ["refused", "waiting"]


@pytest.mark.ci
async def test_no_card_is_charged_until_the_webhook_and_the_rule_are_resumed(world):
    def recharged():
        return [
            document["data"]["account"] for _, document in world.got if document["type"] == "recharge.due"
        ]

    world.status = 500  # the recharge is open, and its delivery is pending at the backup
    for account in ("open", "later"):
        await world.client.recharges.set(account, "api", **RULE)
    await world.alert("open")
    assert recharged() == ["open"]
    await world.restore("staging", "--separate")
    world.status = 200
    assert "a restore has paused 2 rules for recharges" in str(await world.paused())
    await world.client.webhooks.resume(world.webhook)
    await world.alert("later")
    assert not await world.client.take("open", "calls", 50)
    await world.pass_time(2 * 86_400)
    assert recharged() == []

    await world.client.recharges.set("later", "api", **RULE)
    assert await world.client.take("later", "calls", 1)
    await world.pass_time()
    assert recharged() == ["later"]


@pytest.mark.ci
async def test_a_sender_is_paused_from_the_start_and_a_new_secret_does_not_resume_it(world):
    sender = await world.client.senders.create("calls", url=f"{world.url}/usage", secret="one")
    await world.client.ingest(Event("acme", "calls", 3))
    await world.restore("staging", "--separate")
    assert (await world.client.senders.create("calls", url=sender.url, secret="two")).paused == PAUSED
    await world.pass_time(2 * 3_600)
    assert f"the sender {sender.id} is paused: {PAUSED}" in await world.paused()
    with pytest.raises(InvalidRequestError, match="with a start"):
        await world.client.senders.resume(sender.id)
    assert world.got == []

    await world.client.senders.resume(sender.id, start="2027-03-10T15:00:00Z")
    await world.client.ingest(Event("acme", "calls", 4))
    await world.pass_time(2 * 3_600)
    assert [int(document["data"]["value"]) for _, document in world.got] == [4]


@pytest.mark.ci
@pytest.mark.parametrize("options", [(), ("--without-secrets",)])
async def test_what_a_definitions_file_creates_in_a_copy_starts_paused(world, options, capsys):
    """The file gives the webhook another filter, so it is replaced."""
    await world.restore("staging", "--separate", *options)
    (path := world.root / "tallymark.toml").write_text(DEFINITIONS.format(url=world.url))
    with mock.patch.dict(os.environ, HOOK=SECRET, STRIPE=KEY):
        await apply_at_start(world.client, read_file(path), print)
    assert capsys.readouterr().err.count(f"is paused: {PAUSED}") == 2
    await world.alert("cus_1")
    await world.pass_time(2 * 3_600)
    assert (world.got, len(await world.paused())) == ([], 2)
    (hook,) = await world.client.webhooks.list()
    await world.client.webhooks.resume(hook.id)
    await world.alert("cus_2")
    assert world.accounts() == ["cus_2"]


@pytest.mark.ci
@pytest.mark.parametrize(
    "way", ["command", *(pytest.param(one, marks=pytest.mark.long) for one in ("route", "Python"))]
)
async def test_stripe_is_not_read_until_somebody_resumes(world, way):
    async def count(request):
        reads.append(request.raw_path)

    async def left():
        await world.pass_time(15 * 60)
        return (await world.client.entitlement("acme", "api")).left

    reads, stand_in = [], StandIn(StripeAccount(lambda: START_S))
    await stand_in.start()
    following = {"stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET, "stripe_url": stand_in.url}
    async with contextlib.AsyncExitStack() as ending:
        ending.push_async_callback(stand_in.close)
        await world.client.plans.create(
            Plan("pack", {"api": Allowance(30, every=None)}, kind="pack", stripe_prices=["price_pack"])
        )
        await world.restore("staging", "--separate")
        assert "Stripe" not in str(await world.paused()), "a copy without a key has nothing to resume"

        stand_in.on_response = count
        await world.serve("staging", **following)
        stand_in.webhook_url = f"{world.api}/v1/stripe/webhook"
        stand_in.account.buy(None, {"price_pack": 1}, reference="acme")
        stand_in.ahead_s = START_S - RealClock().now_ns() // 10**9
        assert {status for _, status in await stand_in.deliver_all()} == {204}
        await world.client.take("acme", "calls", 1)
        assert await left() == 99
        async with asyncio.timeout(60):
            while "the following of Stripe is paused" not in str(await world.paused()):
                pass
        check = "check", "stripe", "--api", world.api
        assert "paused in this separate copy" in await world.command(*check, status=1)
        assert "resume-stripe" in await world.command(*check, "--compare", status=1)
        assert reads == []

        if way == "command":
            await world.command("cluster", "resume-stripe")
        elif way == "route":
            assert (await world.http.post("/v1/stripe/resume")).status == 204
        else:
            await world.client.stripe.resume()
        assert await left() == 129
        await world.client.stripe.resume()
        assert "Stripe" not in str(await world.paused())
        assert [one.kind async for one in world.client.operations.list()].count("stripe_resume") == 1
        await world.running.aclose()


@pytest.mark.ci
async def test_a_testers_erasure_stays_out_of_productions_list(world):
    listed = str(world.root / "erasures")
    await world.serve("production", erasure_list=listed)
    await world.client.ingest([Event(account, "calls", 1) for account in (1, 2)])
    await world.client.accounts.erase(1)
    await world.restore("staging", "--separate", "--erasure-list", listed, erasure_list=listed)
    await world.command("cluster", "backup", world.root / "before")
    await world.client.accounts.erase(2)
    assert read_list(FolderTarget(world.root / "erasures")) == [1]
    for backups, count in (("backups for staging", 1), ("before", 2)):
        folders = world.root / backups, "--data-dir", world.root / f"restored {count}"
        said = await command("cluster", "restore", *folders, "--erasure-list", listed)
        assert f"erased accounts: {count};" in said


@pytest.mark.parametrize(
    ("location", "own"),
    [
        ("/mnt/why?/", "/mnt/why?/copies/7f"),
        ("s3://bucket", "s3://bucket/copies/7f"),
        ("s3://bucket/list/?region=eu", "s3://bucket/list/copies/7f?region=eu"),
    ],
)
def test_a_copys_list_of_erasures_is_a_folder_in_the_given_list(location, own):
    assert own_erasure_list(location, "7f") == own
