"""Businesses whose deployment fails, whose month is lost, or who test on a copy.

Each expected value is worked out from its story.
"""

import asyncio
import contextlib
import itertools
from functools import partial
from unittest import mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tallymark import (
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    NotAllowedError,
    Reason,
    TallymarkError,
    UnavailableError,
)
from tallymark_alerts.senders.runs import reporter
from tallymark_alerts.webhooks import owners
from tallymark_node import production
from tallymark_node.backup.continuous import copier, questions, service
from tallymark_node.cli.definitions import deployed
from tallymark_node.cli.definitions.deployed import apply_once
from tallymark_node.cli.definitions.file import DefinitionsFile
from tallymark_node.data_folder import outbox_folder
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.cluster.separate_copy import PAUSED
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_store.archive import merge_policy, uploader

from ..storage import test_node_damage_stories as damage_stories
from ..storage.test_node_damage_stories import calls
from ..storage.test_node_remote_archive import wait_uploaded
from ..storage.test_node_repair import repair
from .backed_up_servers import ADMIN, Line, Served, command, served, settings_of, until
from .test_node_backup_recharges import RULE, open_shop, receiver
from .test_node_backup_senders import HOUR_NS, USED_NS, endpoint, make_sender, use
from .test_node_backup_stripe import following, sell_first_pack, sell_pack, wait_credits
from .test_node_bucket_stories import (
    APRIL,
    LAST_YEAR,
    april,
    audit_log,
    define,
    eventually,
    flooding,
    http,
    left,
)
from .test_node_continuous import cut_off
from .test_node_continuous_damage import take_full_backup

__all__ = ["endpoint", "following", "receiver"]
pytestmark = pytest.mark.long

shop, billing_system = damage_stories.shop, damage_stories.billing_system

OUTSIDE = {"webhook_allow_private": True, "sender_interval_s": 0.1}
MISTAKE = '[metrics.calls]\naggregation = "max"\n'


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(copier, "SPACING_S", 0.005)
    monkeypatch.setattr(copier, "WAITING_LOOK_S", 0.02)
    monkeypatch.setattr(copier, "_TICK_S", 0.02)
    monkeypatch.setattr(questions, "ASK_S", 0.05)
    monkeypatch.setattr(owners, "FINISH_S", 0.5)  # a killed server would wait this long for its bucket


# ---------------------------------------------------------------- a lost month and a sender of adjustments


async def adjust_october(shop):
    """Acme's and Globex's months end on the 5th. In October, 7 and 2 calls come late for October's bills."""
    await shop.stop()
    await shop.start(webhook_allow_private=True)
    for account in "acme", "globex":
        await shop.client.accounts.set_billing(account, day=5, time_zone="UTC", since="2027-09-05")
        await shop.send(calls(account, 100, 10, 2))
        await shop.client.close_bills("2027-10", account=account)
    await shop.send(calls("acme", 7, 10, 3), calls("globex", 2, 10, 3))
    await damage_stories.until(shop.adjusted, 9)
    await shop.client.adjustments.settle("calls", invoice="INV-1", account="globex")
    await shop.client.advance_clock(days=25)


async def lose_october(shop):
    await shop.file_away()
    await shop.lose("month-2027-10-*")
    await shop.repair("--accept-loss", status=1)


async def reports(shop, events):
    for _ in range(3):
        await shop.client.advance_clock(hours=2)
    return [(one["subject"], int(one["data"]["value"])) for one in events]


@pytest.mark.parametrize("few", [50, 0])
async def test_a_reported_adjustment_of_the_lost_month_is_not_credited(
    shop, billing_system, monkeypatch, few
):
    monkeypatch.setattr(reporter, "FEW", few)
    url, events = billing_system
    await adjust_october(shop)
    await shop.client.senders.create("tallymark.adjustments.calls", url=url)
    assert await reports(shop, events) == [("acme", 7)]
    await lose_october(shop)
    assert await reports(shop, events) == [("acme", 7)]
    assert "lost with 2027-10" in (await shop.client.senders.list())[0].last_error

    await shop.client.advance_clock(days=1)
    await shop.client.close_bills("2027-11", account="acme")
    await shop.send(calls("acme", 5, 11, 2))
    assert await reports(shop, events) == [("acme", 7), ("acme", 5)]
    await shop.client.advance_clock(days=40)
    assert await reports(shop, events) == [("acme", 7), ("acme", 5)]


