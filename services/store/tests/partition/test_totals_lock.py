"""A thread reads all totals of a partition while writes go on: it sees the totals of one offset."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest

from tallymark_protocol.messages import PartitionStatus, StoreDigest, StoreTotals, TotalsResult
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_store.checkpoints import checkpoint
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.snapshots import restore_fold
from tallymark_store.partition.folder import folder
from tallymark_store.partition.totals_lock import LOCKED_PARTITIONS_MAX

from ..cluster_driver import Cluster
from ..payload_builder import event

PERIOD_NS = 30 * 86_400 * 10**9


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """Start one store that leads one partition."""
    made = Cluster(["a"], replication_factor=1)
    await made.start()
    await made.create()
    await made.wait_leader()
    yield made
    await made.close()


class Gate:
    """An offload whose threads wait until the test opens the gate."""

    def __init__(self) -> None:
        self.waiting = 0
        self.opened = asyncio.Event()

    async def __call__(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Wait for the gate, then call the function."""
        self.waiting += 1
        await self.opened.wait()
        return await asyncio.to_thread(function, *args, **options)


def sums(count: int, account: int = 7) -> list[dict[str, Any]]:
    """Return this number of events with the value 1."""
    return [event(account, "sum", value=1) for _ in range(count)]


def month(cluster: Cluster) -> tuple[int, int]:
    """Return the present billing period."""
    start = cluster.clock.now_ns() // PERIOD_NS * PERIOD_NS
    return start, start + PERIOD_NS


def ranking(cluster: Cluster) -> StoreTotals:
    """Return a request that ranks all accounts by the month's sum."""
    return StoreTotals(partition=0, metric_code="sum", account_id=None, buckets=[month(cluster)], top=5)


async def count_of(cluster: Cluster, account: int) -> int:
    """Return an account's number of events."""
    call = StoreTotals(partition=0, metric_code="sum", account_id=account, buckets=[month(cluster)])
    answer = await cluster.nodes["a"].call(call)
    assert isinstance(answer, TotalsResult)
    return answer.rows[0].stats.count


@pytest.mark.parametrize("what", ["checkpoint", "digest", "ranking"])
async def test_writes_go_on_while_totals_are_held(cluster: Cluster, what: str) -> None:
    """Writes are acknowledged, reads wait for them, and the held totals are those of the offset at which the
    hold began.
    """
    node = cluster.nodes["a"]
    partition = node.store.partitions[0]
    await cluster.append("a", sums(3), (1, 0))
    await cluster.append("a", sums(5, account=8), (1, 1))
    assert await count_of(cluster, 7) == 3
    before = await node.call(StoreDigest(partition=0, recount=True))
    assert isinstance(before, PartitionStatus)
    gate = Gate()
    node.store.folding._totals_offload = gate
    if what == "checkpoint":
        holding = asyncio.ensure_future(node.checkpointer.take())  # type: ignore[union-attr]
    else:
        call = ranking(cluster) if what == "ranking" else StoreDigest(partition=0)
        holding = asyncio.ensure_future(node.call(call))
    await cluster.until(lambda: gate.waiting)

    assert partition.fold.state.held
    applied = partition.applied
    for sequence in range(2, 6):
        await cluster.append("a", sums(2), (1, sequence))  # acknowledged
    assert partition.high_watermark > partition.applied == applied
    reading = asyncio.ensure_future(count_of(cluster, 7))
    realtime = asyncio.ensure_future(cluster.count("a", 7))
    for _ in range(20):
        await asyncio.sleep(0)
    assert not reading.done()
    assert not realtime.done()
    gate.opened.set()
    result: Any = await holding
    assert await reading == 11
    assert await realtime == 11

    if what == "checkpoint":
        disk = cluster.disks["a"].at("checkpoints").at(folder(0))
        manifest = checkpoint.load_manifest(disk)
        assert manifest is not None
        assert manifest.offset == applied
        parts = checkpoint.read_container(disk, manifest.state_file)
        fold = restore_fold(
            0, {n.removeprefix("fold."): p for n, p in parts.items() if n.startswith("fold.")}
        )
        assert (fold.applied, digest_of(fold)) == (applied, int(before.digest.split("-")[0], 16))
    elif what == "digest":
        assert (result.applied, result.digest) == (applied, before.digest)
    else:
        assert [(row.account_id, row.stats.count) for row in result.rows] == [(8, 5), (7, 3)]
    await cluster.check_digests()


