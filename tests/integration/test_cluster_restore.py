"""The backup of a server becomes a cluster on etcd: it is restored into one store, which others copy."""

import asyncio
import json
import random
import sys

import cluster as cluster_module
import pytest
import server as server_module
from cluster import Cluster

from tallymark import AsyncClient, Event, MetricSchema, PeriodType
from tallymark_runtime.cluster.records import METRICS, metric_of
from tallymark_runtime.coordinator import open_remote

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ACCOUNTS = 40
CHANGES = 300  # changes in etcd beforehand, so that its revisions are above the metrics' uids


async def tallymark(*words: object, status: int = 0) -> str:
    """Run the command. Return its standard output, or its standard error if it fails."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tallymark_node.main", *[str(word) for word in words],
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    out, err = await process.communicate()
    assert process.returncode == status, err.decode()
    return (err if status else out).decode()


def events(metric: str) -> list[Event]:
    """Return one event of each account, with an id."""
    return [Event(account_id=n, metric_code=metric, value=n, id=f"{metric}-{n}") for n in range(ACCOUNTS)]


async def counts(client: AsyncClient, metric: str) -> list[int]:
    """Return each account's count."""
    return [(await client.query_realtime(n, metric)).value.count for n in range(ACCOUNTS)]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A cluster that isn't started yet, with the server's number of partitions."""
    monkeypatch.setattr(cluster_module, "PARTITIONS", server_module.PARTITIONS)
    cluster = Cluster(tmp_path / "cluster")
    cluster.folder.mkdir()
    yield cluster
    cluster.close()


async def test_a_backup_becomes_a_cluster(server, cluster, tmp_path):
    """The cluster has the server's metrics, totals and remembered ids, and in the end three copies of each
    partition.
    """
    await server.start()
    async with AsyncClient([server.address]) as client:
        for code in ("old", "gone", "kept"):
            await client.metrics.create(MetricSchema(code=code, period_type=PeriodType.LIFETIME))
        await client.metrics.delete("gone")
        await client.ingest(events("kept"))
    await tallymark("--server", server.address, "backup", tmp_path / "backups")
    server.kill()

    await cluster.etcd.start()
    busy = open_remote(cluster.coordinator, random.Random(1), prefix="others/")
    for n in range(CHANGES):
        await busy.put(b"n", b"%d" % n)
    await busy.close()
    first = cluster.stores[0]
    restore = (
        "restore",
        tmp_path / "backups",
        "--node-id",
        first.node_id,
        "--coordinator",
        cluster.coordinator,
    )
    await tallymark(*restore, "--data-dir", first.data)
    refused = await tallymark(*restore, "--data-dir", tmp_path / "second", status=2)
    assert "already has a cluster" in refused
    assert not (tmp_path / "second").exists()

    cluster.etcd.kill()  # the cluster starts it again
    await cluster.start()
    gateway = ("--server", cluster.addresses[0])
    await tallymark(*gateway, "cluster", "rebalance", "--copies", 3)
    assert json.loads(await tallymark(*gateway, "--json", "cluster", "status", "--check"))
    assert "restore not ended" in await tallymark(*gateway, "cluster", "status")
    assert "sealing of periods has resumed" in await tallymark(*gateway, "cluster", "end-restore")
    assert "restore not ended" not in await tallymark(*gateway, "cluster", "status")
    await cluster.check_replicas()
    first.kill()
    await cluster.wait_deposed(first)
    async with AsyncClient(cluster.addresses) as client:
        assert await counts(client, "kept") == [1] * ACCOUNTS
        assert (await client.ingest(events("kept"))).n_duplicates == ACCOUNTS
        await client.metrics.create(MetricSchema(code="new", period_type=PeriodType.LIFETIME))
        assert (await client.ingest(events("new") + events("old"))).n_stored == 2 * ACCOUNTS
        uids = {found.schema.code: found.uid for found in map(metric_of, await cluster.coordinated(METRICS))}
        assert uids["old"] < uids["kept"] < CHANGES < uids["new"]
        for metric in uids:
            assert await counts(client, metric) == [1] * ACCOUNTS
