"""Merging files of ids beside checkpoints: at every step the manifest lists whole files."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import numpy as np
import pytest

from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import Appended, BackupPlan, StoreBackup, StoreBackupRead
from tallymark_protocol.release import DATA_FORMAT
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.disk import MemoryDisk
from tallymark_store import memory_budget
from tallymark_store.checkpoints import checkpoint, id_merger
from tallymark_store.checkpoints.id_budget import IdBudget, first_resident_file
from tallymark_store.checkpoints.id_merger import MERGED_IDS_MAX, plan_merge
from tallymark_store.partition.dedup import DedupIndex
from tallymark_store.wal import WalConfig

from ..cluster_driver import Cluster
from ..payload_builder import event
from ..power_cut import CountingDisk, CrashAt
from ..power_steps import cut_power
from ..store_driver import BASE, DAY, Driver, metric

SUM = metric(5, code="sum")
SECOND = 10**9


# ---------------------------------------------------------------- which files


def test_four_files_of_about_a_size_become_one() -> None:
    """No large file is written again for the sake of small ones, and no file gets too many ids."""
    big = 1 << 20
    assert plan_merge([]) == plan_merge([big] * 3) == -1
    assert plan_merge([big] * 4) == 0
    assert plan_merge([4 * big, big, big, big]) == -1
    assert plan_merge([3 * big, big, big, big]) == 0
    assert plan_merge([big] * 4 + [big // 2] * 4) == 4
    assert plan_merge([8 * big, 1, 2, 3, 4]) == 1
    assert plan_merge([MERGED_IDS_MAX // 4] * 4) == 0
    assert plan_merge([MERGED_IDS_MAX // 4 + 1] * 4) == -1


def test_few_files_are_left_and_ids_are_written_again_a_few_times() -> None:
    """Both numbers grow with the logarithm of the number of ids, whatever sizes checkpoints write."""
    rng = random.Random(1)
    for draw in (lambda: 100, lambda: 500_000, lambda: rng.choice((10, 1_000, 400_000)), lambda: 5_000_000):
        files: list[int] = []
        total = rewritten = most = 0
        while total < 100_000_000 and most < 100:
            files.append(draw())
            total += files[-1]
            while (place := plan_merge(files)) >= 0:
                rewritten += sum(files[place : place + 4])
                files[place : place + 4] = [sum(files[place : place + 4])]
            most = max(most, len(files))
            if len(files) > 10_000 or (total > 2_000_000 and files[-1] < 1_000):
                break
        assert most <= 20
        assert rewritten <= 8 * total or total <= 3_000_000


# ---------------------------------------------------------------- how much memory


def test_the_setting() -> None:
    """A negative setting is no bound; 0 stands for half of the machine's memory; ids get a quarter of it."""
    assert memory_budget.limit_bytes_of(-1) is None
    assert memory_budget.event_id_budget(-1) is None
    assert memory_budget.event_id_budget(4_000) == 1_000
    half = memory_budget.limit_bytes_of(0)
    assert half is not None
    assert half > 2**27
    assert memory_budget.event_id_budget(0) == half // 4


def index_of(n: int) -> DedupIndex:
    words = np.random.default_rng(n).integers(0, 2**64, (3, n), dtype=np.uint64)
    index = DedupIndex()
    index.apply(words[0], words[1], words[2], np.arange(n))
    return index


