"""Edges of the fold: too many combinations, extreme thresholds, schema changes, full indexes, damaged
snapshots.
"""

from __future__ import annotations

import errno
from typing import Any

import msgspec
import numpy as np
import pytest

from tallymark_core.layouts import Dimension
from tallymark_core.library import core
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import MetricRecord, make_record, update_record
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.messages import GroupValue
from tallymark_protocol.model import AggType, AlertThreshold, DimensionFilter, MetricSchema, PeriodType
from tallymark_protocol.periods.boundaries import day_of, period_of
from tallymark_protocol.periods.zones import UTC, ZoneTable
from tallymark_protocol.values.identifiers import mix64
from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints import checkpoint, loader
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.metrics.dimensions import VALUES, WIDTH, passes_filters
from tallymark_store.fold.reads.account_totals import day_rows, period_stats
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.fold.tables.cells import HEAD_KEY, PERIOD
from tallymark_store.fold.tables.growing_arrays import Arena
from tallymark_store.fold.tables.hash_index import CAPACITY, COUNT, FULL, SHARDS
from tallymark_store.wal import DamagedError

from ..fold_reference import alerts_of
from ..payload_builder import build_payload, event, with_columns
from ..store_driver import Driver, metric
from .test_fold import BASE, DAY, random_log, run

BIG = 2**63 - 1


def words_of(value: int) -> tuple[int, int]:
    """Return (lo, hi) of a 128-bit number as signed 64-bit numbers, as int64 arrays have them."""
    return (value & (2**64 - 1) ^ 2**63) - 2**63, value >> 64


def fold_of(schema: MetricSchema, events: list[dict[str, Any]], *, base: int = 1) -> Fold:
    """Return a fold of one metric and one batch."""
    return run(Fold(0), [("schema", 0, make_record(1, schema)), ("batch", base, events, None, BASE)])


def multiples(fold: Fold) -> list[tuple[int, int, int, int]]:
    """Return (offset, value, first, last) of each alert record."""
    return [
        (
            a.event_offset,
            *(int128.from_bytes(x) for x in (a.value_at_cross, a.first_multiple, a.last_multiple)),
        )
        for a in alerts_of(fold, 0)
    ]


def test_a_day_with_too_many_combinations_keeps_its_exact_total() -> None:
    """The 10,001st combination of dimension values gets no cell.

    The day is marked as overflowed, and other days are not.
    """
    schema = MetricSchema(code="m", agg_type=AggType.SUM, filters=[DimensionFilter(key="k")])
    limit = 10_000
    events = [event(1, value=2, time=BASE, properties={"k": str(i)}) for i in range(limit)]
    fold = fold_of(schema, events)
    slot = fold.schemas.slot_of("m")
    day = fold.schemas.day_of(slot, BASE)
    assert day_rows(fold, 1, slot, *day).overflowed == []
    assert len(day_rows(fold, 1, slot, *day, group_by=[0]).rows) == limit
    assert fold.dimensions.combo_count == limit + 1
    more = [
        event(1, value=2, time=BASE, properties={"k": "new"}),
        event(1, value=2, time=BASE, properties={"k": "7"}),
        event(1, value=2, time=BASE + DAY, properties={"k": "new2"}),
        event(2, value=2, time=BASE, properties={"k": "new"}),
    ]
    before = digest_of(fold)
    run(fold, [("batch", limit + 1, more, None, BASE)])
    assert digest_of(fold) != before
    stats = period_stats(fold, 1, slot, BASE)[0]
    assert stats.sum == int128.to_bytes(2 * limit + 6)  # type: ignore[union-attr]
    rows = day_rows(fold, 1, slot, day[0], day[1] + DAY)
    assert rows.overflowed == [day[0]]
    assert [r.stats.count for r in rows.rows] == [1]
    assert day_rows(fold, 2, slot, *day).rows[0].stats.count == 1
    restored = restore_fold(0, snapshot_of(fold))
    assert day_rows(restored, 1, slot, day[0], day[1] + DAY) == rows


