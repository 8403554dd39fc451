"""A full log keeps room for control records: without a leader there are no reads, and the log is never
emptied.
"""

from __future__ import annotations

import contextlib

import pytest

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.wal import LogFullError, RecordKind, RecordMeta, Wal, WalConfig, open_wal
from tallymark_store.wal.reserved_space import overdraft_bytes, reserve_for, reserve_for_new_events

LOG_ID = bytes(range(16))
SEGMENT = 512 * 1024
CONFIG = WalConfig(segment_bytes=SEGMENT, log_bytes_max=3 * SEGMENT)
EPOCH_START = b"\x81\xa5epoch\x07"


def put(wal: Wal, kind: int, payload: bytes, partition: int = 0) -> None:
    wal.append(RecordMeta(partition, kind, 1, wal.log_end(partition), 1, 0), [payload])


def fill(wal: Wal, kind: int = RecordKind.EVENTS, partition: int = 0) -> int:
    """Append records, first large and then ever smaller ones, until the log refuses; return their number."""
    count = 0
    for size in (90_000, 5_000, 500, 20, 0):
        with contextlib.suppress(LogFullError):
            while True:
                put(wal, kind, bytes(size), partition)
                count += 1
                wal.sync_all()
    return count


@pytest.mark.parametrize("by", ["disk", "limit"])
def test_a_log_full_of_events_has_room_for_leaders(by: str) -> None:
    """A leader begins with a control record: without room for it a full partition would have no leader and no
    reads.
    """
    disk = MemoryDisk(capacity=3 * SEGMENT + 100 if by == "disk" else None)
    config = CONFIG if by == "limit" else WalConfig(segment_bytes=SEGMENT)
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=config)
    fill(wal)
    assert wal.full
    for epoch in range(4):  # the room is kept over a restart
        for partition in range(4):
            put(wal, RecordKind.EPOCH_START, EPOCH_START, partition)
            put(wal, RecordKind.MEMBERSHIP, bytes(150), partition)
            put(wal, RecordKind.SCHEMA, bytes(60), partition)
            put(wal, RecordKind.SCHEMA + 100, b"a kind of a later version", partition)
            wal.sync_all()
            with pytest.raises(LogFullError):
                put(wal, RecordKind.EVENTS, b"")
        if epoch == 2:
            wal, recovery = open_wal(disk, new_log_id=LOG_ID, config=config)
            assert recovery.damages == {}
    assert wal.total_bytes <= 3 * SEGMENT


def test_schemas_leave_room_for_epochs() -> None:
    """Many changes of metrics in a full log don't keep a new leader from beginning."""
    wal, _ = open_wal(MemoryDisk(capacity=2 * SEGMENT), new_log_id=LOG_ID, config=CONFIG)
    fill(wal)
    assert fill(wal, RecordKind.SCHEMA)
    for partition in range(4):
        put(wal, RecordKind.EPOCH_START, EPOCH_START, partition)


def test_a_leader_refuses_events_before_its_followers_do() -> None:
    """Followers must have room for every record that the leader has taken, or the next leader can't begin."""
    wal, _ = open_wal(MemoryDisk(), new_log_id=LOG_ID, config=CONFIG)
    with pytest.raises(LogFullError):  # noqa: PT012 - all of this is what a leader does
        while True:
            wal.check_room(10_000)
            put(wal, RecordKind.EVENTS, bytes(10_000))
            wal.prepare_ahead()  # the log's thread does this
    put(wal, RecordKind.EVENTS, bytes(10_000))
    put(wal, RecordKind.EVENTS, bytes(10_000))
    assert reserve_for_new_events(SEGMENT) - reserve_for(RecordKind.EVENTS, SEGMENT) > 20_000


def test_a_log_that_was_full_before_room_was_kept_grows_a_little(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log of an older data directory is at `log_bytes_max` to the last byte: only control records take it
    above, up to a bound.
    """
    disk = MemoryDisk()
    with monkeypatch.context() as patched:
        patched.setattr("tallymark_store.wal.writer.reserve_for", lambda *_: 0)
        wal, _ = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
        fill(wal)
    wal, recovery = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    assert recovery.damages == {}
    written = 0
    # How many there are is not the test's business.
    with pytest.raises(LogFullError, match="larger than"):  # noqa: PT012
        while True:
            put(wal, RecordKind.EPOCH_START, EPOCH_START)
            wal.sync_all()
            written += 1
            assert wal.full
            with pytest.raises(LogFullError):
                put(wal, RecordKind.EVENTS, b"")
    assert written > 20
    assert 3 * SEGMENT < wal.total_bytes <= 3 * SEGMENT + overdraft_bytes(SEGMENT)
    end = wal.log_end(0)
    wal, recovery = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    assert recovery.damages == {}
    assert wal.log_end(0) == end
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=WalConfig(segment_bytes=SEGMENT))
    put(wal, RecordKind.EVENTS, bytes(9_000))
