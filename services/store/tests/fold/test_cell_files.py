"""The fold with cells in files: totals don't depend on where a cell is."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from tallymark_core.layouts import Cell
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.model import AggType, AlertThreshold, DimensionFilter, MetricSchema, PeriodType
from tallymark_protocol.periods.boundaries import day_starts
from tallymark_store.fold import Fold, cold_groups
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.files import cell_files as spilled_module
from tallymark_store.fold.files.cell_files import SpillBatch, SpilledFile, encode, merged_records
from tallymark_store.fold.files.cell_groups import BLOCK_BYTES, BLOCK_RECORDS
from tallymark_store.fold.reads.account_totals import day_rows, period_stats
from tallymark_store.fold.reads.day_cells import memory_and_spilled, scan_days
from tallymark_store.fold.reads.rankings import top_period
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.wal.errors import DamagedError

from ..fold_reference import alerts_of, check_alerts
from ..payload_builder import build_payload, event, with_columns
from ..written_files import opened_bytes
from .test_fold import ACCOUNTS, BASE, DAY, SCHEMAS, random_log, recount, rows_of, run


def pack_in_memory(*what):
    """Return the bytes of the file that `encode` makes."""
    parts = list(encode(*what))
    data = np.zeros(max(at + len(part) for at, part in parts), dtype=np.uint8)
    for at, part in parts:
        data[at : at + len(part)] = part
    return data


def make_file(fold: Fold, piece: SpillBatch, name: str = "f") -> SpilledFile:
    """Return the file of a piece, in memory."""
    data = pack_in_memory(fold.partition, piece.sorted_records(), piece.record_count, piece.group_count)
    return opened_bytes(SpilledFile, name, data, fold.partition)


def spill(fold: Fold, fraction: float = 1.0, log_time_ns: int = 0, piece_records: int = 1) -> int:
    """Move a fraction of the cells from memory to files, the coldest first; return the number of cell
    groups.
    """
    cut = cold_groups.coldest_cells_cutoff(fold, fraction, log_time_ns)
    *_, set_sizes = cold_groups.set_sizes(fold)
    row = evicted = 0
    while row < fold.state.cell_rows:
        piece = SpillBatch(cut, fold.state.cell_rows, piece_records)
        row = cold_groups.collect(fold, piece, row, fold.state.cell_rows, set_sizes)
        for _ in cold_groups.collect_sets(fold, piece):
            pass
        if piece.group_count:
            fold.state.add_file(make_file(fold, piece, f"f{len(fold.state.spilled.files)}"))
            evicted += cold_groups.evict(fold, piece, 0, piece.group_count)
    return evicted


def merge(fold: Fold, first: int, end: int) -> None:
    """Merge some of the files."""
    old = fold.state.spilled.files[first:end]
    records = sum(file.records for file in old)
    data = pack_in_memory(fold.partition, merged_records(old), records, sum(file.groups for file in old))
    fold.state.replace_files(old, opened_bytes(SpilledFile, "merged", data, fold.partition))


def run_spilling(fold: Fold, log: list[tuple[Any, ...]], rng: random.Random, *, all_of_it: bool) -> Fold:
    """Apply a log. Move all or some cells to files after every record, and merge files now and then."""
    for entry in log:
        run(fold, [entry])
        spill(fold, 1.0 if all_of_it else rng.random(), BASE + 10 * DAY)
        while len(fold.state.spilled.files) > 5:
            first = rng.randrange(len(fold.state.spilled.files) - 1)
            merge(fold, first, rng.randrange(first + 2, len(fold.state.spilled.files) + 1))
    return fold


@pytest.mark.ci
@pytest.mark.parametrize("all_of_it", [True, False])
@pytest.mark.parametrize("seed", range(2))
def test_totals_of_cells_in_files_equal_the_reference(seed: int, all_of_it: bool) -> None:
    """FOLD-1: all cells or some of them go to files after every record."""
    log = random_log(500 + seed, 700)
    fold, reference = Fold(3), recount(log)
    run_spilling(fold, log, random.Random(seed), all_of_it=all_of_it)
    assert fold.state.spilled_cell_count > 0
    for uid in [*range(10, 10 + len(SCHEMAS)), 99]:
        slot = fold.schemas.slot_of_uid(uid)
        for account in ACCOUNTS:
            for time in {e.time for e in reference.events if e.account == account}:
                assert period_stats(fold, account, slot, time) == reference.period_stats(account, uid, time)
    assert len(reference.alerts) > 20
    check_alerts(alerts_of(fold, 0), reference, 3)


@pytest.mark.parametrize("seed", range(3))
def test_the_digest_does_not_depend_on_where_cells_are(seed: int) -> None:
    """The number of cells doesn't, either. A snapshot and its files restore the same state."""
    log = random_log(520 + seed, 500)
    twin = run(Fold(1), log)
    rng = random.Random(seed)
    half = len(log) // 2
    fold = run_spilling(Fold(1, hash_seed=7), log[:half], rng, all_of_it=seed == 0)
    half_twin = run(Fold(1), log[:half])
    assert digest_of(fold) == digest_of(half_twin)
    files = list(fold.state.spilled.files)
    restored = restore_fold(1, snapshot_of(fold), hash_seed=3, spilled=files)
    assert digest_of(restored) == digest_of(half_twin)
    for one in (fold, restored):
        run_spilling(one, log[half:], rng, all_of_it=False)
        assert digest_of(one) == digest_of(twin)
        assert alerts_of(one, 0) == alerts_of(twin, 0)
        assert (one.state.cell_count, one.state.member_count) == (
            twin.state.cell_count,
            twin.state.member_count,
        )
        merge(one, 0, len(one.state.spilled.files))
        assert digest_of(one) == digest_of(twin)
    with pytest.raises(Exception, match="files of cells are missing"):
        restore_fold(1, snapshot_of(fold))


