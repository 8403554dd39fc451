"""Spilling in a store: memory stays within its budget, and files and checkpoint fit together whatever ends a
process.
"""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from tests.plugins.tiers import rest_for_release

from tallymark_core.layouts import CellFileView
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import StoreBackup, StoreBackupRead
from tallymark_protocol.model import AggType, AlertThreshold, DimensionFilter, PeriodType
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk
from tallymark_store.checkpoints import (
    checkpoint,
    incoming_checkpoint,
    spill_merger,
    spill_writer,
    spilled_files,
)
from tallymark_store.checkpoints import checkpointer as checkpointer_module
from tallymark_store.checkpoints import spiller as spilling_module
from tallymark_store.checkpoints.checkpointer import Checkpointer
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.fold import cold_groups
from tallymark_store.fold.files.cell_groups import BLOCK_BYTES
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.immutable_files import FileDamagedError, ImmutableFile
from tallymark_store.memory_budget import cell_budget
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.snapshot_installer import Installer
from tallymark_store.replication.effects import Role
from tallymark_store.replication.messages import Ask
from tallymark_store.wal import DamagedError, WalConfig

from ..cluster_driver import Cluster
from ..copies.test_snapshots import (  # noqa: F401 - tests are run here with everything spilling
    STEPS,
    at_publishing,
    crash_while_installing,
    fill,
    recycle,
    settled,
    test_a_member_that_is_needed_gets_a_snapshot,
    test_a_member_that_was_away_gets_a_snapshot,
    test_a_new_copy_gets_a_snapshot,
    test_a_snapshot_survives_restarts,
)
from ..payload_builder import event
from ..power_cut import CrashAt
from ..power_steps import cut_power
from ..spilled_driver import SpilledDriver
from ..store_driver import BASE, DAY, Driver, metric

pytestmark = pytest.mark.ci

MONTH_KEYS = 4  # of the events of `Spilled.send`: the days of one month, and the periods of three
SCHEMAS = [
    metric(
        5,
        code="sum",
        agg_type=AggType.SUM,
        period_type=PeriodType.DAY,
        filters=[DimensionFilter(key="k")],
        thresholds=[AlertThreshold(code="t", value=20, recurring=True)],
    ),
    metric(6, code="set", agg_type=AggType.COUNT_UNIQUE, period_type=PeriodType.CALENDAR),
]


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(spilling_module, "POLL_S", 0.02)
    monkeypatch.setattr(spilled_files, "MERGED_FILES", 3)
    # Three stores share this process, and spill all the time: a longer lease than where they do nothing else.
    cluster = Cluster(recycle=True, wal=WalConfig(segment_bytes=8_192), memory_bytes=1, lease_ttl_s=1.5)
    await cluster.create()
    yield cluster
    await cluster.close()


