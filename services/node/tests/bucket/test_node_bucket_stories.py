"""Businesses that run one server with a bucket. Each expected value is worked out from its story."""

import asyncio
import contextlib
import datetime as dt
import itertools
import json
import re
import shutil
import sys
import tarfile
import threading
import time
from pathlib import Path

import aiohttp
import pytest
import standardwebhooks
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DeliveryMode,
    Draw,
    Event,
    Feature,
    MetricSchema,
    Period,
    PeriodType,
    Plan,
    TallymarkError,
)
from tallymark_node.backup.continuous import copier
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, StandIn
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.object_stores.targets import MemoryTarget

from .backed_up_servers import ADMIN, SECRET, Served, command, served, until
from .test_node_continuous import cut_off, refusal, writer_in

pytestmark = pytest.mark.long
both_modes = pytest.mark.parametrize("waits", [False, True])

RELEASED = Path(__file__).parents[4] / "tests/integration/released"
LAST_YEAR = time.gmtime().tm_year - 1
APRIL = f"{LAST_YEAR}-04"


def april(day):
    return dt.datetime(LAST_YEAR, 4, day, tzinfo=dt.UTC)


class Bucket(MemoryTarget):
    """Remembers its objects after each increment: what a disk that died then would have left."""

    def __init__(self, objects=()):
        super().__init__()
        self.objects.update(objects)
        self.moments = []

    def add_exclusively(self, name, data):
        is_added = super().add_exclusively(name, data)
        self.moments.append(self.objects.copy())
        return is_added


class Host:
    """Starts each server on an empty disk, and ends it without a word to the bucket."""

    def __init__(self, root):
        self.bucket, self.line, self._writer = Bucket(), None, ""
        self._folders = (root / f"disk-{number}" for number in itertools.count())

    @contextlib.asynccontextmanager
    async def until_disk_dies(self, *, waits=True, **settings):
        """Without `waits`, the disk dies only after the backup's interval, unless the line is cut."""
        settings |= {"backup_wait": True} if waits else {"backup_replaces": self._writer}
        async with cut_off(next(self._folders), self.bucket, **settings) as (server, self.line):
            self._writer = server.copier.writer.name
            yield server
            await until(lambda: waits or self.line.is_cut or not server.copier.behind_s)

    def restored(self, moment):
        return served(next(self._folders), Bucket(moment), backup_wait=True)


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(copier, "SPACING_S", 0.005)
    monkeypatch.setattr(copier, "_TICK_S", 0.05)
    return Host(tmp_path)


@contextlib.asynccontextmanager
async def process(root, **settings):
    """Run `tallymark serve` as a process. Kill it at the end, and delete its data folder."""
    settings |= {"host": "127.0.0.1", "port": 0, "api_port": 0, "admin_key": ADMIN, "cluster_secret": SECRET}
    settings |= {"data_dir": root / "data", "backup_url": root / "mount/bucket"}
    (root / "mount").mkdir(exist_ok=True)
    child = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("tallymark"),
        "serve",
        env={f"TALLYMARK_{name.upper()}": str(value) for name, value in settings.items()},
        cwd=root,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        url = re.search(r"api=(\S+)", (await child.stdout.readuntil(b" gateway=")).decode())[1]
        async with AsyncClient(url, key=ADMIN) as client:
            yield Served(url, child, client)
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.communicate()
    shutil.rmtree(root / "data")


async def http(server, path, body=None, *, key=ADMIN, once=None):
    """Return a response's status and text. `once` is the idempotency key."""
    headers = {"Authorization": f"Bearer {key}"} | ({"Idempotency-Key": once} if once else {})
    method, data = "GET" if body is None else "POST", json.dumps(body) if isinstance(body, dict) else body
    async with aiohttp.request(method, server.url + path, data=data, headers=headers) as response:
        return response.status, await response.text()


async def define(server, allowance=None, **feature):
    client = server.client
    await client.metrics.create(
        MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    )
    await client.features.create(Feature("api", [Draw("calls")], allowance, **feature))


async def left(server, account="acme"):
    return (await server.client.entitlement(account, "api")).left


async def audit_log(server, **filters):
    return [entry.kind async for entry in server.client.operations.list(**filters)]


async def eventually(ask, expected):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(30):
            while await ask() != expected:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    assert await ask() == expected


# ---------------------------------------------------------------- lost disks


