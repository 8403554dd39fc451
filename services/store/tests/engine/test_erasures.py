"""Erasures on replicated stores: replicas that are away, that move, and that follow older rules."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from tallymark_protocol.errors import Reason, UnavailableError
from tallymark_protocol.messages import ErasureTimes, LeftResult, StoreErasable, StoreFileErasures, StoreLeft
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.catalogs.erasures import FILED, Erasure, erasure_key
from tallymark_runtime.coordinator import Delete, Put
from tallymark_store.checkpoints import erasure_purge
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from ..cluster_driver import WAIT_S, Cluster
from ..payload_builder import event
from ..store_driver import payload_of

ERASED, OTHER = 1, 2


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(erasure_purge, "POLL_S", 0.02)
    monkeypatch.setattr(erasure_purge, "REST_FIRST_S", 0.05)
    cluster = Cluster(("a", "b", "c", "d"))
    await cluster.create()
    yield cluster
    await cluster.close()


def events(first: int) -> list[dict[str, object]]:
    """Return an event of each account."""
    return [
        event(account, "sum", id=encode_event_id(f"{word} {first}"), properties={word: word})
        for account, word in ((ERASED, "private"), (OTHER, "public"))
    ]


def has_bytes(cluster: Cluster, name: str) -> bool:
    """Return whether a file of a store has the erased account's word, unpacked."""
    return any(b"private" in inode.data.tobytes() for inode in cluster.disks[name]._memory.names.values())


async def request(cluster: Cluster) -> None:
    """Write the request down, as a gateway does that dies right afterwards."""
    await cluster.coordinator.put(erasure_key(ERASED), msgspec.msgpack.encode(Erasure(1)))


async def wait_clean(cluster: Cluster, *names: str) -> None:
    """Wait until stores say that nothing is left, and see that they are right."""
    for name in names:
        async with asyncio.timeout(WAIT_S):
            # No event tells.
            while await cluster.nodes[name].call(StoreLeft(ERASED)) != LeftResult([]):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert not has_bytes(cluster, name)


async def test_a_store_that_was_away_catches_up(cluster: Cluster) -> None:
    """The others drop their logs meanwhile, so it gets a snapshot, with the archive that the erasure has
    turned on.
    """
    await cluster.start("a", "b", "c")
    leader = await cluster.wait_leader()
    await cluster.append(leader, events(0), (1, 0))
    await cluster.check_digests()
    away = next(name for name in "abc" if name != leader)
    await cluster.until(lambda: cluster.nodes[away].store.wal.idle)
    cluster.kill(away)
    await request(cluster)
    await wait_clean(cluster, *cluster.nodes)
    assert has_bytes(cluster, away)
    await cluster.start(away)
    await wait_clean(cluster, away)
    assert cluster.nodes[away].parts.archiver.archives[0].manifest.rows == 2
    assert await cluster.count(await cluster.wait_leader(), ERASED) == 1


@pytest.mark.ci
async def test_a_store_without_a_replica_purges_what_its_former_replica_left(cluster: Cluster) -> None:
    """The log still has the records of a replica that has moved to another store."""
    await cluster.start("a", "b", "c")
    leader = await cluster.wait_leader()
    await cluster.append(leader, events(0), (1, 0))
    await cluster.check_digests()
    await cluster.start("d")
    leaving = next(name for name in "abc" if name != leader)
    await cluster.assign(0, *(name for name in "abcd" if name != leaving))
    await cluster.until(lambda: leaving not in cluster.registered(0))
    assert has_bytes(cluster, leaving)
    await request(cluster)
    await wait_clean(cluster, *"abcd")


