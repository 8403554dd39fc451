"""A month's recounted cells equal those of the undamaged files, or the recount is refused."""

from __future__ import annotations

import asyncio
import shutil

import msgspec
import numpy as np
import pytest
from tests.plugins.tiers import rest_for_release

from tallymark import AggType, DimensionFilter, Event, UniqueType
from tallymark_core.layouts import Alert, Cell, Counters
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.horizons import Horizons
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.fold import erased_sets
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.rules import DeleteMonths, Predecessor
from tallymark_store.queries.scan.archived_files import Dropped
from tallymark_store.repair import raw_events
from tallymark_store.repair.cell_recount import recount_cells
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.whole_files import read_file, write_synced

from ..payload_builder import event
from ..store_driver import Driver
from .histories import DAY, EVERY_20, HOUR, START, live, metric, serving, stopped
from .stopped_store import StoppedPartition

START_NS = int(START.timestamp()) * 10**9
DAYS, PERIODS = (cell_months.key_of(is_period, START_NS) for is_period in (0, 1))


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    folder = tmp_path_factory.mktemp("history")
    asyncio.run(live(folder, 1, rounds=4, corrects=False))
    return folder


@pytest.fixture
def store(history):
    found = stopped(history)
    found.spill_all()
    return found


def replace_all(store):
    """Replace every month's files, first with some groups in memory, and then with all in files."""
    found = [store.replace(key) for key in store.month_keys]
    store.spill_all()
    return found + [store.replace(key) for key in store.month_keys]


def test_recounted_months_have_the_digest_of_the_undamaged_files(history):
    store = stopped(history)
    fold = store.partition.fold
    assert 0 < store.partition.index.log_start < store.partition.applied
    slots = {row[Alert.METRIC] & 0xFF for _, rows in fold.alerts.parts(0, fold.alerts.count) for row in rows}
    assert {"sum", "stored"} <= {fold.schemas.record(slot).schema.code for slot in slots}
    assert all(one.has_same_digest for one in replace_all(store))
    assert any(cell_months.decode_month_key(key)[1] < cell_months.OWN_MONTHS_END for key in store.month_keys)


def test_a_missing_file_is_recounted_without_reading_it(history, tmp_path):
    twin, folder = (
        stopped(history),
        shutil.copytree(history, tmp_path / "data", ignore=shutil.ignore_patterns("wal")),
    )
    (folder / "store" / "wal").symlink_to(history / "store" / "wal")
    key = twin.month_keys[0]
    (path,) = folder.rglob(twin.partition.fold.state.spilled.by_month()[key][-1].name)
    path.unlink()
    store = stopped(folder)
    assert list(store.partition.damaged_files) == [path.name]
    store.install(key, recount_cells(store.partition, store.events, key, store.partition.damaged_files))
    assert store.partition.digest() == twin.partition.digest()


def test_events_are_ordered_by_the_rules_of_their_offsets():
    """Under version 1 an event from a fast clock stays the latest; from version 2 on it doesn't."""
    driver = Driver()
    driver.schema(0, make_record(1, metric("latest", AggType.LATEST)), START_NS)
    minute = 60 * 10**9
    for number, (account, ahead) in enumerate([(1, 50), (1, 40), (2, 50), (2, 0), (3, 50), (3, 40)]):
        now_ns = START_NS + number
        if number == 3:
            driver.raise_rules(0, now_ns)
        sent = event(account, "latest", value=number, time=now_ns + ahead * minute)
        driver.append(0, [sent], [(1, number, now_ns, 1, 0)], now_ns)
    driver.sync()
    driver.checkpoint(0)
    store = StoppedPartition(driver.disk)
    store.spill_all()
    assert store.replace(PERIODS).batches[0][:, Cell.LAST_VALUE].tolist() == [0, 3, 5]


def test_tables_may_end_anywhere(store, monkeypatch):
    monkeypatch.setattr(raw_events, "TABLE_EVENTS", 13)
    assert store.replace(DAYS).has_same_digest
    assert store.replace(PERIODS).has_same_digest