async def test_a_crash_while_a_snapshot_of_files_is_published(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next start publishes the snapshot, with its files of cells and alerts."""
    await crash_while_installing(cluster, at_publishing, False, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("is_wiped", [False, True])
@pytest.mark.parametrize("step", STEPS)
async def test_a_crash_while_a_snapshot_of_files_is_installed(
    cluster: Cluster, step: Any, is_wiped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member ends at each step."""
    await crash_while_installing(cluster, step, is_wiped, monkeypatch)


class Spilled(SpilledDriver):
    """A store without a loop that gets events of two metrics."""

    def send(self, sequence: int, n: int = 60) -> None:
        """Send events of some accounts, days and sets, some of them late."""
        rng = random.Random(sequence)
        events = [
            event(
                rng.randrange(20),
                "sum",
                value=rng.randrange(50),
                time=BASE - rng.randrange(5) * DAY,
                properties={"k": f"v{rng.randrange(3)}"},
            )
            if rng.random() < 0.7
            else event(rng.randrange(5), "set", value=rng.randrange(30), time=BASE - rng.randrange(60) * DAY)
            for _ in range(n)
        ]
        self.append(0, events, [(7, sequence, BASE, n, sequence)], BASE + sequence * 10**9)


def filled() -> Spilled:
    """Return a store with cells in two files for each month and in memory, and a checkpoint."""
    driver = Spilled()
    for record in SCHEMAS:
        driver.schema(0, record, BASE)
    for sequence in range(3):
        driver.send(sequence)
        driver.sync()
        if sequence < 2:
            driver.spill_cells()
    driver.checkpoint(0)
    driver.wal_start()
    driver.tidy()
    return driver


def test_a_restart_maps_the_files() -> None:
    """A checkpoint has the cells of memory and of its files.

    Cells that spill later are forgotten, and folded again.
    """
    driver = filled()
    fold = driver.partitions[0].fold
    assert fold.state.spilled_cell_count > 60
    assert len(driver.manifests[0].cell_files) == 2 * MONTH_KEYS
    assert len(driver.manifests[0].alert_files) == 2
    assert driver.manifests[0].format_version == checkpoint.CELLS_FORMAT_VERSION
    driver.check_digests()
    driver.send(3)
    driver.sync()
    driver.spill_cells()
    assert len(driver.files()) == 3 * (MONTH_KEYS + 1)
    assert driver.partitions[0].fold.alerts.record_bytes() == 0
    before = driver.partitions[0].digest()
    driver.crash()
    assert driver.partitions[0].digest() == before
    assert driver.partitions[0].fold.state.spilled_cell_count > 0
    assert driver.partitions[0].fold.state.spilled.names == driver.manifests[0].cell_files
    assert driver.partitions[0].fold.alerts.files.names == driver.manifests[0].alert_files
    assert driver.reports == []
    driver.check_digests()
    driver.tidy()
    assert driver.files() == driver.listed()


@pytest.mark.parametrize("is_switched", [False, True])
def test_a_state_that_replaces_a_rotten_one_does_not_stand_in_for_it(is_switched: bool) -> None:
    """The new state file is of the same offset, but goes with more files of cells, which the old manifest
    doesn't list.
    """
    driver = filled()
    before, disk = driver.manifests[0], driver.disk.at("checkpoints").at(folder(0))
    expected = driver.partitions[0].digest()
    driver.spill_cells()
    disk.flip_bit(before.state_file, 100)
    written = driver.write_checkpoint(0, damaged_state_file=before.state_file)
    assert written.offset == before.offset
    with pytest.raises(FileDamagedError):
        verified(disk, before)
    if is_switched:
        driver.publish(0, written)
        assert before.state_file not in disk.list()
        verified(disk, written)
    driver.crash()
    assert driver.partitions[0].error is None
    assert driver.partitions[0].digest() == expected
    assert len(driver.reports) == (0 if is_switched else 1)


def cut_while_spilling(lose_all: bool, samples: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cut the power while cells spill.

    FOLD-1: each start comes to the state that the log says, and goes on spilling.
    """
    monkeypatch.setattr(spilled_files, "MERGED_FILES", 3)

    def work(calls: list[int]) -> None:
        step = calls[0]
        driver = filled()
        driver.send(3)
        driver.sync()
        expected = driver.partitions[0].digest()
        driver.calls = calls
        try:
            assert driver.spill_cells().merger.count == MONTH_KEYS + 1
            driver.checkpoint(0)
            driver.send(4)
            driver.sync()
            left, calls[0] = calls[0], 10**9  # the digest reads files, which is no step of the work
            expected = driver.partitions[0].digest()
            calls[0] = left
            driver.spill_cells()
            driver.tidy()
            driver.calls = None
        except CrashAt:
            driver.calls = None
            driver.crash(lose_all=lose_all)
            assert driver.partitions[0].digest() == expected
            if step % 5 == 0 or samples is not None:
                driver.check_digests()
                driver.send(5)
                driver.sync()
                driver.spill_cells()
                driver.checkpoint(0)
                driver.tidy()
                assert driver.files() == driver.listed()
                driver.check_digests()

    assert cut_power(work, samples=samples) > 40


@pytest.mark.parametrize("lose_all", [False, True])
def test_power_may_go_while_cells_spill(lose_all: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The power is cut at a few steps of spilling, merging and the checkpoint after that."""
    cut_while_spilling(lose_all, 3, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("lose_all", rest_for_release([False, True], 1))
def test_power_may_go_at_every_step_of_spill_merge_and_checkpoint(
    lose_all: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The power is cut at each step."""
    cut_while_spilling(lose_all, None, monkeypatch)


@pytest.mark.parametrize("operation", ["create", "write", "sync", "sync_dir", "map"])
def test_a_failing_disk_leaves_everything_in_memory(operation: str) -> None:
    """No cell leaves memory before its file is whole and durable."""
    driver = filled()
    driver.send(3)
    driver.sync()
    before = driver.partitions[0].digest()
    rows = driver.partitions[0].fold.state.cell_bytes()
    driver.checkpoints(0).fail_next(operation)
    with pytest.raises(DiskError):
        driver.spill_cells()
    assert driver.partitions[0].fold.state.cell_bytes() == rows
    assert driver.partitions[0].digest() == before
    driver.spill_cells()
    assert driver.partitions[0].fold.state.cell_bytes() == 0
    assert driver.partitions[0].digest() == before


@pytest.mark.parametrize("operation", ["write", "sync", "sync_dir", "read"])
@pytest.mark.parametrize("kind", ["cells-", "alerts-"])
def test_a_failing_disk_keeps_no_unfinished_file(operation: str, kind: str) -> None:
    """An unfinished file is removed at once, so that it doesn't keep a full disk full."""
    driver = filled()
    driver.send(3)
    driver.sync()
    before = driver.files()
    name = "" if operation == "sync_dir" else kind
    if kind == "alerts-":
        asyncio.run(driver.spilling().enforce_budget())
        before = driver.files()
    driver.checkpoints(0).fail_next(operation, name=name, number=errno.ENOSPC)
    with pytest.raises(DiskError):
        driver.spill_cells()
    assert {name for name in driver.files() - before if name.startswith(kind)} == set()
    driver.spill_cells()
    assert (
        driver.partitions[0].fold.state.cell_bytes() == driver.partitions[0].fold.alerts.record_bytes() == 0
    )
    driver.check_digests()


def test_no_file_is_begun_that_may_not_fit() -> None:
    """Where the disk has too little space, nothing is written. With space again, cells leave memory."""
    driver = filled()
    driver.send(3)
    driver.sync()
    spilling = driver.spilling(reserve_bytes=1_000_000)
    writes = driver.disk.write_count
    driver.disk.capacity = used(driver) + 1_004_000
    for enforce_budget in (spilling.enforce_budget, spilling.enforce_alert_budget):
        with pytest.raises(DiskFullError):
            asyncio.run(enforce_budget())
    assert driver.disk.write_count == writes
    driver.disk.capacity += 1_000_000
    asyncio.run(spilling.enforce_budget())
    asyncio.run(spilling.enforce_alert_budget())
    assert (
        driver.partitions[0].fold.state.cell_bytes() == driver.partitions[0].fold.alerts.record_bytes() == 0
    )


def used(driver: Spilled) -> int:
    """Return how many bytes of the disk are taken."""
    driver.disk.capacity = 1 << 40
    return (1 << 40) - driver.disk.free_bytes()


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_start_removes_unlisted_files(has_checkpoint: bool) -> None:
    """Files that the last checkpoint doesn't list don't stay, as where the disk was too full for a
    checkpoint.
    """
    driver = filled()
    driver.send(3)
    driver.sync()
    driver.spill_cells()
    disk = Driver.checkpoints(driver, 0)
    if not has_checkpoint:
        disk.remove("MANIFEST")
        disk.sync_dir()
    before = driver.partitions[0].digest()
    kept = driver.listed() if has_checkpoint else set()
    assert driver.files() > kept
    driver.crash()
    assert driver.files() == kept
    assert driver.partitions[0].digest() == before


@pytest.mark.parametrize("at", [20, 5_000])
def test_a_damaged_file_only_costs_time_where_the_log_is_whole(at: int) -> None:
    """The damage is found when the file is opened, or when a record needs the damaged block."""
    driver = filled()
    for sequence in range(3, 9):
        driver.send(sequence)
    driver.sync()
    before = driver.partitions[0].digest()
    name = driver.manifests[0].cell_files[-1]
    driver.crash()
    disk = Driver.checkpoints(driver, 0)
    file = disk.open(name)
    position = at % file.size()
    file.write_sync(position, [bytes([file.read(position, 1)[0] ^ 4])])
    driver.open()
    assert driver.partitions[0].error is None
    assert driver.partitions[0].digest() == before
    assert len(driver.reports) == 1
    assert "folding the log again" in driver.reports[0]


def test_a_damaged_filter_hides_no_cell() -> None:
    """A start doesn't read the filter.

    The damage is found when the file is checked, or before its filter is used.
    """
    driver = filled()
    driver.send(3)
    driver.sync()
    before, name = driver.partitions[0].digest(), driver.manifests[0].cell_files[-1]
    disk = Driver.checkpoints(driver, 0)
    file = disk.open(name)
    file.write_sync(file.size() - 64, [bytes(64)])
    driver.crash()
    assert driver.partitions[0].digest() == before
    with pytest.raises(FileDamagedError):
        verified(disk, driver.manifests[0])
    with pytest.raises(DamagedError, match=name):
        driver.partitions[0].fold.state.spilled.files[-1].warm_up()


def test_cells_leave_memory_until_they_fit_their_budget() -> None:
    """Within the budget no cell spills.

    Above it, cells go until they take about 80 % of it, and open sets stay.
    """
    driver = Spilled()
    for record in SCHEMAS:
        driver.schema(0, record, BASE)
    for sequence in range(30):
        events = [event(1_000 * sequence + i, "sum", value=1, time=BASE) for i in range(500)]
        driver.append(0, events, [(7, sequence, BASE, 500, sequence)], BASE + sequence * 10**9)
    events = [event(1, "set", value=i, time=BASE) for i in range(1_000)]
    driver.append(0, events, [(8, 1, BASE, 1_000, 1)], BASE + 10**11)
    driver.sync()
    fold = driver.partitions[0].fold
    taken = fold.state.cell_bytes() + fold.state.set_bytes()
    driver.spill_cells(taken)
    assert fold.state.spilled_cell_count == 0
    budget = taken // 2
    driver.spill_cells(budget)
    now = fold.state.cell_bytes() + fold.state.set_bytes()
    assert 0.7 * budget < now < 0.9 * budget
    assert fold.state.set_bytes() > 0
    # Those that were touched last are still here.
    copies = {int(copy.cells[i, 0]) for copy in spilled_copies(fold) for i in range(int(copy.counters[0]))}
    assert max(copies) < 25_000
    driver.check_digests()


def test_a_set_that_cannot_spill_is_not_tried_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """An open set larger than the budget stays.

    It is tried again when there is more to spill, or after a while.
    """
    driver = Spilled()
    for record in SCHEMAS:
        driver.schema(0, record, BASE)
    driver.append(
        0, [event(1, "set", value=i, time=BASE) for i in range(5_000)], [(8, 1, BASE, 5_000, 1)], BASE
    )
    driver.append(0, [event(i, "sum", value=i, time=BASE) for i in range(200)], [(8, 2, BASE, 200, 2)], BASE)
    driver.sync()
    fold = driver.partitions[0].fold
    spilling = driver.spilling(fold.state.set_bytes() // 2)
    tried = []
    coldest = cold_groups.coldest_cells_cutoff
    monkeypatch.setattr(
        cold_groups, "coldest_cells_cutoff", lambda *args: tried.append(args) or coldest(*args)
    )
    monkeypatch.setattr(spilling_module, "WAITS_MAX", 3)
    for _ in range(6):
        asyncio.run(spilling.enforce_budget())
    assert len(tried) == 2
    assert fold.state.set_bytes() > 0
    driver.append(0, [event(2, "set", value=i, time=BASE) for i in range(900)], [(8, 3, BASE, 900, 3)], BASE)
    driver.sync()
    asyncio.run(spilling.enforce_budget())
    assert len(tried) == 3
    driver.check_digests()


def test_files_of_a_discarded_copy_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy that is replaced while its cells are written to a file goes on without the file."""
    driver = filled()
    driver.send(3)
    driver.sync()
    spilling = driver.spilling()
    partition = driver.partitions[0]

    async def replaced(work: Any, *args: Any) -> Any:
        driver.partitions[0] = SimpleNamespace(error="gone", partition=0)  # type: ignore[assignment]
        return work(*args)

    monkeypatch.setattr(spilling._writer, "_offload", replaced)
    files = list(partition.fold.state.spilled.files)
    asyncio.run(spilling.enforce_budget())
    assert partition.fold.state.spilled.files == files


@pytest.mark.parametrize("kind", ["cells-", "alerts-"])
def test_a_copy_that_begins_anew_has_no_damage(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file that is being written goes with the old copy, and neither copy is refused because the file is
    missing.
    """
    driver = filled()
    driver.send(3)
    driver.sync()
    if kind == "alerts-":
        asyncio.run(driver.spilling().enforce_budget())
    spilling = driver.spilling()
    fresh = Partition(0, dedup_window_ns=1, indexes=driver.wal.partitions, salt=1)

    def begins_anew(file: ImmutableFile) -> Any:
        checkpoint.discard(Driver.checkpoints(driver, 0))
        driver.partitions[0] = fresh
        raise file.damage("it is missing")

    monkeypatch.setattr(ImmutableFile, "verify", begins_anew)
    asyncio.run(spilling.enforce_budget() if kind == "cells-" else spilling.enforce_alert_budget())
    assert driver.partitions[0] is fresh
    assert fresh.error is None


async def test_damage_of_a_copy_that_is_gone_says_nothing_of_the_new_one(cluster: Cluster) -> None:
    """Only the damaged copy is refused, not the copy that has its number by then."""
    await cluster.start()
    await cluster.wait_leader()
    store = next(iter(cluster.nodes.values())).store
    there = store.partitions[0]
    gone = Partition(0, dedup_window_ns=1, indexes=store.wal.partitions, salt=1)
    store.report_damage(gone, DamagedError("partition 0: gone", partition=0))
    assert store.partitions[0] is there
    assert there.error is None
    assert store.replicas[0].role is not Role.DAMAGED


def test_a_merge_that_fails_stops_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cells and alerts go on leaving memory, smaller files are merged, and the merge is tried again later."""
    monkeypatch.setattr(spilled_files, "MERGED_FILES", 3)
    monkeypatch.setattr(spill_merger, "RETRY_POLLS", 2)
    driver = filled()
    spilling = driver.spilling()
    real, tries = spilled_files.write_cells, []

    def write(disk: Any, name: str, number: int, records: Any, count: int, *args: Any, **more: Any) -> Any:
        if spilling.merger._polls == turn:
            tries.append(count)
            raise DiskFullError("write", name, errno.ENOSPC)
        return real(disk, name, number, records, count, *args, **more)

    turn = 1
    monkeypatch.setattr(spill_writer, "write_cells", write)
    driver.send(3)
    driver.sync()
    fold = driver.partitions[0].fold

    async def once() -> None:
        await spilling.enforce_budget()
        await spilling.enforce_alert_budget()
        await spilling.merger.merge([driver.partitions[0]])

    asyncio.run(once())
    assert len(tries) == 1
    assert spilling.merger.count == 1  # of alerts
    assert fold.state.cell_bytes() == fold.alerts.record_bytes() == 0
    assert len(fold.state.spilled.files) == 3 * MONTH_KEYS
    turn = 99
    asyncio.run(spilling.merger.merge([driver.partitions[0]]))
    assert len(fold.state.spilled.files) == 3 * MONTH_KEYS
    asyncio.run(spilling.merger.merge([driver.partitions[0]]))
    assert len(fold.state.spilled.files) == MONTH_KEYS
    driver.check_digests()


def test_one_partition_that_the_disk_refuses_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The other partition's cells leave memory."""
    driver = filled()
    driver.send(3)
    driver.sync()
    spilling = driver.spilling()
    partitions = {7: SimpleNamespace(**vars_of(driver, 7)), 0: driver.partitions[0]}
    monkeypatch.setattr(spilling, "_partitions", partitions)
    real = spilling.spill

    async def spill(partition: Any, fraction: float) -> None:
        if partition.partition == 7:
            raise DiskFullError("write", "x", errno.ENOSPC)
        await real(partition, fraction)

    monkeypatch.setattr(spilling, "spill", spill)
    with pytest.raises(DiskFullError):
        asyncio.run(spilling.enforce_budget())
    assert driver.partitions[0].fold.state.cell_bytes() == 0


def vars_of(driver: Spilled, number: int) -> dict[str, Any]:
    """Return the attributes of a partition that looks like another one."""
    return {"partition": number, "error": None, "fold": driver.partitions[0].fold}


def test_the_smallest_files_are_merged_first() -> None:
    """So a merge that is too large for the disk keeps no other merge back."""
    large = [SimpleNamespace(records=10_000) for n in range(8)]
    small = [SimpleNamespace(records=10) for n in range(8)]
    files: list[Any] = [*large, *small]

    def merged(files: list[Any]) -> list[Any]:
        return spilled_files.choose_files_to_merge(files, lambda file: file.records, files_max=128)

    assert merged(files) == small
    assert merged(files[::-1]) == small[::-1]
    assert merged(files[:12]) == large
    assert merged(files[4:12]) == []
    assert (
        spilled_files.choose_files_to_merge(files, lambda file: file.records, files_max=128, total_max=79)
        == []
    )
    assert (
        spilled_files.choose_files_to_merge(files[4:12], lambda file: file.records, files_max=16)
        == files[4:12]
    )


@pytest.mark.parametrize("small_count", [1, 3, 7])
def test_small_files_between_large_ones_keep_no_merge_back(small_count: int) -> None:
    """A small store spills a few cells between its larger spills, and a read visits each file."""
    files: list[Any] = []
    spilled = rewritten = 0
    for records in [10_000, *[10] * small_count] * 200:
        files.append(SimpleNamespace(records=records, name=spilled))
        spilled += records
        while run := spilled_files.choose_files_to_merge(files, lambda file: file.records):
            first, merged = files.index(run[0]), sum(file.records for file in run)
            files[first : first + len(run)] = [SimpleNamespace(records=merged, name=run[0].name)]
            rewritten += merged
        assert len(files) < 64
    assert rewritten < 8 * spilled


def test_there_are_never_more_files_than_can_be_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where merges fail, cells and alerts stay in memory at some point."""
    driver = filled()
    monkeypatch.setattr(checkpoint, "CELL_FILES_MAX", 3 * MONTH_KEYS - 1)
    monkeypatch.setattr(checkpoint, "ALERT_FILES_MAX", 2)
    driver.send(3)
    driver.sync()
    spilling = driver.spilling()
    asyncio.run(spilling.enforce_budget())
    asyncio.run(spilling.enforce_alert_budget())
    fold = driver.partitions[0].fold
    assert (len(fold.state.spilled.files), len(fold.alerts.files.files)) == (2 * MONTH_KEYS, 2)
    assert fold.state.cell_bytes() > 0
    assert fold.alerts.record_bytes() > 0
    driver.check_digests()


@pytest.mark.parametrize("kind", ["cell_files", "alert_files"])
def test_rot_does_not_come_in_with_a_snapshot(kind: str) -> None:
    """Rotten files are not taken, though the offer has the checksums of the rotten bytes."""
    driver = filled()
    manifest = driver.manifests[0]
    disk = Driver.checkpoints(driver, 0)
    verified(disk, manifest)
    name = getattr(manifest, kind)[-1]
    disk.flip_bit(name, 4_200 if kind != "alert_files" else 100)
    with pytest.raises(FileDamagedError, match=name):
        verified(disk, manifest)
    manifest = msgspec.structs.replace(manifest, entries={})
    files = []
    for position, listed in enumerate(checkpoint.files_of(manifest)):
        disk.rename(listed, f"in-{position}")
        files.append((listed, *incoming_checkpoint.size_and_checksum(disk, f"in-{position}")))
    transfer: Any = SimpleNamespace(
        number=0, manifest=manifest, offer=SimpleNamespace(files=files, offset=manifest.offset)
    )
    taker: Any = SimpleNamespace(_store=driver, _id_bytes=0)
    with pytest.raises(FileDamagedError):
        Installer._load_snapshot(taker, transfer, disk)


async def test_rot_is_neither_sent_nor_backed_up(cluster: Cluster) -> None:
    """A leader checks the files before it offers them or backs them up, and lets another replica
    take over if one is rotten.
    """
    await cluster.start()
    await fill(cluster, 0, batches=3)
    await settled(cluster)
    node = cluster.nodes[await cluster.wait_leader()]
    await cluster.until(lambda: node.spilling.spilled_groups)  # type: ignore[union-attr]
    await recycle(cluster)
    store = node.store
    manifest = node.manifests[0]
    node.disk.at("checkpoints").at(folder(0)).flip_bit(manifest.cell_files[0], 4_200)
    partition = store.partitions[0]
    plan = await node.backups.begin(StoreBackup(0, data_format=DATA_FORMAT))
    with pytest.raises(UnavailableError, match=f"{manifest.cell_files[0]}.*begin again"):
        await node.backups.read(StoreBackupRead(plan.token, manifest.cell_files[0], 0, 100))
    await cluster.until(lambda: store.partitions[0] is not partition and store.replicas[0].is_member)
    await cluster.check_digests()


@pytest.fixture
async def alone(cluster: Cluster) -> Cluster:
    """Return a cluster of one store, with some cells in files."""
    cluster.disks = {"a": MemoryDisk()}
    cluster.config = msgspec.structs.replace(cluster.config, replication_factor=1, recycle=False)
    await cluster.start()
    await fill(cluster, 0, batches=3)
    node = cluster.nodes["a"]
    await cluster.until(lambda: node.spilling.spilled_groups)  # type: ignore[union-attr]
    return cluster


def rot(cluster: Cluster) -> None:
    """Damage all records that the totals have in files."""
    node = cluster.nodes["a"]
    disk = node.disk.at("checkpoints").at(folder(0))
    for file in node.store.partitions[0].fold.state.spilled.files:
        for block in range(int(file.row[CellFileView.BLOCK_COUNT])):
            disk.flip_bit(file.name, (1 + block) * BLOCK_BYTES + 9)


async def test_an_only_copy_counts_rotten_totals_again(
    alone: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """It folds its log while it serves.

    Reads meanwhile get a retriable error, and new events are counted, too.
    """
    store = alone.nodes["a"].store
    partition = store.partitions[0]
    assert partition.fold.state.spilled.files
    rot(alone)
    with pytest.raises(UnavailableError, match="being recounted from the log") as found:
        await alone.count("a", 1)
    assert found.value.retriable
    assert partition.error is not None
    await alone.until(lambda: partition.error is None)
    assert await alone.count("a", 1) == 120 * 3
    await fill(alone, 3, batches=2)
    assert await alone.count("a", 1) == 120 * 5
    assert not store.wal.partitions[0].damaged
    assert "it is available again" in caplog.text
    await alone.check_digests()
    alone.kill("a")
    await alone.start()
    assert await alone.count("a", 1) == 120 * 5


async def test_a_spill_that_a_recount_overtakes_evicts_nothing(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The spill's file belongs to the old totals, so the new totals would lose the cells."""
    node = alone.nodes["a"]
    partition, spilling = node.store.partitions[0], node.parts.spilling
    offload, is_writing, may_write = spilling._writer._offload, asyncio.Event(), asyncio.Event()

    async def slow_offload(*call: Any) -> Any:
        is_writing.set()
        await may_write.wait()
        return await offload(*call)

    async with spilling._lock:
        await fill(alone, 3, batches=2)
        assert await alone.count("a", 1) == 120 * 5
        monkeypatch.setattr(spilling._writer, "_offload", slow_offload)
        spill = asyncio.create_task(spilling.spill(partition, 1.0))
        await is_writing.wait()
        node.store.report_damage(partition, partition.fold.state.spilled.files[0].damage())
        await alone.until(lambda: partition.error is None)
        may_write.set()
        with pytest.raises(UnavailableError, match="were recounted"):
            await spill
    assert await alone.count("a", 1) == 120 * 5


async def test_an_only_copy_without_its_whole_log_refuses_only_the_read(alone: Cluster) -> None:
    """Nothing else has the records that were in the rotten files."""
    node = alone.nodes["a"]
    partition = node.store.partitions[0]
    rot(alone)
    partition.index.log_start = 1
    with pytest.raises(DamagedError, match="is damaged"):
        await alone.count("a", 1)
    assert partition.error is None
    assert partition.damaged_files
    assert node.store.replicas[0].role is Role.LEADER


async def test_a_snapshot_follows_files_that_rot_and_are_put_back(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With outdated checksums, the receiver would reject each transfer."""
    node, offers = alone.nodes["a"], []
    partition = node.store.partitions[0]
    monkeypatch.setattr(node.store.replicating, "send", lambda _number, _to, offer: offers.append(offer))

    async def next_offer() -> Any:
        offers.clear()
        await alone.until(lambda: node.snapshots.offer(0, "b", partition.epoch) or offers)
        return offers[0]

    async with node.parts.spilling._lock:  # so the list of files stays
        await node.checkpointer.take()
        partition.index.log_start = 1
        first = await next_offer()
        rot(alone)
        for _ in range(2):  # the receiver rejects the files, and fetches them again
            node.snapshots.take("b", Ask(0, first.snapshot, len(first.files) - 1, 0))
        await alone.until(lambda: not node.snapshots.sending._pin_sets.get(first.snapshot))
        before = await next_offer()
        rot(alone)  # flips the same bits back
        await node.verifier.verify_damaged_files()
        after = await next_offer()
    assert before.damaged
    assert not after.damaged
    assert first.files == after.files != before.files


async def test_the_error_names_the_rotten_file_when_a_read_folds_the_next_record(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record itself is whole: it belongs to a total that is in the file."""
    store = alone.nodes["a"].store
    partition = store.partitions[0]
    partition.index.log_start = 1
    monkeypatch.setattr(store.folding, "schedule_fold", lambda: None)
    await fill(alone, 3, batches=1)
    assert partition.applied < partition.high_watermark
    rot(alone)
    with pytest.raises(DamagedError, match=r"cells-.* is damaged"):
        await alone.count("a", 1)


def test_the_setting_is_a_budget() -> None:
    """Half of the setting is for cells.

    By default there is no bound, and 0 stands for half of the machine's memory.
    """
    assert cell_budget(-1) is None
    assert cell_budget(1_000) == 500
    assert (cell_budget(0) or 0) > 10_000_000


def test_names_of_files_differ() -> None:
    """A name has the process's token and a number."""
    assert checkpoint.cells_name(2**64 - 1, 12) == "cells-ffffffffffffffff-00000012"
    assert folder(3) == "p-0003"
    assert MemoryDisk().at(folder(3)).list() == []


async def test_unlisted_files_go_where_no_event_is_new(cluster: Cluster) -> None:
    """A checkpoint with nothing to write still removes files that nothing needs."""
    await cluster.start()
    await fill(cluster, 0, batches=1)
    await settled(cluster)
    await recycle(cluster)
    node = next(iter(cluster.nodes.values()))
    assert node.checkpointer is not None
    name = checkpoint.cells_name(1, 1)
    disk = node.disk.at("checkpoints").at(folder(0))
    disk.create(name)
    await node.checkpointer.take()
    assert name not in disk.list()


async def test_a_cluster_spills_and_agrees(cluster: Cluster) -> None:
    """Three copies with all cells spilling come to the state that their logs say, also after restarts."""
    cluster.config = cluster.config.__class__(
        **{**{f: getattr(cluster.config, f) for f in cluster.config.__struct_fields__}, "recycle": False}
    )
    await cluster.start()
    sequence = await fill(cluster, 0, batches=3)
    await cluster.until(
        lambda: all(
            node.spilling.spilled_groups  # type: ignore[union-attr]
            for node in cluster.nodes.values()
        )
    )
    await settled(cluster)
    await recycle(cluster)
    sequence = await fill(cluster, sequence, batches=3)
    await cluster.check_digests()
    for name in sorted(cluster.nodes):
        cluster.kill(name)
    await cluster.start()
    sequence = await fill(cluster, sequence, batches=2)
    await cluster.check_digests()
    assert await cluster.count(await cluster.wait_leader(), 1) == 120 * sequence


async def counted_again(cluster: Cluster, *, waits: bool = True) -> Checkpointer:
    """Have totals counted again that have rotted since their checkpoint.

    From now on the log is dropped where it may be.
    """
    node = cluster.nodes["a"]
    assert node.checkpointer is not None
    partition, fold = node.store.partitions[0], node.store.partitions[0].fold
    await fill(cluster, 3, batches=9)
    assert await cluster.count("a", 1) == 120 * 12  # all of it is folded
    await cluster.until(lambda: fold.state.spilled_cell_count == fold.state.cell_count)
    await node.checkpointer.take()
    rot(cluster)
    node.parts.archiving.drops_log = True
    with pytest.raises(UnavailableError, match="being recounted from the log"):
        await cluster.count("a", 1)
    if not waits:
        return node.checkpointer
    await cluster.until(lambda: partition.error is None)
    assert partition.needs_log  # no checkpoint was taken meanwhile
    return node.checkpointer


async def test_the_log_stays_until_a_checkpoint_has_the_totals_that_were_counted_again(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old checkpoint lists the rotten file, so a restart would have nothing else than the log."""
    monkeypatch.setattr(checkpointer_module, "NEEDS_LOG_RETRY_NS", 2**62)  # only when it is told to
    checkpointer = await counted_again(alone)
    partition = alone.nodes["a"].store.partitions[0]
    await checkpointer.take([])  # as another partition's turn
    assert partition.index.log_start == 0
    await checkpointer.take([0])
    assert partition.index.log_start > 0
    alone.kill("a")
    await alone.start()
    assert await alone.count("a", 1) == 120 * 12


@pytest.mark.parametrize("end", ["stopped while it counts", "killed", "its checkpoint fails"])
async def test_a_start_does_not_trust_the_checkpoint_that_had_rotted(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    """Until the next checkpoint the log has everything. After that it may be dropped."""
    monkeypatch.setattr(checkpointer_module, "NEEDS_LOG_RETRY_NS", 2**62)
    checkpointer = await counted_again(alone, waits=not end.startswith("stopped"))
    if end.startswith("stopped"):
        assert alone.nodes["a"].store.partitions[0].error is not None
        await alone.nodes.pop("a").close()
    else:
        if end != "killed":
            alone.disks["a"].fail_next("rename", name="MANIFEST")
            with pytest.raises(DiskError):
                await checkpointer.take([0])
        alone.kill("a")
    alone.config = msgspec.structs.replace(alone.config, recycle=True)
    await alone.start()
    node = alone.nodes["a"]
    assert node.checkpointer is not None
    assert node.store.partitions[0].index.log_start == 0
    await alone.append_anywhere([event(1, "sum", value=1)], (9, 1))
    await node.checkpointer.take()
    assert node.store.partitions[0].index.log_start > 0
    assert await alone.count("a", 1) == 120 * 12 + 1
