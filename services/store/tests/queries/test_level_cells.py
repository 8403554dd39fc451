"""Level cells give the totals that adding up all earlier time gives, and need no cell of an earlier
period.
"""

from __future__ import annotations

import random

import msgspec
import numpy as np
import pytest

from tallymark_core.layouts import Cell
from tallymark_protocol import limits
from tallymark_protocol.arithmetic.quotients import held_of
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.messages import Filter, Row, StoreRealtime, StoreTotals
from tallymark_protocol.model import AggType, MetricSchema, PeriodType
from tallymark_store.fold import level_cells
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.level_cells import LEVEL_START
from tallymark_store.fold.reads.active_accounts import active_accounts
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS, V13_LEVEL_CELLS, RaiseVersion
from tallymark_store.fold.snapshots import restore_fold, snapshot_of

from ..fold.test_cell_files import spill
from ..payload_builder import event
from ..reads_helpers import ACCOUNTS, BASE, DAY, DIMENSIONS, END, HOUR, PARTITION, Log

NOW = BASE + 200 * DAY
SCHEMAS = [
    MetricSchema(
        code="monthly",
        agg_type=AggType.TIME_SUM,
        time_unit="calendar_month",
        period_type=PeriodType.CALENDAR,
        time_zone="America/New_York",
        filters=DIMENSIONS,
    ),
    MetricSchema(code="daily", agg_type=AggType.TIME_AVERAGE, period_type=PeriodType.DAY),
    MetricSchema(
        code="ever",
        agg_type=AggType.TIME_SUM,
        time_unit="day",
        period_type=PeriodType.LIFETIME,
        filters=DIMENSIONS,
    ),
]


def new_log(version: int) -> Log:
    log = Log()
    log.by_reference = False
    log.fold.put_rules(RaiseVersion(version), 0, BASE)
    for uid, schema in enumerate(SCHEMAS, 1):
        log.fold.put_schema(make_record(uid, schema), log.fold.applied)
    return log


def change(account: int, code: str, value: int, time_ns: int, **properties: str) -> dict[str, object]:
    return event(account, code, value=value, time=time_ns, properties=properties, id=None)