async def test_an_open_adjustment_of_the_lost_month_is_billed_once(shop, billing_system):
    url, events = billing_system
    await adjust_october(shop)
    await lose_october(shop)
    await shop.client.senders.create("tallymark.adjustments.calls", url=url)
    reported = [value for _, value in await reports(shop, events)]
    await shop.client.close_bills("2027-11", account="acme")
    billed = [one.change.difference for one in (await shop.client.bill("acme", "2027-11")).adjustments]
    assert reported + billed == [7]


# ---------------------------------------------------------------- failed deployments


class Host:
    """A host without volumes. Each server has `backup_wait` and an empty disk, and is killed at its end."""

    def __init__(self, root):
        self.root, self.bucket, self.settings = root, MemoryTarget(), OUTSIDE | {"backup_wait": True}
        self._folders = (root / f"disk-{number}" for number in itertools.count())

    @contextlib.asynccontextmanager
    async def serving(self):
        self.folder = next(self._folders)
        async with cut_off(self.folder, self.bucket, **self.settings) as (server, _):
            yield server

    @contextlib.asynccontextmanager
    async def deployed(self, prepare, line):
        settings = settings_of(next(self._folders), backup_url="s3://bucket", **self.settings)
        with mock.patch.object(service, "open_conditional_target", return_value=line):
            async with (
                production.running(settings, prepare) as (url, node),
                AsyncClient([node.address], key=ADMIN) as client,
            ):
                yield Served(url, node, client)

    async def refuse(self, text=MISTAKE, meanwhile=None):
        """Deploy a wrong definitions file. `meanwhile` is awaited while the dry run's roles are up."""

        async def prepare(*arguments):
            if meanwhile is not None:
                await meanwhile()
            await applying(text)(*arguments)

        with pytest.raises(TallymarkError, match=r"tallymark\.toml|metrics\.calls|nothing"):
            async with self.deployed(prepare, self.bucket):
                pass

    async def die_after_claim(self, text="", meanwhile=None):
        """Deploy a server that applies its definitions, and is killed before it is ready."""
        line, starts = Line(self.bucket), []

        async def prepare(*arguments):
            starts.append(arguments)
            if meanwhile is not None and len(starts) == 1:
                await meanwhile()
            await applying(text)(*arguments)
            if len(starts) == 2:
                line.is_cut = True
                patch.setattr(service, "_STOP_S", 0.05)
                raise UnavailableError("killed")

        with pytest.MonkeyPatch.context() as patch, pytest.raises(UnavailableError):
            async with self.deployed(prepare, line):
                pass
        assert line.is_cut


def applying(text):
    return partial(apply_once, DefinitionsFile("tallymark.toml", text.encode()))


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


async def test_a_sender_reports_each_call_once_across_failed_deployments(host, endpoint):
    async def report(value, total):
        await use(old, value)
        await until(lambda: endpoint.total >= total)

    async with host.serving() as old:
        await make_sender(old, endpoint)
        await use(old, 100)
        await host.refuse(meanwhile=lambda: report(50, 150))
        await host.die_after_claim(meanwhile=lambda: use(old, 20))
    async with host.serving() as old:
        await report(5, 175)
        (sender,) = await old.client.senders.list()
        assert (await old.total(), sender.paused) == (175, "")
    assert endpoint.total == 175


async def test_a_due_recharge_is_charged_once_and_no_dry_run_posts_it(host):
    """Acme has 100 credits, uses 90, and buys 100 more. Its card's endpoint is down at first."""
    posted = []

    async def receive(request):
        posted.append((await request.json())["data"]["recharge"]["id"])
        return web.Response(status=status)

    status = 503
    async with RawTestServer(receive, host="127.0.0.1") as cards:
        async with host.serving() as old:
            await define(old)
            await old.client.grant("acme", "api", 100, id="first")
            await old.client.webhooks.create(str(cards.make_url("/")))
            await old.client.recharges.set("acme", "api", **RULE)
            assert await old.client.take("acme", "calls", 90)
            await until(lambda: posted)
        posted_before, status = len(posted), 200
        await host.refuse(meanwhile=lambda: asyncio.sleep(2))  # the retry is due by then
        assert len(posted) == posted_before
        await host.die_after_claim()
        async with host.serving() as back:
            await until(lambda: len(posted) > posted_before)
            assert await back.client.recharges.paid(posted[0], "pay-1")
            await host.die_after_claim()
        async with host.serving() as back:
            assert not await back.client.recharges.paid(posted[0], "pay-1")
            (state,) = await back.client.recharges.list()
            assert (await left(back), state.rule.spent, state.rule.paused_by) == (110, 10, None)
    assert len(set(posted)) == 1


