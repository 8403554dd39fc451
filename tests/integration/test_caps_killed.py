"""Callers use accounts with members and caps while leaders are killed and windows turn, against an
independent count.
"""

import asyncio
import random
import time

import pytest
from cluster import Cluster
from tests.sim.caps.callers import Callers

from tallymark import AsyncClient, Cap

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

CALLERS, ACCOUNTS, MEMBERS = 64, 100, 50
KILLS, SECONDS_PER_KILL = 5, 21  # with the time after the last kill, two minutes end
CAPS = [
    Cap("minute", 90, "minute"),
    Cap("member", 12, "minute", per="member", amounts={"m1": 25, "m3": 4}, if_missing="share"),
    Cap("large", 45, "minute", from_first_use=True, where={"model": "large"}),
]


async def test_no_cap_is_passed_and_no_call_is_refused_while_there_is_room(tmp_path, record_property):
    """The calls and the rules are those of the simulator's profile `caps`.

    Half of the accounts can reach their hard limit.
    """
    limits = [10**6 if account % 2 else 200 for account in range(ACCOUNTS)]
    callers = Callers(random.Random(1), lambda: [time.time_ns()], CAPS, limits=limits, members=MEMBERS)
    is_over = asyncio.Event()

    async def call(client: AsyncClient) -> None:
        while not is_over.is_set():
            await callers.step(client)

    cluster = Cluster(tmp_path)
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses) as one, AsyncClient(cluster.addresses[::-1]) as other:
            await callers.prepare(one)
            async with asyncio.TaskGroup() as tasks:
                for number in range(CALLERS):
                    tasks.create_task(call(one if number % 2 else other))
                for _ in range(KILLS):
                    await asyncio.sleep(SECONDS_PER_KILL)  # windows turn by the real clock
                    leader = await cluster.busiest()
                    leader.kill()
                    await cluster.wait_deposed(leader)
                    await leader.start()
                await asyncio.sleep(SECONDS_PER_KILL)
                is_over.set()
            await callers.list_all(one)
            happened = await callers.check(one)
        record_property("happened", dict(happened))
        assert happened["turns"] >= ACCOUNTS
        assert happened.keys() >= {"settle", "void", "changes", "refused by hard limit"}
        assert happened.keys() >= {f"refused by {cap.code}" for cap in CAPS}
        await cluster.check_replicas()
    finally:
        cluster.close()