@both_modes
async def test_prepaid_credits_are_bought_spent_and_reserved_once(host, waits):
    purchase = {"account": "acme", "feature": "api", "amount": 10_000, "id": "payment-1"}
    take = {"account": "acme", "metric": "calls", "value": 1_200}
    async with host.until_disk_dies(waits=waits) as server:
        await define(server)
        await http(server, "/v1/grants", purchase, once="purchase")
        for prompt in "abc":
            await http(server, "/v1/take", take, once=prompt)
        await server.client.hold("acme", "api", 2_000, id="job", seconds=600)
    async with host.until_disk_dies(waits=waits) as server:
        assert await left(server) == 10_000 - 3 * 1_200 - 2_000
        assert (await http(server, "/v1/grants", purchase, once="purchase"))[0] < 300
        assert json.loads((await http(server, "/v1/take", take, once="c"))[1])["allowed"]
        assert await left(server) == 4_400
        assert not (await server.client.take("acme", "calls", 4_401)).allowed
        await server.client.settle("acme", "api", "job", {"calls": 1_500})
    async with host.until_disk_dies(waits=waits) as server:
        await server.client.settle("acme", "api", "job", {"calls": 1_500})
        assert (await left(server), await server.total()) == (4_900, 5_100)
        assert await audit_log(server, account="acme") == ["grant"]


async def test_a_queue_that_replays_its_requests_buys_and_undoes_nothing(host):
    """Acme has 900 from its plan, 500 from one purchase, and has used 7."""
    requests = [
        ("/v1/subscriptions", {"account": "acme", "plan": "small"}),
        ("/v1/subscriptions/cancel", {"account": "acme"}),
        ("/v1/grants", {"account": "acme", "feature": "api", "amount": 500, "id": "payment-1"}),
        ("/v1/events", {"account": "acme", "metric": "calls", "value": 7}),
        ("/v1/keys", {"name": "app", "allow": ["read"]}),
    ]
    async with host.until_disk_dies() as server:
        await define(server)
        await server.client.plans.create(Plan("small", {"api": Allowance(300)}))
        await server.client.plans.create(Plan("large", {"api": Allowance(900)}))
        responses = [await http(server, *one, once=f"job-{n}") for n, one in enumerate(requests)]
        assert all(status < 300 for status, _ in responses), responses
        await server.client.subscribe("acme", "large")
        subscriptions = await server.client.subscriptions("acme")
    async with host.until_disk_dies() as server:
        repeated = [await http(server, *one, once=f"job-{n}") for n, one in enumerate(requests)]
        assert (await left(server), await server.client.subscriptions("acme")) == (1_393, subscriptions)
        assert repeated == responses
    secret = json.loads(responses[-1][1])["secret"]
    assert not any(secret.encode() in data for data in host.bucket.objects.values())


async def test_a_geocoders_local_takes_pass_no_hard_limit(host):
    async def allowed(client, count):
        return sum([(await client.take("acme", "calls", 5, local=True)).allowed for _ in range(count)]) * 5

    async with contextlib.AsyncExitStack() as stack:
        async with host.until_disk_dies() as server:
            await define(server, Allowance(1_000))
            worker = await stack.enter_async_context(AsyncClient(server.url, key=ADMIN))
            assert await allowed(worker, 60) == 300
        async with host.until_disk_dies(api_port=int(server.url.rpartition(":")[2])) as server:
            used = 300 + sum(await asyncio.gather(allowed(worker, 150), allowed(server.client, 150)))
            await worker.close()
            assert 300 < used <= 1_000
            await eventually(server.total, used)
            await eventually(lambda: left(server), 1_000 - used)


