"""Dimension values move to a file, and no answer changes. A damaged file fails a read, and falsifies none."""

from __future__ import annotations

import os
import random
from collections import Counter
from contextlib import suppress

import numpy as np
import pytest

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.model import AggType, DimensionFilter, MetricSchema
from tallymark_runtime.disk import MemoryDisk, RealDisk, mappings
from tallymark_runtime.system import system_calls
from tallymark_store.checkpoints import dimension_writer
from tallymark_store.checkpoints.dimension_writer import write_dimensions
from tallymark_store.fold import Fold, erased_values
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.files.dimension_files import DimensionFile
from tallymark_store.fold.metrics.dimension_snapshots import snapshot_for_file, snapshot_without_file
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.reads.account_totals import day_rows
from tallymark_store.fold.rules import VERSION, RaiseVersion
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.pages import check_loaded

from ..payload_builder import build_payload, event, with_columns
from .test_fold import BASE, run

CODES = ("input", "output")
KEYS = [DimensionFilter(key="member"), DimensionFilter(key="region", values=["eu", "us"])]


def new_fold(seed=0):
    fold = Fold(3, hash_seed=seed)
    fold.put_rules(RaiseVersion(VERSION), 0, BASE)
    for uid, code in enumerate(CODES, 1):
        fold.put_schema(make_record(uid, MetricSchema(code=code, agg_type=AggType.SUM, filters=KEYS)), uid)
    return fold


def used(account, member, code="input", value=1, region="eu"):
    return event(account, code, value=value, time=BASE, properties={"member": member, "region": region})


def send(fold, *events):
    run(fold, [("batch", fold.applied, list(events), None, BASE)])


def erase(fold, account):
    erased_values.erase(fold, [account], fold.applied, BASE)
    fold.advance(fold.applied + 1)


def begin_file(fold, disk):
    """Write the file as a checkpoint does. Return the step that switches the fold to it."""
    written, offset = fold.dimensions.arrays.frozen(), fold.applied
    file = write_dimensions(disk, fold.partition, offset, written)

    def switch():
        parts = snapshot_for_file(fold.dimensions.arrays, file, written, offset)
        fold.dimensions = Dimensions.restore(parts, file=file)
        return file

    return switch


def by_member(fold, account, code="input", filters=()):
    slot = CODES.index(code)
    selection = fold.dimensions.selection(fold.schemas, slot, list(filters))
    rows = day_rows(fold, account, slot, *fold.schemas.day_of(slot, BASE), selection, group_by=[0]).rows
    return {row.group[0].value: int128.from_bytes(row.stats.sum) for row in rows}


def bytes_of(file):
    return file.read(0, file.size).tobytes()


@pytest.mark.parametrize("seed", range(6))
def test_a_fold_with_a_file_equals_one_without(seed):
    """Events, erasures and restarts come at any time, also while a file is being written."""
    rng, disk, switch = random.Random(seed), MemoryDisk(), None
    filing, plain, expected, erased = new_fold(seed), new_fold(99), Counter(), set()
    for _ in range(60):
        step, living = rng.random(), sorted(set(range(12)) - erased)
        if step < 0.1 and len(living) > 3:
            erased.add(account := rng.choice(living))
            for fold in (filing, plain):
                erase(fold, account)
        elif step < 0.4 and switch is None:
            switch = begin_file(filing, disk)
        elif step < 0.4:
            switch()
            switch = None
        elif step < 0.5 and switch is None:
            filing = restore_fold(3, snapshot_of(filing), dimension_file=filing.dimensions.file)
        else:
            events = []
            for account in rng.choices(living, k=20):
                member = rng.choice((f"own-{account}-{rng.randrange(6)}", f"shared-{rng.randrange(20)}", ""))
                code, value = rng.choice(CODES), rng.randrange(1, 9)
                events.append(used(account, member, code, value, rng.choice(("eu", "us", "mars"))))
                expected[account, code, member] += value
            for fold in (filing, plain):
                send(fold, *events)
        assert digest_of(filing) == digest_of(plain)
    for account in set(range(12)) - erased:
        for code in CODES:
            own = {member: total for (*key, member), total in expected.items() if key == [account, code]}
            assert by_member(filing, account, code) == own
    # Corrections name combinations by their numbers, so these must be equal too.
    whole, other = (snapshot_without_file(one.dimensions.arrays) for one in (filing, plain))
    assert all(
        np.array_equal(whole[name], other[name]) for name in ("combos", "dimension_values", "dimension_pool")
    )
    texts = bytes_of(begin_file(filing, disk)())
    assert not any(f"own-{account}-".encode() in texts for account in erased)