async def test_packs_that_are_sold_during_failed_deployments_are_granted_once(host, following):
    """Acme buys four packs of 30. Stripe's webhook for the third reaches a replaced server."""
    stripe, stand_in, settings = following
    host.settings |= settings

    async def sell_second():
        await sell_pack(stripe, stand_in)
        await wait_credits(old, 60)

    async with host.serving() as old:
        await sell_first_pack(old, stripe, stand_in)
        await host.refuse('[metrics.api]\naggregation = "max"\n', sell_second)
        await host.die_after_claim()
        await sell_pack(stripe, stand_in)
    async with host.serving() as back:
        stand_in.webhook_url = f"{back.url}/v1/stripe/webhook"
        await wait_credits(back, 90)
        await sell_pack(stripe, stand_in)
        await wait_credits(back, 120)
        assert len(await back.client.grants("acme", "api")) == 4


async def test_a_reservation_that_is_made_during_a_dry_run_holds_after_the_failure(host):
    async with host.serving() as old:
        await define(old, Allowance(100))
        await old.client.hold("acme", "api", 10, id="small", seconds=600)

        async def work():
            await old.client.hold("acme", "api", 60, id="large", seconds=600)
            await old.client.settle("acme", "api", "small", {"calls": 5})

        await host.die_after_claim(meanwhile=work)
    async with host.serving() as back:
        assert not await back.client.take("acme", "calls", 36)
        await back.client.settle("acme", "api", "small", {"calls": 5})
        await back.client.settle("acme", "api", "large", {"calls": 40})
        assert (await back.total(), await left(back)) == (45, 55)


PLANS = """
[metrics.calls]
aggregation = "sum"
[features.api]
draws = ["calls"]
[plans.pro]
features.api = {}
"""


async def test_a_plan_changes_only_by_a_deployment_that_takes_the_bucket(host):
    """Pro has 100 calls. A refused file says 500, a killed server's file 200, and the rollback 100 again."""

    async def newcomer(server, account):
        await server.client.subscribe(account, "pro")
        return await left(server, account)

    async with host.deployed(applying(PLANS.format(100)), host.bucket) as first:
        assert await newcomer(first, "acme") == 100
        assert await first.client.take("acme", "calls", 60)
    async with host.serving() as old:
        entries = await audit_log(old)
        await host.refuse(PLANS.format(500) + "[plans.team]\nfeatures.nothing = 5")
        assert await audit_log(old) == entries
        assert await newcomer(old, "globex") == 100
        await host.die_after_claim(PLANS.format(200))
    async with host.deployed(applying(PLANS.format(100)), host.bucket) as back:
        assert (await newcomer(back, "initech"), await left(back), await back.total()) == (100, 40, 60)


async def test_a_rollback_undoes_a_plan_that_a_killed_server_had_half_applied(host, monkeypatch):
    """The new server is killed between its last change of a plan and its note that the file is applied."""
    real, starts = deployed.apply_at_start, []

    async def apply_and_die(*arguments):
        starts.append(await real(*arguments))
        if len(starts) == 2:
            raise UnavailableError("killed")

    async with host.deployed(applying(PLANS.format(100)), host.bucket):
        pass
    with monkeypatch.context() as patch:
        patch.setattr(deployed, "apply_at_start", apply_and_die)
        with pytest.raises(UnavailableError, match="killed"):
            async with host.deployed(applying(PLANS.format(200)), host.bucket):
                pass
    async with host.deployed(applying(PLANS.format(100)), host.bucket) as back:
        await back.client.subscribe("acme", "pro")
        assert await left(back) == 100


