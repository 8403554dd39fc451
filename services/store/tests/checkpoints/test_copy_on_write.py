"""A store on btrfs or ZFS, where overwriting a prepared segment takes space: on a full disk only events are
refused.
"""

from __future__ import annotations

import errno
import threading
from typing import Any

import pytest

from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import Appended
from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk, reserved
from tallymark_store.wal import (
    Group,
    LogFailedError,
    LogFullError,
    RecordKind,
    RecordMeta,
    Wal,
    WalConfig,
    WalThreads,
    open_wal,
    threads,
)

from ..cluster_driver import Cluster
from ..payload_builder import event

LOG_ID = bytes(range(16))
SEGMENT = 1024 * 1024
CONFIG = WalConfig(segment_bytes=SEGMENT)


def put(wal: Wal, payload: bytes, kind: int = RecordKind.EVENTS) -> None:
    wal.append(RecordMeta(0, kind, 1, wal.log_end(0), 1, 0), [payload])


def fill_up(disk: MemoryDisk) -> None:
    """Have another process take all free space of the disk."""
    disk.capacity = 0
    disk.capacity = disk._memory.used()


def test_events_are_refused_before_a_write_fails() -> None:
    """A failed write of an event that was taken would end the process, and the next start would fail, too."""
    disk = MemoryDisk(is_copy_on_write=True)
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    wal.prepare_ahead()
    disk.capacity = disk._memory.used() + SEGMENT // 2
    count = 0
    with pytest.raises(LogFullError):  # noqa: PT012 - the log is filled
        while True:
            put(wal, b"x" * 50_000)
            count += 1
            wal.sync_all()
    assert 1 < count < 10
    assert wal.full
    with pytest.raises(LogFullError):
        wal.check_room(50_000)
    put(wal, b"epoch", RecordKind.EPOCH_START)
    wal.sync_all()
    disk.capacity = None
    wal.prepare_ahead()
    assert not wal.full
    put(wal, b"x" * 50_000)
    wal.sync_all()
    wal, recovery = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    assert recovery.damages == {}
    assert wal.log_end(0) == count + 2


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EDQUOT])
def test_a_group_that_finds_no_space_is_written_when_there_is_some(number: int) -> None:
    """Another process took the space after the records were taken.

    But a failed sync is final, whatever its reason.
    """
    disk = MemoryDisk(is_copy_on_write=True)
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    put(wal, b"x" * 50_000)
    fill_up(disk)
    with pytest.raises(DiskFullError):
        wal.sync_all()
    assert wal.full
    assert not wal.failed
    disk.capacity = None
    (group,) = wal.sync_all()
    assert group.log_ends == {0: 1}
    assert not wal.full
    put(wal, b"y")
    disk.fail_next("sync", number=number)
    with pytest.raises(DiskError):
        wal.sync_all()
    with pytest.raises(LogFailedError):
        put(wal, b"z")


def test_the_logs_thread_waits_for_space(monkeypatch: pytest.MonkeyPatch) -> None:
    """No request is answered meanwhile, and none fails.

    Records that never find space are given up at the end.
    """
    monkeypatch.setattr(threads, "ROOM_RETRY_S", 0.01)
    disk = MemoryDisk(is_copy_on_write=True)
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    synced = threading.Event()
    refused = threading.Event()
    failures: list[BaseException] = []
    write_group = wal.write_group

    def write(group: Group) -> None:
        try:
            write_group(group)
        except DiskFullError:
            refused.set()
            raise

    monkeypatch.setattr(wal, "write_group", write)
    running = WalThreads(wal, on_synced=lambda _: synced.set(), on_failed=failures.append)
    running.start()
    put(wal, b"x" * 50_000)
    fill_up(disk)
    running.wake()
    assert refused.wait(20)
    assert not synced.is_set()
    disk.capacity = None
    assert synced.wait(20)
    put(wal, b"y" * 50_000)
    fill_up(disk)
    running.close()
    assert failures == []
    assert not wal.idle


async def test_a_store_starts_on_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store's first write would fail at every start, until somebody had freed space."""
    monkeypatch.setattr(reserved, "RESTORE_S", 0.01)
    cluster = Cluster(("a",), replication_factor=1, wal=CONFIG)
    disk = cluster.disks["a"] = MemoryDisk(is_copy_on_write=True)
    one: list[dict[str, Any]] = [event(1, "sum", value=1)]
    try:
        await cluster.create()
        await cluster.start()
        await cluster.append_anywhere(one * 100, (1, 0))
        fill_up(disk)
        for life in range(3):
            answer = await cluster.append(await cluster.wait_leader(), one, (1, 1))
            assert answer.code == ErrorCode.DISK_FULL
            assert await cluster.count("a", 1) == 100
            if life == 1:
                await cluster.until(lambda: reserved.NAME in disk.list())
                fill_up(disk)
            cluster.kill("a")
            await cluster.start()
        disk.capacity = None
        assert isinstance(await cluster.append_anywhere(one, (1, 1)), Appended)
        assert await cluster.count("a", 1) == 101
        await cluster.until(lambda: reserved.NAME in disk.list())
    finally:
        await cluster.close()