def test_a_file_takes_the_values_out_of_memory_and_finds_each_again(monkeypatch):
    monkeypatch.setattr(dimension_writer, "_SORTED_ENTRIES", 1_000)
    monkeypatch.setattr(dimension_writer, "_PLACED_ENTRIES", 300)
    fold = new_fold()
    events = [used(number // 5, f"member-{number}@example.com") for number in range(9_000)]
    send(fold, *events)
    before, count = fold.dimensions.memory_bytes, fold.dimensions.combo_count
    begin_file(fold, MemoryDisk())()
    assert fold.dimensions.memory_bytes < before / 10
    send(fold, *events)
    assert (fold.dimensions.combo_count, fold.dimensions.has_unfiled_rows) == (count, False)
    assert by_member(fold, 1_799) == {f"member-{number}@example.com": 2 for number in range(8_995, 9_000)}


@pytest.mark.parametrize("files", ["never", "before the erasure", "before and after"])
def test_an_erased_value_has_one_placeholder_in_all_metrics_that_filters_find_and_events_dont(files):
    fold, disk = new_fold(), MemoryDisk()
    send(fold, used(1, "ann"), used(1, "ann", "output", 5), used(1, "bob", value=2), used(2, "bob", "output"))
    if files != "never":
        begin_file(fold, disk)()
    erase(fold, 1)
    assert fold.dimensions.has_erased_texts() == (files != "never")
    if files == "before and after":
        assert b"ann" not in bytes_of(begin_file(fold, disk)())
        assert not fold.dimensions.has_erased_texts()
    placeholder = "tallymark.erased.3-1"
    assert by_member(fold, 1) == {placeholder: 1, "bob": 2}
    assert by_member(fold, 1, "output", [("member", [placeholder])]) == {placeholder: 5}
    assert by_member(fold, 1, filters=[("member", ["ann"])]) == {}
    send(fold, used(2, "ann", value=7), used(2, placeholder, value=8))
    assert by_member(fold, 2) == {"ann": 7, placeholder: 8}
    assert by_member(fold, 1, filters=[("member", [placeholder, "ann"])]) == {placeholder: 1}


def test_an_erasure_frees_the_texts_in_memory():
    fold = new_fold()
    send(fold, *(used(1, f"{number}@".ljust(1_000, "x")) for number in range(1_000)), used(2, "ann"))
    before = fold.dimensions.memory_bytes
    erase(fold, 1)
    assert fold.dimensions.memory_bytes < before / 5


def test_each_changed_byte_fails_the_verification_and_falsifies_no_read():
    fold, disk = new_fold(), MemoryDisk()
    events = [used(1, "ann"), used(1, "bob", value=2, region="us")]
    send(fold, *events)
    file = begin_file(fold, disk)()
    snapshot, refused = snapshot_of(fold), []
    for position in range(0, file.size, 3):
        disk.flip_bit(file.name, position)
        damaged = DimensionFile(disk, 3, file.name, file.entry)
        with pytest.raises(FileDamagedError):
            damaged.verify()
        with suppress(FileDamagedError):
            damaged.open()
        restored = restore_fold(3, snapshot, dimension_file=damaged)
        (whole,) = day_rows(restored, 1, 0, *fold.schemas.day_of(0, BASE)).rows
        assert int128.from_bytes(whole.stats.sum) == 3
        try:
            assert by_member(restored, 1, filters=[("region", ["us"])]) == {"bob": 2}
            send(restored, *events)
            assert by_member(restored, 1) == {"ann": 2, "bob": 4}
            assert restored.dimensions.combo_count == fold.dimensions.combo_count
        except FileDamagedError as error:
            refused.append(error.file_name)
        disk.flip_bit(file.name, position)
    assert set(refused) == {file.name}
    assert len(refused) < file.size // 3, "the other parts of the file are still read"


def test_an_earlier_file_of_the_same_values_is_noticed():
    fold, disk = new_fold(), MemoryDisk()
    send(fold, used(1, "ann"))
    earlier = begin_file(fold, disk)()
    file = begin_file(fold, disk)()
    assert file.size == earlier.size
    disk.rename(earlier.name, file.name)
    with pytest.raises(FileDamagedError, match="another file"):
        file.open()
    with pytest.raises(FileDamagedError, match=file.name):
        by_member(fold, 1)


def test_the_loop_leaves_pages_that_arent_in_memory_to_a_thread(tmp_path):
    fold = new_fold()
    send(fold, *(used(number, f"member-{number}") for number in range(3_000)))
    file = begin_file(fold, RealDisk(tmp_path))()
    mapped = file._mappings[-1]
    system_calls.advise_at(mapped.ctypes.data, len(mapped), system_calls.NOT_NEEDED)
    with (tmp_path / file.name).open("rb") as opened:
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    is_evicted = not mappings.is_loaded(mapped)  # a file system in memory evicts nothing
    data, columns = with_columns(build_payload([used(7, "member-7")]))
    waits = 0
    while fold.applied < 3_004:
        try:
            fold.apply(data, columns, None, fold.applied, BASE, check_loaded)
        except WouldWaitError as error:
            waits += 1
            assert waits == 1, "the thread loads all that the fold reads"
            error.wait()
    assert waits == is_evicted
    assert by_member(fold, 7) == {"member-7": 2}