async def test_holds_come_one_after_the_other_and_the_fold_gets_on_between(cluster: Cluster) -> None:
    """However many rankings there are, each has every event that was committed before its turn."""
    node = cluster.nodes["a"]
    await cluster.append("a", sums(1), (1, 0))
    gate = Gate()
    node.store.folding._totals_offload = gate
    asked = [asyncio.ensure_future(node.call(ranking(cluster))) for _ in range(4)]
    await cluster.until(lambda: gate.waiting)
    assert gate.waiting == 1
    await cluster.append("a", sums(1), (1, 1))
    gate.opened.set()
    answers = [await one for one in asked]
    counts = [answer.rows[0].stats.count for answer in answers if isinstance(answer, TotalsResult)]
    assert counts == [1, 2, 2, 2]


async def test_a_read_waits_for_one_hold_only(cluster: Cluster) -> None:
    """A plain read comes between two rankings, though the second ranking was asked for before it."""
    node = cluster.nodes["a"]
    await cluster.append("a", sums(1), (1, 0))
    gate = Gate()
    node.store.folding._totals_offload = gate
    order: list[str] = []
    first = asyncio.ensure_future(node.call(ranking(cluster)))
    await cluster.until(lambda: gate.waiting)
    second = asyncio.ensure_future(node.call(ranking(cluster)))
    await cluster.append("a", sums(1), (1, 1))
    read = asyncio.ensure_future(count_of(cluster, 7))
    second.add_done_callback(lambda _: order.append("second"))
    read.add_done_callback(lambda _: order.append("read"))
    for _ in range(20):
        await asyncio.sleep(0)
    assert not order
    gate.opened.set()
    await asyncio.gather(first, second, read)
    assert order == ["read", "second"]


async def test_a_copy_that_is_far_behind_keeps_no_thread_busy(cluster: Cluster) -> None:
    """Records are folded before a ranking takes its thread."""
    node = cluster.nodes["a"]
    await cluster.append("a", sums(1), (1, 0))
    folding, partition = node.store.folding, node.store.partitions[0]
    begun = asyncio.Event()
    go_on = asyncio.Event()
    wait_applied = folding.wait_applied

    async def slow(of: Any) -> None:
        begun.set()
        await go_on.wait()
        await wait_applied(of)

    folding.wait_applied = slow
    try:
        entering = asyncio.ensure_future(enter(folding.lock_totals(partition, fold_s=None)))
        await begun.wait()
        assert folding._free_threads._value == LOCKED_PARTITIONS_MAX
        # A ranking with little time goes on with the records folded so far.
        assert await folding._fold_for_at_most(partition, 0.001) is None
    finally:
        go_on.set()
        folding.wait_applied = wait_applied
    await entering
    assert partition.applied == partition.high_watermark


async def enter(block: Any) -> None:
    """Enter and leave a block."""
    async with block:
        pass


async def test_a_hold_waits_for_a_thread_without_holding(cluster: Cluster) -> None:
    """If every thread holds totals, the totals of the next partition are folded as always."""
    node = cluster.nodes["a"]
    await cluster.append("a", sums(1), (1, 0))
    folding = node.store.folding
    for _ in range(LOCKED_PARTITIONS_MAX):
        await folding._free_threads.acquire()
    asked = asyncio.ensure_future(node.call(ranking(cluster)))
    for _ in range(20):
        await asyncio.sleep(0)
    assert not node.store.partitions[0].fold.state.held
    await cluster.append("a", sums(1), (1, 1))
    assert await cluster.count("a", 7) == 2
    folding._free_threads.release()
    answer = await asked
    assert isinstance(answer, TotalsResult)
    assert answer.rows[0].stats.count == 2