async def test_a_months_end_is_worked_off_once_while_deployments_fail(host):
    """Acme's April has 100 calls, less 30 of a crawler, plus 8 of a load. A patient asks to be erased."""

    async def tidy_up(server):
        await server.client.corrections.apply(preview, "bot")
        await server.client.loads.apply("calls", "carrier")
        await server.client.close_bills(APRIL)

    async def begin():
        tasks.append(asyncio.create_task(tidy_up(old)))
        await asyncio.sleep(0)

    tasks = []
    async with host.serving() as old:
        await define(old, Allowance(1_000))
        await old.client.ingest(
            [Event("acme", "calls", 70, april(3)), Event("acme", "calls", 30, april(4), id="bot-1")]
        )
        await old.add(9, "patient")
        load = await old.client.loads.create("calls", "carrier")
        await old.client.ingest(Event("acme", load.code, 8, april(5)))
        preview = await old.client.corrections.preview("calls", ALL_TIME, id_prefix="bot-")
        await old.client.accounts.erase("patient")
        await host.die_after_claim(meanwhile=begin)
        tasks[0].cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    async with host.serving() as back:
        await eventually(lambda: audit_log(back, running=True), [])
        await tidy_up(back)
        bill = await back.client.bill("acme", APRIL)
        assert (bill.state, bill.usage[0].total, await back.total()) == ("closed", 78, 78)
        assert not await back.client.adjustments.list("calls")
        assert [one.account for one in await back.client.accounts.page()] == ["acme"]
        assert (await audit_log(back)).count("correct") == 1


async def test_remote_files_outlast_failed_deployments(host, monkeypatch):
    for name, value in ("FAN_IN", 3), ("BASE_ROWS", 20), ("ROWS_MAX", 180):
        monkeypatch.setattr(merge_policy, name, value)
    monkeypatch.setattr(uploader, "POLL_S", 0.01)
    remote, sent = host.root / "remote", 0
    host.settings |= {"archive_url": str(remote), "archive_cache_bytes": 0}

    async def fill(count):
        nonlocal sent
        while await wait_uploaded(old.node) < count:
            await old.client.ingest([Event("acme", "calls", 1)] * 50)
            sent += 50

    def files():
        return {path: path.read_bytes() for path in remote.rglob("*") if path.is_file()}

    async with host.serving() as old:
        await define(old)
        await fill(2)
        await old.node._store.checkpointer.take()
        await take_full_backup(old)
        before = files()
        await host.refuse()
        assert files() == before
        await host.die_after_claim(meanwhile=lambda: fill(3))
    for _ in range(2):
        async with host.serving() as old:
            await fill(4)
            listed = [
                one.value async for one in old.client.list_events("acme", 0, 2**62, metric_code="calls")
            ]
            assert (sum(listed), await old.total()) == (sent, sent)


async def test_a_greedy_caller_holds_up_no_deployment_and_passes_no_limit(host):
    """A bot with 50 calls takes without a pause. Acme takes 3 and 4 during the two dry runs."""

    async def take(number):
        if await greedy.take("bot", "calls", 1, id=f"take-{number}"):
            allowed.add(number)
        await greedy.ingest([Event("other bot", "calls", 1)] * 100)

    allowed = set()
    async with host.serving() as old:
        await define(old, Allowance(50))
        key = await old.client.keys.create("greedy", "ingest")
        async with AsyncClient(old.url, key=key.secret) as greedy, flooding(take, 16) as done:
            await until(lambda: len(done) > 60)
            await host.refuse(meanwhile=lambda: old.client.take("acme", "calls", 3))
            await host.die_after_claim(meanwhile=lambda: old.client.take("acme", "calls", 4))
    async with host.serving() as back:
        assert (len(allowed), await back.total("bot"), await left(back)) == (50, 50, 43)
        assert await back.total("other bot") >= 100 * len(done)


# ---------------------------------------------------------------- a lost month and a bucket