@pytest.mark.long
@pytest.mark.parametrize("seed", rest_for_release(range(6), 2))
async def test_corrected_months_are_recounted(tmp_path, seed):
    await live(tmp_path, seed, rounds=7, corrects=True)
    store = stopped(tmp_path)
    assert len(store.partition.fold.corrections.excluded)
    replace_all(store)


async def corrected(folder):
    """Return a store whose thresholds fired for events that were then removed, and fired again afterwards."""
    users = metric("users", AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING)
    async with serving(folder, metric("sum", thresholds=[EVERY_20]), users) as server:
        early = START - 2 * DAY
        await server.ingest(
            Event(1, "sum", 70, early), Event(2, "sum", 5, early), Event(1, "users", "a", early)
        )
        for code in ("sum", "users"):
            await server.correct(code, "wrong", early, early + HOUR)
        await server.ingest(Event(1, "sum", 30), Event(2, "sum", 19), Event(1, "users", "b"))
        await server.drop_log()
    store = stopped(folder)
    store.spill_all()
    return store


@pytest.mark.ci
async def test_thresholds_after_a_correction_come_from_alert_records(tmp_path):
    store = await corrected(tmp_path)
    assert store.replace(DAYS).has_same_digest
    assert not store.replace(PERIODS).has_same_digest  # the set has lost the offset of its correction
    fold = store.partition.fold
    fold.rules = msgspec.structs.replace(fold.rules, predecessors=(Predecessor(7, fold.applied),))
    with pytest.raises(RecountImpossibleError, match="thresholds of metric 'sum'"):
        store.recount(PERIODS)


@pytest.mark.ci
async def test_a_corrected_month_that_began_under_stored_events_is_refused(tmp_path):
    """The billing month's cell lacks the early event, until the correction counts the month again."""
    async with serving(tmp_path, metric("sum")) as server:
        await server.ingest(Event(1, "sum", 1, START + HOUR / 2))
        await server.client.accounts.set_billing(1, day=17, time_zone="UTC")
        await server.ingest(Event(1, "sum", 2, START + HOUR / 4), Event(1, "sum", 4, START + HOUR / 3))
        await server.correct("sum", "two", START, START + HOUR * 0.3)
    store = stopped(tmp_path)
    store.spill_all()
    with pytest.raises(RecountImpossibleError, match="got a billing day for events that were already stored"):
        store.recount(cell_months.key_of(1, START_NS + OWN_MONTH))
    assert store.replace(PERIODS).has_same_digest


@pytest.mark.long
async def test_a_day_with_too_many_combinations_keeps_the_same_ones(tmp_path):
    most = limits.DIMENSION_COMBINATIONS_MAX
    async with serving(tmp_path, metric("sum", filters=[DimensionFilter(key="user")])) as server:
        await server.ingest(*(Event(1, "sum", 1, START - HOUR, {"user": str(-n)}) for n in range(most + 5)))
        await server.correct("sum", "first", START - DAY, START, where={"user": "0"})
        await server.drop_log()
    store = stopped(tmp_path)
    store.spill_all()
    assert store.replace(DAYS).has_same_digest


@pytest.mark.parametrize(
    "has_texts", [pytest.param(False, marks=pytest.mark.long), pytest.param(True, marks=pytest.mark.ci)]
)
async def test_an_erased_account_is_recounted_unless_its_texts_are_needed(tmp_path, has_texts):
    schemas = (
        metric("declared", filters=[DimensionFilter(key="region", values=["eu"])]),
        metric("free", filters=[DimensionFilter(key="region")]),
        metric("users", AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING),
    )
    async with serving(tmp_path, *schemas) as server:
        await server.ingest(*(Event(1, "declared", 1, None, {"region": one}) for one in ("eu", "home")))
        account = 1 if has_texts else 2
        await server.ingest(Event(account, "free", 1, None, {"region": "home"}), Event(account, "users", "a"))
        await server.drop_log()
        assert (await server.client.accounts.erase(1, wait=30)).is_finished
    store = stopped(tmp_path)
    store.spill_all()
    for key, lost in ((DAYS, "dimension values"), (PERIODS, "distinct values")):
        if has_texts:
            with pytest.raises(RecountImpossibleError, match=f"an erasure has removed an account's {lost}"):
                store.recount(key)
        else:
            assert store.replace(key).has_same_digest


