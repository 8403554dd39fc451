"""Counts the cell files of one month key again, from the archive and the log.

`cell_replay` folds the month's raw events. Alert records then confirm or, after a correction, supply the
state of thresholds. The result must agree with all that the checkpoint still knows: the month's cells in
memory and in intact newer files, and the numbers of cells and set entries that are only in files. Where the
exact state can't be had, the recount is refused.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Counters
from tallymark_protocol.model import AggType
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold, cold_groups, erased_sets
from tallymark_store.fold.cell_floors import are_below_floors, may_have_expired_groups
from tallymark_store.fold.files import cell_groups, cell_months
from tallymark_store.fold.files.cell_files import SpillBatch, SpilledFile, merged_records
from tallymark_store.fold.level_cells import LEVEL_START
from tallymark_store.fold.tables.cells import FREE, PERIOD, signed
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Ints
from tallymark_store.repair import fired_thresholds
from tallymark_store.repair.cell_replay import CellReplay
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.repair.fired_thresholds import PeriodCell
from tallymark_store.repair.raw_events import RawEvents
from tallymark_store.wal import DamagedError

Mask = npt.NDArray[np.bool_]

_LOW: Final = 0xFFFFFFFF


class CellRecount(NamedTuple):
    """The content of one cell file that replaces all files of a month key.

    Attributes:
        batches: the sorted records, for `write_cells`. Groups that are in memory are left out.
        record_count: the number of records. If it is 0, the month key needs no file.
        group_count: the number of cell groups.
        expired: the cells and set entries that retention has deleted, and that the replaced files still had,
            minus the set entries of erased accounts that those files lacked.
            Unless both are 0, pass them to `FoldState.reduce_spilled_counts` and save the state. They are
            known only once no other month is damaged, so recount the months with expired groups last.
        has_same_digest: False if the partition's digest may differ from that of an undamaged replica, in
            fields on which no answer depends: the offset and the operations that a correction writes into a
            set, and thresholds that were added or retired and haven't fired.
    """

    batches: list[Ints]
    record_count: int
    group_count: int
    expired: tuple[int, int]
    has_same_digest: bool


def recount_cells(
    partition: Partition, events: RawEvents, month_key: int, damaged: Collection[str]
) -> CellRecount:
    """Return the cell groups of a month key (`cell_months`) as of `partition.applied`.

    Args:
        partition: the replica, restored from its checkpoint. It stays unchanged.
        events: the replica's raw events.
        month_key: the month key of the damaged file.
        damaged: the names of all damaged files of the checkpoint. They are never read.

    Raises:
        RecountImpossibleError: the exact cells can't be had.
        DiskError: a disk operation failed.
    """
    source = partition.fold
    if source.state.spilled.unsorted:
        raise RecountImpossibleError("the partition has cell files of an earlier release, which mix months")
    replay = CellReplay(source, events, month_key)
    is_period = bool(cell_months.decode_month_key(month_key)[0])
    has_same_digest = True
    if is_period:
        has_same_digest = _fold_periods(source, events, replay, month_key, damaged)
    else:
        replay.run([])
    in_memory = _cells_of_month(source, source, month_key)
    records = _sorted_records(source, replay.fold, month_key)
    records = records[~_are_in_groups(records, in_memory)]
    combos = cell_groups.combos_of(records)
    if (combos[cell_groups.has_combo(combos)] >= source.dimensions.combo_count).any():
        raise _disagreement("they have dimension values that the checkpoint lacks")
    _check_known_cells(source, _cells_of_month(source, replay.fold, month_key), in_memory, month_key, damaged)
    expired = _check_counts(source, records, month_key, damaged)
    groups = len(np.unique(_group_names(records)))
    return CellRecount([records] if len(records) else [], len(records), groups, expired, has_same_digest)


# ---------------------------------------------------------------- thresholds


def _fold_periods(
    source: Fold, events: RawEvents, replay: CellReplay, month_key: int, damaged: Collection[str]
) -> bool:
    """Fold a month's periods, and give their thresholds the right state. Return `has_same_digest`."""
    schemas = {slot: source.schemas.record(slot).schema for slot in replay.ranges}
    watched = {slot: times for slot, times in replay.ranges.items() if schemas[slot].thresholds}
    alerts, known_ns = fired_thresholds.alert_rows(source, {}), TIME_END_NS
    if watched and not any(name in damaged for name in source.alerts.files.names):
        with contextlib.suppress(DamagedError, RecountImpossibleError):  # most metrics can do without alerts
            alerts = fired_thresholds.alert_rows(source, watched)
            known_ns = fired_thresholds.alerts_known_from(source, events)
    replay.run(fired_thresholds.reached_records(source, alerts))
    cells = replay.fold.state.cells.array[: replay.fold.state.cell_rows]
    rows = np.flatnonzero(_are_of_month(source, cells, month_key))
    recorded = fired_thresholds.fired_by(source, alerts)
    replayed = fired_thresholds.fired_by(source, fired_thresholds.alert_rows(replay.fold, watched))
    shifted = np.array([signed(account) for account in replay.shifted_accounts], np.int64)
    has_same_digest = True
    for slot, schema in schemas.items():
        own = rows[cells[rows, Cell.KEY] & _LOW == slot]
        is_over_time = schema.aggregation.is_over_time
        is_corrected = _may_be_corrected(source, slot, cells[own], replay.ranges[slot])
        if np.isin(cells[own[is_corrected], Cell.ACCOUNT], shifted).any():
            raise RecountImpossibleError(
                f"an account has a correction of metric {schema.code!r}, and got a billing day for events "
                "that were already stored: its totals depend on the order of the two, which isn't kept"
            )
        has_same_digest &= not (schema.aggregation.counts_distinct and is_corrected.any())
        if slot not in watched:
            continue
        # An event raises its alerts as it is appended; the leader raises the others once a period has begun.
        if (watched[slot][0] if is_over_time else replay.first_append_ns[slot]) < known_ns:
            if is_over_time or is_corrected.any():
                raise RecountImpossibleError(
                    f"only alert records show which thresholds of metric {schema.code!r} have fired, and "
                    "they are damaged, were deleted by retention, or stayed with another partition in a move"
                )
            continue
        for row, (account, start), was_corrected in zip(
            own.tolist(), cells[own, : Cell.KEY].tolist(), is_corrected.tolist(), strict=True
        ):
            cell = PeriodCell(slot, account, start)
            if recorded.get(cell) == replayed.get(cell):
                continue
            if is_over_time or not was_corrected:
                raise _disagreement(
                    f"they raise other alerts of metric {schema.code!r} than the recorded ones"
                )
            fired_thresholds.set_fired(replay.fold, row, recorded.get(cell, {}))
        if is_over_time:
            has_same_digest &= source.schemas.record(slot).version == 1
        elif is_corrected.any():
            has_same_digest &= not any(one.retired for one in schema.thresholds)
    return has_same_digest


