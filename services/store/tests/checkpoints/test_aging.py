"""Ended months leave memory by their age, into files that never change, and retention deletes them on every
replica alike.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from tallymark_core.layouts import Cell, Counters
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import StoreBackup, StoreBackupRead
from tallymark_protocol.model import AggType, AlertThreshold, DimensionFilter, MetricSchema, PeriodType
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints import checkpoint, checkpointer, spill_writer, spiller
from tallymark_store.checkpoints.spilled_files import files_to_compact, write_cells
from tallymark_store.engine.alert_tail import _new_alerts
from tallymark_store.fold import Fold, cold_groups
from tallymark_store.fold.cell_floors import drop_cells
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.cell_files import SpillBatch
from tallymark_store.fold.files.cell_months import Ages
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.reads.account_totals import day_rows, period_stats
from tallymark_store.fold.reads.day_cells import memory_and_spilled
from tallymark_store.fold.snapshots import snapshot_of
from tallymark_store.partition.folder import folder
from tallymark_store.wal import DamagedError

from ..cluster_driver import Cluster
from ..payload_builder import event
from ..power_cut import CrashAt
from ..power_steps import cut_power
from ..spilled_driver import SpilledDriver
from ..store_driver import DAY, metric

SUM, SET, EVER = range(3)  # slots
THRESHOLDS = [AlertThreshold(code="t", value=20, recurring=True)]
SCHEMAS = [
    metric(5, code="sum", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR,
           filters=[DimensionFilter(key="k")], thresholds=THRESHOLDS),
    metric(6, code="set", agg_type=AggType.COUNT_UNIQUE, period_type=PeriodType.CALENDAR),
    metric(7, code="ever", agg_type=AggType.SUM, period_type=PeriodType.LIFETIME,
           time_zone="America/New_York"),
]  # fmt: skip


def start_of(month: int) -> int:
    """Return the first instant of a month. Month 0 is January 2027."""
    return int(
        (np.datetime64("2027-01") + np.timedelta64(month, "M")).astype("datetime64[ns]").astype(np.int64)
    )


class Years(SpilledDriver):
    """A store without a loop that lives through months."""

    def __init__(self) -> None:
        super().__init__()
        self.time_ns, self.sent, self.shrunk = start_of(0), 0, list[int]()
        self.raise_rules(0, self.time_ns)
        for record in SCHEMAS:
            self.schema(0, record, self.time_ns)

    @property
    def fold(self) -> Fold:
        return self.partitions[0].fold

    def use(self, month: int, count: int = 90) -> None:
        """Send events of a month, on its last day or later."""
        self.sent += 1
        self.time_ns, rng = max(self.time_ns, start_of(month + 1) - DAY), random.Random(self.sent)
        events = [
            event(
                rng.randrange(max(count // 20, 4)),
                ("sum", "set", "ever")[number % 3],
                value=rng.randrange(9),
                time=start_of(month) + rng.randrange(27 * DAY),
                properties={"k": f"v{rng.randrange(3)}"},
            )
            for number in range(count)
        ]
        self.append(0, events, [(7, self.sent, self.time_ns, count, self.sent)], self.time_ns)
        self.sync()

    def aging(self) -> spiller.Spilling:
        clock: Any = SimpleNamespace(now_ns=lambda: self.time_ns, monotonic_ns=int)
        return self.spilling(aging=spiller.Aging(Ages(), clock, self.shrunk.append))

    def age(self, month: int = 0, days: int = 0) -> None:
        """Spill what is old on a day of a month, or now if that is later."""
        self.time_ns = max(self.time_ns, start_of(month) + days * DAY)
        asyncio.run(self.aging().catch_up())

    def spill_unsorted(self) -> None:
        """Move all cells to one file, as earlier releases did."""
        fold = self.fold
        *_, sizes = cold_groups.set_sizes(fold)
        piece = SpillBatch(cold_groups.coldest_cells_cutoff(fold, 1.0, 0), fold.state.cell_rows, 1)
        cold_groups.collect(fold, piece, 0, fold.state.cell_rows, sizes)
        list(cold_groups.collect_sets(fold, piece))
        what = piece.sorted_records(), piece.record_count, piece.group_count
        fold.state.add_file(write_cells(self.checkpoints(0), checkpoint.cells_name(0, self.sent), 0, *what))
        cold_groups.evict(fold, piece, 0, piece.group_count)

    def starts_in_memory(self, slot: int, *, of_periods: bool) -> set[int]:
        cells = snapshot_of(self.fold)["cells"]
        is_asked = (cells[:, Cell.KEY] & 0xFFFFFFFF == slot) & ((cells[:, Cell.KEY] < 0) == of_periods)
        return set(cells[is_asked, Cell.START].tolist())


def lived(months: int) -> Years:
    years = Years()
    for month in range(months):
        years.use(month)
    return years


def test_a_month_leaves_memory_as_a_whole_when_it_is_old() -> None:
    """Days go 7 days after their month's end, and periods, sets and alert records 35 days.

    A restart holds no freed row.
    """
    years = lived(2)
    before, alerts = years.partitions[0].digest(), years.fold.alerts.at(range(years.fold.alerts.count))
    years.age(2, 3)
    assert min(years.starts_in_memory(SUM, of_periods=False)) >= start_of(1)
    assert years.starts_in_memory(SET, of_periods=True) == {start_of(0), start_of(1)}
    assert years.fold.alerts.files.end == 0
    years.age(2, 7)
    assert years.starts_in_memory(SUM, of_periods=False) == set()
    assert years.starts_in_memory(SET, of_periods=True) == {start_of(1)}
    assert years.starts_in_memory(EVER, of_periods=True) == {0}
    assert 0 < years.fold.alerts.files.end == sum(one.triggered_at_ns < start_of(1) for one in alerts)
    assert years.shrunk == [0, 0]
    years.checkpoint(0)
    years.crash()
    assert years.fold.state.counters[[Counters.FREE_CELLS, Counters.FREE_MEMBERS]].tolist() == [0, 0]
    assert years.fold.state.cell_rows == 3 * 4
    assert years.fold.state.spilled.memory_bytes == 0
    assert years.partitions[0].digest() == before


@pytest.mark.ci
def test_late_events_leave_the_large_file_of_their_month_alone() -> None:
    """They make one small further file, and later months don't touch either."""
    years = Years()
    years.use(0, 1_500)
    years.age(1, 8)
    (large,) = [file for file in years.fold.state.spilled.files if file.records > 500]
    for month in range(1, 6):
        years.use(0, 6)
        years.use(month)
        years.age(month + 1, 8)
        assert years.fold.state.spilled.by_month()[large.month][1:] == [large]
    assert years.fold.state.spilled.month_files_max == 2
    years.check_digests()


