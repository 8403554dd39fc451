"""NAME-1 in a cluster: one name has one number and one number one name, whoever leads, and whenever a leader
dies.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from tallymark_protocol.errors import Reason, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AccountsResult,
    NamesResult,
    StoreForgetName,
    StoreNameList,
    StoreNames,
)

from ..cluster_driver import Cluster
from ..fold.test_rules import tell_less

ANSWER_S = 1.0  # a killed store never answers


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster()
    await cluster.create()
    yield cluster
    await cluster.close()


async def numbers(cluster: Cluster, *names: str, registers: bool = True) -> NamesResult:
    """Ask the leader until it answers, as a gateway's callers do."""
    while True:
        try:
            node = cluster.nodes[await cluster.wait_leader()]
            async with asyncio.timeout(ANSWER_S):
                answer = await node.call(StoreNames(0, list(names), registers))
        except TimeoutError:
            continue
        except TallymarkError as error:
            if not error.retriable:
                raise
            await asyncio.sleep(0.005)
            continue
        assert isinstance(answer, NamesResult)
        return answer


@pytest.mark.ci
async def test_a_name_has_one_number_whenever_its_leader_dies(cluster: Cluster) -> None:
    """Callers register the same names at once, through leaders that are killed between the record and the
    answer.
    """
    await cluster.start()
    rng = random.Random(3)
    names = [f"account-{i}" for i in range(60)]
    answered: dict[str, set[int]] = {name: set() for name in names}

    async def call(some: list[str]) -> None:
        found = await numbers(cluster, *some)
        assert not found.refused
        for name, number in zip(some, found.numbers, strict=True):
            answered[name].add(number)

    for _ in range(4):
        calls = [asyncio.create_task(call(rng.sample(names, 20))) for _ in range(6)]
        leader = await cluster.wait_leader()
        for _ in range(rng.randrange(6)):  # the record is written, on its way, committed, or answered
            await asyncio.sleep(0)
        cluster.kill(leader)
        await cluster.start(leader)
        async with asyncio.timeout(30):
            await asyncio.gather(*calls)
    assert all(len(found) <= 1 for found in answered.values())
    taken = [number for found in answered.values() for number in found]
    assert len(set(taken)) == len(taken)
    await cluster.check_digests()
    leader = await cluster.wait_leader()
    listed = await cluster.nodes[leader].call(StoreNameList(0))
    assert isinstance(listed, AccountsResult)
    by_name = {account.account: account.account_id for account in listed.accounts}
    assert [account.account for account in listed.accounts] == sorted(by_name)
    for name, found in answered.items():
        assert found <= {by_name.get(name)}


async def test_names_wait_until_every_store_knows_them(cluster: Cluster) -> None:
    """During an upgrade one store runs the earlier release, which would pass over the record."""
    await cluster.start("a", "b", "c")
    tell_less(cluster, "c")
    leader = await cluster.until(lambda: cluster.leader() if cluster.leader() != "c" else "")
    with pytest.raises(UnavailableError, match="upgrade"):
        await cluster.nodes[leader].call(StoreNames(0, ["acme"], registers=True))
    await cluster.nodes.pop("c").close()
    await cluster.start("c")
    assert (await numbers(cluster, "acme")).numbers == (
        await numbers(cluster, "acme", registers=False)
    ).numbers


async def test_names_are_bounded() -> None:
    """Beyond the bound new names are refused, one by one; known ones go on, and nothing is taken for another
    account.
    """
    cluster = Cluster(("a",), replication_factor=1, account_names_max=2)
    await cluster.create()
    try:
        await cluster.start()
        found = await numbers(cluster, "a", "b", "c", "b")
        assert found.refused == {2: int(Reason.TOO_MANY_ACCOUNTS)}
        assert found.numbers[1] == found.numbers[3]
        again = await numbers(cluster, "b", "c", registers=False)
        assert (again.numbers[0], again.unregistered) == (found.numbers[1], [1])
        # The number of an account with a name is refused in text, and another high number is an account
        # without a name.
        texts = [str(found.numbers[0]), str(2**64 - 1)]
        assert (await numbers(cluster, *texts)).refused == {0: int(Reason.INVALID_ACCOUNT)}
    finally:
        await cluster.close()


async def test_a_forgotten_name_gets_its_number_back(cluster: Cluster) -> None:
    """Its usage lies under that number, and so does what comes later."""
    await cluster.start()
    (number,) = (await numbers(cluster, "acme")).numbers
    leader = await cluster.wait_leader()
    for expected in (1, 0):
        forgotten = await cluster.nodes[leader].call(StoreForgetName(0, "acme"))
        assert isinstance(forgotten, AccountsResult)
        assert len(forgotten.accounts) == expected
    listed = await cluster.nodes[leader].call(StoreNameList(0))
    assert listed == AccountsResult([])
    assert (await numbers(cluster, "acme")).numbers == [number]
    await cluster.check_digests()
