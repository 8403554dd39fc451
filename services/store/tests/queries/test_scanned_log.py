"""Scans of the write-ahead log: synced, waiting and damaged records."""

from __future__ import annotations

import pytest

from tallymark_core.layouts import Record, ScanRow
from tallymark_protocol.model import AggType
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.raw_totals import TotalsScan
from tallymark_store.queries.scan.record_source import TAIL_SEGMENT, RecordCursor, WalSource
from tallymark_store.queries.scan.scanned_metric import ScanMetric
from tallymark_store.wal import (
    RECORD_HEADER_BYTES,
    DamagedError,
    RecordKind,
    RecordMeta,
    Wal,
    WalConfig,
    open_wal,
)
from tallymark_store.wal.format import segment_name

from ..scan_helpers import build_body

END = 2**63 - 1
METRIC = ScanMetric("u", 1, AggType.SUM, 0, END)
LOG_ID = bytes(range(16))
CONFIG = WalConfig(segment_bytes=4_096)


def append(wal: Wal, partition: int, first: int, n: int) -> None:
    """Append events of account 1 with the values first, first + 1, ..., timed by their values."""
    events = [{"account": 1, "code": "u", "value": first + i, "time": first + i} for i in range(n)]
    base = wal.log_end(partition)
    meta = RecordMeta(partition, RecordKind.EVENTS, 1, base, n, 77, first, first + n - 1)
    body = build_body(events)
    wal.append(meta, [body[:20], body[20:]])


def control(wal: Wal, partition: int) -> None:
    wal.append(RecordMeta(partition, RecordKind.EPOCH_START, 1, wal.log_end(partition), 1, 77), [b"start"])


def total(wal: Wal, partition: int, start: int = 0, end: int = END) -> tuple[int, int]:
    scan = TotalsScan(
        WalSource(wal, partition),
        METRIC,
        account=1,
        intervals=[(start, end, 0)],
        applied=wal.log_end(partition),
    )
    while not scan.step(7):
        pass
    if not len(scan.rows):
        return 0, 0
    return int(scan.rows[0, ScanRow.COUNT]), int(scan.rows[0, ScanRow.LO])


def filled(disk: MemoryDisk) -> Wal:
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    for i in range(60):
        control(wal, 4)
        append(wal, 4, 10 * i, 10)
        append(wal, 5, 7 * i, 7)
        if i % 3 == 0:
            wal.sync_all()
    return wal


def test_a_scan_counts_synced_and_waiting_records() -> None:
    """The result is the same over many segments, before and after a sync, and after a restart."""
    disk = MemoryDisk()
    wal = filled(disk)
    source = WalSource(wal, 4)
    for _ in range(2):
        assert total(wal, 4) == (600, sum(range(600)))
        assert total(wal, 5) == (420, sum(range(420)))
        assert total(wal, 4, 95, 303) == (208, sum(range(95, 303)))
        assert total(wal, 6) == (0, 0)
        page = EventsScan(
            source, account=1, metric=METRIC, start_ns=5, end_ns=599, applied=wal.log_end(4), from_offset=200
        )
        page.run()
        assert [event.value for event in page.events] == list(range(181, 599))
        assert page.events[0].offset == 200
        assert (source.rows(0, END).segment != TAIL_SEGMENT).all()
        wal.sync_all()
    wal.close()
    wal, recovery = open_wal(disk, new_log_id=LOG_ID, config=CONFIG)
    assert not recovery.damages
    assert total(wal, 4) == (600, sum(range(600)))


def test_a_scan_copies_waiting_records() -> None:
    """A sync during the scan changes nothing."""
    disk = MemoryDisk()
    wal = filled(disk)
    append(wal, 4, 1_000, 3)
    source = WalSource(wal, 4)
    pinned = source.pin(source.rows(0, END))
    assert (pinned.rows.segment == TAIL_SEGMENT).any()
    assert (pinned.rows.segment != TAIL_SEGMENT).any()
    cursor = RecordCursor(source, source.rows(0, END))
    wal.sync_all()
    assert not (source.pin(source.rows(0, END)).rows.segment == TAIL_SEGMENT).any()
    offsets = []
    while (run := cursor.next_run(25)) is not None:
        data, records = run
        offsets += records[:, Record.BASE_OFFSET].tolist()
        assert not data.flags.writeable
    assert offsets == source.rows(0, END).base_offset.tolist()


def test_a_scan_ends_at_the_applied_offset() -> None:
    """Later records don't count."""
    disk = MemoryDisk()
    wal = filled(disk)
    bases = WalSource(wal, 4).rows(0, END).base_offset.tolist()
    for number in (0, 1, 30):
        scan = TotalsScan(
            WalSource(wal, 4), METRIC, account=1, intervals=[(0, END, 0)], applied=bases[number]
        )
        scan.run()
        assert scan.rows[:, ScanRow.COUNT].sum() == 10 * number


def test_a_damaged_record_fails_scans_of_its_partition_only() -> None:
    """The error names the partition, the segment and the position."""
    disk = MemoryDisk()
    wal = filled(disk)
    wal.sync_all()
    row = wal.partitions[4].row(41)
    assert row.kind == RecordKind.EVENTS
    for byte in (RECORD_HEADER_BYTES - 5, RECORD_HEADER_BYTES, RECORD_HEADER_BYTES + row.length - 1):
        disk.flip_bit(segment_name(row.segment), row.position + byte, 3)
        with pytest.raises(DamagedError) as caught:
            total(wal, 4)
        assert (caught.value.partition, caught.value.segment) == (4, row.segment)
        assert caught.value.position == row.position + RECORD_HEADER_BYTES
        assert total(wal, 5) == (420, sum(range(420)))
        assert total(wal, 4, 0, 200) == (200, sum(range(200)))
        disk.flip_bit(segment_name(row.segment), row.position + byte, 3)
    assert total(wal, 4) == (600, sum(range(600)))


def test_a_scan_needs_no_segment_header() -> None:
    """Records that are written after the damage to a segment's header are intact, like the earlier ones."""
    disk = MemoryDisk()
    wal = filled(disk)
    wal.sync_all()
    disk.flip_bit(segment_name(wal.synced_end.segment), 24, 0)  # in the log's id
    append(wal, 4, 600, 1)
    wal.sync_all()
    assert total(wal, 4) == (601, sum(range(601)))


def test_a_scan_refuses_the_segment_of_another_log() -> None:
    """The other log's records are intact, and have the same positions and lengths."""
    disks, wals = [MemoryDisk(), MemoryDisk()], []
    for number, disk in enumerate(disks):
        wals.append(open_wal(disk, new_log_id=bytes([number]) * 16, config=CONFIG)[0])
        append(wals[-1], 4, 2 + number, 1)
        wals[-1].sync_all()
    assert total(wals[0], 4) == (1, 2)
    foreign = disks[1].open(segment_name(0))
    disks[0].open(segment_name(0)).write_sync(0, [foreign.read(0, foreign.size()).tobytes()])
    with pytest.raises(DamagedError, match="its checksum doesn't match"):
        total(wals[0], 4)
