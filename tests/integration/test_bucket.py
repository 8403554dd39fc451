"""Real servers with a real S3 server, 50 ms away: they lose disks under load, and replace each other."""

import asyncio
import contextlib
import datetime as dt
import os
import random
import re
import shutil
import signal
import time

import aiohttp
import pytest
from bucket_load import Callers
from deployed import ADMIN, Deployed
from ready_made import also_loaded
from server import wait_until
from tests.plugins.tiers import rest_for_release

from tallymark import AsyncClient, MetricSchema
from tallymark_bench.bucket.proxy import proxy
from tallymark_bench.bucket.seaweed import bucket_url, seaweed

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

DEPLOYMENTS = 3
INTERVAL_S = 1.0  # the default of `backup_interval_s`
UPLOAD_S_MAX = 1.0
SETTINGS = {
    "cluster_secret": "the secret of this test's cluster",
    "webhook_allow_private": "true",
    "sender_interval_s": 1,
    "poll_us": 0,
    # The log is trimmed while it is copied.
    "wal_segment_bytes": 1 << 20,
    "checkpoint_interval_seconds": 1,
    "archive_interval_seconds": 1,
}
# Full backups are due often, so that kills hit them, and restores begin with checkpoints and archives.
PROGRAM = """
import runpy
from tallymark_node.backup.continuous import full_backups, questions
full_backups.INCREMENTS_MAX = 20
questions.ASK_S /= {hurry}
questions.SILENCE_S /= {hurry}
runpy.run_module("tallymark_node.main", run_name="__main__")
"""


class Host(Deployed):
    """A server with a bucket. It waits for a silent server only one part in `hurry` of the usual time."""

    hurry = 1

    def spawn(self):
        program = self.data.with_name("program.py")
        program.write_text(PROGRAM.format(hurry=self.hurry))
        self.command = [self.command[0], str(program), "serve"]
        super().spawn()

    async def ended(self):
        """Wait for the end of the present life, and return its exit status."""
        assert await wait_until(lambda: not self.alive), self.output()
        return self.status

    async def wait_said(self, pattern):
        """Wait for a message of the present life, and return the pattern's group."""
        assert await wait_until(lambda: re.search(pattern, self.output())), self.output()
        return re.search(pattern, self.output())[1]


@pytest.fixture(scope="module", autouse=True)
def _quick_starts():
    with also_loaded("tallymark_api.service", "tallymark_node.cli.serve", "tallymark_node.production"):
        yield


@pytest.fixture(scope="module")
def bucket_port():
    with seaweed() as port, proxy(port) as distant:
        yield distant.port


@pytest.fixture
def new_host(tmp_path, bucket_port):
    """Make servers with empty folders and the same `backup_url`."""
    hosts = []

    def make(*, waits):
        folder = tmp_path / f"host-{len(hosts)}"
        folder.mkdir()
        hosts.append(host := Host(folder, "", 7080 + len(hosts)))
        del host.environment["TALLYMARK_DEFINITIONS"]
        host.log = folder.with_suffix(".log")
        host.set(
            **SETTINGS, backup_url=bucket_url(bucket_port, tmp_path.name), backup_wait=str(waits).lower()
        )
        return host

    yield make
    for host in hosts:
        host.kill()


@pytest.fixture
async def callers():
    made = Callers()
    async with made.stripe_server:
        yield made


@pytest.mark.parametrize("waits", rest_for_release([True, False], 1), ids=["backup_wait", "backup_interval"])
@pytest.mark.parametrize("kills", rest_for_release([8, 25], 1))
async def test_dead_disks_under_load(new_host, callers, waits, kills):
    """With `backup_wait` nothing is lost. Without it, only what came after the time that the start names."""
    host, rng, gaps_s = new_host(waits=waits), random.Random(1), [0]
    await host.start()
    async with host.client() as client:
        await callers.define(client)
        await client.keys.create("marker", "read")
        assert not (await client.keys.revoke("marker")).lacks_backup  # so the bucket has the definitions
        async with callers.calling(client):
            for kill in range(kills):
                await callers.wait_served()
                if kill % 4 == 1:
                    await callers.wait_reported()  # the server dies before it has noted Stripe's answer
                else:
                    await asyncio.sleep(rng.uniform(0, 1 if waits else 2.5))
                host.kill()
                killed = time.time_ns() / 1e9
                shutil.rmtree(host.data)
                if not waits:
                    host.spawn()
                    host.set(backup_replaces=await host.wait_said(r"TALLYMARK_BACKUP_REPLACES=([\w-]+)\W"))
                    host.kill()
                await host.start()
                restored = dt.datetime.fromisoformat(await host.wait_said(r"restored the data up to (\S+Z)"))
                if not waits:
                    callers.gaps.append((restored.timestamp(), killed))
                    gaps_s.append(killed - restored.timestamp())
    async with host.client() as client:
        lost = await callers.check(client)
    print(f"lost {len(lost)} of {len(callers.told)} facts; the longest gap has {max(gaps_s):.2f} s")
    print(
        f"Stripe has {len(callers.stripe.identifiers)} reports, and refused {callers.stripe.repeats} repeats"
    )
    assert bool(lost) != waits
    assert max(gaps_s) < INTERVAL_S + UPLOAD_S_MAX