def cells_of_all(fold: Fold, slot: int, first: int, end: int, selection: Any) -> list[list[int]]:
    """Return the matching day cells of all accounts, in an order of their own."""
    return sorted(
        words
        for state in memory_and_spilled(fold, 2 * slot, first, end)
        for words in state.cells[scan_days(fold, state, slot, first, end, selection), : Cell.LINKS].tolist()
    )


@pytest.mark.parametrize("seed", range(2))
def test_ranges_filters_and_rankings_include_cells_in_files(seed: int) -> None:
    """The answers equal those of a fold that keeps all cells in memory."""
    log = random_log(540 + seed, 600)
    twin = run(Fold(0), log)
    fold = run_spilling(Fold(0), log, random.Random(seed), all_of_it=False)
    for code, filters, group_by in [
        ("sum", [], []),
        ("sum", [("provider", ["aws"])], [1]),
        ("sum", [("region", ["eu", ""]), ("provider", ["aws", "gcp"])], [0, 1]),
        ("max", [("region", ["us"])], [0]),
        ("count", [], []),
        ("latest", [], []),
    ]:
        slot = fold.schemas.slot_of(code)
        starts = [
            d for d in day_starts(fold.schemas.record(slot).zone, BASE + 40 * DAY) if d > BASE - 5 * DAY
        ]
        selection = fold.dimensions.selection(fold.schemas, slot, filters)
        for account in ACCOUNTS:
            for first, end in [(starts[0], starts[-1]), (starts[6], starts[9])]:
                for per_day in (False, True):
                    asked = {"selection": selection, "group_by": group_by, "per_day": per_day}
                    assert rows_of(fold, account, slot, first, end, **asked) == rows_of(
                        twin, account, slot, first, end, **asked
                    )
        first, end = starts[2], starts[20]
        assert cells_of_all(fold, slot, first, end, selection) == cells_of_all(
            twin, slot, first, end, selection
        )
        for day in (0, 12):
            start, _ = fold.schemas.period_of(slot, BASE + day * DAY)
            assert top_period(fold, slot, start, 3) == top_period(twin, slot, start, 3)


def many_combinations(fold: Fold, count: int, offset: int, first: int = 0) -> int:
    """Add events of one account and day with this many combinations; return the next offset."""
    for at in range(0, count, 500):
        events = [
            event(1, "wide", value=i, time=BASE, properties={"k": f"v{i}"})
            for i in range(first + at, first + min(at + 500, count))
        ]
        data, columns = with_columns(build_payload(events))
        fold.apply(data, columns, None, offset, BASE)
        offset += len(events)
    return offset