async def lose_april(host, *, serves_first=False):
    """Acme has used 300 of its 1,000 credits in April, and 200 in May. April's file is gone everywhere."""
    folder, pattern = host.root / "damaged", f"month-{APRIL}"
    host.settings |= {"partition_count": 1}
    async with served(folder, host.bucket, **host.settings) as server:
        client, parts = server.client, server.node._store
        await define(server)
        await client.grant("acme", "api", 1_000, id="bought", starts_at=april(1))
        await client.ingest([Event("acme", "calls", 300, april(5), id="april"), in_may("acme", 200)])
        await client.ingest(in_may("globex", 20))
        await client.close_bills(APRIL)
        end = parts.store.partitions[0].log_end
        while parts.store.partitions[0].index.log_start < end:
            parts.store.wal.leave_segment()
            await client.ingest(Event("filler", "calls", 0))
            await server.copier.wait_copied()
            await parts.archiver.archive_all()
            await parts.checkpointer.take()
        await take_full_backup(server)
    for file in folder.glob(f"store/checkpoints/*/{pattern}-*"):
        file.unlink()
    (name,) = (name for name in host.bucket.objects if pattern in name)
    del host.bucket.objects[name]
    if serves_first:
        async with served(folder, host.bucket, **host.settings) as server:
            await server.node._store.verifier.verify_all()
            await take_full_backup(server)
    await repair(folder, "--accept-loss", status=1)
    return folder


def in_may(account, value):
    return Event(account, "calls", value, april(5).replace(month=5))


async def check_business_goes_on(server):
    client, may = server.client, f"{LAST_YEAR}-05"
    receipt = await client.ingest([Event("acme", "calls", 1, april(9)), in_may("acme", 4)])
    assert [(one.index, one.reason) for one in receipt.rejected] == [(0, Reason.MONTH_LOST)]
    with pytest.raises(InvalidRequestError, match="lost"):
        await client.void("acme", "calls", id="april")
    assert (await client.close_bills(may)).unanswered == {}
    assert ((await client.bill("acme", may)).usage[0].total, await left(server)) == (204, 496)
    assert (await http(server, "/healthz"))[0] == 200


async def test_a_server_with_a_lost_month_serves_stops_and_is_deployed_again(host):
    folder = await lose_april(host)
    async with served(folder, host.bucket, **host.settings) as server:
        await check_business_goes_on(server)
    async with served(host.root / "next", host.bucket, **host.settings) as server:
        assert await server.client.take("acme", "calls", 6)
        await host.refuse()
    async with host.serving() as server:
        assert (await left(server), await server.total()) == (490, 510)


@pytest.mark.parametrize("serves_first", [False, True])
async def test_an_accepted_loss_outlasts_a_stop_and_an_empty_disk(host, serves_first):
    """With `serves_first`, the newest full backup knows that the file is missing, but not that it is lost."""
    folder = await lose_april(host, serves_first=serves_first)
    async with served(folder, host.bucket, **host.settings) as server:
        assert await left(server) == 500
    async with host.serving() as server:
        await check_business_goes_on(server)


async def test_a_loss_is_accepted_on_a_restored_disk_and_outlasts_that_disk(host, monkeypatch):
    """The damaged disk is gone, so the operator accepts the loss on a folder that a start has restored."""
    await lose_april(host)
    monkeypatch.setattr(questions, "SILENCE_S", 0.2)
    async with served(host.root / "restored", host.bucket, **host.settings) as server:
        assert await left(server) == 500
    await repair(host.root / "restored", "--accept-loss", status=1)
    async with served(host.root / "restored", host.bucket, **host.settings) as server:
        assert (await server.client.ingest(Event("acme", "calls", 1, april(9)))).rejected
    async with host.serving() as server:
        await check_business_goes_on(server)


async def test_an_accepted_loss_outlasts_a_failed_deployment(host):
    folder = await lose_april(host)
    async with cut_off(folder, host.bucket, **host.settings):
        await host.die_after_claim()
    async with host.serving() as server:
        await check_business_goes_on(server)


async def test_a_join_and_an_erasure_after_a_lost_month_outlast_the_disk(host, endpoint):
    """Globex takes Acme over with its 500 credits, and uses 30 of them."""
    folder = await lose_april(host)
    async with served(folder, host.bucket, **host.settings) as server:
        await server.client.close_bills(f"{LAST_YEAR}-05")
        await server.client.senders.create("calls", url=endpoint.url, start=USED_NS - HOUR_NS)
        await server.client.accounts.join("acme", into="globex", move_credits=True)
        assert await server.client.take("globex", "calls", 30)
        await use(server, 11, ["initech"])
        await until(lambda: endpoint.total)
        await server.client.accounts.erase("filler")
    async with host.serving() as server:
        await use(server, 2, ["initech"])
        await until(lambda: endpoint.total >= 13)
        assert (await server.client.close_bills(f"{LAST_YEAR}-06")).unanswered == {}
        assert (await left(server, "globex"), endpoint.total) == (470, 13)


