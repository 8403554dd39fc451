"""Single HTTP requests share batches in a cluster, while its leaders, a gateway and the API are killed."""

import asyncio
import random
from collections import Counter

import aiohttp
import pytest
from cluster import PARTITIONS, Cluster
from processes import RoleProcess
from server import own_port

from tallymark import Allowance, AsyncClient, Draw, Feature, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ACCOUNTS = [f"customer-{number}" for number in range(100)]
JOBS, ALLOWED, CALLERS = (
    30,
    20,
    64,
)  # each account asks 30 times for a call and for a token, and has 20 of each


async def test_each_job_counts_once_and_no_limit_is_passed(tmp_path):
    cluster = Cluster(tmp_path)
    address = f"{cluster.query.address.partition(':')[0]}:{own_port(7401)}"
    settings = {"coordinator": cluster.coordinator}
    api = RoleProcess("api", "api-1", address, log=tmp_path / "api.log", settings=settings)
    jobs = [(account, f"job-{number}") for account in ACCOUNTS for number in range(JOBS)]
    random.Random(1).shuffle(jobs)
    total, taken, settled, reported = len(jobs), Counter(), Counter(), Counter()

    async def ask(http, path, document=None, key=""):
        """Repeat a request until it has an answer, as the clients do."""
        while True:
            try:
                async with http.request(
                    "POST" if document else "GET",
                    path,
                    json=document,
                    headers={"Idempotency-Key": key or "none"},
                ) as response:
                    if response.status not in {429, 503}:
                        assert response.ok, await response.text()
                        return await response.json(content_type=None)
            except aiohttp.ClientError:
                await asyncio.sleep(0.05)  # the API is starting

    async def work(http):
        while jobs:
            account, name = jobs.pop()
            await ask(http, "/v1/events", {"account": account, "metric": "jobs"}, name)
            reported[account] += 1
            answer = await ask(http, "/v1/take", {"account": account, "metric": "calls"}, name)
            taken[account] += answer["allowed"]
            held = {"account": account, "feature": "ai", "id": name}
            if (await ask(http, "/v1/reservations", held | {"amount": 1}))["allowed"]:
                await ask(http, "/v1/reservations/settle", held | {"used": {"tokens": 1}})
                settled[account] += 1
            least, most_left = reported[account], ALLOWED - taken[account]
            assert int((await ask(http, f"/v1/usage?metric=jobs&account={account}"))["total"]) >= least
            assert (
                int((await ask(http, f"/v1/entitlements?feature=api&account={account}"))["left"]) <= most_left
            )

    async def kill(number):
        if number < 3:
            victim = cluster.store((await cluster.wait_leaders())[number % PARTITIONS])
            victim.kill()
            await cluster.wait_deposed(victim)
            await victim.start()
        else:
            victim = api if number == 3 else cluster.gateways[0]
            victim.kill()
            victim.spawn()
            await victim.wait_ready()

    try:
        await cluster.start()
        api.spawn()
        await api.wait_ready()
        async with (
            AsyncClient(cluster.addresses) as client,
            aiohttp.ClientSession(f"http://{address}") as http,
        ):
            for code in ("jobs", "calls", "tokens"):
                await client.metrics.create(MetricSchema(code=code))
            for feature, metric in (("api", "calls"), ("ai", "tokens")):
                await client.features.create(Feature(feature, [Draw(metric)], Allowance(ALLOWED, every=None)))
            async with asyncio.TaskGroup() as group:
                for _ in range(CALLERS):
                    group.create_task(work(http))
                for number in range(5):
                    while len(jobs) > total - total * (number + 1) // 7:  # noqa: ASYNC110 - no exact moment is needed
                        await asyncio.sleep(0.01)
                    await kill(number)
            stored = {
                code: {row.account: row.value.total async for row in client.list_totals(code, ALL_TIME)}
                for code in ("jobs", "calls", "tokens")
            }
        assert stored["jobs"] == dict.fromkeys(ACCOUNTS, JOBS)
        assert stored["calls"] == taken == dict.fromkeys(ACCOUNTS, ALLOWED)
        assert stored["tokens"] == settled == dict.fromkeys(ACCOUNTS, ALLOWED)
        await cluster.check_replicas()
    finally:
        api.kill()
        cluster.close()
    assert "Traceback" not in (tmp_path / "api.log").read_text()