def test_a_month_is_merged_when_its_further_files_are_large() -> None:
    """Whatever comes late, a month has few files."""

    def merged(*sizes: int) -> int:
        files: Any = [SimpleNamespace(records=size) for size in sizes]
        return len(files_to_compact(files))

    assert [merged(9), merged(9, 9), merged(9, 10**6), merged(9, 200, 10**6)] == [0, 2, 0, 2]
    assert [merged(9, 10**6, 10**6), merged(300, 2_000, 10**4), merged(600, 2_000, 10**4)] == [3, 0, 3]


def test_a_scan_reads_only_the_files_of_its_range() -> None:
    """Damage in all other files goes unnoticed."""
    years = lived(4)
    years.age(8)
    spilled = years.fold.state.spilled
    (asked,) = spilled.overlapping(0, start_of(2) + DAY, start_of(2) + 20 * DAY)
    for file in [*spilled.files[:asked], *spilled.files[asked + 1 :]]:
        years.checkpoints(0).flip_bit(file.name, 4_100)
    assert len(list(memory_and_spilled(years.fold, 2 * SUM, start_of(2), start_of(3)))) == 2
    assert day_rows(years.fold, 1, SUM, start_of(2), start_of(3)).rows
    with pytest.raises(DamagedError):
        day_rows(years.fold, 1, SUM, start_of(1), start_of(3))


def test_own_months_and_distant_times_have_keys_of_their_own() -> None:
    """Keys ascend with the starts, and are too few to reach the limit of files."""
    starts = [OWN_MONTH, OWN_MONTH + start_of(0), OWN_MONTH + start_of(1), -DAY, start_of(0), 2**63 - 2]
    keys = [cell_months.key_of(is_period, start) for is_period in (0, 1) for start in starts]
    assert keys == sorted(set(keys))
    assert cell_months.key_of(0, -DAY) == cell_months.key_of(0, start_of(-400))
    assert cell_months.decode_month_key(keys[-2]) == (1, start_of(0), start_of(1))
    cut = Ages().cut(start_of(3) + 7 * DAY)
    assert [cell_months.is_old(key, cut) for key in keys[7:9]] == [True, False]
    assert cell_months.KEY_COUNT * 3 // 4 < checkpoint.CELL_FILES_MAX // 2