def _may_be_corrected(source: Fold, slot: int, cells: Ints, times: tuple[int, int]) -> Mask:
    """Return which of a metric's cells a correction may ever have changed, given their range of time."""
    record = source.schemas.record(slot)
    if times[0] < source.rules.horizons.periods_ns(record.schema):  # retention deletes old corrections
        return np.ones(len(cells), np.bool_)
    accounts = [
        signed(account)
        for one in source.corrections
        if record.uid in (one.uid, *one.uids)
        and (one.times is None or (one.times[0] < times[1] and times[0] <= one.times[1]))
        for account in one.accounts
    ]
    return np.isin(cells[:, Cell.ACCOUNT], np.array(accounts, np.int64))


# ---------------------------------------------------------------- records


def _are_of_month(source: Fold, rows: Ints, month_key: int) -> Mask:
    """Return which cells or records belong in a month key's file, and aren't deleted by retention."""
    found: Mask = cell_months.keys_of_records(rows) == month_key
    found &= (rows[:, Cell.KEY] != FREE) & (rows[:, Cell.START] != LEVEL_START)
    if len(source.state.floors):
        found &= ~are_below_floors(rows, source.state.floors)
    return found


def _cells_of_month(source: Fold, fold: Fold, month_key: int) -> Ints:
    """Return the cells of a month key that `fold` has in memory."""
    cells = fold.state.cells.array[: fold.state.cell_rows]
    found: Ints = cells[_are_of_month(source, cells, month_key)]
    return found


def _sorted_records(source: Fold, fold: Fold, month_key: int) -> Ints:
    """Return the records of a month key's cell groups in `fold`, without the sets that no file can hold."""
    state = fold.state
    records_max = state.cell_rows + state.member_rows + int(state.counters[Counters.ROWS])
    batch = SpillBatch(cold_groups.coldest_cells_cutoff(fold, 1.0, 0), state.cell_rows, records_max)
    *_, sizes = cold_groups.set_sizes(fold)
    end = cold_groups.collect(fold, batch, 0, state.cell_rows, sizes)
    assert end == state.cell_rows, "the batch holds every cell group"
    for _ in cold_groups.collect_sets(fold, batch):
        pass
    parts = [part[_are_of_month(source, part, month_key)] for part in batch.sorted_records()]
    return np.concatenate([np.empty((0, Cell.WORDS), np.int64), *parts])