WIDE = MetricSchema(
    code="wide", agg_type=AggType.SUM, filters=[DimensionFilter(key="k")], period_type=PeriodType.DAY
)


@pytest.mark.ci
def test_a_day_with_many_combinations_returns_from_its_file() -> None:
    """The day has more combinations than a block holds. Its flag for too many combinations returns, too."""
    folds = Fold(0), Fold(0)
    for fold in folds:
        fold.put_schema(make_record(1, WIDE), 0)
    offsets = [many_combinations(fold, 3_000, 1) for fold in folds]
    assert spill(folds[0]) == 2
    assert folds[0].state.spilled_cell_count == folds[0].state.cell_count == 3_001
    assert digest_of(folds[0]) == digest_of(folds[1])
    for fold, offset in zip(folds, offsets, strict=True):
        many_combinations(fold, limits.DIMENSION_COMBINATIONS_MAX, offset, first=2_500)
    assert folds[0].state.spilled_cell_count == 0
    assert digest_of(folds[0]) == digest_of(folds[1])
    slot = folds[0].schemas.slot_of("wide")
    day, end = folds[0].schemas.day_of(slot, BASE)
    spill(folds[0])
    found = day_rows(folds[0], 1, slot, day, end)
    assert found == day_rows(folds[1], 1, slot, day, end)
    assert found.overflowed == [day]
    assert digest_of(folds[0]) == digest_of(folds[1])


def test_a_cell_group_that_changes_while_it_is_written_stays_in_memory() -> None:
    """Its copy in the file is ignored."""
    log = random_log(560, 300)
    fold, twin = run(Fold(2), log[:-1]), run(Fold(2), log)
    piece = SpillBatch(cold_groups.coldest_cells_cutoff(fold, 1.0, 0), fold.state.cell_rows)
    *_, set_sizes = cold_groups.set_sizes(fold)
    assert cold_groups.collect(fold, piece, 0, fold.state.cell_rows, set_sizes) == fold.state.cell_rows
    list(cold_groups.collect_sets(fold, piece))
    file = make_file(fold, piece)
    run(fold, log[-1:])
    fold.state.add_file(file)
    assert digest_of(fold) == digest_of(twin)
    assert 0 < cold_groups.evict(fold, piece, 0, piece.group_count) < piece.group_count
    assert digest_of(fold) == digest_of(twin)
    assert cold_groups.evict(fold, piece, 0, piece.group_count) == 0


def test_ended_periods_leave_memory_first() -> None:
    """Periods and days that have ended by log time go before open ones, and the longest unused first."""
    schema = MetricSchema(
        code="m", period_type=PeriodType.DAY, thresholds=[AlertThreshold(code="t", value=2)]
    )
    fold = Fold(0)
    fold.put_schema(make_record(1, schema), 0)
    for day in range(4):
        events = [event(account, "m", time=BASE + day * DAY) for account in range(100)]
        data, columns = with_columns(build_payload(events))
        fold.apply(data, columns, None, 1 + 100 * day, BASE + day * DAY)
    now = BASE + 3 * DAY
    assert spill(fold, 0.25, now) == 200  # the first day: a period cell and a day cell for each account
    slot = fold.schemas.slot_of("m")
    assert all(copy.cells[0, 1] == fold.schemas.day_of(slot, BASE)[0] for copy in spilled_copies(fold))
    assert spill(fold, 0.6, now) == 360
    assert fold.state.spilled_cell_count == 560
    assert spill(fold, 0.5, now) == 120  # the rest of the ended ones, and some open ones
    assert fold.state.cell_count == 800
    freed = fold.state.cell_rows
    events = [event(account, "m", time=BASE + 9 * DAY) for account in range(100)]
    data, columns = with_columns(build_payload(events))
    fold.apply(data, columns, None, 500, BASE + 9 * DAY)
    assert fold.state.cell_rows == freed  # the new cells use the freed rows
    assert fold.state.cell_count == 1_000


