"""Alert records in files: every read answers as if the records were in memory, and damage is an error."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from tallymark_protocol.model import AggType, AlertThreshold
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.checkpoints import spilled_files
from tallymark_store.checkpoints.checkpoint import ALERT_FILES_MAX
from tallymark_store.checkpoints.spill_merger import merged_alerts
from tallymark_store.checkpoints.spilled_files import choose_files_to_merge, write_alerts
from tallymark_store.checkpoints.spiller import HOT_ALERTS, alerts_kept_in_memory
from tallymark_store.fold import Fold
from tallymark_store.fold.alerts.alert_records import AlertChoice
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.files.alert_files import AlertFile, AlertFiles, in_pieces
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.wal import DamagedError

from ..fold_reference import alerts_of
from ..payload_builder import build_payload, event, with_columns
from ..store_driver import BASE, metric
from ..written_files import opened

SECOND = 10**9
SCHEMAS = [
    metric(
        5 + k,
        code=f"m{k}",
        agg_type=AggType.COUNT,
        thresholds=[
            AlertThreshold(code="every", value=1, recurring=True),
            AlertThreshold(code="two", value=2),
        ],
    )
    for k in range(2)
]


def made(batches: int, *, seed: int = 1) -> Fold:
    """Return a fold with hundreds of alert records, several of them at most times."""
    rng = random.Random(seed)
    fold = Fold(3)
    for record in SCHEMAS:
        fold.put_schema(record, fold.applied)
    for number in range(batches):
        events = [event(rng.randrange(5), f"m{rng.randrange(2)}", value=1, time=BASE) for _ in range(40)]
        data, columns = with_columns(build_payload(events, [(7, number, BASE, len(events))]))
        fold.apply(data, columns, None, fold.applied, BASE + number // 2 * SECOND)
    return fold


def spill(fold: Fold, disk: MemoryDisk, count: int, name: str) -> AlertFile:
    """Move the oldest alert records from memory to a file."""
    start = fold.alerts.files.end
    file = write_alerts(disk, name, 3, start, in_pieces(fold.alerts.oldest(count)), count)
    fold.alerts.forget(file)
    return file


def to_merge(fold: Fold) -> list[AlertFile]:
    """Return the neighbouring files that are merged next."""
    files = fold.alerts.files.files
    return choose_files_to_merge(files, lambda file: file.end - file.start, files_max=ALERT_FILES_MAX)


def questions(fold: Fold) -> list[Any]:
    """Return answers of all kinds of reads."""
    count = fold.alerts.count
    asked: list[Any] = [count, digest_of(fold), alerts_of(fold, 0, limit=10_000), fold.alerts.at([])]
    asked.append(fold.alerts.at([0, 1, count // 2, count - 1]))
    for start in range(0, count, 97):
        asked.append(fold.alerts.at(range(start, min(start + 30, count))))
        asked.append(fold.alerts.find(start, count, account=3, limit=7))
        asked.append(fold.alerts.find(start, start + 300, slot=1, limit=1_000))
        asked.append(fold.alerts.find(start, count, choice=AlertChoice([1, 4], ["m0"]), limit=20))
        asked.append(fold.alerts.find(start, count, limit=5))
        asked.append(alerts_of(fold, start, account=2, slot=0, limit=3))
    asked += [fold.alerts.at_time(time) for time in range(BASE - SECOND, BASE + 30 * SECOND, SECOND // 2)]
    return asked


@pytest.mark.ci
@pytest.mark.parametrize("counts", [[1], [255, 1], [256], [257], [100, 156, 300, 8], None])
def test_reads_do_not_depend_on_where_alert_records_are(counts: list[int] | None) -> None:
    """Pages, filters, times and digest are those of a fold without files, also after a restart."""
    twin, fold, disk = made(24), made(24), MemoryDisk()
    assert twin.alerts.count > 900
    expected = questions(twin)
    for number, count in enumerate([twin.alerts.count] if counts is None else counts):
        spill(fold, disk, count, f"alerts-{number}")
    assert fold.alerts.record_bytes() == (twin.alerts.count - fold.alerts.files.end) * 96
    assert fold.memory_bytes() < twin.memory_bytes()
    assert questions(fold) == expected
    files = [opened(AlertFile, disk, name, 3) for name in fold.alerts.files.names]
    restored = restore_fold(3, snapshot_of(fold), hash_seed=5, alert_files=files)
    assert questions(restored) == expected
    with pytest.raises(Exception, match="alert records end at position"):
        restore_fold(3, snapshot_of(fold), alert_files=files[:-1])


def test_new_alert_records_follow_those_in_files() -> None:
    """The fold goes on after all or some records have left memory, and later records follow into files."""
    twin, fold, disk = made(12), made(12), MemoryDisk()
    spill(fold, disk, fold.alerts.count, "alerts-1")
    for number in range(12, 16):
        for one in (twin, fold):
            events = [event(k % 5, "m0", value=1, time=BASE) for k in range(60)]
            data, columns = with_columns(build_payload(events, [(7, number, BASE, len(events))]))
            one.apply(data, columns, None, one.applied, BASE + number * SECOND)
        if number % 2:
            spill(fold, disk, 50, f"alerts-{number}")
    assert fold.alerts.files.end < fold.alerts.count
    assert questions(fold) == questions(twin)


def test_neighbouring_alert_files_are_merged() -> None:
    """Files of about one size become one file with the same records."""
    twin, fold, disk = made(24), made(24), MemoryDisk()
    for number in range(8):
        assert to_merge(fold) == []
        spill(fold, disk, 20 + 10 * number, f"alerts-{number}")
    old = to_merge(fold)
    assert len(old) == spilled_files.MERGED_FILES == 8
    new = write_alerts(disk, "alerts-all", 3, 0, merged_alerts(old), old[-1].end)
    fold.alerts.files.replace(old, new)
    assert fold.alerts.files.names == ["alerts-all"]
    assert questions(fold) == questions(twin)
    with pytest.raises(ValueError, match="begins at position"):
        AlertFiles(3, [old[1]])


def test_a_flipped_bit_in_an_alert_file_is_damage() -> None:
    """The fold finds it when it opens the file or reads the record.

    `verify` finds it in a check of the whole file.
    """
    fold, disk = made(24), MemoryDisk()
    count = fold.alerts.count
    file = spill(fold, disk, count, "alerts-1")
    assert file.verify() == file.entry
    written = disk.open("alerts-1")
    size = written.size()
    rng = random.Random(3)
    for position in [*range(64), *rng.sample(range(64, size), 60), size - 1]:
        data = np.array(written.read(0, size))
        data[position] ^= 1 << rng.randrange(8)
        disk.create("rotten").write_sync(0, [data.tobytes()])
        try:
            rotten = opened(AlertFile, disk, "rotten", 3)
        except FileDamagedError:
            continue
        with pytest.raises(FileDamagedError) as found:
            rotten.verify()
        assert found.value.position >= 64
        with pytest.raises(DamagedError, match="rotten"):
            list(rotten.pieces(0, count))
        # Records elsewhere in the file are still readable.
        record = (position - 64) // 96
        if record >= count:
            continue  # the bit is in the checksums of all blocks
        far = 0 if record >= 256 else 256
        assert (rotten.rows(far, far + 1) == file.rows(far, far + 1)).all()
    disk.create("cut").write_sync(0, [np.array(written.read(0, size - 1)).tobytes()])
    with pytest.raises(FileDamagedError, match="bytes"):
        opened(AlertFile, disk, "cut", 3)
    with pytest.raises(FileDamagedError, match="another partition"):
        opened(AlertFile, disk, "alerts-1", 4)


def test_the_newest_alert_records_stay_in_memory() -> None:
    """They take at most half of the memory budget, over all partitions together."""
    assert alerts_kept_in_memory(0, 4) == 0
    assert alerts_kept_in_memory(96 * 80, 4) == 10
    assert alerts_kept_in_memory(2**40, 1) == HOT_ALERTS