def test_the_oldest_ids_leave_memory_first() -> None:
    """Each partition gives up its part, until ids take four fifths of the budget; below that all ids stay."""
    a, b = index_of(100_000), index_of(50_000)
    total = max(a.memory_bytes, 100_000 * 48) + max(b.memory_bytes, 50_000 * 48)
    files = [(20_000 * i, 20_000) for i in range(1, 6)]
    assert IdBudget(None).spill_end(a, [a, b], files) == 0
    assert IdBudget(total * 5 // 4 + 2).spill_end(a, [a, b], files) == 0
    assert not IdBudget(total * 5 // 4 + 2).should_spill([a, b])
    budget = IdBudget(total - 1)
    assert budget.should_spill([a, b])
    end = budget.spill_end(a, [a, b], files)
    assert 0 < end < 100_000
    part = (total - 1) * 4 // 5 * max(a.memory_bytes, 100_000 * 48) // total
    assert (100_000 - end) * 48 <= part < (120_000 - end) * 48
    assert IdBudget(0).spill_end(a, [a, b], files) == 100_000
    assert not IdBudget(0).is_full([a, b]), "a few ids are not worth a checkpoint"
    assert not IdBudget(None).is_full([a, b])


def test_a_checkpoint_that_is_due_for_the_ids_spills_some() -> None:
    """Otherwise the next checkpoint would be due at once."""
    index = index_of(1_200_000)
    budget = IdBudget(1_200_000 * 48 - 1)
    assert index.memory_bytes < 1_200_000 * 48 - 1, "the table is denser than the estimate"
    assert budget.is_full([index])
    assert budget.spill_end(index, [index], [(100_000 * i, 100_000) for i in range(1, 13)]) == 300_000


def test_a_start_takes_the_newest_ids_into_memory() -> None:
    """It takes whole files, as many as fit."""
    assert first_resident_file(0, []) == 0
    assert first_resident_file(0, [5, 5]) == 2
    assert first_resident_file(48 * 5, [5, 5]) == 1
    assert first_resident_file(48 * 10 - 1, [5, 5]) == 1
    assert first_resident_file(48 * 10, [5, 5]) == 0
    assert first_resident_file(48 * 10, [50, 5, 5]) == 1


# ---------------------------------------------------------------- at every step


def filled(id_bytes: int | None) -> Driver:
    """Return a store with five files of ids, the oldest of which has half left the window."""
    driver = Driver(id_bytes=id_bytes)
    driver.schema(0, SUM, BASE)
    for i in range(5):
        send(driver, i)
        driver.sync()
        driver.checkpoint(0)
    return driver


def send(driver: Driver, sequence: int, *, again: bool = False) -> int:
    """Send twenty events with ids of their own; return how many of them are stored."""
    events = [event(1, "sum", value=1, id=encode_event_id(100 * sequence + i)) for i in range(20)]
    chunk = (8 if again else 7, sequence, BASE, 20, sequence)
    return driver.append(0, events, [chunk], BASE + 10 * SECOND).stored


def cut_while_merging(id_bytes: int | None, lose_all: bool, samples: int | None) -> None:
    """Cut the power during a merge and the checkpoint after it: no id is lost, and none is new."""

    def work(calls: list[int]) -> None:
        driver = filled(id_bytes)
        digest = driver.partitions[0].digest()
        folder = driver.checkpoints(0)
        driver.checkpoints = lambda _: CountingDisk(folder, calls)  # type: ignore[method-assign]
        with contextlib.suppress(CrashAt):
            assert driver.merge(0)
            send(driver, 5)
            driver.sync()
            driver.checkpoint(0)
        del driver.checkpoints
        driver.crash(lose_all=lose_all)
        assert driver.reports == []
        partition = driver.partitions[0]
        if partition.applied == 1 + 5 * 20:
            assert partition.digest() == digest
        driver.check_digests()
        for sequence in range(5):
            assert send(driver, sequence, again=True) == 0
        driver.sync()
        driver.checkpoint(0)
        driver.merge(0)
        listed = {name for name, _, _ in driver.manifests[0].id_files}
        assert {name for name in driver.checkpoints(0).list() if name.startswith("ids-")} == listed
        driver.crash(lose_all=lose_all)
        driver.check_digests()

    assert cut_power(work, samples=samples) > 40


IDS_ARE = pytest.mark.parametrize(
    ("id_bytes", "lose_all"),
    [pytest.param(0, False, id="on disk"), pytest.param(None, True, id="in memory, too")],
)


@pytest.mark.ci
@IDS_ARE
def test_power_may_go_while_ids_are_merged(id_bytes: int | None, lose_all: bool) -> None:
    """The power is cut at a few steps."""
    cut_while_merging(id_bytes, lose_all, 2)


@pytest.mark.long
@IDS_ARE
def test_power_may_go_at_every_step_of_a_merge(id_bytes: int | None, lose_all: bool) -> None:
    """The power is cut at each step."""
    cut_while_merging(id_bytes, lose_all, None)


def test_ids_are_written_anew_after_spilled_ones_have_left_the_window() -> None:
    """The files of spilled ids are gone, and memory never had their ids. Only newer ids are gathered."""
    driver = filled(0)
    assert driver.partitions[0].judged.dedup.spilled_end > 0
    for day in range(1, 6):
        now = BASE + day * DAY
        driver.append(0, [event(1, "sum", value=1)], [(7, 10 + day, now, 1, day)], now)
        driver.sync()
        driver.checkpoint(0)
    assert driver.manifests[0].id_files == []
    now = BASE + 6 * DAY
    events = [event(1, "sum", value=1, id=encode_event_id(i)) for i in range(20)]
    assert driver.append(0, events, [(7, 20, now, 20, 20)], now).stored == 20
    driver.sync()
    written = driver.write_checkpoint(0, damaged_state_file=driver.manifests[0].state_file)
    driver.publish(0, written)
    driver.crash()
    assert driver.manifests[0] == written
    assert driver.append(0, events, [(8, 0, now, 20, 20)], now).stored == 0
    driver.sync()
    driver.check_digests()


# ---------------------------------------------------------------- in a store


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster(
        ("a",), replication_factor=1, memory_bytes=1, lease_ttl_s=20.0, wal=WalConfig(segment_bytes=64 * 1024)
    )
    await cluster.create()
    yield cluster
    await cluster.close()


async def append(cluster: Cluster, sequence: int, *, producer: int = 1) -> Any:
    events = [event(1, "sum", value=1, id=encode_event_id(1_000 * sequence + i)) for i in range(50)]
    answer = await cluster.append_anywhere(events, (producer, sequence))
    assert isinstance(answer, Appended)
    return answer


def folder_of(cluster: Cluster) -> MemoryDisk:
    return cluster.disks["a"].at("checkpoints").at("p-0000")


async def checkpointed(cluster: Cluster, sequences: range) -> None:
    for sequence in sequences:
        await append(cluster, sequence)
        node = cluster.nodes["a"]
        await node.store.wait_applied(node.store.partitions[0])
        await node.checkpointer.take()  # type: ignore[union-attr]


async def check_repeats(cluster: Cluster, sequences: range, producer: int) -> None:
    """See that no repeated event is stored again."""
    for sequence in sequences:
        answer = await append(cluster, sequence, producer=producer)
        assert answer.chunks is not None
        assert len(answer.chunks[0].exceptions) > 0
        assert sum(count for _, count, *_ in answer.chunks[0].exceptions) == 50


@pytest.mark.ci
async def test_files_are_merged_beside_checkpoints(cluster: Cluster) -> None:
    """The store merges by itself.

    Memory has next to no ids, and all repeats are found, also after a restart.
    """
    await cluster.start()
    await checkpointed(cluster, range(24))
    node = cluster.nodes["a"]
    await cluster.until(lambda: node.checkpointer.merger.count >= 4)  # type: ignore[union-attr]
    dedup = node.store.partitions[0].judged.dedup
    assert len(dedup) == 0
    assert dedup.spilled_count == 24 * 50
    await check_repeats(cluster, range(24), 2)
    cluster.kill("a")
    await cluster.start()
    dedup = cluster.nodes["a"].store.partitions[0].judged.dedup
    assert dedup.spilled_count >= 24 * 50 - 50
    await check_repeats(cluster, range(24), 3)


async def test_no_merge_begins_that_could_not_be_published(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The merger would merge the same files without an end."""
    await cluster.start()
    with monkeypatch.context() as patched:
        patched.setattr("tallymark_store.checkpoints.id_merger.plan_merge", lambda _: -1)
        await checkpointed(cluster, range(5))
        node = cluster.nodes["a"]
        node.store.partitions[0].needs_log = True
    merger = node.checkpointer.merger  # type: ignore[union-attr]
    assert not await merger.merge(0)
    node.store.partitions[0].needs_log = False
    await merger.merge(0)
    await cluster.until(lambda: merger.count > 0)


async def test_a_merge_is_not_published_over_a_changed_list(cluster: Cluster) -> None:
    """The manifest lists other files by then. The next checkpoint removes the merged one."""
    await cluster.start()
    node = cluster.nodes["a"]
    assert node.checkpointer is not None
    merger = node.checkpointer.merger
    running = next(task for task in node._background._tasks if "IdMerger" in repr(task.get_coro()))
    running.cancel()
    await checkpointed(cluster, range(4))
    manifests = merger._manifests._newest
    before = manifests[0]
    exchange: Callable[..., Any] = merger._publish_output

    async def late(*args: Any) -> None:
        manifests[0] = msgspec.structs.replace(before, id_files=before.id_files[1:])
        await exchange(*args)
        manifests[0] = before

    merger._publish_output = late  # type: ignore[method-assign]
    assert await merger.merge(0)
    assert merger.count == 0
    assert checkpoint.load_manifest(folder_of(cluster)) == before
    assert len([name for name in folder_of(cluster).list() if name.startswith("ids-")]) == 5
    merger._publish_output = exchange  # type: ignore[method-assign]
    await checkpointed(cluster, range(4, 5))
    assert len([name for name in folder_of(cluster).list() if name.startswith("ids-")]) == 5
    assert await merger.merge(0)
    assert merger.count == 1
    await check_repeats(cluster, range(5), 2)


async def test_a_merge_leaves_the_files_of_a_copy_that_began_meanwhile(cluster: Cluster) -> None:
    """The disk may have the new copy's manifest, although publishing it has failed."""
    await cluster.start()
    node = cluster.nodes["a"]
    assert node.checkpointer is not None
    merger = node.checkpointer.merger
    next(task for task in node._background._tasks if "IdMerger" in repr(task.get_coro())).cancel()
    await checkpointed(cluster, range(4))
    manifests, partitions = merger._manifests, node.store.partitions
    exchange: Callable[..., Any] = merger._publish_output

    async def late(*args: Any) -> None:
        old, newest = partitions[0], manifests[0]
        partitions[0] = copy.copy(old)
        manifests._in_doubt[0] = partitions[0], newest
        manifests._newest[0] = msgspec.structs.replace(newest, offset=10)
        await exchange(*args)
        partitions[0], manifests._newest[0] = old, newest
        del manifests._in_doubt[0]

    merger._publish_output = late  # type: ignore[method-assign]
    assert await merger.merge(0)
    assert merger.count == 0
    assert set(checkpoint.files_of(manifests[0])) <= set(folder_of(cluster).list())
    assert checkpoint.load_manifest(folder_of(cluster)) == manifests[0]


async def test_a_checkpoint_during_a_merge_leaves_its_file(cluster: Cluster) -> None:
    """No manifest lists the merged file yet. It is published in the manifest that is the newest by then."""
    await cluster.start()
    node = cluster.nodes["a"]
    assert node.checkpointer is not None
    merger = node.checkpointer.merger
    next(task for task in node._background._tasks if "IdMerger" in repr(task.get_coro())).cancel()
    await checkpointed(cluster, range(4))
    offload = merger._offload
    is_first = True

    async def slow(call: Any, *args: Any) -> Any:
        nonlocal is_first
        if call is id_merger._merge_step_or_clean_up and is_first:
            is_first = False
            await checkpointed(cluster, range(4, 6))
        return await offload(call, *args)

    merger._offload = slow
    assert await merger.merge(0)
    assert merger.count == 1
    manifest = checkpoint.load_manifest(folder_of(cluster))
    assert manifest is not None
    assert len(manifest.id_files) == 3
    assert manifest.offset == node.store.partitions[0].applied
    await check_repeats(cluster, range(6), 2)
    cluster.kill("a")
    await cluster.start()
    await check_repeats(cluster, range(6), 3)


async def test_a_backup_that_begins_while_files_are_exchanged(cluster: Cluster) -> None:
    """The disk has the new manifest already.

    The backup gets the files of the old one, and none of them is missing.
    """
    await cluster.start()
    node = cluster.nodes["a"]
    assert node.checkpointer is not None
    merger, backups = node.checkpointer.merger, node.backups
    next(task for task in node._background._tasks if "IdMerger" in repr(task.get_coro())).cancel()
    await checkpointed(cluster, range(4))
    manifests = merger._manifests
    offload = manifests._offload
    plans: list[BackupPlan] = []

    async def then_begin(call: Any, *args: Any) -> Any:
        result = await offload(call, *args)
        if not plans and checkpoint.load_manifest(folder_of(cluster)) != manifests[0]:
            plans.append(await backups.begin(StoreBackup(0, data_format=DATA_FORMAT)))
        return result

    manifests._offload = then_begin
    assert await merger.merge(0)
    assert merger.count == 1
    assert node.store.partitions[0].error is None
    (plan,) = plans
    held = {file.name for file in plan.files if file.kind == "checkpoint"}
    assert held <= set(folder_of(cluster).list())
    await checkpointed(cluster, range(4, 5))
    assert held <= set(folder_of(cluster).list())
    await backups.read(StoreBackupRead(plan.token, "", 0, 0))
    await checkpointed(cluster, range(5, 6))
    assert not held & {name for name in folder_of(cluster).list() if name.startswith("ids-")}


async def test_damage_of_a_file_refuses_the_events_that_need_it(cluster: Cluster) -> None:
    """An append that needs the damaged block gets an error that says so, and no id is taken for a new one."""
    await cluster.start()
    await checkpointed(cluster, range(3))
    cluster.kill("a")
    folder = folder_of(cluster)
    for name in folder.list():
        if name.startswith("ids-"):
            folder.flip_bit(name, 4_096 + 9)
    await cluster.start()
    events = [event(1, "sum", value=1, id=encode_event_id(i)) for i in range(50)]
    async with asyncio.timeout(20):
        answer = await cluster.append("a", events, (5, 0))
    (outcome,) = answer.chunks
    assert "with event ids, is damaged" in outcome.error.message
    assert (outcome.error.code, outcome.error.retriable) == (ErrorCode.PARTITION_DAMAGED, True)
    assert (await cluster.append("a", [event(1, "sum", value=1)], (5, 1))).chunks is None