def random_changes(rng: random.Random) -> list[dict[str, object]]:
    return [
        change(
            rng.choice(ACCOUNTS),
            rng.choice(SCHEMAS).code,
            rng.choice((-1, 1, 0, 5, limits.VALUE_MAX, -limits.VALUE_MAX)),
            min(BASE + rng.randrange(205 * 24) * HOUR, NOW + HOUR // 2),
            provider=rng.choice(("aws", "gcp", "ibm")),
            region=rng.choice(("eu", "us")),
        )
        for _ in range(60)
    ]


def random_request(rng: random.Random, log: Log) -> StoreTotals:
    slot = rng.randrange(len(SCHEMAS))
    times = [BASE + rng.randrange(-10 * 24, 210 * 24) * HOUR for _ in range(2)]
    bounds_of = rng.choice(
        (log.fold.schemas.period_of, log.fold.schemas.day_of, lambda _, one: (one, one + 1))
    )
    start, end = max(bounds_of(slot, min(times))[0], 0), bounds_of(slot, max(times))[1]
    buckets = rng.choice(([(start, end)], [(0, end)], [(0, END)], [(start, max(times)), (max(times), end)]))
    account = rng.choice((None, rng.choice(ACCOUNTS)))
    request = StoreTotals(PARTITION, SCHEMAS[slot].code, account, buckets)
    if SCHEMAS[slot].filters:
        filters = rng.choice(([], [Filter("provider", ["aws"])]))
        request = msgspec.structs.replace(request, filters=filters, group_by=rng.choice(([], ["region"])))
    if account is None and len(buckets) == 1 and rng.random() < 0.6:
        request = msgspec.structs.replace(request, top=3, after=-1 if request.group_by else None)
    return request


def rows_of(log: Log, request: StoreTotals) -> list[Row]:
    rows = log.reads.totals(request, NOW).rows
    # A list of accounts has each account's groups in any order.
    return rows if request.after is None else sorted(rows, key=lambda row: (row.account_id, repr(row.group)))


@pytest.mark.parametrize("seed", range(20))
def test_totals_are_those_of_a_log_without_level_cells(seed):
    rng, without, upgraded, new = (
        random.Random(seed),
        new_log(V12_PLANS_AND_BILLS),
        new_log(V12_PLANS_AND_BILLS),
        new_log(V13_LEVEL_CELLS),
    )
    for version in (V12_PLANS_AND_BILLS, V13_LEVEL_CELLS):
        upgraded.fold.put_rules(RaiseVersion(version), upgraded.fold.applied, NOW)
        for log in (without, new):
            log.fold.put_rules(RaiseVersion(V12_PLANS_AND_BILLS), log.fold.applied, NOW)
        changes = random_changes(rng)
        for log in (without, upgraded, new):
            log.append(changes, NOW)
    assert digest_of(upgraded.fold) == digest_of(new.fold) != digest_of(without.fold)
    upgraded.fold = restore_fold(PARTITION, snapshot_of(upgraded.fold))
    for _ in range(25):
        request = random_request(rng, new)
        assert rows_of(upgraded, request) == rows_of(without, request), request
    for schema in SCHEMAS:
        running = StoreRealtime(PARTITION, schema.code, rng.choice(ACCOUNTS))
        assert upgraded.reads.realtime(running, NOW) == without.reads.realtime(running, NOW)


def test_an_upgrade_reads_the_spilled_days_only_of_metrics_with_dimensions(monkeypatch):
    upgraded, new, changes = (
        new_log(V12_PLANS_AND_BILLS),
        new_log(V13_LEVEL_CELLS),
        random_changes(random.Random(1)),
    )
    for log in (upgraded, new):
        log.append(changes, NOW)
    assert spill(upgraded.fold, 1.0, NOW, 1_000)
    kinds, copies = [], level_cells.spilled_copies
    monkeypatch.setattr(
        level_cells, "spilled_copies", lambda fold, kind: kinds.append(kind) or copies(fold, kind)
    )
    for log in (upgraded, new):
        log.fold.put_rules(RaiseVersion(V13_LEVEL_CELLS), log.fold.applied, NOW)
    assert digest_of(upgraded.fold) == digest_of(new.fold)
    assert [SCHEMAS[kind // 2].code for kind in kinds if not kind % 2] == ["monthly", "ever"]


def test_a_level_needs_no_cell_of_an_earlier_month():
    log = new_log(V13_LEVEL_CELLS)
    month = log.fold.schemas.period_of(0, BASE + 100 * DAY)
    log.append(
        [
            change(1, "monthly", 7, BASE, region="eu"),
            change(1, "monthly", 2, month[0] + DAY, region="us"),
            change(1, "monthly", 30, month[1] + DAY, region="eu"),
        ],
        NOW,
    )
    cells = log.fold.state.cells.array[: log.fold.state.cell_rows]
    cells[cells[:, Cell.START] < month[0], Cell.COUNT : Cell.LINKS] = 0
    for account in (1, None):
        request = StoreTotals(PARTITION, "monthly", account, [month])
        assert [held_of(row.stats.held).amount for row in log.reads.totals(request, NOW).rows] == [9]
        rows = log.reads.totals(msgspec.structs.replace(request, group_by=["region"]), NOW).rows
        assert [held_of(row.stats.held).amount for row in rows] == [7, 2]
    assert held_of(log.reads.realtime(StoreRealtime(PARTITION, "monthly", 1), NOW).stats.held).amount == 39


@pytest.mark.ci
@pytest.mark.parametrize("version", [V12_PLANS_AND_BILLS, V13_LEVEL_CELLS])
def test_a_day_with_too_many_combinations_is_read_from_its_events(version):
    log, count = new_log(version), limits.DIMENSION_COMBINATIONS_MAX + 5
    log.append([change(1, "monthly", 1, BASE, provider="aws", region=str(one)) for one in range(count)], NOW)
    log.fold.put_rules(RaiseVersion(V13_LEVEL_CELLS), log.fold.applied, NOW)
    for account in (1, None):
        request = StoreTotals(PARTITION, "monthly", account, [(BASE + 50 * DAY, NOW)], group_by=["provider"])
        assert [held_of(row.stats.held).amount for row in log.reads.totals(request, NOW).rows] == [count]


@pytest.mark.parametrize(
    ("version", "expected"), [(V12_PLANS_AND_BILLS, [1, 2, 3]), (V13_LEVEL_CELLS, [1, 3])]
)
def test_an_account_without_a_level_or_a_change_is_not_active(version, expected):
    log = new_log(version)
    month = log.fold.schemas.period_of(0, BASE + 100 * DAY)
    changes = [(1, 4, BASE), (2, 4, BASE), (2, -4, BASE + DAY), (3, 4, BASE), (3, -4, month[1] + DAY)]
    log.append([change(account, "monthly", value, time_ns) for account, value, time_ns in changes], NOW)
    assert active_accounts(log.fold, [0], *month).tolist() == expected
    assert active_accounts(log.fold, [0], *month, after=2).tolist() == [3]
    starts = log.fold.state.cells.array[: log.fold.state.cell_rows, Cell.START]
    assert np.any(starts == LEVEL_START) == (version == V13_LEVEL_CELLS)