@pytest.mark.long
def test_a_damaged_file_of_cells_never_gives_a_total(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fold finds any flipped bit when it opens the file, reads the damaged cells, or loads index and
    filter.
    """
    monkeypatch.setattr(spilled_module, "BATCH_RECORDS", 64)
    log = random_log(580, 200)
    twin = run(Fold(2), log)
    fold = run(Fold(2), log)
    piece = SpillBatch(cold_groups.coldest_cells_cutoff(fold, 1.0, 0), fold.state.cell_rows)
    *_, set_sizes = cold_groups.set_sizes(fold)
    cold_groups.collect(fold, piece, 0, fold.state.cell_rows, set_sizes)
    list(cold_groups.collect_sets(fold, piece))
    good = pack_in_memory(2, piece.sorted_records(), piece.record_count, piece.group_count)
    rng = random.Random(5)
    meaningless = 0
    for at in [rng.randrange(len(good)) for _ in range(300)]:
        bad = good.copy()
        bad[at] ^= 1 << rng.randrange(8)
        other = run(Fold(2), log)
        try:
            other.state.add_file(opened_bytes(SpilledFile, "f", bad, 2))
        except FileDamagedError:
            continue
        assert cold_groups.evict(other, piece, 0, piece.group_count) == piece.group_count
        try:
            assert digest_of(other) == digest_of(twin)
            other.state.spilled.files[0].warm_up()
        except DamagedError:
            assert at >= BLOCK_BYTES or 92 <= at < 100  # a block, or the salt of all blocks
        else:  # the bit lies in padding
            meaningless += 1
            place_in_block = at % BLOCK_BYTES
            assert (at < BLOCK_BYTES and at >= 100) or place_in_block >= 8 * (BLOCK_RECORDS * 12 + 2)
    assert meaningless < 100
    with pytest.raises(FileDamagedError, match="another partition"):
        opened_bytes(SpilledFile, "f", good, 3)
    with pytest.raises(FileDamagedError):
        opened_bytes(SpilledFile, "f", good[:-64], 2)
    with pytest.raises(FileDamagedError):
        opened_bytes(SpilledFile, "f", np.zeros(0, dtype=np.uint8), 2)


def test_a_damaged_index_of_a_cold_file_hides_no_cell_group() -> None:
    """A cold file's index was never verified.

    A look-up that it misleads fails, and never misses the cell group.
    """
    fold = Fold(0)
    fold.put_schema(make_record(1, MetricSchema(code="m")), 0)
    data, columns = with_columns(build_payload([event(account, "m", time=BASE) for account in range(200)]))
    fold.apply(data, columns, None, 1, BASE)
    spill(fold)
    (file,) = fold.state.spilled.files
    blocks = -(-file.records // BLOCK_RECORDS)
    index_at = BLOCK_BYTES * (1 + blocks)
    for wrong in (0, 199):
        for row in (6, 7):
            file.folder.overwrite(file.name, index_at + 24 * row + 8, np.int64(wrong).tobytes())
        failures = 0
        for account in range(200):
            try:
                assert period_stats(fold, account, 0, BASE)[0].count == 1
            except DamagedError:
                failures += 1
        assert 0 < failures < 200


def test_an_event_for_a_damaged_cell_group_stops_the_fold() -> None:
    """A new cell would hide the lost total."""
    fold = Fold(0)
    fold.put_schema(make_record(1, WIDE), 0)
    offset = many_combinations(fold, 10, 1)
    piece = SpillBatch(cold_groups.coldest_cells_cutoff(fold, 1.0, 0), fold.state.cell_rows)
    cold_groups.collect(fold, piece, 0, fold.state.cell_rows)
    data = pack_in_memory(0, piece.sorted_records(), piece.record_count, piece.group_count)
    fold.state.add_file(opened_bytes(SpilledFile, "f", data, 0))
    assert cold_groups.evict(fold, piece, 0, piece.group_count) == 2
    fold.state.spilled.files[0].folder.flip_bit("f", BLOCK_BYTES + 700)
    with pytest.raises(DamagedError):
        many_combinations(fold, 10, offset)
    with pytest.raises(DamagedError):
        period_stats(fold, 1, fold.schemas.slot_of("wide"), BASE)
    with pytest.raises(DamagedError):
        digest_of(fold)
