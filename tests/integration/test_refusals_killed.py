"""A new leader knows why its predecessor has refused, though the predecessor was killed."""

import pytest
from cluster import Cluster

from tallymark import AggType, Allowance, AsyncClient, Cap, Draw, Feature, MetricSchema

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

ACCOUNTS = range(20)


async def test_refusals_outlast_a_failover(tmp_path):
    cluster = Cluster(tmp_path)
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses) as client:
            await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
            cap = Cap("daily", 10, "day", from_first_use=True)
            await client.features.create(Feature("ai", [Draw("tokens")], Allowance(100), caps=[cap]))
            for account in ACCOUNTS:
                assert await client.take(account, "tokens", 7)
                assert not await client.take(account, "tokens", 4)
            before = [await client.refusals(account, "ai") for account in ACCOUNTS]
            assert {(one.count, one.last[0].cap_left, one.last[0].left) for one in before} == {(1, 3, 93)}
            leader = await cluster.busiest()
            leader.kill()
            await cluster.wait_deposed(leader)
            after = [await client.refusals(account, "ai") for account in ACCOUNTS]
            assert [(one.last, one.days) for one in after] == [(one.last, one.days) for one in before]
            await leader.start()
        await cluster.check_replicas()
    finally:
        cluster.close()