def test_an_event_that_passes_many_multiples_raises_one_alert() -> None:
    """The record has the first and the last multiple. A total that falls and rises again repeats none."""
    schema = MetricSchema(
        code="m", agg_type=AggType.SUM, thresholds=[AlertThreshold(code="t", value=10, recurring=True)]
    )
    values = [9, 1, 25, -40, 38, 6, 1, -100, 200]
    fold = fold_of(schema, [event(1, value=v) for v in values])
    assert multiples(fold) == [(2, 10, 1, 1), (3, 35, 2, 3), (7, 40, 4, 4), (9, 140, 5, 14)]
    assert period_stats(fold, 1, 0, BASE)[0].alert_flags == 1  # type: ignore[union-attr]


def test_thresholds_and_totals_beyond_64_bits_are_exact() -> None:
    """The total passes many multiples of 2^62 and of more than 64 bits, and stays below the largest
    threshold.
    """
    schema = MetricSchema(
        code="m",
        agg_type=AggType.SUM,
        thresholds=[
            AlertThreshold(code="a", value=2**62, recurring=True),
            AlertThreshold(code="b", value=2**64 + 1, recurring=True),
            AlertThreshold(code="c", value=2**127 - 1),
            AlertThreshold(code="d", value=2**126, recurring=True),
            AlertThreshold(code="e", value=1, recurring=True),
        ],
    )
    # `make_record` refuses some of these thresholds. The fold counts them exactly all the same.
    log = [
        ("schema", 0, MetricRecord(1, 1, schema, UTC)),
        ("batch", 1, [event(1, value=BIG) for _ in range(9)], None, BASE),
    ]
    fold = run(Fold(0), log)
    found: dict[str, int] = {}
    for alert in alerts_of(fold, 0):
        total = int128.from_bytes(alert.value_at_cross)
        first, last = int128.from_bytes(alert.first_multiple), int128.from_bytes(alert.last_multiple)
        assert total == BIG * alert.event_offset
        assert last == total // alert.threshold_value
        assert first == found.get(alert.threshold_code, 0) + 1
        found[alert.threshold_code] = last
    assert found == {c: 9 * BIG // v for c, v in (("a", 2**62), ("b", 2**64 + 1), ("e", 1))}
    assert period_stats(fold, 1, 0, BASE)[0].alert_flags == 0b10011  # type: ignore[union-attr]


def test_a_new_threshold_below_the_total_fires_at_the_next_event() -> None:
    """One record covers all multiples that the total has passed. Old thresholds don't fire again."""
    old = AlertThreshold(code="a", value=5)
    schema = MetricSchema(code="m", thresholds=[old])
    record = make_record(1, schema)
    fold = fold_of(schema, [event(1), *[event(2) for _ in range(12)]])
    assert multiples(fold) == [(6, 5, 1, 1)]
    added = [old, AlertThreshold(code="b", value=4, recurring=True), AlertThreshold(code="c", value=3)]
    fold.put_schema(update_record(record, msgspec.structs.replace(schema, thresholds=added)), 14)
    run(fold, [("batch", 15, [event(1), event(2), event(2)], None, BASE)])
    assert multiples(fold) == [(6, 5, 1, 1), (16, 13, 1, 3), (16, 13, 1, 1)]
    assert [a.threshold_code for a in alerts_of(fold, 0)] == ["a", "b", "c"]
    assert period_stats(fold, 2, 0, BASE)[0].alert_flags == 0b111  # type: ignore[union-attr]
    assert alerts_of(fold, 1, account=2, slot=0, limit=1) == alerts_of(fold, 0)[1:2]
    assert alerts_of(fold, 3) == alerts_of(fold, 0, account=9) == []


def test_a_negative_max_or_latest_crosses_no_threshold() -> None:
    """Thresholds are positive."""
    for agg in (AggType.MAX, AggType.LATEST):
        schema = MetricSchema(
            code="m", agg_type=agg, thresholds=[AlertThreshold(code="t", value=1, recurring=True)]
        )
        fold = fold_of(schema, [event(1, value=-(2**63), time=BASE), event(1, value=-1, time=BASE + 1)])
        assert alerts_of(fold, 0) == []
        assert period_stats(fold, 1, 0, BASE)[0].last_value == -1  # type: ignore[union-attr]
        assert period_stats(fold, 3, 0, BASE)[0] is None


def test_undeclared_dimensions_and_values_are_refused() -> None:
    """The error names the declared ones."""
    schema = MetricSchema(
        code="m", filters=[DimensionFilter(key="k", values=["a"]), DimensionFilter(key="any")]
    )
    fold = fold_of(schema, [event(1, properties={"k": "a", "any": ""}), event(1, properties={"k": "b"})])
    with pytest.raises(InvalidRequestError, match=r"'region'.*'k', 'any'"):
        fold.dimensions.selection(fold.schemas, 0, [("region", ["eu"])])
    with pytest.raises(InvalidRequestError, match="'nope'"):
        fold.dimensions.dimension(fold.schemas, 0, "nope")
    with pytest.raises(InvalidRequestError, match="'b'"):
        fold.dimensions.selection(fold.schemas, 0, [("k", ["b"])])
    with pytest.raises(InvalidRequestError, match="twice"):
        fold.dimensions.selection(fold.schemas, 0, [("k", ["a"]), ("k", ["a"])])
    rows = day_rows(fold, 1, 0, *fold.schemas.day_of(0, BASE), group_by=[0, 1]).rows
    assert [r.group for r in rows] == [
        [GroupValue(0, "a"), GroupValue(0, "")],
        [GroupValue(2), GroupValue(1)],
    ]
    combinations = fold.dimensions.arrays.read_combinations(np.arange(fold.dimensions.combo_count))
    mask = passes_filters(combinations, fold.dimensions.selection(fold.schemas, 0, [("k", ["a"])]))
    assert mask.tolist()[1:] == [True, False]


@pytest.mark.ci
def test_a_fold_without_reserved_memory_has_the_same_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its arrays are copied when they grow, and its indexes are rebuilt."""
    log = random_log(7, 600)
    usual = run(Fold(0), log)
    monkeypatch.setattr(Arena, "_reserve_address_range", lambda self, rows: False)
    many = [("batch", 10_000, [event(i, "plain", time=BASE) for i in range(30_000)], None, BASE)]
    fallback = run(Fold(0), log)
    assert digest_of(fallback) == digest_of(usual)
    run(usual, many)
    run(fallback, many)
    assert not fallback.state.cells.reserved
    assert digest_of(fallback) == digest_of(usual) == digest_of(restore_fold(0, snapshot_of(fallback)))


@pytest.mark.ci
def test_a_cell_takes_at_most_128_bytes() -> None:
    """The limit includes the cells' index, at sizes where an empty index no longer matters."""
    fold = fold_of(MetricSchema(code="m"), [event(i) for i in range(20_000)])
    for size in range(20_000, 100_000, 8_000):
        run(fold, [("batch", size + 1, [event(i) for i in range(size, size + 8_000)], None, BASE)])
        assert fold.state.cell_count == 2 * (size + 8_000)
        assert fold.memory_bytes() / fold.state.cell_count <= 128


def test_a_batch_with_an_unknown_metric_is_refused_whole() -> None:
    """An accepted event of an unknown metric is damage. A rejected one has no effect."""
    fold = fold_of(MetricSchema(code="m"), [event(1)])
    digest = digest_of(fold)
    with pytest.raises(RemoteProtocolError):
        run(fold, [("batch", 2, [event(1), event(1, "gone")], None, BASE)])
    assert (digest_of(fold), fold.applied) == (digest, 2)
    run(fold, [("batch", 2, [event(1), event(1, "gone")], [0, 16], BASE)])
    assert period_stats(fold, 1, 0, BASE)[0].count == 2  # type: ignore[union-attr]


def test_a_damaged_snapshot_is_refused() -> None:
    """A part is missing, a reference leads nowhere, or the snapshot is another partition's."""
    fold = run(Fold(4), random_log(1, 200))
    parts = snapshot_of(fold)
    with pytest.raises(RemoteProtocolError):
        restore_fold(5, parts)
    for name in parts:
        with pytest.raises(RemoteProtocolError):
            restore_fold(4, {k: v for k, v in parts.items() if k != name})
    for name, column in (("cells", 2), ("members", 0), ("dimension_values", 2), ("dimension_keys", 1)):
        table = np.array(parts[name])
        table = table if table.ndim == 2 else table.reshape(-1, Dimension.WORDS)
        table[3, column] = (1 << 40) + 60_000
        with pytest.raises(RemoteProtocolError):
            restore_fold(4, {**parts, name: table})


@pytest.mark.parametrize("zone", ["UTC", "America/Asuncion", "Pacific/Apia", "Australia/Lord_Howe"])
@pytest.mark.parametrize("period_type", list(PeriodType))
def test_period_look_ups_equal_the_calendar(zone: str, period_type: PeriodType) -> None:
    """The core and `periods` agree on periods and days, also at their boundaries."""
    cycle_day = 28 if period_type == PeriodType.CALENDAR else 1
    schema = MetricSchema(code="m", period_type=period_type, time_zone=zone, billing_cycle_day=cycle_day)
    record = make_record(1, schema)
    table = SchemaTable()
    slot = table.put(record, 0)
    times = {0, 1, BASE, 253_402_300_799 * 10**7, BIG - 1, 1_325_239_200 * 10**9, 1_325_246_400 * 10**9}
    for time in list(times):
        day, period = day_of(time, record.zone), period_of(time, period_type, cycle_day, record.zone)
        edges = (day.start_ns, day.end_ns, period.start_ns, period.end_ns)
        times |= {t + d for t in edges for d in (-1, 0) if 0 <= t + d < BIG}
    for time in times:
        day, period = day_of(time, record.zone), period_of(time, period_type, cycle_day, record.zone)
        assert table.day_of(slot, time) == (day.start_ns, day.end_ns)
        assert table.period_of(slot, time) == (period.start_ns, period.end_ns)


def test_a_recreated_metric_has_a_slot_of_its_own() -> None:
    """A metric's new time zone data doesn't apply under the first rules."""
    table = SchemaTable()
    schema = MetricSchema(code="m", time_zone="Europe/London", grace_seconds=5)
    record = make_record(7, schema)
    assert table.put(record, 3) == 0
    moved = ZoneTable(name="Europe/London", instants=[], offsets=[3_600])
    table.put(MetricRecord(7, 2, schema, moved), 4)
    assert table.record(0).zone == record.zone
    table.put(MetricRecord(7, 3, schema, record.zone, deleted=True), 5)
    assert (table.slot_of("m"), table.record(0).deleted) == (-1, True)
    assert table.put(MetricRecord(8, 1, MetricSchema(code="m", agg_type=AggType.SUM), UTC), 6) == 1
    assert table.resolve_codes(["m", "x"]).tolist() == [1, -1]
    assert (table.slot_of_uid(7), table.uids.tolist(), table.has_grace) == (0, [7, 8], True)
    with pytest.raises(RemoteProtocolError):
        table.put(MetricRecord(8, 2, MetricSchema(code="m"), UTC), 7)


def test_128_bit_numbers_are_converted_exactly() -> None:
    """Both forms, bytes and words, hold the extreme values."""
    for n in (0, 1, -1, 2**63, -(2**63), 2**64, int128.MAX, int128.MIN):
        assert int128.from_bytes(int128.to_bytes(n)) == n
        assert int128.from_words(*words_of(n)) == n
    with pytest.raises(ValueError, match="16"):
        int128.from_bytes(b"1")
    with pytest.raises(OverflowError):
        int128.to_bytes(2**127)


def test_sums_are_exact_beyond_64_bits() -> None:
    """The sum carries and borrows between its two words."""
    schema = MetricSchema(code="m", agg_type=AggType.SUM)
    values = [BIG, BIG, BIG, -1, -(2**63), -(2**63), -(2**63), -(2**63), 5, -7]
    total = 0
    fold = Fold(0)
    fold.put_schema(make_record(1, schema), 0)
    for i, value in enumerate(values):
        total += value
        data, columns = with_columns(build_payload([event(1, value=value)]))
        fold.apply(data, columns, None, 1 + i, BASE)
        assert period_stats(fold, 1, 0, BASE)[0].sum == int128.to_bytes(total)  # type: ignore[union-attr]


def test_the_applied_offset_only_rises() -> None:
    """Control records move it, too."""
    fold = fold_of(MetricSchema(code="m"), [event(1)])
    fold.advance(9)
    assert fold.applied == 9
    with pytest.raises(AssertionError):
        fold.advance(8)


# The hashes of the core, so that keys can be chosen that collide.
M64 = 2**64 - 1
GOLDEN = 0x9E3779B97F4A7C15


def fold_multiply(a: int, b: int) -> int:
    product = (a & M64) * (b & M64)
    return product >> 64 ^ product & M64


def cell_hash(account: int, start: int, key: int, seed: int) -> int:
    inner = fold_multiply(start ^ seed, key & M64 ^ GOLDEN)
    return fold_multiply(account ^ inner, GOLDEN ^ (seed | 1))


def member_hash(row: int, lo: int, hi: int, seed: int) -> int:
    return mix64(mix64(row + seed & M64) ^ mix64(lo ^ mix64(hi)))


def value_hash(text: bytes, owner: int, seed: int) -> int:
    return mix64(core.hash_bytes(text, len(text), mix64(seed) ^ (owner * GOLDEN & M64)))


def combo_hash(slot: int, codes: Any, seed: int) -> int:
    h = mix64(seed) ^ slot
    for code in codes:
        h = mix64(h ^ int(code)) + GOLDEN & M64
    return mix64(h)


def members_hashed_to_shard(seed: int, n: int, *, cell: int = 0) -> list[int]:
    """Return values of a COUNT_UNIQUE metric that all fall into shard 0 of the members' index."""
    return _search(lambda i: member_hash(cell, i, 0, seed), n)


def accounts_hashed_to_shard(seed: int, n: int, start: int, combo: int) -> list[int]:
    """Return accounts whose cells of slot 0 and this start fall into shard 0 of the cells' index."""
    key = (combo << 32) - 2**64 if combo >= 2**31 else combo << 32
    return _search(lambda i: cell_hash(i, start, key, seed), n)


def values_hashed_to_shard(seed: int, n: int, owner: int = 0) -> list[str]:
    """Return values of a dimension that all fall into shard 0 of the values' index."""

    def hash_of(i: int) -> Any:
        return value_hash(f"v{i}".encode(), owner, seed)

    return [f"v{i}" for i in _search(hash_of, n)]


def _search(hash_of: Any, n: int) -> list[int]:
    found: list[int] = []
    i = 0
    while len(found) < n:
        i += 1
        if hash_of(i) >> 58 == 0:
            found.append(i)
    return found


def check_shard(index: Any, least: int) -> None:
    """Check that shard 0 has at least this many entries, and that no shard is more than half full."""
    assert index.shards[0, COUNT] >= least
    assert (2 * index.shards[:SHARDS, COUNT] <= index.shards[:SHARDS, CAPACITY]).all()
    assert index.shards[SHARDS, FULL] == 0


RESTORE_SEEDS = (0, 2**63 + 5)


@pytest.mark.parametrize("seed", RESTORE_SEEDS)
@pytest.mark.parametrize("reserved", [True, False])
def test_300_dimension_values_in_one_shard_are_restored(
    seed: int, reserved: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same or another hash seed restores them, and the fold goes on."""
    if not reserved:
        monkeypatch.setattr(Arena, "_reserve_address_range", lambda self, rows: False)
    values = values_hashed_to_shard(seed, 300)
    schema = MetricSchema(code="m", agg_type=AggType.COUNT, filters=[DimensionFilter(key="k")])
    log: list[tuple[Any, ...]] = [
        ("schema", 0, make_record(1, schema)),
        ("batch", 1, [event(1, time=BASE, properties={"k": v}) for v in values], None, BASE),
    ]
    fold = run(Fold(0, hash_seed=seed), log)
    check_shard(fold.dimensions._value_index, 300)
    for other in (seed, 77):
        restored = restore_fold(0, snapshot_of(fold), hash_seed=other)
        assert digest_of(restored) == digest_of(fold)
        again = [event(1, time=BASE, properties={"k": v}) for v in [*values, "new"]]
        run(restored, [("batch", 301, again, None, BASE)])
        rows = day_rows(restored, 1, 0, *restored.schemas.day_of(0, BASE), group_by=[0]).rows
        counts = {row.group[0].value: row.stats.count for row in rows}
        assert counts == {**dict.fromkeys(values, 2), "new": 1}
        if other == seed:
            check_shard(restored.dimensions._value_index, 300)


@pytest.mark.ci
@pytest.mark.parametrize("seed", RESTORE_SEEDS)
def test_300_combinations_in_one_shard_are_restored(seed: int) -> None:
    """The test chooses dimension values whose combinations share a shard of their index."""
    codes = np.zeros(WIDTH, dtype=np.int64)
    values: list[int] = []
    # Value number v has the code VALUES + v, and only some combinations fall into the shard.
    for value in range(40_000):
        codes[0] = VALUES + value
        if combo_hash(0, codes, seed) >> 58 == 0:
            values.append(value)
        if len(values) == 300:
            break
    assert len(values) == 300
    names = [str(i) for i in range(values[-1] + 1)]
    schema = MetricSchema(code="m", filters=[DimensionFilter(key="k")])
    fold = run(Fold(0, hash_seed=seed), [("schema", 0, make_record(1, schema))])
    # Give the values their numbers, without combinations.
    dimensions = fold.dimensions
    for name in names:
        data = np.frombuffer(name.encode(), dtype=np.uint8)
        dimensions.ensure(0, 1, len(data))
        core.add_value(dimensions.arrays.native, data, len(data), 0, 0)
    events = [event(1, time=BASE, properties={"k": names[v]}) for v in values]
    run(fold, [("batch", 1, events, None, BASE)])
    check_shard(dimensions._combo_index, 300)
    restored = restore_fold(0, snapshot_of(fold), hash_seed=seed)
    check_shard(restored.dimensions._combo_index, 300)
    run(restored, [("batch", 301, events, None, BASE)])
    assert restored.dimensions.combo_count == fold.dimensions.combo_count == 301
    rows = day_rows(restored, 1, 0, *restored.schemas.day_of(0, BASE), group_by=[0]).rows
    assert [row.stats.count for row in rows] == [2] * 300


@pytest.mark.parametrize("seed", RESTORE_SEEDS)
@pytest.mark.parametrize("reserved", [True, False])
def test_300_unique_values_in_one_shard_are_restored(
    seed: int, reserved: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are members of one set."""
    if not reserved:
        monkeypatch.setattr(Arena, "_reserve_address_range", lambda self, rows: False)
    members = members_hashed_to_shard(seed, 300)
    schema = MetricSchema(code="m", agg_type=AggType.COUNT_UNIQUE)
    log: list[tuple[Any, ...]] = [
        ("schema", 0, make_record(1, schema)),
        ("batch", 1, [event(1, value=v, time=BASE) for v in members], None, BASE),
    ]
    fold = run(Fold(0, hash_seed=seed), log)
    check_shard(fold.state.member_index, 300)
    for other in (seed, 77):
        restored = restore_fold(0, snapshot_of(fold), hash_seed=other)
        assert digest_of(restored) == digest_of(fold)
        run(restored, [("batch", 301, [event(1, value=v, time=BASE) for v in members], None, BASE)])
        assert period_stats(restored, 1, 0, BASE)[0].unique == 300  # type: ignore[union-attr]
        if other == seed:
            check_shard(restored.state.member_index, 300)


@pytest.mark.parametrize("seed", RESTORE_SEEDS)
@pytest.mark.parametrize("reserved", [True, False])
@pytest.mark.parametrize("kind", ["period", "day", "head"])
def test_300_accounts_in_one_shard_are_restored(
    seed: int, reserved: bool, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The accounts' period cells, day cells or heads of days share a shard of the index."""
    if not reserved:
        monkeypatch.setattr(Arena, "_reserve_address_range", lambda self, rows: False)
    schema = MetricSchema(
        code="m", agg_type=AggType.COUNT, filters=[DimensionFilter(key="k")], period_type=PeriodType.CALENDAR
    )
    probe = Fold(0)
    probe.put_schema(make_record(1, schema), 0)
    start = (probe.schemas.period_of if kind == "period" else probe.schemas.day_of)(0, BASE)[0]
    combo = {"period": PERIOD, "day": 1, "head": HEAD_KEY}[kind]
    accounts = accounts_hashed_to_shard(seed, 300, start, combo)
    events = [event(a, time=BASE, properties={"k": "v"}) for a in accounts]
    log: list[tuple[Any, ...]] = [("schema", 0, make_record(1, schema)), ("batch", 1, events, None, BASE)]
    fold = run(Fold(0, hash_seed=seed), log)
    check_shard(fold.state.cell_index, 300)
    for other in (seed, 77):
        restored = restore_fold(0, snapshot_of(fold), hash_seed=other)
        assert digest_of(restored) == digest_of(fold)
        run(restored, [("batch", 301, events, None, BASE)])
        assert restored.state.cell_count == fold.state.cell_count
        for account in accounts:
            assert period_stats(restored, account, 0, BASE)[0].count == 2  # type: ignore[union-attr]
            rows = day_rows(restored, account, 0, *restored.schemas.day_of(0, BASE)).rows
            assert [row.stats.count for row in rows] == [2]
        if other == seed:
            check_shard(restored.state.cell_index, 300)


def test_events_of_eight_new_values_find_space_in_one_shard() -> None:
    """Each event adds as many values as an event can have, all to the same shard."""
    owners = [values_hashed_to_shard(3, 60, owner) for owner in range(WIDTH)]
    schema = MetricSchema(code="m", filters=[DimensionFilter(key=f"k{d}") for d in range(WIDTH)])
    events = [
        event(1, time=BASE, properties={f"k{d}": owners[d][i] for d in range(WIDTH)}) for i in range(60)
    ]
    log: list[tuple[Any, ...]] = [("schema", 0, make_record(1, schema)), ("batch", 1, events, None, BASE)]
    fold = run(Fold(0, hash_seed=3), log)
    check_shard(fold.dimensions._value_index, 60 * WIDTH)
    one_by_one = run(Fold(0, hash_seed=3), [log[0]])
    for i, single in enumerate(events):
        run(one_by_one, [("batch", 1 + i, [single], None, BASE)])
        check_shard(one_by_one.dimensions._value_index, (i + 1) * WIDTH)
    restored = restore_fold(0, snapshot_of(fold), hash_seed=3)
    check_shard(restored.dimensions._value_index, 60 * WIDTH)
    assert digest_of(restored) == digest_of(fold) == digest_of(one_by_one)


def test_declared_values_of_one_shard_find_space() -> None:
    """The schema's own values make their shard grow."""
    values = values_hashed_to_shard(0, 100)
    schema = MetricSchema(code="m", filters=[DimensionFilter(key="k", values=values)])
    fold = fold_of(schema, [event(1, time=BASE, properties={"k": v}) for v in values])
    check_shard(fold.dimensions._value_index, 100)
    restored = restore_fold(0, snapshot_of(fold))
    assert digest_of(restored) == digest_of(fold)


def test_the_hash_seed_decides_the_shard() -> None:
    """Keys that share a shard under one seed are spread evenly under another, so that callers can't fill a
    shard.
    """
    values = values_hashed_to_shard(1, 300)
    schema = MetricSchema(code="m", agg_type=AggType.COUNT, filters=[DimensionFilter(key="k")])
    fold = run(
        Fold(0, hash_seed=2),
        [
            ("schema", 0, make_record(1, schema)),
            (
                "batch",
                1,
                [event(i, time=BASE, properties={"k": v}) for i, v in enumerate(values)],
                None,
                BASE,
            ),
        ],
    )
    assert fold.dimensions._value_index.shards[:SHARDS, COUNT].max() < 25
    members = members_hashed_to_shard(1, 300)
    unique = MetricSchema(code="m", agg_type=AggType.COUNT_UNIQUE)
    log: list[tuple[Any, ...]] = [
        ("schema", 0, make_record(1, unique)),
        ("batch", 1, [event(1, value=v, time=BASE) for v in members], None, BASE),
    ]
    assert run(Fold(0, hash_seed=2), log).state.member_index.shards[:SHARDS, COUNT].max() < 25


@pytest.mark.parametrize("error", [AssertionError(), KeyError("x"), OverflowError("y"), ZeroDivisionError()])
def test_a_checkpoint_that_cannot_be_restored_is_replaced_by_a_recount(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store reports the error and folds the log again."""
    driver = Driver()
    driver.schema(0, metric(5, code="m"), BASE)
    driver.append(0, [event(1), event(2)], [(7, 0, BASE, 2, 1)], BASE)
    driver.sync()
    driver.checkpoint(0)
    before = driver.partitions[0].digest()

    def fail(*args: Any, **kwargs: Any) -> Fold:
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(loader, "restore_fold", fail)
        driver.crash()
    assert driver.partitions[0].error is None
    assert driver.partitions[0].digest() == before
    assert driver.manifests == {}
    assert len(driver.reports) == 1
    assert type(error).__name__ in driver.reports[0]
    driver.checkpoint(0)
    driver.crash()
    assert (driver.reports, driver.partitions[0].digest()) == ([], before)


def test_a_checkpoint_is_kept_if_the_disk_memory_or_log_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """These errors say nothing about the checkpoint."""
    driver = Driver()
    driver.schema(0, metric(5, code="m"), BASE)
    driver.append(0, [event(1), event(2)], [(7, 0, BASE, 2, 1)], BASE)
    driver.sync()
    driver.checkpoint(0)
    for error in (MemoryError(), DiskError("read", "state", errno.EMFILE), DamagedError("x", partition=0)):

        def fail(*args: Any, error: Exception = error, **kwargs: Any) -> Fold:
            raise error

        with monkeypatch.context() as patch:
            patch.setattr(loader, "restore_fold", fail)
            if isinstance(error, DamagedError):
                driver.crash()
                assert driver.partitions[0].error is not None
                continue
            with pytest.raises(type(error)):
                driver.crash()
    assert checkpoint.load_manifest(driver.checkpoints(0)) is not None


def test_the_hash_seed_of_a_partition_is_its_salt() -> None:
    """That holds for a new partition and for a restored one: values and accounts come from callers."""
    driver = Driver()
    driver.schema(0, metric(5, code="m", filters=[DimensionFilter(key="k")]), BASE)
    values = values_hashed_to_shard(0, 200)
    events = [event(1, properties={"k": value}) for value in values]
    driver.append(0, events, [(7, 0, BASE, len(events), 1)], BASE)
    driver.sync()
    driver.checkpoint(0)
    before = driver.partitions[0].digest()
    for _ in range(2):
        counts = driver.partitions[0].fold.dimensions._value_index.shards[:SHARDS, COUNT]
        assert (counts.sum(), counts.max() < 20) == (200, True)
        driver.crash()
        assert (driver.reports, list(driver.manifests)) == ([], [0])
        assert driver.partitions[0].digest() == before
