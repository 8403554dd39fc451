"""New clock changes of a metric's time zone: events count in the right month, and no cell is counted
wrongly.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from typing import Any

import msgspec
import numpy as np
import pytest

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import MetricRecord, Part, encode_record, make_record, update_zone
from tallymark_protocol.messages import RealtimeResult, Stats, StoreRealtime, StoreTotals, TotalsResult
from tallymark_protocol.model import AggType, AlertThreshold, DimensionFilter, MetricSchema, PeriodType
from tallymark_protocol.periods.boundaries import Period, period_of, to_ns
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable, transitions
from tallymark_runtime.catalogs import zones as zone_data
from tallymark_runtime.catalogs.zones import ZoneKeeper
from tallymark_runtime.cluster.records import metric_key
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.metrics.clock_changes import combined_boundaries
from tallymark_store.fold.metrics.schemas import day_bounds
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.replication.fitness import Fitness

from ..cluster_driver import Cluster
from ..fold_reference import alerts_of
from ..payload_builder import event
from ..reads_helpers import ACCOUNTS, BASE, PARTITION, Log, finish, random_buckets, without_flags
from ..store_driver import Driver
from ..verify_helpers import Directory

HOUR = 3_600 * 10**9
DAY = 24 * HOUR
VANCOUVER = transitions("America/Vancouver")
LOS_ANGELES = transitions("America/Los_Angeles")
_KNOWN = bisect_right(LOS_ANGELES.instants, VANCOUVER.instants[-1])
# Time zone data of before 2026: clocks go back in November 2026 and every year after it, as in Los Angeles.
OUTDATED = ZoneTable(
    VANCOUVER.name,
    VANCOUVER.instants + LOS_ANGELES.instants[_KNOWN:],
    VANCOUVER.offsets + LOS_ANGELES.offsets[_KNOWN + 1 :],
)
DECEMBER = Period.between("2026-12-01T07:00:00Z", "2027-01-01T07:00:00Z")
NOVEMBER = Period.between("2026-11-01T07:00:00Z", "2026-12-01T07:00:00Z")
LATE = to_ns("2026-12-20T12:00:00Z")


def of_vancouver(uid: int, code: str, **fields: Any) -> MetricRecord:
    schema = MetricSchema(
        code=code, **{"period_type": PeriodType.CALENDAR, "time_zone": VANCOUVER.name, **fields}
    )
    return msgspec.structs.replace(make_record(uid, schema), zone=OUTDATED)


def changed(record: MetricRecord, zone: ZoneTable, append_ns: int) -> MetricRecord:
    """Return the next version of a metric, as a leader writes it into a log at this time."""
    from_ns = append_ns + limits.TIME_FUTURE_NS_MAX + 1
    return msgspec.structs.replace(update_zone(record, zone), zone_from_ns=from_ns)


# --- at a store
# ----------------------------------------------------------------------------------------------


class Store(Cluster):
    """One store whose clock shows a time of December 2026."""

    def __init__(self) -> None:
        super().__init__(("a",), replication_factor=1)
        clock = self.clocks["a"]
        clock.ahead_ns = LATE - clock.now_ns()
        self.clock = clock  # type: ignore[assignment]

    @property
    def zone(self) -> ZoneTable:
        schemas = self.nodes["a"].store.partitions[0].fold.schemas
        return schemas.record(schemas.slot_of("sum")).zone

    async def add(self, sequence: int, time: str, value: int) -> None:
        await self.append_anywhere([event(1, "sum", value=value, time=to_ns(time))], (1, sequence))

    async def total(self, period: Period) -> int:
        call = StoreTotals(0, "sum", 1, [(period.start_ns, period.end_ns)])
        answer = await self.nodes["a"].call(call)
        assert isinstance(answer, TotalsResult)
        return int128.from_bytes(answer.rows[0].stats.sum)

    async def running(self) -> tuple[Period, int]:
        answer = await self.nodes["a"].call(StoreRealtime(0, "sum", 1))
        assert isinstance(answer, RealtimeResult)
        return Period(answer.start_ns, answer.end_ns), int128.from_bytes(answer.stats.sum)


async def do_nothing(_: ZoneKeeper) -> None:
    """Replace the check of all metrics."""


async def test_new_time_zone_data_reaches_existing_metrics(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first hour of December then counts in December, for events from before and after the upgrade.

    The metric was made with the old time zone data of Vancouver.
    """
    monkeypatch.setattr(zone_data, "INTERVAL_S", 0.01)
    store = Store()
    record = of_vancouver(0, "sum", agg_type=AggType.SUM)
    try:
        with monkeypatch.context() as patch:
            patch.setattr(ZoneKeeper, "check", do_nothing)  # an earlier release never checks
            await store.coordinator.put(metric_key("sum"), encode_record(record))
            await store.start()
            await store.add(1, "2026-11-20T00:00:00Z", 1)
            await store.add(2, "2026-12-01T07:30:00Z", 10)
            await store.add(3, "2026-12-02T00:00:00Z", 100)
            bounds = Period.between("2026-12-01T08:00:00Z", "2027-01-01T08:00:00Z")
            assert await store.running() == (bounds, 100)
            await store.nodes.pop("a").close()
        await store.start()
        await store.until(lambda: store.zone == VANCOUVER)
        assert await store.running() == (DECEMBER, 110)
        await store.add(4, "2026-12-01T07:45:00Z", 1_000)
        assert await store.running() == (DECEMBER, 1_110)
        assert await store.total(DECEMBER) == 1_110
        assert await store.total(NOVEMBER) == 1
        await store.check_digests()
    finally:
        await store.close()