def _as_values(table: Ints) -> npt.NDArray[np.bytes_]:
    """Return each row of a table as one value, so that rows can be looked up."""
    return np.ascontiguousarray(table).view(f"S{8 * table.shape[1]}").reshape(-1)


def _group_names(rows: Ints) -> npt.NDArray[np.bytes_]:
    """Return what identifies the cell group of each cell or record, among those of one month key."""
    return _as_values(np.column_stack((rows[:, : Cell.KEY], rows[:, Cell.KEY] & _LOW)))


def _are_in_groups(rows: Ints, cells: Ints) -> Mask:
    """Return which cells or records belong to the cell groups of `cells`. All are of one month key."""
    if not len(cells):
        return np.zeros(len(rows), np.bool_)
    return np.isin(_group_names(rows), _group_names(cells))


# ---------------------------------------------------------------- checks against the checkpoint


def _disagreement(reason: str) -> RecountImpossibleError:
    return RecountImpossibleError(f"the raw events disagree with the checkpoint: {reason}")


def _check_known_cells(
    source: Fold, recounted: Ints, in_memory: Ints, month_key: int, damaged: Collection[str]
) -> None:
    """Compare the recounted cells with those in memory, and in the files that are newer than any damage."""
    newer: list[SpilledFile] = []
    for file in source.state.spilled.by_month().get(month_key, []):
        if file.name in damaged:
            break
        newer.append(file)
    parts = [in_memory]
    for records in _merged(newer):
        combos = cell_groups.combos_of(records)
        cells = records[(combos == PERIOD) | (combos < cell_groups.MEMBERS)]
        parts.append(cells[_are_of_month(source, cells, month_key) & ~_are_in_groups(cells, in_memory)])
    known = np.concatenate(parts)
    own = recounted[_are_in_groups(recounted, known)]
    if not np.array_equal(_statistics(source, known), _statistics(source, own)):
        raise _disagreement("they give other totals than the month's intact cells")


def _statistics(source: Fold, cells: Ints) -> npt.NDArray[np.bytes_]:
    """Return the cells' keys and statistics, sorted, without the offset of a set's last correction."""
    words = cells[:, : Cell.LINKS].copy()
    words[source.schemas.agg_types[cells[:, Cell.KEY] & _LOW] == AggType.COUNT_UNIQUE, Cell.LAST_OFFSET] = 0
    return np.sort(_as_values(words))


def _check_counts(source: Fold, records: Ints, month_key: int, damaged: Collection[str]) -> tuple[int, int]:
    """Compare the numbers of cells and set entries that are only in files with the checkpoint's counts.

    Return by how many the counts are too high, which is `CellRecount.expired`.
    """
    state = source.state
    missing = state.counters[[Counters.SPILLED, Counters.SPILLED_MEMBERS]]
    missing -= cell_groups.count_cells_and_set_entries(records)
    cells = state.cells.array[: state.cell_rows]
    keys = cell_months.keys_of_records(cells)
    is_complete = True
    for key, files in state.spilled.by_month().items():
        if key == month_key:
            continue
        if any(file.name in damaged for file in files):
            is_complete = False
            continue
        shadowing = cells[keys == key]
        shadowing = shadowing[_are_of_month(source, shadowing, key)]
        for other in _merged(files):
            missing -= cell_groups.count_cells_and_set_entries(other[~_are_in_groups(other, shadowing)])
    may_have_expired = state.has_dropped and may_have_expired_groups(month_key, state.floors)
    # The lost files may have lacked the set entries of erased accounts, which the recount has.
    is_erased = erased_sets.without_entries(source).offsets_of(records[:, Cell.ACCOUNT].view(np.uint64)) >= 0
    least = 0, -cell_groups.count_cells_and_set_entries(records[is_erased])[1]
    if (missing < least).any() or (is_complete and not may_have_expired and (missing > 0).any()):
        raise _disagreement(
            f"its counts of cells and set entries in files differ by {missing[0]} and {missing[1]}"
        )
    return (int(missing[0]), int(missing[1])) if is_complete else (0, 0)


def _merged(files: Sequence[SpilledFile]) -> Iterator[Ints]:
    """Yield the merged records of files that the caller takes for intact."""
    try:
        yield from merged_records(files) if files else ()
    except DamagedError as error:
        raise RecountImpossibleError(f"a further cell file is damaged: {error}") from error