@contextlib.asynccontextmanager
async def balancer(hosts):
    """Pass each new connection to the last of the hosts, and yield the URL for that."""

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()

    async def connect(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            answers, requests = await asyncio.open_connection(hosts[-1].host, hosts[-1].port)
            await asyncio.gather(copy(reader, requests), copy(answers, writer))

    async with await asyncio.start_server(connect, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize("waits", rest_for_release([False, True], 1), ids=["backup_interval", "backup_wait"])
async def test_overlapping_deployments_lose_nothing(new_host, callers, waits):
    """The new server starts on an empty folder while the old server is under load."""
    hosts = [new_host(waits=waits)]
    await hosts[0].start()
    async with balancer(hosts) as url, AsyncClient(url, key=ADMIN) as client:
        await callers.define(client)
        async with callers.calling(client):
            for _ in range(DEPLOYMENTS):
                await callers.wait_served()
                await callers.wait_reported()
                old, new = hosts[-1], new_host(waits=waits)
                new.spawn()
                if waits:
                    await new.wait_ready()
                    hosts.append(new)
                    await old.wait_said("(refuses all calls)")
                    assert (await old.request("GET", "/readyz"))[0] == 503
                    await callers.wait_served()  # callers leave the old server by themselves
                    assert await old.stop() == 0
                else:
                    await new.wait_said("(waiting, because)")
                    await callers.wait_served()
                    assert await old.stop() == 0
                    await new.wait_ready()
                    hosts.append(new)
        assert await callers.check(client) == []
    assert await hosts[-1].stop() == 0


# What is wrong with a new instance: its definitions, or its settings.
MISTAKES = [
    ("[plans.pro", {}),
    ("[plans.new]\nfeatures.nothing = { amount = 5 }", {}),
    ('[metrics.tokens]\naggregation = "max"', {}),
    ('[webhooks.own]\nurl = "https://example.com"\nsecret_env = "UNSET_SECRET"', {}),
    ("", {"cluster_secret": "another secret, which is long enough"}),
    ("", {"node_id": "other"}),
    ("", {"api_outbox": "/dev/null/outbox"}),
    ("", {"api_brand_logo": "missing.png"}),
]
# The message after which its host ends it. It takes the bucket between the third and the fourth.
ENDS = [
    (said, how)
    for said in ("restoring from", "dry run", "leads partition", "restored the data", "backing up to", "")
    for how in (signal.SIGKILL, signal.SIGTERM)
]
BACK_S_MAX = 120  # apart from the restore


@contextlib.asynccontextmanager
async def never_failing(host):
    """Send events without retries during the block, and expect each to be stored."""
    statuses, is_over = [], False

    async def send():
        while not (is_over and statuses):
            event = {"account": "acme", "metric": "plain"}
            statuses.append((await host.request("POST", "/v1/events", json=event))[0])

    async with asyncio.TaskGroup() as group:
        group.create_task(send())
        yield
        is_over = True
    assert set(statuses) == {200}


async def has_failed(host):
    """Return whether a host's health check would restart its server."""
    with contextlib.suppress(aiohttp.ClientError):
        return (await host.request("GET", "/healthz"))[0] != 200
    return True


@pytest.mark.timeout(2_400)
@pytest.mark.parametrize("hurry", rest_for_release([6, 1], 1), ids=["hurried", "in_real_time"])
async def test_twenty_failed_deployments_lose_nothing(new_host, callers, monkeypatch, hurry):
    """The host keeps its traffic on the old instance, and restarts that only if `/healthz` fails."""
    monkeypatch.setattr(Host, "hurry", hurry)
    old, rng, outages_s = new_host(waits=True), random.Random(1), []
    await old.start()
    async with old.client() as client:
        await callers.define(client)
        await client.metrics.create(MetricSchema(code="plain"))
        async with callers.calling(client):
            for first, second in rng.sample(MISTAKES + ENDS, 20):
                await callers.wait_served()
                new = new_host(waits=True)
                if isinstance(second, dict):
                    new.definitions.write_text(first)
                    new.set(definitions=new.definitions, **second)
                    async with never_failing(old):
                        new.spawn()
                        assert await new.ended() != 0
                    continue
                new.spawn()
                await (new.wait_said(f"({first})") if first else new.wait_ready())
                os.kill(new.pid, second)
                await new.ended()
                failed_s = time.perf_counter()
                if (await old.request("POST", "/v1/events", json={"account": "acme", "metric": "plain"}))[
                    0
                ] == 200:
                    continue
                async with asyncio.timeout(BACK_S_MAX):
                    while not await has_failed(old):  # noqa: ASYNC110
                        await asyncio.sleep(0.5)
                assert await old.ended() != 0
                if len(outages_s) % 2:
                    shutil.rmtree(old.data)
                await old.start()
                outages_s.append(round(time.perf_counter() - failed_s))
        assert await callers.check(client) == []
    print(f"{len(callers.told)} facts; the service was back after {outages_s} s")
    assert len(outages_s) >= 6
    assert await old.stop() == 0