async def test_new_clock_changes_wait_for_version_2_of_the_rules(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A store of an earlier release may have a copy.

    All copies use the old clock changes until the rules change.
    """
    monkeypatch.setattr(ZoneKeeper, "check", do_nothing)
    store = Store()
    record = of_vancouver(0, "sum", agg_type=AggType.SUM)
    try:
        with monkeypatch.context() as patch:
            patch.setattr(Fitness, "rules_version", lambda *_, **__: 1)
            await store.coordinator.put(metric_key("sum"), encode_record(record))
            await store.start()
            await store.add(1, "2026-12-01T07:30:00Z", 10)
            await store.coordinator.put(metric_key("sum"), encode_record(update_zone(record, VANCOUVER)))
            schemas = store.nodes["a"].store.partitions[0].fold.schemas
            await store.until(lambda: schemas.count and schemas.record(0).version == 2)
            assert store.zone == OUTDATED
            assert (await store.running())[1] == 0
        await store.until(lambda: store.zone == VANCOUVER)
        assert await store.running() == (DECEMBER, 10)
        await store.check_digests()
    finally:
        await store.close()


# --- totals
# --------------------------------------------------------------------------------------------------


def random_zone(rng: random.Random, name: str, around_ns: int) -> ZoneTable:
    """Return a zone whose offset changes every few days around a time, by quarters of an hour."""
    around = around_ns // 10**9
    instants = sorted({around + rng.randrange(-40 * 96, 40 * 96) * 900 for _ in range(rng.randrange(12))})
    offsets = [rng.randrange(-48, 56) * 900]
    for _ in instants:
        offsets.append(
            rng.choice([offset for offset in range(-43_200, 50_400, 900) if offset != offsets[-1]])
        )
    table = ZoneTable(name, instants, offsets)
    assert table.problem() is None
    return table


PERIODS = (PeriodType.CALENDAR, PeriodType.DAY, PeriodType.YEAR, PeriodType.FIXED_30_DAYS)
AGGREGATIONS = (AggType.COUNT, AggType.SUM, AggType.MAX, AggType.LATEST, AggType.COUNT_UNIQUE)


def of_any_period(rng: random.Random, uid: int, agg_type: AggType, zone: ZoneTable) -> MetricRecord:
    schema = MetricSchema(
        code=agg_type.name,
        agg_type=agg_type,
        period_type=rng.choice(PERIODS),
        time_zone=zone.name,
        thresholds=[AlertThreshold(code="each", value=7, recurring=True)],
    )
    return MetricRecord(uid, 1, schema, zone)


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(6))
def test_totals_equal_a_recount_after_any_clock_changes(seed: int) -> None:
    """The zone changes several times, also for the past.

    Events have all times, and the store restarts in between.
    """
    rng = random.Random(seed)
    log = Log()
    now_ns = BASE - DAY + rng.randrange(24) * HOUR
    first_ns = now_ns - 20 * DAY
    zone = random_zone(rng, "America/Vancouver", now_ns)
    for uid, agg_type in enumerate(AGGREGATIONS, 1):
        log.put(of_any_period(rng, uid, agg_type, zone))
    log.put_rules(now_ns)
    for number in range(24):
        now_ns += rng.choice((1, HOUR, 9 * HOUR, 2 * DAY))
        events = [
            event(
                rng.choice(ACCOUNTS),
                rng.choice(AGGREGATIONS).name,
                value=rng.randrange(9),
                time=rng.choice((None, now_ns + HOUR, first_ns + rng.randrange(now_ns - first_ns))),
            )
            for _ in range(rng.choice((1, 30)))
        ]
        log.append(events, now_ns)
        if number % 6 == 5:
            zone = random_zone(rng, zone.name, now_ns)
            for record in list(log.records.values()):
                if rng.random() < 0.8:
                    log.put(changed(record, zone, now_ns))
        if number == 12:
            digest = digest_of(log.fold)
            log.fold = restore_fold(PARTITION, snapshot_of(log.fold), hash_seed=seed)
            assert digest_of(log.fold) == digest
    for _ in range(60):
        record = log.records[rng.choice(AGGREGATIONS).name]
        account = rng.choice(ACCOUNTS)
        request = StoreTotals(PARTITION, record.schema.code, account, random_buckets(rng, record))
        result = finish(log.reads.plan_totals(request), rng)
        got = [(row.bucket, row.group, without_flags(row.stats)) for row in result.rows]
        assert got == log.totals(request), request
        at_ns = first_ns + rng.randrange(now_ns + 40 * DAY - first_ns)
        found = log.reads.realtime(StoreRealtime(PARTITION, record.schema.code, account, at_ns), now_ns)
        period = period_of(at_ns, record.schema.period_type, 1, record.zone)
        assert (found.start_ns, found.end_ns) == (period.start_ns, period.end_ns)
        assert without_flags(found.stats) == total(log, record.schema.code, account, period)
    check_alerts(log)


def total(log: Log, code: str, account: int, period: Period, upto: int = TIME_END_NS) -> Stats:
    """Return an account's total of a period, from the events below an offset."""
    found = log.wanted(code, account, period.start_ns, period.end_ns, [])
    found = [one for one in found if one.offset < upto]
    agg_type = log.records[code].schema.agg_type
    if not found:
        return Stats(unique=0) if agg_type is AggType.COUNT_UNIQUE else Stats()
    return log.reference.stats(found, agg_type)


def check_alerts(log: Log) -> None:
    """Check each alert's total for the bounds that it names, up to its event.

    Each multiple is reached once.
    """
    alerts = alerts_of(log.fold, 0, limit=10_000)
    assert alerts
    reached: dict[Any, int] = {}
    for alert in alerts:
        stats = total(
            log,
            alert.metric_code,
            alert.account_id,
            Period(alert.period_start_ns, alert.period_end_ns),
            alert.event_offset + 1,
        )
        value = {
            "COUNT": stats.count,
            "SUM": int128.from_bytes(stats.sum),
            "MAX": stats.max,
            "LATEST": stats.last_value,
            "COUNT_UNIQUE": stats.unique,
        }[alert.metric_code]
        assert int128.from_bytes(alert.value_at_cross) == value
        key = alert.metric_code, alert.account_id, alert.period_start_ns
        assert int128.from_bytes(alert.first_multiple) == reached.get(key, 0) + 1
        reached[key] = int128.from_bytes(alert.last_multiple)


def test_a_clock_change_in_the_future_moves_no_cells() -> None:
    """Answers still come from cells if no event can lie behind the boundary that has moved."""
    record = of_vancouver(1, "sum", agg_type=AggType.SUM)
    for at, has_moved in (("2026-10-31T00:00:00Z", False), ("2026-11-02T06:30:00Z", True)):
        schemas = SchemaTable()
        schemas.put(record, 0)
        schemas.put(changed(record, VANCOUVER, to_ns(at)), 1)
        assert schemas.has_moved(0) == has_moved
        assert schemas.record(0) == update_zone(record, VANCOUVER)
        # The running month keeps its cell, and the next month begins by the new clocks.
        for period in (NOVEMBER, DECEMBER):
            assert schemas.period_of(0, period.start_ns) == (period.start_ns, period.end_ns)


def test_partitions_share_their_boundaries_while_these_are_equal() -> None:
    """The third partition learns of the clock changes at another time, so other days of it move."""
    record = of_vancouver(1, "sum")
    tables = first, second, third = SchemaTable(), SchemaTable(), SchemaTable()
    for schemas in tables:
        schemas.put(record, 0)
    assert first.arrays.bounds is second.arrays.bounds is third.arrays.bounds
    for schemas, append_ns in zip(tables, (LATE, LATE, LATE + 5 * DAY), strict=True):
        schemas.put(changed(record, VANCOUVER, append_ns), 1)
    assert first.arrays.bounds is second.arrays.bounds
    early, late = (day_bounds(schemas.arrays, 0, LATE + 3 * DAY)[0] for schemas in (first, third))
    assert late - early == HOUR


def test_a_month_with_a_moved_start_keeps_its_crossed_thresholds() -> None:
    """The month's cell has the old start.

    Its total is counted from events, and the thresholds come from the cell.
    """
    log = Log()
    record = of_vancouver(1, "sum", agg_type=AggType.SUM, thresholds=[AlertThreshold(code="t", value=50)])
    log.put(record)
    log.append([event(1, "sum", value=60, time=DECEMBER.start_ns + DAY), event(2, "sum")], LATE)
    log.put(changed(record, VANCOUVER, LATE))
    for account, flags in ((1, 1), (2, 0)):
        request = StoreTotals(PARTITION, "sum", account, [(DECEMBER.start_ns, DECEMBER.end_ns)])
        assert [row.stats.alert_flags for row in log.reads.totals(request).rows] == [flags]
        now = log.reads.realtime(StoreRealtime(PARTITION, "sum", account), LATE)
        assert now.stats.alert_flags == flags


def test_a_period_is_sealed_by_the_new_clock_changes() -> None:
    """November is sealed, and events of the first hour of December are still accepted."""
    driver = Driver()
    record = of_vancouver(1, "m", grace_seconds=86_400)
    driver.schema(0, record, LATE)
    for sequence, verdicts in ((1, [20, 20]), (2, [20, 0])):
        times = NOVEMBER.end_ns - 1, NOVEMBER.end_ns
        events = [event(1, "m", time=time) for time in times]
        prepared = driver.append(0, events, [(1, sequence, LATE, 2, sequence)], LATE)
        assert prepared.item is not None
        found = np.zeros(2, np.uint8) if prepared.item.verdicts is None else prepared.item.verdicts
        assert found.tolist() == verdicts
        if sequence == 1:
            driver.raise_rules(0, LATE)
            driver.schema(0, changed(record, VANCOUVER, LATE), LATE)


async def test_verify_accepts_cells_from_before_and_after_clock_changes() -> None:
    """A recount of the log and of the archive gives the same totals."""
    outdated = transitions("Asia/Almaty")  # clocks went back by an hour for good on 1 March 2024
    outdated = ZoneTable(outdated.name, outdated.instants[:-1], outdated.offsets[:-1])
    schema = MetricSchema(
        code="day", agg_type=AggType.SUM, period_type=PeriodType.DAY, time_zone=outdated.name
    )
    record = msgspec.structs.replace(make_record(50, schema), zone=outdated)
    directory = Directory(1)
    driver = directory.driver
    now_ns = driver.partitions[0].judged.last_append_ns
    driver.raise_rules(0, now_ns)
    driver.schema(0, record, now_ns)
    for turn in range(40):
        directory.send(40, 0)
        events = [event(1, "day", time=now_ns - (turn + i) * HOUR) for i in range(40)]
        driver.append(0, events, [(8, turn, now_ns, 40, turn)], now_ns)
        if turn == 20:
            driver.schema(0, changed(record, transitions(outdated.name), now_ns + turn * 10**9), now_ns)
    driver.sync()
    driver.check_digests()
    directory.checkpoint()
    await directory.archived()
    for is_recycled in (False, True):
        if is_recycled:
            directory.recycle()
            assert driver.partitions[0].index.log_start > 0
        directory.stop()
        report = directory.verify()
        assert report.findings == []


# --- boundaries
# ----------------------------------------------------------------------------------------------


def starts(*days: float) -> np.ndarray[Any, np.dtype[np.int64]]:
    return np.array([*(int(day * DAY) for day in days), TIME_END_NS], np.int64)


def test_periods_with_moved_cells_are_found_in_a_series() -> None:
    """They are whole months by the new clocks whose cells began by the old ones."""
    schemas = SchemaTable()
    record = of_vancouver(1, "sum")
    schemas.put(record, 0)
    schemas.put(changed(record, VANCOUVER, LATE), 1)
    january = Period(DECEMBER.end_ns, DECEMBER.end_ns + 31 * DAY)
    ranges = [Period(-5, 7), NOVEMBER, Period(DECEMBER.start_ns, LATE), DECEMBER, january]
    found = schemas.moved_periods(
        0, np.array([one.start_ns for one in ranges]), np.array([one.end_ns for one in ranges])
    )
    assert found.tolist() == [1, 3]


@pytest.mark.parametrize(
    ("new", "from_day", "expected"),
    [
        ([0, 30, 60, 90], 45, [0, 30, 60, 90]),  # no start has moved
        ([0, 30, 59.9, 89.9], 45, [0, 30, 59.9, 89.9]),  # the moved starts are still to come
        ([0, 29.9, 59.9, 89.9], 45, [0, 30, 59.9, 89.9]),  # one moved start had passed
        ([0, 30, 59.9, 89.9], 59.95, [0, 30, 60, 89.9]),  # a start has passed by the new clocks only
        ([0, 30, 60.1, 90.1], 60.05, [0, 30, 60, 90.1]),  # a start has passed by the old clocks only
    ],
)
def test_a_period_keeps_its_boundary_once_events_may_lie_behind_it(
    new: list[float], from_day: float, expected: list[float]
) -> None:
    """The clock change leaves out no period, and doubles or cuts none."""
    found = combined_boundaries(starts(0, 30, 60, 90), starts(*new), int(from_day * DAY))
    assert found.tolist() == starts(*expected).tolist()


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(12))
def test_loads_count_by_the_clocks_of_their_metric(seed: int) -> None:
    """A load begins after some of the zone's changes, so that its cells have other boundaries than those of
    the metric.
    """
    rng = random.Random(seed)
    log = Log()
    now_ns = BASE - DAY + rng.randrange(24) * HOUR
    first_ns = now_ns - 20 * DAY
    zone = random_zone(rng, "America/Vancouver", now_ns)
    kinds = (AggType.COUNT, AggType.SUM, AggType.MAX)
    for uid, agg_type in enumerate(kinds, 1):
        log.put(of_any_period(rng, uid, agg_type, zone))
    log.put_rules(now_ns)
    codes = [agg_type.name for agg_type in kinds]
    for number in range(24):
        now_ns += rng.choice((1, HOUR, 9 * HOUR, 2 * DAY))
        events = [
            event(
                rng.choice(ACCOUNTS),
                rng.choice(list(log.records)),
                value=rng.randrange(9),
                time=first_ns + rng.randrange(now_ns - first_ns),
            )
            for _ in range(rng.choice((1, 30)))
        ]
        log.append(events, now_ns)
        if number % 6 == 5:
            zone = random_zone(rng, zone.name, now_ns)
            for record in list(log.records.values()):
                if rng.random() < 0.8:
                    log.put(changed(record, zone, now_ns))
        if number in {3, 9}:
            for code in codes:
                schema = msgspec.structs.replace(
                    log.records[code].schema, code=f"{code}.{number}", thresholds=[]
                )
                log.put(MetricRecord(100 * number + codes.index(code), 1, schema, zone))
    for code in codes:
        record = log.records[code]
        parts = [Part(log.records[f"{code}.{n}"].uid, f"load {n}", spans=[0, TIME_END_NS]) for n in (3, 9)]
        log.put(msgspec.structs.replace(record, version=record.version + 1, parts=parts))
    for _ in range(60):
        record = log.records[rng.choice(codes)]
        account = rng.choice(ACCOUNTS)

        def recount(start: int, end: int, code: str = record.schema.code, account: int = account) -> Stats:
            found = [
                one
                for each in (code, f"{code}.3", f"{code}.9")
                for one in log.wanted(each, account, start, end, [])
            ]
            return log.reference.stats(found, log.records[code].schema.agg_type) if found else Stats()

        request = StoreTotals(PARTITION, record.schema.code, account, random_buckets(rng, record))
        result = finish(log.reads.plan_totals(request), rng)
        got = {row.bucket: without_flags(row.stats) for row in result.rows if row.stats.count}
        wanted = {bucket: recount(*bounds) for bucket, bounds in enumerate(request.buckets)}
        assert got == {bucket: stats for bucket, stats in wanted.items() if stats.count}, request
        result = finish(log.reads.plan_totals(msgspec.structs.replace(request, account_id=None)), rng)
        counts = {
            bucket: sum(recount(*bounds, account=one).count for one in ACCOUNTS)
            for bucket, bounds in enumerate(request.buckets)
        }
        assert {row.bucket: row.stats.count for row in result.rows if row.stats.count} == {
            bucket: count for bucket, count in counts.items() if count
        }, request
        at_ns = first_ns + rng.randrange(now_ns + 40 * DAY - first_ns)
        found = log.reads.realtime(StoreRealtime(PARTITION, record.schema.code, account, at_ns), now_ns)
        assert without_flags(found.stats) == recount(found.start_ns, found.end_ns)


