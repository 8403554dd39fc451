"""Callers take from accounts of a cluster while its leaders are killed: not one more than there is room for
is told yes.
"""

import asyncio
import itertools
import random
from collections import Counter

import pytest
from cluster import PARTITIONS, Cluster

from tallymark import AsyncClient, Draw, Feature, MetricSchema, TallymarkError, UnavailableError
from tallymark_protocol.definitions.features import grant_event
from tallymark_protocol.values.identifiers import partition_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

GRANTED = 10_000
CALLERS = 64
KILLS = 3


@pytest.mark.ci
async def test_exactly_what_was_granted_is_taken(tmp_path):
    """64 callers share 10,000 calls. Each repeats an unanswered call under its id until it has an answer."""
    cluster = Cluster(tmp_path)
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            await client.features.create(Feature(code="calls", draws=[Draw("calls")]))
            await client.grant("acme", "calls", GRANTED, id="paid")
            partition = partition_of(await client.account_number("acme"), PARTITIONS)
            ids = itertools.count()
            taken: set[str] = set()

            async def take_all_there_is() -> None:
                for number in ids:
                    answer = None
                    while answer is None:
                        try:
                            answer = await client.take("acme", "calls", id=f"r{number}", timeout=5)
                        except UnavailableError:
                            continue  # asked again under its id
                    if not answer:
                        return
                    taken.add(f"r{number}")

            callers = [asyncio.create_task(take_all_there_is()) for _ in range(CALLERS)]
            for number in range(1, KILLS + 1):
                async with asyncio.timeout(60):
                    # A kill needs no exact moment.
                    while len(taken) < GRANTED * number // (KILLS + 1):  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                leader = cluster.store((await cluster.wait_leaders())[partition])
                leader.kill()
                await cluster.wait_deposed(leader)
                await leader.start()
            await asyncio.gather(*callers)
            stored = [
                event.id async for event in client.list_events("acme", 0, 2**63 - 1, metric_code="calls")
            ]
            found = await client.entitlement("acme", "calls")
        assert len(taken) == GRANTED
        assert sorted(stored) == sorted(taken)
        assert (found.left, found.used, found.overage) == (0, GRANTED, 0)
        await cluster.check_replicas()
    finally:
        cluster.close()


async def test_overage_is_exact_and_no_hard_limit_is_passed(tmp_path):
    """64 callers ask 12 times for each of 1,000 accounts that have 5 calls: under a hard limit, with 3 more,
    or without an end.
    """
    accounts, allowed = range(1_000), (5, 8, 12)
    terms = ({}, {"limit": "soft", "max_overage": 3}, {"limit": "soft"})
    calls = [(account, f"r{number}") for account in accounts for number in range(12)]
    random.Random(1).shuffle(calls)
    total = len(calls)
    cluster = Cluster(tmp_path)
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            await client.features.create(
                Feature(code="calls", draws=[Draw("calls")], alert_at_percent=[100, 120])
            )
            assert (
                await client.ingest(
                    [
                        grant_event(one, "calls", 5, every="month", id="plan", **terms[one % 3])
                        for one in accounts
                    ]
                )
            ).ok
            taken = Counter()

            async def take() -> None:
                while calls:
                    account, name = calls.pop()
                    answer = None
                    while answer is None:
                        try:
                            answer = await client.take(account, "calls", id=name, timeout=5)
                        except TallymarkError as error:
                            if not error.retriable:
                                raise
                    taken[account] += answer.allowed

            callers = [asyncio.create_task(take()) for _ in range(CALLERS)]
            for number in range(1, KILLS + 1):
                async with asyncio.timeout(60):
                    # A kill needs no exact moment.
                    while len(calls) > total - total * number // (KILLS + 1):  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                leader = cluster.store((await cluster.wait_leaders())[number % PARTITIONS])
                leader.kill()
                await cluster.wait_deposed(leader)
                await leader.start()
            await asyncio.gather(*callers)
            always = (0, 2**63 - 1)
            included, over = Counter(), Counter()
            async for month in client.list_feature_usage("calls", always):
                included[month.account_id] += month.included
                over[month.account_id] += month.over
            billed = {
                row.account_id: row.value.sum
                async for row in client.list_totals("tallymark.overage.calls", always)
            }
            alerts = Counter(
                (one.account_id, one.threshold_code) for one in await client.list_alerts(limit=10_000)
            )
        assert taken == {one: allowed[one % 3] for one in accounts}
        assert included == dict.fromkeys(accounts, 5)
        assert +over == billed == {one: allowed[one % 3] - 5 for one in accounts if one % 3}
        assert alerts == {
            (one, mark): 1 for one in accounts for mark in ("100%", "120%") if one % 3 or mark == "100%"
        }
        await cluster.check_replicas()
    finally:
        cluster.close()
