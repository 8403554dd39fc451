"""Totals of metrics with parts equal a recount of the metric's own events and of those parts that count."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.definitions.metrics import (
    MetricRecord,
    Part,
    decode_record,
    encode_record,
    make_record,
)
from tallymark_protocol.messages import GroupValue, Stats, StoreRealtime, StoreTotals
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.periods.boundaries import period_of
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.totals.part_sums import sum_of_parts
from tallymark_store.fold.metrics.parts import next_version_parts
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.queries.stepped_reads import empty_stats

from ..fold_reference import Folded
from ..reads_helpers import (
    ACCOUNTS,
    BASE,
    DAY,
    PARTITION,
    SCHEMAS,
    Log,
    finish,
    random_buckets,
    random_event,
    random_filters,
    without_flags,
)

COUNTED = [schema for schema in SCHEMAS if schema.agg_type is not AggType.COUNT_UNIQUE]
ALWAYS = [0, TIME_END_NS]


def part_code(schema: MetricSchema, number: int) -> str:
    return f"tallymark.part.{schema.code}.{number}"


def log_with_parts(seed: int) -> tuple[Log, dict[str, list[Part]]]:
    """Return a log whose metrics have parts of each kind: counted, counted for a time, subtracted, and not
    counted.
    """
    rng = random.Random(seed)
    log = Log()
    parts: dict[str, list[Part]] = {}
    voids: dict[str, list[dict[str, Any]]] = {}  # by metric its own events that aren't voided
    for uid, schema in enumerate(SCHEMAS, 10):
        log.put(make_record(uid, schema))
        if schema not in COUNTED:
            continue
        middle = period_of(
            BASE + 2 * DAY, schema.period_type, schema.billing_cycle_day, log.records[schema.code].zone
        )
        spans = [ALWAYS, [0, max(middle.start_ns, 1)] if seed % 4 < 2 else ALWAYS, ALWAYS]
        parts[schema.code] = [
            Part(uid * 10 + number, f"load {number}", spans=span) for number, span in enumerate(spans)
        ]
        if schema.agg_type in {AggType.COUNT, AggType.SUM} and seed % 2:
            voids[schema.code] = []
            parts[schema.code][2] = Part(uid * 10 + 2, "", subtracts=True, spans=ALWAYS)
        for number in range(4):  # the last one is staged
            hidden = msgspec.structs.replace(schema, code=part_code(schema, number), thresholds=[])
            log.put(make_record(uid * 10 + number, hidden))
    append_ns = BASE + DAY
    for number in range(30):
        append_ns += rng.randrange(DAY // 3)
        events, stored = [], []
        for _ in range(rng.choice((1, 5, 40))):
            found = random_event(rng)
            schema = next(schema for schema in SCHEMAS if schema.code == found["metric"])
            voided = voids.get(schema.code)
            if voided is not None and len(voided) > 1 and rng.random() < 0.3:
                # The copy of a stored event: each event is voided once.
                found = {**voided.pop(rng.randrange(len(voided))), "metric": part_code(schema, 2)}
            elif schema in COUNTED and rng.random() < 0.6:
                found["metric"] = part_code(schema, rng.choice((0, 1, 3) if voided is not None else range(4)))
            elif voided is not None:
                stored.append({**found, "time": append_ns if found["time"] is None else found["time"]})
            events.append(found)
        log.append(events, append_ns)
        for one in stored:
            voids[one["metric"]].append(one)
        if number == 10:
            log.put_rules(append_ns)
        if number == 15:
            for code, found_parts in parts.items():
                record = log.records[code]
                log.put(msgspec.structs.replace(record, version=2, parts=found_parts))
    return log, parts


def expected(log: Log, parts: dict[str, list[Part]], request: StoreTotals, account: int) -> list[Any]:
    """Return the rows of one account, with their bucket and group."""
    record = log.records[request.metric_code]
    agg_type = record.schema.agg_type
    keys = [dimension.key for dimension in record.schema.filters]

    def grouped(found: Iterable[Folded]) -> dict[Any, list[Folded]]:
        groups: dict[Any, list[Folded]] = {}
        for one in found:
            values = [one.group[keys.index(key)] for key in request.group_by]
            groups.setdefault(tuple((v.kind, v.value) for v in values), []).append(one)
        return groups

    rows = []
    for bucket, (start, end) in enumerate(request.buckets):
        added = log.wanted(request.metric_code, account, start, end, request.filters)
        taken: list[Folded] = []
        for number, part in enumerate(parts.get(request.metric_code, [])):
            code = part_code(record.schema, number)
            inside, _ = clipped([(start, end)], part.spans)
            for low, high in inside:
                found = log.wanted(code, account, low, high, request.filters)
                (taken if part.subtracts else added).extend(found)
        plus, minus = grouped(added), grouped(taken)
        for group in sorted({*plus, *minus}):
            stats = (
                log.reference.stats(plus[group], agg_type)
                if group in plus
                else empty_stats(aggregation_of(agg_type))
            )
            if group in minus:
                less = log.reference.stats(minus[group], agg_type)
                total = int128.from_bytes(stats.sum) - int128.from_bytes(less.sum)
                stats = Stats(stats.count - less.count, int128.to_bytes(total))
            if stats.count:
                rows.append((bucket, [GroupValue(*value) for value in group], stats))
    return rows


def one_request(rng: random.Random, log: Log) -> StoreTotals:
    record = log.records[rng.choice(COUNTED).code]
    keys = [dimension.key for dimension in record.schema.filters]
    return StoreTotals(
        partition=PARTITION,
        metric_code=record.schema.code,
        account_id=None,
        buckets=random_buckets(rng, record),
        filters=random_filters(rng, record),
        group_by=rng.sample(keys, rng.randrange(len(keys) + 1)) if rng.random() < 0.5 else [],
    )


@pytest.mark.parametrize("seed", range(6))
def test_totals_have_the_parts_that_count(seed: int) -> None:
    """Also after a checkpoint, and where raw events are in an archive."""
    log, parts = log_with_parts(seed)
    rng = random.Random(seed + 100)
    if seed % 3 == 1:
        log.fold = restore_fold(PARTITION, snapshot_of(log.fold))
    if seed % 3 == 2:
        log.archive(rng, log.fold.applied)
    for _ in range(80):
        account = rng.choice(ACCOUNTS)
        request = msgspec.structs.replace(one_request(rng, log), account_id=account)
        result = finish(log.reads.plan_totals(request), rng)
        got = [(row.bucket, row.group, without_flags(row.stats)) for row in result.rows]
        wanted = expected(log, parts, request, account)
        if not wanted and not request.group_by and len(request.buckets) == 1:
            assert [row.stats.count for row in result.rows] == [0]
            continue
        assert got == wanted, request


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(6))
def test_the_rows_of_parts_add_up_to_the_total(seed: int) -> None:
    """WHY-1: for every aggregation, with its smallest, largest and latest event, also where the rows are of
    groups.
    """
    log, _ = log_with_parts(seed)
    rng = random.Random(seed + 300)
    for schema in SCHEMAS:
        for _ in range(30):
            record = log.records[schema.code]
            bounds = rng.choice(random_buckets(rng, record))
            request = StoreTotals(PARTITION, schema.code, rng.choice(ACCOUNTS), [bounds])
            (wanted,) = finish(log.reads.plan_totals(request), rng).rows
            keys = [] if schema not in COUNTED else [dimension.key for dimension in schema.filters]
            for group_by in ([], keys):
                asked = msgspec.structs.replace(request, by_part=True, group_by=group_by)
                found = finish(log.reads.plan_totals(asked), rng)
                total = sum_of_parts(found.rows, found.ordered)
                if total is None:
                    assert group_by
                    total = Stats()
                assert without_flags(total) == without_flags(wanted.stats), asked
                assert group_by or total == wanted.stats


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(6))
def test_answers_about_all_accounts_have_the_parts_that_count(seed: int) -> None:
    """Sums, rankings and lists."""
    log, parts = log_with_parts(seed)
    rng = random.Random(seed + 200)
    for _ in range(60):
        request = one_request(rng, log)
        agg_type = log.records[request.metric_code].schema.agg_type

        def total(stats: Stats, agg_type: AggType = agg_type) -> int:
            found = {
                AggType.COUNT: stats.count,
                AggType.SUM: int128.from_bytes(stats.sum),
                AggType.MAX: stats.max,
                AggType.LATEST: stats.last_value,
            }[agg_type]
            assert found is not None
            return found

        by_account = {account: expected(log, parts, request, account) for account in sorted(ACCOUNTS)}
        sums: dict[Any, list[int]] = {}
        for rows in by_account.values():
            for bucket, group, stats in rows:
                entry = sums.setdefault((bucket, tuple((v.kind, v.value) for v in group)), [0, 0, 0])
                entry[0] += total(stats)
                entry[1] += stats.count
                entry[2] += 1
        result = finish(log.reads.plan_totals(request), rng)
        is_single = len(request.buckets) == 1 and not request.group_by
        got = {
            (row.bucket, tuple((v.kind, v.value) for v in row.group)): [
                int128.from_bytes(row.total),
                row.stats.count,
                row.accounts,
            ]
            for row in result.rows
        }
        assert {key: row for key, row in got.items() if row[1]} == {
            key: [found, count, accounts if is_single else -1]
            for key, (found, count, accounts) in sums.items()
            if count
        }, request
        if len(request.buckets) != 1:
            continue
        listed = finish(log.reads.plan_totals(msgspec.structs.replace(request, top=100, after=-1)), rng)
        found = [(row.account_id, row.group, without_flags(row.stats)) for row in listed.rows]
        wanted = [(account, group, stats) for account, rows in by_account.items() for _, group, stats in rows]
        assert sorted(found, key=repr) == sorted(wanted, key=repr), request
        if not request.group_by:
            top = finish(log.reads.plan_totals(msgspec.structs.replace(request, top=3)), rng)
            order = sorted((-total(stats), account) for account, _, stats in wanted)
            assert [row.account_id for row in top.rows] == [account for _, account in order[:3]], request


def test_a_running_total_has_the_parts_that_count() -> None:
    log, parts = log_with_parts(3)
    rng = random.Random(0)
    for code in ("count", "sum"):
        schema = log.records[code].schema
        at = BASE + 3 * DAY
        period = period_of(at, schema.period_type, schema.billing_cycle_day, log.records[code].zone)
        bounds = (period.start_ns, period.end_ns)
        for account in ACCOUNTS:
            request = StoreTotals(PARTITION, code, account, [bounds])
            found = log.reads.realtime(StoreRealtime(PARTITION, code, account, at), at)
            assert (found.start_ns, found.end_ns) == bounds
            (wanted,) = expected(log, parts, request, account) or [(0, [], Stats())]
            assert without_flags(found.stats) == wanted[2]
            assert finish(log.reads.plan_totals(request), rng).rows[0].stats == found.stats


def test_a_part_keeps_the_periods_that_were_sealed_while_it_counted() -> None:
    """Switched on before period 10 is sealed, off after 20, on after 30, and off after nothing more was
    sealed.
    """
    one, other = Part(5, "one"), Part(3, "other")
    parts = next_version_parts([], [one], 10)
    assert [part.spans for part in parts] == [[10, TIME_END_NS]]
    assert next_version_parts(parts, [one], 15) == parts
    parts = next_version_parts(parts, [other], 20)
    assert [(part.uid, part.spans) for part in parts] == [(3, [20, TIME_END_NS]), (5, [10, 20])]
    parts = next_version_parts(parts, [one, other], 30)
    assert [part.spans for part in parts] == [[20, TIME_END_NS], [10, 20, 30, TIME_END_NS]]
    assert [part.spans for part in next_version_parts(parts, [], 30)] == [[20, 30], [10, 20]]
    assert [part.spans for part in next_version_parts(parts, [one], 20)] == [[10, 20, 30, TIME_END_NS]]
    assert next_version_parts(parts, [], 0) == []


def test_a_metric_with_parts_has_bytes() -> None:
    record = make_record(7, MetricSchema(code="m"))
    assert b"parts" not in encode_record(record)
    whole: MetricRecord = msgspec.structs.replace(record, parts=[Part(8, "a"), Part(9, "", True, [1, 2])])
    assert decode_record(encode_record(whole)) == whole