@pytest.mark.ci
def test_a_full_day_of_a_metric_leaves_the_days_of_its_loads_alone() -> None:
    """The day is counted from raw events where it has no space for all values.

    Days of a load begin an hour later.
    """
    log = Log()
    zones = [ZoneTable("America/Vancouver", [], [-hours * 3_600]) for hours in (8, 9)]
    schema = MetricSchema(
        code="m", period_type=PeriodType.CALENDAR, time_zone=zones[0].name, filters=[DimensionFilter(key="r")]
    )
    part = msgspec.structs.replace(schema, code="part")
    log.put(MetricRecord(1, 1, schema, zones[0], parts=[Part(2, "load", spans=[0, TIME_END_NS])]))
    log.put(MetricRecord(2, 1, part, zones[1]))
    noon = BASE + 20 * HOUR  # in both zones
    values = [{"r": f"value {number}"} for number in range(limits.DIMENSION_COMBINATIONS_MAX + 1)]
    log.append([event(1, "m", time=noon, properties=value) for value in values], noon)
    log.append([event(1, "part", time=noon + hour * HOUR) for hour in range(-40, 40)], noon + 3 * DAY)
    for days in (0, 1, 2):
        bounds = (BASE + 8 * HOUR - days * DAY, BASE + 8 * HOUR + (days + 1) * DAY)
        (row,) = log.reads.totals(StoreTotals(PARTITION, "m", None, [bounds])).rows
        assert row.stats.count == sum(len(log.wanted(code, None, *bounds, [])) for code in ("m", "part"))
