"""etcd is emptied, or goes back to a snapshot, and `tallymark cluster recover` brings its records back."""

import asyncio
import json
import shutil
import sys

import pytest
from cluster import Cluster
from cluster_load import World
from processes import POLL_SECONDS

from tallymark import AggType, AsyncClient, Event, MetricSchema, NotAllowedError, TallymarkError
from tallymark_runtime.cluster.records import METRICS, metric_of
from tallymark_runtime.recovery.kinds import AWAITED, DELAYED, NOT_COPIED, kind_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

NOTICE_SECONDS_MAX = 60


async def recover(*arguments: str) -> dict:
    """Run `tallymark cluster recover`; return its document."""
    command = ("-m", "tallymark_node.main", "--json", "cluster", "recover", "--yes", *arguments)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, err = await process.communicate()
    assert process.returncode == 0, (out + err).decode()
    return json.loads(out)


async def uids(cluster: Cluster) -> dict[str, int]:
    """Return the uid of every metric."""
    return {
        (record := metric_of(item)).schema.code: record.uid for item in await cluster.coordinated(METRICS)
    }


async def wait_refused(cluster: Cluster) -> None:
    """Wait until every store has ended, and has printed the remedy."""
    try:
        async with asyncio.timeout(NOTICE_SECONDS_MAX):
            while any(store.alive for store in cluster.stores):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        raise AssertionError("a store runs, though etcd has forgotten what the store knows") from None
    for store in cluster.stores:
        assert "`tallymark cluster recover --coordinator" in store.output()


async def list_until_refused(client: AsyncClient) -> None:
    """List the metrics until the gateway has noticed that etcd is empty."""
    async with asyncio.timeout(NOTICE_SECONDS_MAX):
        while True:
            await client.metrics.list()
            await asyncio.sleep(POLL_SECONDS)


async def test_etcd_put_back_to_an_old_state(world: World):
    """Stores refuse to start until a gateway has begun the recovery. No event and no metric is lost."""
    cluster = world.cluster
    backup = world.folder / "etcd-backup"
    async with world.load():
        cluster.etcd.kill()
        shutil.copytree(cluster.etcd.data, backup)
        await cluster.etcd.start()
    async with AsyncClient(cluster.addresses) as client:
        await client.metrics.create(MetricSchema(code="later"))
    known = await uids(cluster)
    async with world.load():
        for store in cluster.stores:  # each store leads a partition, so epochs rise
            store.kill()
            await cluster.wait_deposed(store)
            await store.start()
    highest = max(epoch for _, epoch in (await cluster.epochs()).values())

    world.sound = False
    for process in cluster.processes:
        process.kill()
    shutil.rmtree(cluster.etcd.data)
    shutil.copytree(backup, cluster.etcd.data)
    await cluster.etcd.start()
    for store in cluster.stores:
        store.spawn()
    await wait_refused(cluster)
    assert not any("ready" in store.output() for store in cluster.stores)

    await cluster.gateways[0].start()
    base = (await recover("--server", cluster.gateways[0].address))["epoch_base"]
    assert base > max(highest, *known.values())
    for process in (*cluster.stores, cluster.gateways[1], cluster.query):
        process.spawn()
    await asyncio.gather(*(p.wait_ready() for p in (*cluster.stores, cluster.gateways[1], cluster.query)))
    await cluster.wait_writable()
    assert await recover("--report", "--coordinator", cluster.coordinator) == {
        "epoch_base": base,
        "notes": [],
    }
    assert all(epoch > base for _, epoch in (await cluster.epochs()).values())
    async with AsyncClient(cluster.addresses) as client:
        await client.metrics.create(MetricSchema(code="new"))
    now = await uids(cluster)
    assert now.pop("new") > base
    assert now == known
    async with world.load():
        pass


async def test_the_manuals_procedure_on_an_empty_etcd(tmp_path):
    """etcd is emptied under a cluster with required keys, a join, an erasure and a sender.

    Nothing is lost or widened.
    """
    secret = tmp_path / "secret"
    secret.write_text("the secret of this test's cluster\n")
    settings = {"cluster_secret_file": secret, "webhook_allow_private": "true"}
    cluster = Cluster(tmp_path, gateways=1, alerts=1, settings=settings)
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses) as client:
            admin = (
                await client.keys.create("admin", ["admin", "read", "ingest", "manage", "credit"])
            ).secret
            leaked = (await client.keys.create("leaked", ["read"])).secret
            await client.keys.require()
        async with AsyncClient(cluster.addresses, key=admin) as client:
            await client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM, decimals=1))
            await client.ingest([Event("acme", "gb", 5), Event("branch", "gb", 2), Event("gone", "gb", 1)])
            await client.accounts.join("branch", into="acme")
            await client.accounts.erase("gone", wait=60)
            sender = await client.senders.create(
                "gb", url=f"http://{cluster.etcd.address}/usage", secret="tok-51"
            )
            await client.senders.set_customers({"acme": "cus_1"})
            ended = await client.keys.token("acme")
            await client.keys.renew_tokens(ends_earlier=True)
            token = await client.keys.token("acme")
            await client.keys.revoke("leaked")
            total = (await client.query_realtime("acme", "gb")).total
        known = await uids(cluster)
        kinds = {kind_of(item.key) for item in await cluster.coordinated(b"") if not item.lease}
        assert kinds <= {*AWAITED, *DELAYED, *NOT_COPIED}

        cluster.etcd.kill()
        shutil.rmtree(cluster.etcd.data)
        await cluster.etcd.start()
        await wait_refused(cluster)
        assert all("on disk: run `tallymark cluster recover" in store.output() for store in cluster.stores)
        async with AsyncClient(cluster.addresses, key=admin, timeout=1) as client:
            with pytest.raises(TallymarkError, match="cluster recover"):
                await list_until_refused(client)
        with pytest.raises(NotAllowedError):
            async with AsyncClient(cluster.addresses) as client:
                await client.metrics.list()
        assert not any(
            b"tok-51" in (store.data / "store/COORDINATOR").read_bytes() for store in cluster.stores
        )
        recovering = asyncio.create_task(recover("--coordinator", cluster.coordinator))
        while not await cluster.coordinated(b"recovery"):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.gather(*(store.start() for store in cluster.stores))
        (note,) = (await recovering)["notes"]  # the other roles have started again by themselves
        assert f"the sender {sender.id} is paused" in note

        assert await uids(cluster) == known
        async with AsyncClient(cluster.addresses, key=admin, timeout=60) as client:
            assert (await client.query_realtime("acme", "gb")).total == total
            assert (await client.ingest([Event("acme", "gb", 1)])).n_stored == 1
            assert len(await client.accounts.erasures()) == len(await client.accounts.joins()) == 1
            assert list((await client.senders.customers()).values()) == ["cus_1"]
            assert (await client.senders.get(sender.id)).paused
            assert not (await client.senders.resume(sender.id)).paused
        async with AsyncClient(cluster.addresses, key=token) as client:
            assert (await client.query_realtime("acme", "gb")).total > total
        for key in ("", leaked, ended):
            with pytest.raises(NotAllowedError):
                async with AsyncClient(cluster.addresses, key=key) as client:
                    await client.query_realtime("acme", "gb")
        await cluster.stores[0].stop()
        await cluster.stores[0].start()
    finally:
        cluster.close()