async def test_an_upgrade_is_prorated_and_late_usage_is_adjusted_once(host):
    """Ten days of 3,000 a month and twenty of 9,000 include 7,000."""

    async def invoice():
        bill = await server.client.bill("acme", APRIL)
        (line,) = bill.features
        return bill.state, [one.plan for one in bill.plans], line.included, line.over

    async def adjustments():
        return [
            (one.change.difference, one.reference)
            for one in await server.client.adjustments.list("calls", settled=True)
        ]

    expected, late = (
        ("closed", ["small", "large"], 7_000, 500),
        Event("acme", "calls", 200, april(30), id="late"),
    )
    async with host.until_disk_dies(waits=False) as server:
        await define(server)
        for plan, amount, day in (("small", 3_000, 1), ("large", 9_000, 11)):
            await server.client.plans.create(
                Plan(plan, {"api": Allowance(amount, limit="soft")}, on_upgrade="prorated")
            )
            await server.client.subscribe("acme", plan, when=april(day))
        await server.client.ingest(Event("acme", "calls", 7_500, april(20)))
        assert not (await server.client.close_bills(APRIL)).lacks_backup
        host.line.is_cut = True
    async with host.until_disk_dies(waits=False) as server:
        assert await invoice() == expected
        await server.client.ingest(late)
    async with host.until_disk_dies(waits=False) as server:
        await server.client.ingest(late)
        await eventually(adjustments, [(200, "")])
        await server.client.adjustments.settle("calls", account="acme", invoice="INV-2")
        host.line.is_cut = True
    async with host.until_disk_dies(waits=False) as server:
        assert (await invoice(), await adjustments()) == (expected, [(200, "INV-2")])


async def test_a_shops_join_and_correction_finish_wherever_the_disk_dies(host):
    async def tidy_up():
        await server.client.corrections.apply(preview, "bot", reason="a crawler")
        await server.client.accounts.join("visitor", into="acme", move_credits=True)

    async def balance():
        return await server.total(), await left(server)

    async with host.until_disk_dies() as server:
        await define(server)
        for account, used in (("visitor", 30), ("acme", 12)):
            await server.client.grant(account, "api", 1_000, id=f"pack-{account}")
            await server.client.ingest(
                [Event(account, "calls", used), Event(account, "calls", 250, id="bot-1")]
            )
        preview = await server.client.corrections.preview("calls", ALL_TIME, id_prefix="bot-")
        host.bucket.moments.clear()
        await tidy_up()
    assert len(host.bucket.moments) > 4
    for moment in host.bucket.moments:
        async with host.restored(moment) as server:
            await eventually(lambda: audit_log(server, running=True), [])
            assert await server.total() in {262, 12, 42}
            await tidy_up()
            await eventually(balance, (42, 2_000 - 42))
            kinds = await audit_log(server)
            assert (kinds.count("correct"), kinds.count("join")) == (1, 1)


