"""`tallymark dev --processes`: several stores under one parent, while processes are killed."""

import asyncio
import json
import math
import os
import re
import shutil
import signal
import sys
from collections import Counter
from pathlib import Path

import aiohttp
import psutil
import pytest
from click.testing import CliRunner
from cluster import PARTITIONS, STORE_SETTINGS, WAIT_SECONDS_MAX
from cluster_load import World
from processes import POLL_SECONDS, RoleProcess
from server import own_host

from tallymark import AsyncClient, Event, MetricSchema, NotAllowedError
from tallymark_node.main import cli
from tallymark_protocol.messages import ClusterInfo, ClusterStatus
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.system.randomness import new_random

pytestmark = pytest.mark.ci


class Dev(RoleProcess):
    """`tallymark dev`, which stands for a cluster in a `World`."""

    def __init__(self, folder: Path, **settings: object) -> None:
        self.folder, self.data = folder, folder / "data"
        chosen = STORE_SETTINGS | {"data_dir": self.data, "partition_count": PARTITIONS, "api_port": 0}
        super().__init__(
            "", "node-1", f"{own_host()}:7401", log=folder / "dev.log", settings=chosen | settings
        )
        self.addresses = [self.address]
        self.use()

    def use(self, *options: str) -> None:
        """Give the next start these options."""
        self.command = ["/usr/bin/env", sys.executable, "-m", "tallymark_node.main", "dev", *options]

    def workers(self) -> list[psutil.Process]:
        """Return the workers' processes."""
        return psutil.Process(self.pid).children()

    async def check_replicas(self) -> None:
        """Wait until all stores are up, and lead equally many partitions."""
        gateway = PeerClient(self.address, rng=new_random(), software="test")
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                while True:
                    found = await gateway.call(ClusterStatus(), ClusterInfo, timeout_s=WAIT_SECONDS_MAX)
                    led = Counter(one.leader for one in found.partitions if len(one.members) == 1)
                    if led == {store.node_id: PARTITIONS // len(found.stores) for store in found.stores}:
                        return
                    await asyncio.sleep(10 * POLL_SECONDS)
        finally:
            await gateway.close()


@pytest.fixture
def dev(tmp_path):
    server = Dev(tmp_path)
    yield server
    if server.alive:
        server.kill()


async def command(*arguments: object, status: int = 0) -> str:
    result = await asyncio.to_thread(CliRunner().invoke, cli, [*map(str, arguments)])
    assert result.exit_code == status, result.output
    return result.output


async def test_a_folder_of_one_process_is_taken_over_and_outlives_the_parent(dev, tmp_path):
    """Partitions move under load.

    All workers end with a killed parent, and a start without the option goes on.
    """
    world = World(dev, 1)
    await world.start()
    async with world.load():
        assert await dev.stop() == 0
        dev.use("--processes", "2")
        await dev.start()
        await dev.check_replicas()
        await world.wait_acknowledged()
        workers = dev.workers()
        assert len(workers) == 2
        dev.kill()
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            while any(one.is_running() and one.status() != psutil.STATUS_ZOMBIE for one in workers):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        dev.use()
        await dev.start()
        assert "processes=2" in dev.output()
    await command("backup", tmp_path / "backup", "--server", dev.address)
    assert await dev.stop() == 0
    verified = json.loads(await command("verify", "--json", "--data-dir", dev.data))
    assert (verified["ok"], verified["looked_at"]["partitions"]) == (True, PARTITIONS)

    (dev.data / "store-2").rename(tmp_path / "lost")
    assert "store-2 is not a store's data directory" in await command(
        "verify", "--data-dir", dev.data, status=2
    )
    dev.use("--processes", "1")
    dev.spawn()
    with pytest.raises(AssertionError, match="has 2 stores, and needs as many processes"):
        await dev.wait_ready()
    await command("restore", tmp_path / "backup", "--data-dir", tmp_path / "one")
    dev.use("--data-dir", str(tmp_path / "one"))
    await dev.start()
    assert dev.workers() == []
    await world.check()


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_twenty_killed_workers_lose_and_double_nothing(dev):
    dev.use("--processes", "2")
    world = World(dev, 2)
    await world.start()
    await dev.check_replicas()
    async with world.load():
        for _ in range(20):
            world.rng.choice(dev.workers()).kill()
            await world.wait_acknowledged()
            await dev.check_replicas()
    assert dev.output().count("restarting it") == 20
    assert await dev.stop() == 0
    assert "nothing is wrong" in await command("verify", "--data-dir", dev.data)


@pytest.mark.long
async def test_the_other_worker_answers_while_one_cannot_start(dev):
    """The workers know each other although keys are required, and callers without a key are refused."""
    dev.use("--processes", "2")
    await dev.start()
    await dev.check_replicas()
    accounts = list({partition_of(account, PARTITIONS): account for account in range(1, 100)}.values())
    async with AsyncClient(dev.address) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        key = (await client.keys.create("all", ["admin", "ingest", "read"])).secret
    async with AsyncClient(dev.address, key=key) as client:
        await client.keys.require()
        second = next(
            one for one in dev.workers() if any("store-2" in file.path for file in one.open_files())
        )
        replicas = dev.data / "store-2" / "REPLICAS"
        os.kill(second.pid, signal.SIGSTOP)
        replicas.rename(dev.folder / "REPLICAS")
        second.kill()
        events = [Event(account, "calls", id=str(account)) for account in accounts]
        found = await asyncio.gather(
            *(client.ingest(one, timeout=5) for one in events), return_exceptions=True
        )
        assert sum(not isinstance(one, Exception) for one in found) == PARTITIONS // 2
        (dev.folder / "REPLICAS").replace(replicas)
        await client.ingest(events, timeout=WAIT_SECONDS_MAX)
        assert [(await client.query_realtime(account, "calls")).total for account in accounts] == [
            1
        ] * PARTITIONS
    async with AsyncClient(dev.address) as client:
        with pytest.raises(NotAllowedError):
            await client.query_realtime(1, "calls")


@pytest.mark.long
async def test_a_new_folder_gets_a_process_for_each_core_and_equally_many_partitions(dev):
    """HTTP callers reach the workers at one address, too."""
    del dev.environment["TALLYMARK_PARTITION_COUNT"]
    dev.use("--processes", "auto")
    await dev.start()
    cores = len(os.sched_getaffinity(0))
    assert len(dev.workers()) == (cores if cores > 1 else 0)
    api = re.search(r"api=(\S+)", dev.output())[1]
    async with aiohttp.ClientSession(api, connector=aiohttp.TCPConnector(force_close=True)) as http:
        async with http.post("/v1/metrics", json={"code": "calls"}) as answer:
            assert answer.status == 201
        for account in range(20):
            async with http.post("/v1/events", json={"account": account, "metric": "calls"}) as answer:
                assert answer.status == 200
        async with http.get("/v1/usage?metric=calls") as answer:
            assert (await answer.json())["total"] == "20"
    status = json.loads(await command("cluster", "status", "--json", "--server", dev.address))
    assert len(status["partitions"]) == cores * math.ceil(4 / cores)
    assert await dev.stop() == 0


@pytest.mark.long
@pytest.mark.parametrize(("options", "partitions"), [((), 6), (("--partitions", "4"), 4)])
async def test_a_given_number_of_partitions_holds_even_if_it_is_the_default(dev, options, partitions):
    del dev.environment["TALLYMARK_PARTITION_COUNT"]
    dev.use("--processes", "3", *options)
    await dev.start()
    status = json.loads(await command("cluster", "status", "--json", "--server", dev.address))
    assert len(status["partitions"]) == partitions
    assert await dev.stop() == 0


@pytest.mark.long
async def test_a_missing_folder_is_named_and_can_be_put_back(dev, tmp_path):
    """The second store has taken its partitions over from the first one."""
    await dev.start()
    assert await dev.stop() == 0
    dev.use("--processes", "2")
    await dev.start()
    await dev.check_replicas()
    async with AsyncClient(dev.address) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest([Event(account, "calls") for account in range(40)])
    assert await dev.stop() == 0
    assert "is missing" not in dev.output()

    folder = dev.data / "store-2"
    folder.rename(tmp_path / "away")
    for _ in ("no folder", "an empty folder"):
        with pytest.raises(AssertionError, match=f"the folder {folder} is missing"):
            await dev.start()
        folder.mkdir(exist_ok=True)

    (tmp_path / "away").replace(folder)
    await dev.start()
    async with AsyncClient(dev.address) as client:
        assert (await client.query(None, "calls", (0, 2**62))).count == 40
    assert "is older" not in dev.output()
    assert await dev.stop() == 0

    shutil.rmtree(folder)
    (folder / "wal").mkdir(parents=True)
    await dev.start()
    accounts = {partition_of(account, PARTITIONS): account for account in range(40)}.values()
    async with AsyncClient(dev.address, timeout=5) as client:
        asked = (client.query(account, "calls", (0, 2**62)) for account in accounts)
        found = await asyncio.gather(*asked, return_exceptions=True)
    assert [one.count for one in found if not isinstance(one, Exception)] == [1] * (PARTITIONS // 2)