async def test_a_file_without_an_erased_accounts_set_entries_is_recounted(tmp_path):
    async with serving(tmp_path, metric("users", AggType.COUNT_UNIQUE)) as server:
        await server.ingest(*(Event(account, "users", value) for account in (1, 2) for value in range(5)))
        await server.drop_log()
        assert (await server.client.accounts.erase(1, wait=30)).is_finished
    store = stopped(tmp_path)
    state, digest = store.partition.fold.state, store.partition.digest()
    list(erased_sets.drop_entries(store.partition.fold))
    store.spill_all()
    assert (state.member_count, store.partition.digest()) == (5, digest)
    found = store.recount(PERIODS)
    store.install(PERIODS, found)
    assert (found.expired, store.partition.digest()) == ((0, -5), digest)


def test_groups_that_retention_has_deleted_are_left_out(store):
    fold = store.partition.fold
    month = month_number(START_NS) + 1
    fold.put_rules(DeleteMonths(Horizons(month, 0)), fold.applied, 0)
    fold.applied -= 1  # the log doesn't have that record
    spilled = fold.state.spilled_cell_count
    found = store.replace(DAYS)
    assert found.record_count, "a lifetime's days are kept"
    assert fold.state.spilled_cell_count == spilled - found.expired[0] < spilled


def test_missing_raw_events_are_refused(store):
    whole = store.archived
    first = whole.files[0]
    uid = store.partition.fold.schemas.record(store.partition.fold.schemas.slot_of("sum")).uid
    dropped = Dropped("sum", uid, 1, START_NS, START_NS + 1, 0, first.end_offset, START_NS + 1)
    remote = msgspec.structs.replace(first, is_remote=True)
    for changes, reason in (
        ({"files": whole.files[1:], "gaps": ((0, first.end_offset),)}, "neither the archive nor the log"),
        ({"files": whole.files[1:], "start_offset": first.end_offset}, "neither the archive nor the log"),
        ({"files": whole.files[:1], "end_offset": first.end_offset}, "neither the archive nor the log"),
        ({"files": (remote, *whole.files[1:])}, "only in remote storage"),
        ({"dropped": (dropped,)}, "retention has dropped raw events of metric 'sum'"),
        ({"files": whole.files[1:]}, "the raw events disagree with the checkpoint"),
    ):
        store.archived = msgspec.structs.replace(whole, **changes)
        with pytest.raises(RecountImpossibleError, match=reason):
            store.recount(DAYS)
    store.archived = msgspec.structs.replace(whole, dropped=(dropped,))
    store.replace(DAYS + 1)
    store.archived = None
    with pytest.raises(RecountImpossibleError, match="from offset 0 up to"):
        store.recount(DAYS)


def test_a_damaged_archive_file_is_refused(store):
    intact, store.archive = store.archive, MemoryDisk()
    with pytest.raises(RecountImpossibleError, match="is missing"):
        store.recount(DAYS)
    name = store.archived.files[0].name
    data = bytearray(read_file(intact, name))
    data[100] ^= 1
    write_synced(store.archive, name, bytes(data))
    with pytest.raises(RecountImpossibleError, match="its checksum differs"):
        store.recount(DAYS)


def test_a_recount_must_agree_with_the_checkpoint(history):
    store = stopped(history)
    fold, key = store.partition.fold, store.month_keys[0]
    fold.state.counters[Counters.SPILLED] += 1
    with pytest.raises(RecountImpossibleError, match="differ by 1 and 0"):
        store.recount(key)
    # With a second damaged month, the counts are only upper bounds.
    assert recount_cells(store.partition, store.events, key, set(fold.state.spilled.names)).record_count
    cells = fold.state.cells.array[: fold.state.cell_rows]
    row = np.flatnonzero((cells[:, Cell.COUNT] > 0) & (cells[:, Cell.START] < 2**63 - 1))[-1]
    cells[row, Cell.COUNT] += 1
    key = int(cell_months.keys_of_records(cells[row : row + 1])[0])
    with pytest.raises(RecountImpossibleError, match="other totals than the month's intact cells"):
        recount_cells(store.partition, store.events, key, set(fold.state.spilled.names))