async def test_a_carriers_file_counts_whole_and_once_if_the_disk_dies_midway(host, tmp_path):
    async def load():
        options = ("--metric", "calls", "--load", "april", "--replace", "--apply", "--yes")
        await command("ingest", file, *options, "--server", server.node.address)

    async def totals():
        return [one.value.total async for one in server.client.list_totals("calls", ALL_TIME)]

    file = tmp_path / "april.csv"
    rows = (f"line-{n % 100},{(april(2) + dt.timedelta(minutes=n)).isoformat()},3\n" for n in range(20_000))
    file.write_text("account,time,value\n" + "".join(rows))
    async with host.until_disk_dies() as server:
        await define(server)
        host.bucket.moments.clear()
        await load()
    moments = host.bucket.moments
    for moment in (moments[len(moments) // 2], *moments[-3::2]):
        async with host.restored(moment) as server:
            assert await totals() in ([], [600] * 100)
            await load()
            assert await totals() == [600] * 100


@both_modes
async def test_a_customer_is_warned_once_at_each_threshold(host, waits):
    warnings, is_down = {}, False

    async def receive(request):
        if is_down:
            return web.Response(status=503)
        message = standardwebhooks.Webhook(hook.secret).verify(await request.text(), dict(request.headers))
        warnings[message["data"]["id"]] = int(message["data"]["used"])
        return web.Response()

    async with RawTestServer(receive, host="127.0.0.1") as receiver:
        async with host.until_disk_dies(waits=waits, webhook_allow_private=True) as server:
            await define(server, Allowance(100), alert_at_percent=[80, 100])
            hook = await server.client.webhooks.create(str(receiver.make_url("/")))
            await server.add(85)
            await until(lambda: warnings)
        async with host.until_disk_dies(waits=waits, webhook_allow_private=True) as server:
            await server.add(5)
            is_down = True
            await server.add(10)
        is_down = False
        async with host.until_disk_dies(waits=waits, webhook_allow_private=True) as server:
            await until(lambda: 100 in warnings.values())
            assert len(await server.client.latest_alerts()) == 2
    assert list(warnings.values()) == [85, 100]
    assert not any(hook.secret.encode() in data for data in host.bucket.objects.values())


async def test_stripe_gets_resent_usage_once_after_an_outage_and_a_lost_disk(host):
    stripe = StripeAccount(lambda: time.time_ns() // 10**9)
    meter, customer = stripe.meters.create("calls")["id"], stripe.customer()
    used_ns, hour_ns = time.time_ns() - 10_800 * 10**9, 3_600 * 10**9
    events = [Event("acme", "calls", value, used_ns, id=f"job-{value}") for value in (100, 40, 10)]
    settings = {"waits": False, "webhook_allow_private": True, "sender_interval_s": 0.1}

    async def at_stripe():
        return stripe.meters.total(customer, meter, 0, 2**40)

    async with contextlib.AsyncExitStack() as stack:
        stand_in = StandIn(stripe)
        await stand_in.start()
        stack.push_async_callback(stand_in.close)
        async with host.until_disk_dies(**settings) as server:
            await define(server)
            await server.client.senders.set_customers({"acme": customer})
            url = f"{stand_in.url}/v1/billing/meter_events"
            await server.client.senders.create(
                "calls", kind="stripe", url=url, secret=KEY, event_name="calls", start=used_ns - hour_ns
            )
            await server.client.ingest(events[0])
            await eventually(at_stripe, 100)
            host.line.is_cut = True
            await server.client.ingest(events[1])
            await until(lambda: server.copier.behind_s > 1)
        async with host.until_disk_dies(**settings) as server:
            await server.client.ingest(events)
            await eventually(at_stripe, 150)
    assert await at_stripe() == 150
    assert not any(KEY.encode() in data for data in host.bucket.objects.values())


# ---------------------------------------------------------------- deployments and restores


async def test_overlapping_deployments_share_one_cap(host, tmp_path):
    async def allowed(server, numbers):
        takes = (server.client.take("acme", "calls", id=f"image-{number}") for number in numbers)
        return sum(taken.allowed for taken in await asyncio.gather(*takes))

    async with host.until_disk_dies() as old:
        await define(old, Allowance(1_000))
        await old.client.caps.set("acme", "api", Cap("budget", 50, "5 hours", from_first_use=True))
        assert await allowed(old, range(30)) == 30
        async with served(tmp_path / "new", host.bucket, backup_wait=True) as new:
            assert (await http(old, "/v1/take", {"account": "acme", "metric": "calls", "value": 1}))[0] == 503
            assert await allowed(new, range(30, 70)) == 20
            assert await allowed(new, range(30)) == 30  # retries
    assert "old copy" in await refusal(tmp_path / "disk-0", host.bucket)
    async with served(tmp_path / "disk-0", host.bucket, backup_wait=True) as server:
        assert (await server.total(), await allowed(server, [99])) == (50, 0)


@both_modes
async def test_undoing_a_deletion_brings_back_no_patient_and_no_leaked_key(tmp_path, waits):
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket, backup_wait=waits) as server:
        await server.add(40)
        await server.add(70, "patient")
        keys = [(await server.client.keys.create(name, "read")).secret for name in ("app", "leaked")]
        await server.copier.wait_copied()
        await server.client.metrics.delete("calls")
        deletion, *_ = [entry async for entry in server.client.operations.list()]
        erasure = await server.client.accounts.erase("patient")
        await server.client.keys.revoke("leaked")
    at = deletion.requested_at.isoformat()
    said = await command("cluster", "restore", bucket, "--data-dir", tmp_path / "restored", "--at", at)
    for folder in ("restored", "empty"):
        async with served(
            tmp_path / folder, bucket, backup_wait=waits, backup_replaces=writer_in(said)
        ) as server:
            assert await server.total() == 40
            with pytest.raises(TallymarkError, match="was erased"):
                await server.client.page_of_events(erasure.account_id, 0, 2**62)
            assert [one.account for one in await server.client.accounts.page()] == ["acme"]
            assert [(await http(server, "/v1/metrics", key=key))[0] for key in keys] == [200, 401]


async def test_a_released_folder_moves_to_a_host_without_volumes_with_its_definitions_file(tmp_path):
    with tarfile.open(RELEASED / "format-13.tar.xz") as stored:
        stored.extractall(tmp_path / "data")
    file = tmp_path / "tallymark.toml"
    text = '[metrics.pages]\naggregation = "sum"\n'
    text += '[features.print]\ndraws = ["pages"]\ndefault = {{ amount = {} }}'
    file.write_text(text.format(100))
    async with process(tmp_path, backup_wait=True, definitions=file) as server:
        assert (await server.client.take("printer", "pages", 60)).left == 40
        entries = await audit_log(server)
    async with process(tmp_path, backup_wait=True, definitions=file) as server:
        assert await audit_log(server) == entries
        assert not (await server.client.take("printer", "pages", 41)).allowed
    file.write_text(text.format(200))
    async with process(tmp_path, backup_wait=True, definitions=file) as server:
        assert (await server.client.take("newcomer", "pages", 41)).left == 159
        answers = map(json.loads, (RELEASED / "format-13.json").read_text().splitlines())
        totals = [(asked[1:], answer[:2]) for asked, answer in answers if asked[0] == "total"]
        assert totals
        for (account, metric, *period), expected in totals:
            found = await server.client.query(account, metric, Period(*period))
            assert [found.count, found.sum] == expected


# ---------------------------------------------------------------- rights


@both_modes
async def test_keys_and_tokens_keep_exactly_their_rights(host, waits):
    async with host.until_disk_dies(waits=waits) as server:
        await server.add(1)
        await server.add(2, "rival")
        keys = server.client.keys
        device = (await keys.create("device", "ingest")).secret
        partner = (await keys.create("partner", ["ingest", "read"], accounts=["acme"])).secret
        fired = (await keys.create("fired", ["ingest", "read"])).secret
        token = await keys.token("acme")
        async with AsyncClient(server.url, key=fired) as client:
            token_of_fired = await client.keys.token("acme")
        await keys.revoke("fired")
        host.line.is_cut = True
    requests = [
        ("/v1/events", {"account": "acme", "metric": "calls", "value": 1}),
        ("/v1/usage?account=acme&metric=calls",),
        ("/v1/usage?account=rival&metric=calls",),
        ("/v1/cluster",),
        ("/metrics",),
    ]
    async with host.until_disk_dies(waits=waits) as server:
        for key, statuses in (
            (ADMIN, [200] * 5),
            (device, [200, 403, 403, 403, 403]),
            (partner, [200, 200, 403, 403, 403]),
            (token, [403, 200, 403, 403, 403]),
            (fired, [401] * 5),
            (token_of_fired, [401] * 5),
        ):
            assert [(await http(server, *one, key=key))[0] for one in requests] == statuses
    for secret in (ADMIN, SECRET, device):
        assert not any(secret.encode() in data for data in host.bucket.objects.values())


async def test_business_goes_on_in_an_outage_whose_cause_only_an_admin_sees(host):
    async with host.until_disk_dies(waits=False) as server:
        await define(server, Allowance(100))
        await server.add(100)
        host.line.is_cut = True
        staff = (await server.client.keys.create("staff", ["read", "manage"])).secret
        await server.client.grant("acme", "api", 50, id="top-up")
        assert sum([(await server.client.take("acme", "calls")).allowed for _ in range(60)]) == 50
        await until(lambda: server.copier.problem)
        assert "the line is cut" in (await http(server, "/v1/cluster"))[1]
        for path, expected in (("/v1/cluster", 403), ("/metrics", 200), ("/readyz", 200)):
            status, text = await http(server, path, key=staff)
            assert (status, "the line is cut" in text) == (expected, False)
        assert (await server.client.keys.revoke("staff", timeout=3)).lacks_backup
        assert (await http(server, "/v1/metrics", key=staff))[0] == 401
        host.line.is_cut = False
    async with host.until_disk_dies(waits=False) as server:
        assert (await server.total(), await left(server)) == (150, 0)
        assert (await http(server, "/v1/metrics", key=staff))[0] == 401


# ---------------------------------------------------------------- a greedy caller


@contextlib.asynccontextmanager
async def flooding(call, callers):
    """Repeat `call` with new numbers, whatever the server answers. Yield the numbers that succeeded."""
    numbers, done = itertools.count(), []

    async def repeat():
        for number in numbers:
            try:
                await call(number)
                done.append(number)
            except TallymarkError:
                await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(repeat()) for _ in range(callers)]
        yield done
        for task in tasks:
            task.cancel()


@both_modes
async def test_a_flood_of_changes_keeps_nobody_out_and_buys_no_more_writes(tmp_path, waits):
    async def send(number):
        await greedy.ingest([Event(f"bot-{number}", "calls", 1)] * 100)

    async def change(number):
        await greedy.metrics.create(MetricSchema(code=f"junk-{number}"))

    bucket, now_s = Bucket(), asyncio.get_running_loop().time
    async with served(tmp_path / "data", bucket, backup_wait=waits) as server:
        await define(server, Allowance(20))
        key = await server.client.keys.create("greedy", ["ingest", "manage"])
        objects, start_s = len(bucket.objects), now_s()
        async with (
            AsyncClient(server.url, key=key.secret) as greedy,
            flooding(send, 16) as sent,
            flooding(change, 200) as changed,
        ):
            await until(lambda: sent and changed)
            assert [(await server.client.take("acme", "calls")).left for _ in range(20)] == [*range(20)][::-1]
            await server.client.plans.create(Plan("pro", {"api": Allowance(50)}))
            assert not (await server.client.keys.revoke("greedy")).lacks_backup
        assert len(bucket.objects) - objects <= (10 if waits else 1) * (now_s() - start_s) + 3


async def test_a_flood_during_an_outage_with_backup_wait_fills_no_memory(tmp_path):
    async def memory_bytes():
        return float(
            re.search(r"(?m)^\w*resident_memory_bytes\S* (\S+)", (await http(server, "/metrics"))[1])[1]
        )

    async def status_of(*request, **options):
        return (await http(server, *request, **options))[0]

    async def send(number):
        request = ("/v1/events", batch) if number % 2 else ("/v1/metrics", {"code": f"junk-{number}"})
        with contextlib.suppress(TimeoutError, aiohttp.ClientError):
            async with asyncio.timeout(2):  # it hangs up, and sends more
                assert await status_of(*request, key=greedy) in {429, 503}

    batch = json.dumps(
        [{"account": "bot", "metric": "calls", "value": 1, "properties": {"p": "x" * 500}}] * 1_000
    )
    take, mount = {"account": "acme", "metric": "calls", "value": 7}, tmp_path / "mount"
    async with process(tmp_path, backup_wait=True) as server:
        await define(server, Allowance(100))
        await server.add(1, "bot")
        await server.add(10)
        greedy = (await server.client.keys.create("greedy", ["ingest", "manage"])).secret
        before = await memory_bytes()
        mount.rename(tmp_path / "unmounted")
        mount.touch()
        async with flooding(send, 100) as sent:
            assert await status_of("/v1/take", take, once="order-1") == 503
            await until(lambda: len(sent) > 800)  # 230 MB
            assert (await status_of("/healthz"), await status_of("/readyz")) == (200, 503)
            assert await memory_bytes() - before < 150e6
        mount.unlink()
        (tmp_path / "unmounted").rename(mount)
        await eventually(lambda: status_of("/v1/take", take, once="order-1"), 200)
        await server.client.keys.revoke("greedy")
    async with process(tmp_path, backup_wait=True) as server:
        assert (await server.total(), await left(server)) == (17, 83)


async def test_an_import_over_a_narrow_uplink_is_slowed_and_is_no_outage(tmp_path, monkeypatch):
    class Narrow(MemoryTarget):
        def create(self, name):
            is_free.wait()
            return super().create(name)

    async def send_without_waiting():
        batch = [Event(7, "calls", 1, properties={"p": f"{n:01000}"}) for n in range(1_000)]
        while len(confirmed) < 10:
            confirmed.append(await server.client.ingest(batch, delivery=DeliveryMode.ASYNC))

    monkeypatch.setattr(copier, "INLINE_BYTES", 100_000)
    is_free, refusals, confirmed = threading.Event(), [], []
    is_free.set()
    async with served(tmp_path / "data", Narrow(), backup_wait=True) as server:
        await server.add(5)
        server.node.backup.port.on_refusal(lambda: refusals.append(server.node.backup.port.refusal))
        is_free.clear()
        try:
            importing = asyncio.create_task(send_without_waiting())
            await until(lambda: server.copier.behind_s > copier.STALE_S + 1.5)
            assert (await http(server, "/readyz"))[0] == 200
            assert (await server.total(), importing.done()) == (5, False)
            assert 1 <= len(confirmed) <= 5  # MB
        finally:
            is_free.set()
        await importing
        await eventually(lambda: server.total(7), 10_000)
        assert not refusals