def unsorted_years() -> Years:
    """Return a store with three copies of some cell groups: in two files that mix months, and in a file of
    their month.
    """
    years = Years()
    for spill in (years.spill_unsorted, years.spill_unsorted, years.spill_cells):
        for month in range(3):
            years.use(month)
        spill()
    years.checkpoint(0)
    return years


def test_files_that_mix_months_are_sorted_once() -> None:
    """The newest copy of each cell group still counts."""
    years = unsorted_years()
    assert len(years.fold.state.spilled.unsorted) == 2
    before = years.partitions[0].digest()
    years.age()
    spilled = years.fold.state.spilled
    assert spilled.unsorted == []
    assert years.partitions[0].digest() == before
    names = spilled.names
    years.age()
    assert spilled.names == names
    years.use(1)
    years.check_digests()


def test_a_sort_that_fails_leaves_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """Attempts must not fill the disk."""
    years = unsorted_years()
    before, calls = years.files(), []

    def write(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        if len(calls) == 3:
            raise DiskError("write", "cells", 5)
        return write_cells(*arguments, **options)

    monkeypatch.setattr(spill_writer, "write_cells", write)
    years.age()
    assert (len(calls), years.files()) == (3, before)
    assert len(years.fold.state.spilled.unsorted) == 2


@pytest.mark.long
def test_power_may_go_while_months_are_sorted_and_spilled() -> None:
    """FOLD-1: each start comes to the state that the log says."""

    def work(calls: list[int]) -> None:
        years = unsorted_years()
        years.use(3)
        expected = years.partitions[0].digest()
        years.calls = calls
        try:
            years.age(6)
            years.checkpoint(0)
        except CrashAt:
            years.calls = None
            years.crash()
            years.age()
            assert years.partitions[0].digest() == expected

    assert cut_power(work, samples=25) > 40


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(12))
def test_replicas_delete_the_same_cells_whatever_they_have_spilled(seed: int) -> None:
    """Digests agree at once, and counts when the files have followed.

    Late events below the floors count alike.
    """
    rng, plain, other = random.Random(seed), Years(), Years()

    def restart() -> None:
        other.checkpoint(0)
        other.crash()

    for month in range(6):
        late = rng.randrange(month + 1)
        for used in (month, late):
            for years in (plain, other):
                years.use(used)
            rng.choice([other.age, other.spill_cells, other.spill_unsorted, int])()
        other.use(late, 9)
        plain.use(late, 9)
        days_ns, periods_ns = start_of(month - 1) + seed % 2 * 9 * DAY, start_of(month - 2)
        for years in (plain, other):
            cutoffs = {SUM: (days_ns, periods_ns), SET: (0, periods_ns), EVER: (days_ns, periods_ns)}
            drop_cells(years.fold.state, years.fold.schemas, cutoffs)
        restart()
        assert digest_of(other.fold) == digest_of(plain.fold)
    other.age()
    assert digest_of(other.fold) == digest_of(plain.fold)
    state = other.fold.state
    assert (state.cell_count, state.member_count) == (
        plain.fold.state.cell_count,
        plain.fold.state.member_count,
    )
    assert not state.has_dropped
    assert not state.spilled.may_have(0, 0, days_ns - DAY)
    assert not state.spilled.may_have(1, 1, periods_ns)
    assert day_rows(other.fold, 1, SUM, start_of(0), days_ns).rows == []
    assert day_rows(other.fold, 1, SUM, start_of(5), start_of(6)).rows
    assert period_stats(other.fold, 1, SET, periods_ns - 1)[0] is None
    assert period_stats(other.fold, 1, SET, periods_ns)[0] is not None
    assert sum(period_stats(other.fold, account, EVER, 0)[0].count for account in range(4)) == 6 * 63


