"""From a data directory to partitions: which damage only costs time, and which partitions are refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.model import AggType
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.disk import RealDisk
from tallymark_store.checkpoints import checkpoint, recovery
from tallymark_store.checkpoints.recovery import recover
from tallymark_store.wal.format import segment_name

from ..payload_builder import event
from ..store_driver import BASE, WAL, Driver, metric

SUM = metric(5, code="sum", agg_type=AggType.SUM)
SECOND = 10**9


def filled(*, checkpoints: bool = True, partitions: int = 2) -> Driver:
    """Return a store with ids, repeats and a schema in each partition, and records before and after a
    checkpoint.
    """
    driver = Driver(partition_count=partitions)
    for number in range(partitions):
        driver.schema(number, SUM, BASE)
        send(driver, number, 0, 40)
    driver.sync()
    for number in range(partitions if checkpoints else 0):
        driver.checkpoint(number)
        driver.wal_start()
    for number in range(partitions):
        send(driver, number, 1, 30)
    driver.sync()
    return driver


def send(driver: Driver, number: int, sequence: int, n: int) -> Any:
    events = [
        event(i % 3, "sum", value=i, id=encode_event_id(1_000 * sequence + i) if i % 2 else None)
        for i in range(n)
    ]
    return driver.append(number, events, [(7, sequence, BASE, n, sequence)], BASE + sequence * SECOND)


def state(driver: Driver) -> list[tuple[int, str]]:
    return [(partition.log_end, partition.digest()) for partition in driver.partitions.values()]


def check_repeats(driver: Driver, number: int) -> None:
    """See that no repeat is stored again, neither a chunk by its sequence nor an event by its id."""
    for sequence, n in ((0, 40), (1, 30)):
        repeat = send(driver, number, sequence, n)
        assert repeat.item is None
        again = [
            event(i % 3, "sum", value=i, id=encode_event_id(1_000 * sequence + i)) for i in range(1, n, 2)
        ]
        prepared = driver.append(
            number, again, [(8, sequence, BASE + SECOND, len(again), 1)], BASE + 2 * SECOND
        )
        assert prepared.stored == 0
    driver.sync()


def test_a_restart_finds_the_same_state() -> None:
    """With checkpoints only later records are folded, without them all records. The state is the same."""
    for checkpoints, replayed in ((True, 2), (False, 6)):
        driver = filled(checkpoints=checkpoints)
        before = state(driver)
        driver.crash()
        assert state(driver) == before
        assert driver.reports == []
        assert driver.found.records_replayed == replayed
        driver.check_digests()
        for number in (0, 1):
            assert driver.partitions[number].high_watermark == driver.partitions[number].log_end
            check_repeats(driver, number)


@pytest.mark.ci
@pytest.mark.parametrize("part", ["MANIFEST", "state-", "ids-"])
@pytest.mark.parametrize("kind", ["flip", "cut", "remove", "unreadable"])
def test_a_damaged_checkpoint_only_costs_time(part: str, kind: str) -> None:
    """Its partition is folded again from its first record, and the other partition isn't."""
    driver = filled()
    before = state(driver)
    driver.disk.crash(driver.rng)
    disk = driver.checkpoints(0)
    name = next(name for name in disk.list() if name.startswith(part))
    if kind == "flip":
        disk.flip_bit(name, 20)
    elif kind == "cut":
        disk.cut(name, 20)
    elif kind == "unreadable":
        disk.fail_next("read", name=name)
    else:
        disk.remove(name)
        disk.sync_dir()
    driver.open()
    assert state(driver) == before
    assert driver.found.records_replayed == 3 + 1
    assert (len(driver.reports) == 1) == (not (part == "MANIFEST" and kind == "remove"))
    assert 0 not in driver.manifests
    assert 1 in driver.manifests
    check_repeats(driver, 0)
    driver.checkpoint(0)
    driver.crash()
    assert driver.reports == []
    driver.check_digests()


def test_a_manifest_that_cannot_be_read_once_does_not_end_a_start() -> None:
    """With several threads it is read once more before, to find the partitions with most to fold."""
    driver = filled()
    before = state(driver)
    driver.disk.crash(driver.rng)
    driver.disk.fail_next("read", name="MANIFEST")
    driver.open(threads=2)
    assert state(driver) == before
    assert sorted(driver.manifests) == [0, 1]


