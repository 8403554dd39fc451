"""A client that knows only the URL of a cluster's API, while the nodes behind that URL die."""

import asyncio

import pytest
from cluster import Cluster
from processes import RoleProcess
from server import own_port

from tallymark import AggType, AlertThreshold, AsyncClient, Draw, Event, Feature, MetricSchema

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


async def test_nothing_is_lost_or_doubled_when_nodes_behind_the_url_die(tmp_path):
    cluster = Cluster(tmp_path, stores=1, alerts=2)
    address = f"{cluster.query.address.partition(':')[0]}:{own_port(7401)}"
    settings = {"coordinator": cluster.coordinator, "replication_factor": 1}
    api = RoleProcess("api", "api-1", address, log=tmp_path / "api.log", settings=settings)
    try:
        await cluster.start()
        api.spawn()
        await api.wait_ready()
        async with AsyncClient(f"http://{address}", timeout=120) as client:
            await survive(client, [*cluster.gateways, *cluster.alerts], [cluster.query, api])
    finally:
        api.kill()
        cluster.close()
    assert "Traceback" not in (tmp_path / "api.log").read_text()


async def survive(client, redundant, single):
    thresholds = [AlertThreshold(code="large", value=500)]
    await client.metrics.create(MetricSchema(code="rows", agg_type=AggType.COUNT, thresholds=thresholds))
    await client.metrics.create(MetricSchema(code="calls"))
    await client.features.create(Feature("api", draws=[Draw("calls")]))
    await client.grant("acme", "api", 10**9, id="plan")
    rounds, progress, is_over = 0, asyncio.Event(), False

    async def work():
        nonlocal rounds
        async with client.alerts.subscribe(metric_codes="rows", since={}) as alerts:
            while not is_over:
                client.track(Event("acme", "calls"))
                assert await client.take("acme", "calls")
                assert (await client.ingest([Event(rounds, "rows") for _ in range(500)])).ok
                assert (await client.query_realtime(rounds, "rows")).total == 500
                assert (await anext(alerts)).account_id == rounds
                rounds += 1
                progress.set()

    async def some_rounds():
        for _ in range(5):
            progress.clear()
            await progress.wait()

    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        for process in [*redundant, *single]:
            await some_rounds()
            process.kill()
            if process in redundant:
                await some_rounds()
            process.spawn()
            await process.wait_ready()
        await some_rounds()
        is_over = True
    await client.flush()
    assert (await client.entitlement("acme", "api")).used == 2 * rounds
