"""A new leader repeats no alert on the pace that its killed predecessor has raised."""

import datetime as dt

import pytest
from cluster import Cluster

from tallymark import AggType, AsyncClient, Draw, Event, Feature, MetricSchema

pytestmark = [pytest.mark.release, pytest.mark.timeout(420)]


async def put_on_course(client, accounts):
    now = (await client.entitlement(0, "ai")).as_of
    for account in accounts:
        await client.grant(account, "ai", 1_000, starts_at=now - dt.timedelta(days=20))
    days = [now - dt.timedelta(days=day) for day in range(1, 8)]
    assert (await client.ingest([Event(one, "tokens", 100, day) for one in accounts for day in days])).ok


async def wait_alerted(client, accounts):
    waiting = set(accounts)
    async with client.alerts.subscribe(since={}) as alerts:
        while waiting:
            waiting.discard((await alerts.next(timeout=150)).account_id)


async def test_a_failover_repeats_no_alert(tmp_path):
    cluster = Cluster(tmp_path, alerts=1)
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses) as client:
            await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
            await client.features.create(Feature("ai", [Draw("tokens")]))
            await put_on_course(client, range(30))
            await client.features.update(Feature("ai", [Draw("tokens")], alert_on_pace=True))
            await wait_alerted(client, range(30))
            leader = await cluster.busiest()
            leader.kill()
            await cluster.wait_deposed(leader)
            # The passes that find these accounts have read the earlier accounts too.
            await put_on_course(client, range(30, 60))
            await wait_alerted(client, range(30, 60))
            assert sorted(one.account_id for one in await client.list_alerts()) == list(range(60))
            page = await client.customers("ai", order="runs_out")
            assert (page.total, {row.share for row in page.rows}) == (60, {0.7})
            await leader.start()
        await cluster.check_replicas()
    finally:
        cluster.close()