@pytest.mark.ci
@pytest.mark.parametrize("has_replica", [True, False])
async def test_a_store_that_missed_the_record_purges_all_the_same(
    cluster: Cluster, has_replica: bool
) -> None:
    """The erasure is filed while the store is away."""
    await cluster.start("a", "b", "c")
    leader = await cluster.wait_leader()
    await cluster.append(leader, events(0), (1, 0))
    await cluster.check_digests()
    away = next(name for name in "abc" if name != leader)
    if not has_replica:
        await cluster.start("d")
        await cluster.assign(0, *(name for name in "abcd" if name != away))
        await cluster.until(lambda: away not in cluster.registered(0))
    await cluster.until(lambda: cluster.nodes[away].store.wal.idle)
    cluster.kill(away)
    await request(cluster)
    await wait_clean(cluster, *cluster.nodes)
    times = ErasureTimes([ERASED], [1], [2])
    await cluster.nodes[await cluster.wait_leader()].call(StoreFileErasures(0, times))
    await cluster.coordinator.txn([], [Delete(erasure_key(ERASED)), Put(FILED, b"")])
    assert has_bytes(cluster, away)
    await cluster.start(away)
    await cluster.until(lambda: not has_bytes(cluster, away))
    if has_replica:
        await cluster.until(lambda: cluster.nodes[away].store.partitions[0].fold.erased.filed(9) == times)


async def test_only_logged_erasures_are_filed(cluster: Cluster) -> None:
    await cluster.start("a", "b", "c")
    with pytest.raises(UnavailableError, match="has yet to erase"):
        await cluster.nodes[await cluster.wait_leader()].call(
            StoreFileErasures(0, ErasureTimes([OTHER], [1], [2]))
        )


@pytest.mark.ci
async def test_a_replica_that_begins_anew_gets_nothing_back(cluster: Cluster) -> None:
    """A store that has lost its disk gets the erasure with a snapshot, and refuses the account's events as
    the others do.
    """
    await cluster.start("a", "b", "c")
    leader = await cluster.wait_leader()
    await cluster.append(leader, events(0), (1, 0))
    await request(cluster)
    await wait_clean(cluster, *"abc")
    wiped = next(name for name in "abc" if name != leader)
    cluster.kill(wiped)
    cluster.wipe(wiped)
    await cluster.start(wiped)
    await cluster.until(lambda: cluster.nodes[wiped].parts.snapshots.installed)
    await wait_clean(cluster, wiped)
    assert cluster.nodes[wiped].store.partitions[0].judged.erased.offset_of(ERASED) >= 0


async def test_a_repeated_chunk_is_answered_as_at_first_and_not_logged_again(cluster: Cluster) -> None:
    """The repeat comes after the erasure, in one payload with a new chunk, whose event of the account is
    refused.
    """
    await cluster.start("a", "b", "c")
    leader, now = await cluster.wait_leader(), cluster.clock.now_ns()
    first = cluster.send_payload(leader, payload_of(events(0), [(1, 0, now, 2, 77)]))
    await cluster.until(lambda: cluster.answer(first))
    await request(cluster)
    await wait_clean(cluster, *"abc")
    data = payload_of(events(0) + events(1), [(1, 0, now, 2, 77), (1, 1, now, 2, 78)])
    second = cluster.send_payload(await cluster.wait_leader(), data)
    repeated, new = (await cluster.until(lambda: cluster.answer(second))).chunks
    assert (repeated.base_offset, repeated.exceptions) == (cluster.answer(first).base_offset, [])
    assert new.exceptions == [(0, Reason.ACCOUNT_ERASED, -1)]
    assert [await cluster.count(await cluster.wait_leader(), account) for account in (ERASED, OTHER)] == [
        1,
        2,
    ]
    assert not any(has_bytes(cluster, name) for name in "abc")


async def test_no_erasure_is_logged_while_a_store_lacks_the_rules(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older store couldn't read the record."""
    monkeypatch.setattr(fitness, "RULES_VERSION", rules.V10_ERASURES - 1)
    await cluster.start("a", "b", "c")
    with pytest.raises(UnavailableError, match="finish the upgrade"):
        await cluster.nodes[await cluster.wait_leader()].call(StoreErasable(0, "1"))