async def test_totals_stay_held_until_the_thread_has_ended(cluster: Cluster) -> None:
    """The caller may be gone; the thread still reads the totals."""
    node = cluster.nodes["a"]
    partition = node.store.partitions[0]
    await cluster.append("a", sums(1), (1, 0))
    gate = Gate()
    node.store.folding._totals_offload = gate
    asked = asyncio.ensure_future(node.call(ranking(cluster)))
    await cluster.until(lambda: gate.waiting)
    asked.cancel()
    asked.cancel()
    for _ in range(20):
        await asyncio.sleep(0)
    assert partition.fold.state.held
    assert not asked.done()
    gate.opened.set()
    with pytest.raises(asyncio.CancelledError):
        await asked
    assert not partition.fold.state.held
    await cluster.append("a", sums(1), (1, 1))
    assert await cluster.count("a", 7) == 2


async def test_nothing_goes_to_files_while_totals_are_held() -> None:
    """A file that is written in the meantime is taken up after the hold, and no total is lost by it."""
    cluster = Cluster(["a"], replication_factor=1, memory_bytes=1)
    await cluster.start()
    await cluster.create()
    await cluster.wait_leader()
    node = cluster.nodes["a"]
    spilling = node.spilling
    assert spilling is not None
    partition = node.store.partitions[0]
    for sequence in range(4):
        await cluster.append("a", [event(account, "sum") for account in range(50)], (1, sequence))
    assert await cluster.count("a", 7) == 4
    gate = Gate()
    node.store.folding._totals_offload = gate
    holding = asyncio.ensure_future(node.call(ranking(cluster)))
    await cluster.until(lambda: gate.waiting)
    assert not partition.fold.state.spilled.files
    spilled = asyncio.ensure_future(spilling.spill(partition, 1.0))
    await cluster.until(lambda: spilling._writer._pins._pins or spilled.done())
    for _ in range(20):
        await asyncio.sleep(0)
    assert not spilled.done()
    assert not partition.fold.state.spilled.files
    gate.opened.set()
    answer = await holding
    assert isinstance(answer, TotalsResult)
    assert [row.stats.count for row in answer.rows] == [4] * 5
    await spilled
    assert partition.fold.state.spilled_cell_count > 0
    assert await cluster.count("a", 7) == 4
    await cluster.check_digests()
    await cluster.close()


async def test_the_error_of_a_thread_is_told_once() -> None:
    """The caller gets the thread's error; a cancelled caller gets the cancellation only."""

    async def fails() -> None:
        await asyncio.sleep(0)
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await wait_despite_cancel(fails())
    seen: list[str] = []
    task = asyncio.ensure_future(wait_despite_cancel(fails(), lambda: seen.append("cancelled")))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert seen == ["cancelled"]


async def test_rankings_are_the_same_as_sorting(cluster: Cluster) -> None:
    """Equal sums are ordered by account, a short list has all accounts, and negative sums come last."""
    schema = MetricSchema(code="high", agg_type=AggType.MAX)
    await cluster.create(schema)
    values = [(account, (account * 37) % 11 - 5) for account in range(1, 60)]
    events = [event(account, "high", value=value) for account, value in values]
    await cluster.append("a", events, (1, 0))
    call = msgspec.structs.replace(ranking(cluster), metric_code="high")
    for top in (1, 3, 58, 59, 60):
        answer = await cluster.nodes["a"].call(msgspec.structs.replace(call, top=top))
        assert isinstance(answer, TotalsResult)
        best = sorted(values, key=lambda item: (-item[1], item[0]))[:top]
        assert [(row.account_id, row.stats.max) for row in answer.rows] == best
