"""`tallymark move` under load, with processes that are killed, with SDKs of an earlier release, and between
clusters on etcd.
"""

import asyncio
import contextlib
import json
import os
import random
import sys
import tarfile
from collections import Counter
from pathlib import Path

import cluster as cluster_module
import pytest
from cluster import PARTITIONS, Cluster
from cluster_load import World
from moves import move, start_move
from server import own_host, wait_until
from test_processes import Dev, command
from tests.plugins.tiers import rest_for_release

from tallymark import AggType, AsyncClient, Draw, Feature, MetricSchema, UnavailableError
from tallymark_ingest.server import GatewayServer
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.errors import ErrorCode, WireError
from tallymark_runtime.cluster.move_switch import MOVE
from tallymark_runtime.coordinator.remote import RemoteCoordinator

pytestmark = pytest.mark.ci

GRANTED = 400  # to each account that takes
TAKERS = range(100, 108)


class Takers:
    """Callers that take from grants, one unit at a time, until they are stopped; the grants run out on the
    way or at the end.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.allowed: Counter[int] = Counter()

    async def grant(self) -> None:
        await self._client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
        await self._client.features.create(Feature("tokens", [Draw("tokens")]))
        for account in TAKERS:
            await self._client.grant(account, "tokens", GRANTED, id="paid")

    async def _take(self, account: int) -> bool:
        is_allowed = bool(await self._client.take(account, "tokens", 1, timeout=120))
        self.allowed[account] += is_allowed
        return is_allowed

    async def run(self, until: asyncio.Event) -> None:
        """Take slowly until `until` is set, then take the rest."""
        while not until.is_set():
            await asyncio.gather(*map(self._take, TAKERS))
            await asyncio.sleep(0.1)
        while any(await asyncio.gather(*map(self._take, TAKERS))):
            pass
        for account in TAKERS:
            assert (
                self.allowed[account]
                == (await self._client.query_realtime(account, "tokens")).total
                == GRANTED
            )


class Moving(Dev):
    """A server whose folder changes."""

    async def check_replicas(self) -> None:
        """One process has one copy of each partition."""

    async def serve(self, data: Path) -> None:
        self.data = data
        self.use("--data-dir", str(data))
        await self.start()

    async def wait_for_switch(self, mover: asyncio.subprocess.Process) -> None:
        """Wait until a move has begun to switch, or has ended."""
        store = dict(word.split("=", 1) for word in self.output().split("ready ")[1].split("\n")[0].split())[
            "store"
        ]
        coordinator = RemoteCoordinator(store, rng=random.Random(1))
        with contextlib.suppress(UnavailableError):
            # Of another process.
            while mover.returncode is None and await coordinator.get(MOVE) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
        await coordinator.close()


async def move_with_kills(server: Moving, data: Path, partitions: int, kills: int, rng: random.Random) -> int:
    """Move until it is done, and kill the command or the old server up to so many times; return how often."""
    killed = 0
    while True:
        mover = await start_move(data, partitions, "--server", server.address)
        try:
            while killed < kills and mover.returncode is None:
                if rng.random() < 0.7:
                    await server.wait_for_switch(mover)
                await asyncio.sleep(rng.uniform(0, 0.6))
                if mover.returncode is not None or not server.alive:
                    break
                killed += 1
                if rng.random() < 0.5:
                    mover.kill()
                    await mover.wait()
                    break
                server.kill()
                with contextlib.suppress(AssertionError):  # a server that has moved doesn't start
                    await server.start()
            output, _ = await mover.communicate()
        finally:
            if mover.returncode is None:
                mover.kill()
        assert mover.returncode in {0, -9} or b"no Tallymark server answers" in output, output.decode()
        if mover.returncode == 0:
            server.kill()  # where it was away when it was told to end
            return killed


@pytest.mark.timeout(900)
@pytest.mark.long
@pytest.mark.parametrize("kills", rest_for_release([4, 0, 20], 1))
async def test_moves_under_load_lose_and_double_nothing(kills: int, tmp_path: Path) -> None:
    """Callers wait or repeat, totals and limits are exact, and every event keeps its place."""
    server, rng, enough = Moving(tmp_path), random.Random(kills), asyncio.Event()
    world = World(server, 3)
    try:
        await world.start()
        async with AsyncClient(server.address) as client, world.load(), asyncio.TaskGroup() as group:
            takers = Takers(client)
            await takers.grant()
            group.create_task(takers.run(enough))
            partitions, left = PARTITIONS, kills
            while left or partitions == PARTITIONS:
                partitions *= 2
                world.repeater.partition_counts.add(partitions)
                data = tmp_path / f"data-{partitions}"
                left -= await move_with_kills(server, data, partitions, left, rng)
                await server.serve(data)
                await world.wait_acknowledged()
                if left:
                    server.kill()
                    await server.serve(data)
                    left -= 1
            enough.set()
        assert await server.stop() == 0
    finally:
        server.kill()
    assert "nothing is wrong" in await command("verify", "--data-dir", server.data)


# ---------------------------------------------------------------- an SDK of an earlier release

_EARLIER_PROGRAM = """
import json, sys
from tallymark import Client, Event, IngestError
with Client([sys.argv[1]]) as client:
    failures = []
    for value in iter(input, "retry"):
        try:
            client.ingest([Event(account, "used", int(value)) for account in range(40)], timeout=1)
        except IngestError as failure:
            failures.append(failure)
            print(failure.receipt.n_stored, flush=True)
    for failure in failures:
        receipt = failure.retry(timeout=30)
        places = receipt.offsets
        for duplicate in receipt.duplicates:
            places[duplicate.index] = duplicate.partition, duplicate.offset
        print(json.dumps([receipt.ok, receipt.n_stored, places]), flush=True)