def test_a_start_takes_the_newest_ids_into_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Older ids are looked up in the checkpoint's files, whether or not memory has a bound.

    None is forgotten.
    """
    driver = filled()
    before = state(driver)
    monkeypatch.setattr(recovery, "START_ID_BYTES", 0)
    driver.crash()
    assert [partition.judged.dedup.spilled_end for partition in driver.partitions.values()] == [41, 41]
    assert [len(partition.judged.dedup) for partition in driver.partitions.values()] == [15, 15]
    assert state(driver) == before
    for number in (0, 1):
        check_repeats(driver, number)


def test_partitions_are_recovered_side_by_side(tmp_path: Path) -> None:
    """Each partition is recovered as if it were alone, also where a checkpoint or a log is damaged."""
    driver = filled(partitions=5)
    before = state(driver)
    disk = driver.checkpoints(1)
    disk.flip_bit(next(name for name in disk.list() if name.startswith("state-")), 1_000)
    index = driver.partitions[3].index
    last = index.row(len(index) - 1)
    # Recovery of the log passes over it then: whoever folds it finds the rot.
    driver.wal_start()
    driver.disk.at("wal").flip_bit(segment_name(last.segment), last.position + 200)
    for name, inode in driver.disk._memory.names.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(inode.data.tobytes())
    reports: list[str] = []
    found = recover(
        RealDisk(tmp_path),
        partition_count=5,
        dedup_window_ns=driver.window_ns,
        wal_config=WAL,
        new_log_id=bytes(16),
        salt=7,
        report=reports.append,
        threads=3,
    )
    found.wal.close()
    assert list(found.partitions) == [0, 1, 2, 3, 4]
    for number, partition in found.partitions.items():
        assert (partition.error is not None) == (number == 3)
        if number != 3:
            assert (partition.log_end, partition.digest()) == before[number]
    assert sorted(found.manifests) == [0, 2, 3, 4]
    assert found.records_replayed == 3 * 1 + 3
    assert sorted(report.partition(":")[0] for report in reports) == ["partition 1", "partition 3"]


def test_a_checkpoint_of_another_version_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log is folded again.

    The checkpoint stays for the version that can read it, until there is a new one.
    """
    driver = filled()
    before, names = state(driver), driver.checkpoints(0).list()
    with monkeypatch.context() as other:
        other.setattr(checkpoint, "FORMAT_VERSION", checkpoint.FORMAT_VERSION + 1)
        driver.crash()
        assert state(driver) == before
        assert len(driver.reports) == 2
        assert driver.found.records_replayed == 6
        assert driver.checkpoints(0).list() == names
    driver.crash()
    assert state(driver) == before
    assert driver.found.records_replayed == 2
    check_repeats(driver, 0)


def test_a_checkpoint_of_another_partition_is_not_used() -> None:
    """Where folders were mixed up the log is folded again, and the totals are right."""
    driver = filled()
    before = state(driver)
    ours, theirs = driver.checkpoints(0), driver.checkpoints(1)
    manifest = checkpoint.load_manifest(theirs)
    assert manifest is not None
    checkpoint.discard(ours)
    for name in theirs.list():
        content = theirs.open(name).read(0, theirs.open(name).size())
        file = ours.create(name)
        file.write(0, [content])
        file.sync()
    ours.sync_dir()
    driver.crash()
    assert state(driver) == before
    assert len(driver.reports) == 1


def test_a_damaged_start_of_the_log_only_costs_time() -> None:
    """The whole log is read."""
    driver = filled()
    before = state(driver)
    driver.disk.at("checkpoints").flip_bit("wal-start", 50)
    driver.crash()
    assert state(driver) == before
    assert "whole log" in driver.reports[0]


def test_a_log_that_is_gone_is_never_taken_for_a_new_one() -> None:
    """A checkpoint shows which records the log had. The partition is refused, and no file is overwritten."""
    for with_start in (True, False):
        driver = filled()
        wal = driver.disk.at("wal")
        for name in wal.list():
            wal.remove(name)
        wal.sync_dir()
        if not with_start:
            checkpoints = driver.disk.at("checkpoints")
            checkpoints.remove("wal-start")
            checkpoints.sync_dir()
        driver.crash()
        for partition in driver.partitions.values():
            assert partition.error is not None
            assert partition.error.code == ErrorCode.PARTITION_DAMAGED
            assert not partition.error.retriable
        assert len(driver.reports) >= 2
        manifest = checkpoint.load_manifest(driver.checkpoints(0))
        assert manifest is not None
        assert manifest.offset == 41
        driver.crash()
        assert all(partition.error is not None for partition in driver.partitions.values())


def test_damage_in_the_log_refuses_only_its_partition() -> None:
    """The error names the file and the position, and the other partition is served as before."""
    driver = filled(checkpoints=False)
    before = state(driver)
    index = driver.partitions[0].index
    row = index.row(index.find(20))
    wal = driver.disk.at("wal")
    name = wal.list()[0]
    driver.wal.write_marker()
    driver.sync()
    wal.flip_bit(name, row.position + 200)
    driver.crash()
    error = driver.partitions[0].error
    assert error is not None
    assert error.code == ErrorCode.PARTITION_DAMAGED
    assert name in error.message
    assert driver.partitions[1].error is None
    assert (driver.partitions[1].log_end, driver.partitions[1].digest()) == before[1]


def test_rot_below_a_checkpoint_is_found_when_the_log_is_folded() -> None:
    """The saved start of the log lets recovery skip the damaged record. Folding the log again reads it."""
    driver = filled()
    index = driver.partitions[0].index
    row = index.row(index.find(20))
    wal = driver.disk.at("wal")
    wal.flip_bit(wal.list()[0], row.position + 200)
    driver.crash()
    assert driver.partitions[0].error is None
    disk = driver.checkpoints(0)
    disk.flip_bit(next(name for name in disk.list() if name.startswith("state-")), 80)
    driver.crash()
    error = driver.partitions[0].error
    assert error is not None
    assert "--repair" in error.message.lower()
    assert driver.partitions[1].error is None
    driver.sync()
    driver.crash()
    assert driver.partitions[0].error is not None
