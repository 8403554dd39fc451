"""Month records read the same wherever they lie, and their files are written once."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict

import pytest

from tallymark_protocol import limits
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.disk import DiskError, MemoryDisk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.month_writer import write_months
from tallymark_store.fold import Fold
from tallymark_store.fold.files import month_files
from tallymark_store.fold.files.month_files import MonthFile
from tallymark_store.fold.month_records import MonthRecords, RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.split.month_records import MonthsSplit
from tallymark_store.split.successors import Successors

from ..store_driver import inline, run
from ..written_files import opened

BILL, TEXTS = RecordKind.BILL, RecordKind.BILL_TEXTS
JANUARY = 2027 * 12
_offsets = itertools.count(1)


def flush(records, disk, meanwhile=lambda: None):
    """Write new records as a checkpoint does, and remove the files that it no longer lists."""
    begun = records.begin_flush()
    meanwhile()
    records.end_flush(begun, write_months(disk, 0, next(_offsets), begun))
    checkpoint.remove(disk, set(disk.list()) - set(records.names))


def reopened(disk, names, partition=0, **more):
    return MonthRecords([opened(MonthFile, disk, name, partition) for name in names], **more)


def content(records):
    return {
        (kind, month, account): own
        for kind in (BILL, TEXTS)
        for month in records.months(kind)
        for account, own in records.scan(kind, month)
    }


def with_bills(disk, count=2_000, months=(JANUARY,)):
    records, rng = MonthRecords(), random.Random(1)
    for month in months:
        records.add_many(BILL, month, range(count), [rng.randbytes(40) for _ in range(count)])
    flush(records, disk)
    return records


@pytest.mark.parametrize("seed", range(6))
def test_records_and_their_digest_are_the_same_in_memory_and_in_files(seed, monkeypatch):
    monkeypatch.setattr(month_files, "BLOCK_BYTES", 100)
    rng, disk = random.Random(seed), MemoryDisk()
    filed, unfiled, model = MonthRecords(), MonthRecords(), defaultdict(list)
    accounts = [0, limits.ACCOUNT_ID_MAX, *(rng.getrandbits(64) for _ in range(20))]

    def change():
        choice, month = rng.random(), JANUARY + rng.randrange(4)
        if choice < 0.03:
            for records in (filed, unfiled):
                records.drop_before(month)
            for key in [key for key in model if key[1] < month]:
                del model[key]
        elif choice < 0.08:
            filed.erased = unfiled.erased = filed.erased.plus([rng.choice(accounts)], next(_offsets))
        else:
            kind, some = rng.choice([BILL, TEXTS]), rng.choices(accounts, k=rng.randrange(1, 9))
            new = [rng.randbytes(rng.choice([0, 30, 9_000])) for _ in some]
            for records in (filed, unfiled):
                records.add_many(kind, month, some, new)
            for account, record in zip(some, new, strict=True):
                model[kind, month, account].append(record)

    for _ in range(60):
        change()
        if rng.random() < 0.1:
            filed.begin_flush()  # whose checkpoint fails
        elif rng.random() < 0.4:
            flush(filed, disk, change)
        expected = {
            key: own for key, own in model.items() if key[0] != TEXTS or filed.erased.offset_of(key[2]) < 0
        }
        assert content(filed) == content(unfiled) == expected
        assert filed.digest() % 2**64 == unfiled.digest() % 2**64
        kind, month, account = rng.choice([BILL, TEXTS]), JANUARY + rng.randrange(4), rng.choice(accounts)
        run(filed.load(inline, kind, [month], account, count=3))
        assert filed.of(kind, month, account) == expected.get((kind, month, account), [])
        later = sorted(key[2] for key in expected if key[:2] == (kind, month) and key[2] > account)
        assert [found for found, _ in filed.scan(kind, month, account)] == later
    flush(filed, disk)
    assert filed.pending_bytes == 0
    # Without the set of erased accounts, nothing hides their texts: the files have none.
    assert content(reopened(disk, filed.names)) == expected


def test_late_records_leave_the_large_file_of_their_month_and_all_other_months_alone():
    disk = MemoryDisk()
    records = with_bills(disk, months=(JANUARY, JANUARY + 1))
    large = records.names
    for account in range(200):
        records.add(BILL, JANUARY, account, b"an adjustment")
        flush(records, disk)
    assert set(large) < set(records.names)
    assert len(records.names) == 3
    assert records.of(BILL, JANUARY, 7)[1:] == [b"an adjustment"]


def test_an_erasure_rewrites_only_the_texts_that_name_the_account():
    disk = MemoryDisk()
    records = with_bills(disk)
    records.add_many(TEXTS, JANUARY, [1, 2], [b"ada@example.com", b"bob@example.com"])
    records.add(TEXTS, JANUARY + 1, 2, b"bob@example.com")
    flush(records, disk)
    before = set(records.names)
    records.erased = records.erased.plus([1], 5)
    flush(records, disk)
    assert [name[:13] for name in before - set(records.names)] == ["texts-2027-01"]
    assert list(reopened(disk, records.names).scan(TEXTS, JANUARY)) == [(2, [b"bob@example.com"])]


@pytest.mark.parametrize("operation", ["create", "write", "sync", "open", "sync_dir"])
def test_a_failed_flush_leaves_no_file_and_loses_no_record(operation):
    disk = MemoryDisk()
    records = with_bills(disk, 5)
    records.add(BILL, JANUARY, 1, b"late")
    before = disk.list(), content(records)
    disk.fail_next(operation)
    with pytest.raises(DiskError):
        flush(records, disk)
    assert (disk.list(), content(records)) == before
    flush(records, disk)
    assert content(reopened(disk, records.names)) == before[1]


def test_every_damaged_byte_is_found_and_never_read_as_a_record():
    disk = MemoryDisk()
    records = with_bills(disk, 3)
    (name,), expected = records.names, content(records)
    for position in range(records.files[0].size):
        disk.flip_bit(name, position)
        try:
            damaged = reopened(disk, [name])
        except FileDamagedError:
            pass
        else:
            with pytest.raises(FileDamagedError):
                damaged.files[0].verify()
            try:
                found = content(damaged)
            except FileDamagedError:
                found = expected
            assert found == expected
        disk.flip_bit(name, position)


def test_a_damaged_file_does_not_stop_new_records_of_its_month():
    disk = MemoryDisk()
    records = with_bills(disk, 5)
    (name,) = records.names
    disk.flip_bit(name, 80)
    records.add(BILL, JANUARY, 1, b"late")
    flush(records, disk)
    assert records.names[0] == name
    assert content(reopened(disk, records.names[1:])) == {(BILL, JANUARY, 1): [b"late"]}


def test_a_move_gives_each_record_to_the_partition_of_its_account_and_splits_a_file_once():
    disk, fold, disks = MemoryDisk(), Fold(0), [MemoryDisk() for _ in range(4)]
    fold.month_records = with_bills(disk)
    split = MonthsSplit(Successors(0, old_count=1, new_count=4), disks)
    split.split(fold, disk)
    for own in disks:
        own.fail_next("create", name=fold.month_records.names[0])
    fold.month_records.add(TEXTS, JANUARY + 1, 9, b"sent during the move")
    whole = content(fold.month_records)
    for number, names in enumerate(split.split(fold, disk)):
        own = {key: records for key, records in whole.items() if partition_of(key[2], 4) == number}
        assert content(reopened(disks[number], names, number)) == own