"""


@pytest.mark.long
@pytest.mark.parametrize("release", ["f14e689", "present"])
async def test_an_sdk_repeats_its_chunks_after_a_move(release: str, tmp_path: Path, monkeypatch) -> None:
    """The old server has stored one chunk without an answer, and has answered that it stored half of another
    one, and none of a third.
    """
    environment = dict(os.environ)
    if release != "present":
        with tarfile.open(Path(__file__).parent / "released" / f"{release}-programs.tar.xz") as programs:
            programs.extractall(tmp_path / "programs")
        environment["PYTHONPATH"] = os.pathsep.join(map(str, (tmp_path / "programs").glob("libs/*")))
    settings = {"host": own_host(), "port": 7401, "api_port": 0}
    async with dev.running(Settings(data_dir=str(tmp_path / "old"), **settings)) as node:
        async with AsyncClient(node.address) as client:
            await client.metrics.create(MetricSchema(code="used", agg_type=AggType.SUM))
        program = await asyncio.create_subprocess_exec(
            sys.executable, "-c", _EARLIER_PROGRAM, node.address,
            env=environment, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip

        async def tell(line: object) -> object:
            program.stdin.write(f"{line}\n".encode())
            return json.loads(await program.stdout.readline())

        with monkeypatch.context() as patch:
            patch.setattr(GatewayServer, "_answer", lambda gateway: gateway.core.take_answers())
            assert await tell(1) == 0
        partitions = node._store.store.partitions
        told = {}
        for value, refusing in ((10, (1, 3)), (100, range(4))):
            with monkeypatch.context() as patch:
                for number in refusing:
                    patch.setattr(
                        partitions[number], "error", WireError(ErrorCode.PARTITION_UNAVAILABLE, False, "away")
                    )
                told[value] = await tell(value)
        assert 0 == told[100] < told[10] < 40
        await move(tmp_path / "new", 16, "--server", node.address)
    async with dev.running(Settings(data_dir=str(tmp_path / "new"), **settings)) as node:
        receipts = [await tell("retry"), *[json.loads(await program.stdout.readline()) for _ in range(2)]]
        assert await program.wait() == 0
        async with AsyncClient(node.address) as client:
            stored = [event for account in range(40) async for event in client.list_events(account, 0, 2**62)]
    assert len(stored) == 3 * 40
    for value, (is_ok, count, places) in zip((1, 10, 100), receipts, strict=True):
        assert is_ok
        assert places == [[event.partition, event.offset] for event in stored if event.value == value]
        # An earlier SDK can be told the new places only as those of duplicates.
        assert count == 40 or (release != "present" and count == told[value])


# ---------------------------------------------------------------- clusters


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_a_cluster_moves_to_a_new_cluster_in_the_same_etcd(tmp_path: Path, monkeypatch) -> None:
    """The old processes end. The new cluster begins with one store, and gets three copies while it serves."""
    cluster, enough = Cluster(tmp_path, alerts=1), asyncio.Event()
    world, (first, *_) = World(cluster, 5), cluster.stores
    roles = cluster.processes[1:]
    try:
        await world.start()
        async with AsyncClient(cluster.addresses) as client, world.load(), asyncio.TaskGroup() as group:
            takers = Takers(client)
            await takers.grant()
            group.create_task(takers.run(enough))
            world.repeater.partition_counts.add(2 * PARTITIONS)
            coordinators = ("--coordinator", cluster.coordinator, "--new-coordinator", cluster.coordinator)
            new = ("--new-coordinator-prefix", "moved/", "--node-id", first.node_id)
            await move(tmp_path / f"new-{first.node_id}", 2 * PARTITIONS, *coordinators, *new)
            assert await wait_until(lambda: [role.status for role in roles] == [0] * len(roles))
            for role in roles:
                role.environment["TALLYMARK_COORDINATOR_PREFIX"] = "moved/"
                role.environment["TALLYMARK_DATA_DIR"] = str(tmp_path / f"new-{role.node_id}")
            await first.start()
            await asyncio.gather(*(role.start() for role in roles[1:]))
            await world.wait_acknowledged()
            await command("--server", cluster.addresses[0], "cluster", "rebalance", "--copies", 3)
            assert not any("was dropped" in store.output() for store in cluster.stores)
            first.kill()
            await world.wait_acknowledged()
            await first.start()
            enough.set()
            monkeypatch.setattr(cluster, "counts_again", False)
            monkeypatch.setattr(cluster_module, "PARTITIONS", 2 * PARTITIONS)
            cluster.prefix = "moved/"
    finally:
        cluster.close()
