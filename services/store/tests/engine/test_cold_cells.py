"""A thread loads spilled cells before the fold or a read needs them, and it loads all the blocks that they
need.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest

from tallymark_protocol.messages import StoreAlerts, StoreRealtime, StoreTotals
from tallymark_protocol.model import AggType, DimensionFilter, MetricSchema
from tallymark_store.calls.spilled_reads import alerts_loader, check_spilled_cells
from tallymark_store.checkpoints import spiller
from tallymark_store.fold import Fold, erased_values
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_groups import BLOCK_BYTES, BLOCK_RECORDS
from tallymark_store.fold.files.cell_months import Ages
from tallymark_store.fold.files.wanted_groups import WantedGroups
from tallymark_store.fold.reads.account_totals import day_rows, period_stats
from tallymark_store.fold.snapshots import snapshot_of
from tallymark_store.partition.account_names import NamesChange
from tallymark_store.wal.errors import DamagedError, WouldWaitError

from ..checkpoints.test_aging import SUM, Years, start_of
from ..cluster_driver import Cluster
from ..payload_builder import event
from ..store_driver import DAY


@pytest.fixture
def years() -> Years:
    """Return a store whose first month is in cold files of several blocks each."""
    years = Years()
    years.use(0, 1_500)
    years.age(3)
    for file in years.fold.state.spilled.files:
        years.fold.state.replace_files([file], file.cold_copy())
    return years


def damage_others(years: Years, wanted: list[WantedGroups]) -> int:
    """Damage, or mend again, each block of cells that no list has. Return their number."""
    listed = {
        (view.ctypes.data, block)
        for units in wanted
        for view, starts, ends in units._pages_to_load()._parts
        for start, end in zip(starts.tolist(), ends.tolist(), strict=True)
        for block in range(start, end, BLOCK_BYTES)
    }
    others = [
        (file.name, block)
        for file in years.fold.state.spilled.files
        for block in range(BLOCK_BYTES, BLOCK_BYTES * (1 - -file.records // BLOCK_RECORDS), BLOCK_BYTES)
        if (file.data.ctypes.data, block) not in listed
    ]
    for name, block in others:
        years.checkpoints(0).flip_bit(name, block + 30)
    return len(others)


@pytest.mark.parametrize("records", [1, 3])
def test_a_fold_reads_only_the_blocks_that_it_has_listed(years: Years, records: int) -> None:
    for number in range(records):
        events = [
            event(20 * number + 7, code, value=1, time=start_of(0) + day * DAY, properties={"k": "v1"})
            for code in ("sum", "set", "ever")
            for day in range(27)
        ]
        years.append(0, events, [(8, number, years.time_ns, len(events), number)], years.time_ns)
    partition, wanted = years.partitions[0], []
    partition.high_watermark, before = partition.log_end, digest_of(years.fold)

    def refuse(units: WantedGroups) -> None:
        wanted.append(units)
        raise WouldWaitError(units.load)

    with pytest.raises(WouldWaitError):
        years.backlogs[0].fold_next(partition, 0, refuse)
    assert digest_of(years.fold) == before
    assert damage_others(years, wanted) > 10
    assert years.backlogs[0].fold_next(partition)
    assert partition.applied == partition.log_end


def test_events_of_the_present_list_nothing(years: Years) -> None:
    years.append(0, [event(7, "sum", value=1)], [(8, 0, years.time_ns, 1, 0)], years.time_ns)
    partition, wanted = years.partitions[0], []
    partition.high_watermark = partition.log_end
    years.backlogs[0].fold_next(partition, 0, wanted.append)
    check_spilled_cells(years.fold, StoreRealtime(0, "sum", 7), years.time_ns, wanted.append)
    assert wanted == []


def test_a_read_reads_only_the_blocks_that_it_has_listed(years: Years) -> None:
    for account in range(0, 75, 7):
        wanted: list[WantedGroups] = []
        check_spilled_cells(
            years.fold, StoreTotals(0, "sum", account, [(start_of(0), start_of(1))]), 0, wanted.append
        )
        damage_others(years, wanted)
        days = day_rows(years.fold, account, SUM, start_of(0), start_of(1)).rows
        damage_others(years, wanted)
        wanted.clear()
        check_spilled_cells(years.fold, StoreRealtime(0, "sum", account), start_of(0), wanted.append)
        damage_others(years, wanted)
        assert period_stats(years.fold, account, SUM, start_of(0))[0].count == days[0].stats.count
        damage_others(years, wanted)


def test_a_page_of_alerts_loads_its_records_only_if_files_have_them(
    years: Years, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, loaded = years.fold.alerts.files, []
    assert files.end > 20
    assert alerts_loader(years.fold, StoreAlerts(0, from_position=files.end)) is None
    assert alerts_loader(years.fold, StoreAlerts(0, start_ns=start_of(2))) is None
    monkeypatch.setattr(AlertFile, "load", lambda _, *positions: loaded.append(positions))
    alerts_loader(years.fold, StoreAlerts(0, from_position=5, limit=10))()
    assert loaded == [(5, 15)]


@pytest.mark.ci
async def test_appends_go_on_while_the_fold_waits_for_its_cells(monkeypatch: pytest.MonkeyPatch) -> None:
    """The followers fold from their logs, and pause in the same way."""
    monkeypatch.setattr(spiller, "POLL_S", 0.01)
    may_go_on = threading.Event()

    def check(pages: object) -> None:
        # The leader has verified the blocks before it logs an event. They have left memory again by the fold.
        is_of_fold = any(frame.f_code is Fold.apply.__code__ for frame, _ in traceback.walk_stack(None))
        if isinstance(pages, WantedGroups) and len(pages) and is_of_fold:
            raise WouldWaitError(lambda: may_go_on.wait(30))

    cluster = Cluster(lease_ttl_s=3.0, ages=Ages(interval_ns=10**7))
    cluster.check_pages = check
    await cluster.create()
    await cluster.start()
    try:
        old_ns = cluster.clock.now_ns() - 200 * DAY
        late = [event(1, "sum", value=1, time=old_ns)]
        await cluster.append_anywhere(late, (1, 1))
        partitions = [node.store.partitions[0] for node in cluster.nodes.values()]
        await cluster.until(lambda: all(one.fold.state.spilled_cell_count == 2 for one in partitions))
        await cluster.append_anywhere(late, (1, 2))
        await cluster.until(lambda: all(one.is_loading for one in partitions))
        await cluster.append_anywhere(late, (1, 3))
        count = asyncio.ensure_future(cluster.count(await cluster.wait_leader(), 1, at_ns=old_ns))
        await cluster.append_anywhere([event(2, "sum", value=1)], (1, 4))
        assert not count.done()
        may_go_on.set()
        assert await count == 3
        await cluster.check_digests()
    finally:
        may_go_on.set()
        await cluster.close()


def texts_of(fold: Fold) -> bytes:
    return fold.dimensions.snapshot()["dimension_pool"].tobytes()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_erasure_reads_files_only_in_the_scan_that_it_hands_out(is_damaged: bool) -> None:
    """The files are damaged either before the scan, or after it."""
    years = Years()
    events = [
        event(account, "sum", value=1, time=start_of(0), properties={"k": text})
        for account, text in ((1, "private"), (1, "shared"), (2, "shared"))
    ]
    years.append(0, events, [(8, 0, years.time_ns, 3, 0)], years.time_ns)
    years.sync()
    years.age(3)
    fold = years.fold
    erase = partial(erased_values.erase, fold, [1], fold.applied, years.time_ns, may_wait=False)
    if is_damaged:
        assert damage_others(years, [])
    with pytest.raises(erased_values.WouldScanError) as raised:
        erase()
    raised.value.wait()
    assert b"private" in texts_of(fold)
    assert damage_others(years, [])
    with pytest.raises(DamagedError) if is_damaged else nullcontext():
        erase()
    assert (b"private" in texts_of(fold), fold.erased.offset_of(1) < 0) == (is_damaged, is_damaged)
    assert b"shared" in texts_of(fold)


@pytest.mark.ci
async def test_appends_and_checkpoints_go_on_while_threads_scan_for_an_erasure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A digest has taken its turn, and waits for the erasure.

    All replicas end as a recount of their logs does.
    """
    may_go_on, kept_combos = threading.Event(), erased_values._combos_still_in_use

    def slowly(*args: Any) -> Any:
        assert threading.current_thread() is not threading.main_thread()
        may_go_on.wait(30)
        return kept_combos(*args)

    monkeypatch.setattr(erased_values, "_combos_still_in_use", slowly)
    monkeypatch.setattr(spiller, "POLL_S", 0.01)
    cluster = Cluster(lease_ttl_s=3.0, ages=Ages(interval_ns=10**7))
    await cluster.create(MetricSchema(code="sum", agg_type=AggType.SUM, filters=[DimensionFilter(key="k")]))
    await cluster.start()
    try:
        old_ns = cluster.clock.now_ns() - 200 * DAY
        used = ((1, "private"), (1, "shared"), (2, "shared"))
        await cluster.append_anywhere(
            [event(one, "sum", value=1, time=old_ns, properties={"k": text}) for one, text in used], (1, 1)
        )
        partitions = [node.store.partitions[0] for node in cluster.nodes.values()]
        await cluster.until(lambda: all(one.fold.state.spilled_cell_count >= 5 for one in partitions))
        name = await cluster.wait_leader()
        store = cluster.nodes[name].store
        led = store.partitions[0]
        store.control_records.append_names(led, NamesChange(forgotten=[1], erased=[1]))
        await cluster.until(lambda: all(one.is_loading and one.fold.state.held for one in partitions))
        await cluster.append_anywhere([event(2, "sum", value=1)], (1, 2))
        async with store.folding.lock_totals(led) as run:
            await run(partial(snapshot_of, led.fold))
        assert led.fold.state.held
        digest = asyncio.ensure_future(store.folding.digest(led))
        await cluster.append_anywhere([event(2, "sum", value=1)], (1, 3))
        assert not digest.done()
        may_go_on.set()
        await digest
        assert await cluster.count(name, 2) == 2
        await cluster.check_digests()
        for one in partitions:
            assert (b"private" in texts_of(one.fold), b"shared" in texts_of(one.fold)) == (False, True)
    finally:
        may_go_on.set()
        await cluster.close()