def test_cells_that_are_deleted_while_their_file_is_written_stay_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The file is given up, and the counts stay right."""
    plain, years = lived(3), lived(3)
    cutoffs = {SUM: (start_of(2), start_of(1))}
    calls = []

    def write(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        if len(calls) == 2:
            drop_cells(years.fold.state, years.fold.schemas, cutoffs)
        return write_cells(*arguments, **options)

    monkeypatch.setattr(spill_writer, "write_cells", write)
    years.age(6)
    drop_cells(plain.fold.state, plain.fold.schemas, cutoffs)
    assert digest_of(years.fold) == digest_of(plain.fold)
    assert years.fold.state.cell_count == plain.fold.state.cell_count


@pytest.mark.parametrize("kept_month", [1, pytest.param(3, marks=pytest.mark.ci)])
def test_replicas_delete_the_same_alert_records(kept_month: int) -> None:
    """Whole files go, numbers stay, and a subscriber at a deleted position goes on with the first kept
    record.
    """
    plain, years = lived(3), lived(3)
    years.age(6)
    count = years.fold.alerts.count
    kept = [one for one in years.fold.alerts.at(range(count)) if one.triggered_at_ns >= start_of(kept_month)]
    for one in (plain, years):
        one.fold.alerts.drop_before(start_of(kept_month))
        one.fold.alerts.drop_before(start_of(0))
    assert digest_of(years.fold) == digest_of(plain.fold) != digest_of(lived(3).fold)
    years.age()
    assert len(years.fold.alerts.files.files) == 3 - kept_month
    for one in (plain, years):
        one.checkpoint(0)
        one.crash()
        alerts = one.fold.alerts
        assert (alerts.count, alerts.at(alerts.find(0, count))) == (count, kept)
        assert alerts.at_time(0) == _new_alerts(one.partitions[0], 0).start == count - len(kept)
        one.use(7)
    assert digest_of(years.fold) == digest_of(plain.fold)


# ---------------------------------------------------------------- running stores


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Return three stores without a memory limit, whose checkpoints list the files of an event's ended
    month.
    """
    monkeypatch.setattr(spiller, "POLL_S", 0.01)
    monkeypatch.setattr(checkpointer, "POLL_S", 0.01)
    cluster = Cluster(lease_ttl_s=1.5, ages=Ages(interval_ns=10**7))
    await cluster.create()
    await cluster.start()
    await cluster.append_anywhere([event(1, "sum", value=1, time=cluster.clock.now_ns() - 200 * DAY)], (1, 1))
    await cluster.check_digests()
    for node in cluster.nodes.values():
        await cluster.until(lambda node=node: node.store.partitions[0].fold.state.spilled_cell_count == 2)
        await node.checkpointer.take()
    yield cluster
    await cluster.close()


@pytest.mark.ci
async def test_a_later_backup_reads_only_the_old_files_that_it_asks_for(cluster: Cluster) -> None:
    """It finds damage in such a file before it hands out any of its bytes."""
    node = cluster.nodes[await cluster.wait_leader()]
    name = node.manifests[0].cell_files[0]
    first = await node.backups.begin(StoreBackup(0, data_format=DATA_FORMAT))
    node.disk.at("checkpoints").at(folder(0)).flip_bit(name, 4_200)
    second = await node.backups.begin(StoreBackup(0, data_format=DATA_FORMAT))
    assert [file for file in second.files if file.name == name] == [
        one for one in first.files if one.name == name
    ]
    assert not node.store.partitions[0].damaged_files, "the list is the manifest's, and no file was read"
    with pytest.raises(TallymarkError, match=name):
        await node.backups.read(StoreBackupRead(second.token, name, 0, 100))


async def test_freed_rows_return_to_the_system_when_the_budget_has_shrunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Sets and thresholds go on in the new memory, as a replica that has never spilled shows."""
    monkeypatch.setattr(spiller, "POLL_S", 0.01)
    cluster = Cluster(lease_ttl_s=3.0)
    await cluster.create(MetricSchema(code="sum", agg_type=AggType.SUM, thresholds=THRESHOLDS))
    await cluster.create(MetricSchema(code="set", agg_type=AggType.COUNT_UNIQUE))
    await cluster.start()
    try:
        events = [event(account, code, value=15) for account in range(1, 400) for code in ("sum", "set")]
        await cluster.append_anywhere(events, (1, 1))
        (short, *others) = cluster.nodes.values()
        state = short.store.partitions[0].fold.state
        await cluster.until(lambda: state.cell_rows >= 3 * 399)
        short.capacity.limit_bytes = None
        short.spilling.use_budgets(30_000, 1 << 20)
        await cluster.until(lambda: state.cell_rows < 2 * 399)
        await cluster.append_anywhere(events, (1, 2))
        folds = [node.store.partitions[0].fold for node in (short, *others)]
        await cluster.until(lambda: all(fold.alerts.count == 399 and not fold.state.held for fold in folds))
        assert len({digest_of(fold) for fold in folds}) == 1
    finally:
        await cluster.close()