async def test_the_gates_outbox_goes_on_after_a_take_of_the_lost_month(host):
    folder = await lose_april(host)
    async with served(folder, host.bucket, **host.settings) as server:
        gate = AsyncClient(server.node.address, key=ADMIN, outbox=outbox_folder(folder))
        await gate.connect()
    gate.track(Event("acme", "calls", 1, april(9)))
    for _ in range(10):
        gate.track(Event("acme", "calls", 1))
    await gate.close(timeout=0)
    async with served(folder, host.bucket, **host.settings) as server:
        await eventually(lambda: left(server), 490)


# ---------------------------------------------------------------- a separate copy


async def test_only_a_key_for_all_of_it_resumes_a_part_of_a_copy(tmp_path, endpoint, receiver, following):
    settings = OUTSIDE | following[2]
    async with served(tmp_path / "production", tmp_path / "bucket", **settings) as server:
        await open_shop(server, receiver)
        await server.client.recharges.set("globex", "api", **RULE)
        sender = await server.client.senders.create("calls", url=endpoint.url, start=USED_NS - HOUR_NS)
        (hook,) = await server.client.webhooks.list()
        create = server.client.keys.create
        weak = [
            await create("app", ["ingest", "read"]),
            await create("support", ["credit", "read"], accounts=["initech"]),
            await create("product", ["manage"], metric_codes=["calls"]),
        ]
        operator = await create("operator", ["manage"])
    await command("cluster", "restore", tmp_path / "bucket", "--data-dir", tmp_path / "copy", "--separate")
    async with (
        production.running(settings_of(tmp_path / "copy", **settings)) as (url, node),
        AsyncClient(url, key=ADMIN) as admin,
    ):
        for key in weak:
            async with AsyncClient(url, key=key.secret) as client:
                for resume in (
                    partial(client.webhooks.resume, hook.id),
                    partial(client.webhooks.redeliver, hook.id),
                    partial(client.senders.resume, sender.id, start=USED_NS - HOUR_NS),
                    partial(client.recharges.set, "acme", "api", **RULE),
                    client.stripe.resume,
                ):
                    with pytest.raises(NotAllowedError):
                        await resume()
        assert not await admin.take("globex", "calls", 1)
        await use(Served(url, node, admin), 9, ["initech"])
        async with AsyncClient(url, key=operator.secret) as client:
            await client.webhooks.resume(hook.id)
            with pytest.raises(NotAllowedError):
                await client.recharges.set("acme", "api", **RULE)
        await admin.recharges.set("acme", "api", **RULE)
        assert not await admin.take("globex", "calls", 1)
        assert not await admin.take("acme", "calls", 1)
        await until(lambda: receiver.ids)
        opened = [one.open.id for one in await admin.recharges.list() if one.open]
        assert (receiver.ids, len(opened), endpoint.total) == (opened, 1, 0)
        assert (await admin.senders.list())[0].paused


async def test_a_copy_with_a_bucket_of_its_own_stays_paused_across_deployments(host, tmp_path, endpoint):
    async with served(tmp_path / "production", tmp_path / "bucket", **OUTSIDE) as server:
        await make_sender(server, endpoint)
        await server.client.features.create(
            Feature("api", [Draw("calls")], Allowance(100), alert_at_percent=[80])
        )
        await server.client.webhooks.create(endpoint.url)
    await command("cluster", "restore", tmp_path / "bucket", "--data-dir", tmp_path / "copy", "--separate")
    async with cut_off(tmp_path / "copy", host.bucket, **host.settings) as (copy, _):
        await use(copy, 9)
        await host.die_after_claim()
    async with host.serving() as copy:
        assert await copy.client.take("tester", "calls", 85)
        (sender,), (hook,) = await copy.client.senders.list(), await copy.client.webhooks.list()
        assert (sender.paused, hook.paused) == (PAUSED, PAUSED)
    assert not endpoint.amounts
