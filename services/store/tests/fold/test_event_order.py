"""The order of events from hosts with fast clocks, for LATEST, `last_event_at` and COUNT_UNIQUE."""

from __future__ import annotations

import itertools
import random
from typing import Any

import numpy as np
import pytest

from tallymark_core.layouts import Batch
from tallymark_core.library import core
from tallymark_protocol.chunks.payload import COLUMNS, OK
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.messages import Filter, StoreRealtime, StoreTotals
from tallymark_protocol.model import (
    AggType,
    DimensionFilter,
    MetricSchema,
    OperationType,
    PeriodType,
    UniqueType,
)
from tallymark_protocol.values.identifiers import encode_text
from tallymark_store.archive.parquet_files import open_file
from tallymark_store.fold import Fold
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.snapshots import restore_fold, snapshot_of
from tallymark_store.fold.tables.event_order import is_later
from tallymark_store.verify.archived_files import row_group_tables
from tallymark_store.verify.recount import PeriodTotals, diff_totals, running_totals

from ..payload_builder import build_payload, event
from ..reads_helpers import BASE, DAY, END, HOUR, PARTITION, Log, without_flags
from .test_cell_files import spill
from .test_fold import random_log, run

SECOND = 10**9
PLACES = [DimensionFilter(key="place")]
SCHEMAS = [
    MetricSchema(
        code="seats",
        agg_type=AggType.COUNT_UNIQUE,
        unique_type=UniqueType.STRING,
        period_type=PeriodType.LIFETIME,
        filters=PLACES,
    ),
    MetricSchema(code="level", agg_type=AggType.LATEST, period_type=PeriodType.LIFETIME, filters=PLACES),
    MetricSchema(code="calls", period_type=PeriodType.LIFETIME, filters=PLACES),
]
PEOPLE = ["ada", "bob", "cy"]


def new_log(*, is_early: bool = False) -> Log:
    """Return a log of the metrics, with the newest version of the rules or with the first one."""
    log = Log()
    for uid, schema in enumerate(SCHEMAS, 1):
        log.put(make_record(uid, schema))
    if not is_early:
        log.put_rules(BASE)
    return log


def seat(person: str, operation: OperationType, time: int | None = None, **fields: Any) -> dict[str, Any]:
    """Return an event that adds a person to the set of seats, or removes one."""
    return event(1, "seats", text=encode_text(person), value=0, operation=operation, time=time, **fields)


def realtime(log: Log, code: str) -> Any:
    """Return the running total of account 1."""
    return log.reads.realtime(StoreRealtime(PARTITION, code, 1), BASE).stats


@pytest.mark.parametrize("is_early", [False, True])
def test_a_removal_frees_a_seat_that_a_fast_host_added(is_early: bool) -> None:
    """The host's clock is 25 seconds ahead, and the server gives the removal its time.

    The next value of LATEST replaces the fast host's, too. If both events came before the rules changed, the
    next event after the change corrects the total.
    """
    log = new_log(is_early=is_early)
    at = BASE + HOUR
    log.append(
        [seat("ada", OperationType.ADD, at + 25 * SECOND), event(1, "level", value=9, time=at + 25 * SECOND)],
        at,
    )
    if is_early:
        log.put_rules(at + SECOND)
    log.append([seat("ada", OperationType.REMOVE), event(1, "level", value=4)], at + 5 * SECOND)
    assert realtime(log, "seats").unique == 0
    level = realtime(log, "level")
    assert (level.last_value, level.last_event_at) == (4, at + 5 * SECOND)


def busy_log(rng: random.Random) -> tuple[Log, dict[str, OperationType], int]:
    """Return a log, the last operation on each seat, and the last level.

    Hosts have clocks up to an hour fast, and some events are late. The server gives the last operations their
    times. The rules change in the middle.
    """
    log = new_log(is_early=True)
    at = BASE
    change = rng.randrange(20)
    for step in range(20):
        at += rng.choice((0, 1, rng.randrange(HOUR // 2)))
        events = []
        for _ in range(rng.randrange(1, 9)):
            lead = rng.choice((None, 0, 1, rng.randrange(HOUR), -rng.randrange(2 * HOUR)))
            time = None if lead is None else at + lead
            place = {"place": rng.choice("xyz")} if rng.random() < 0.8 else {}
            operation = rng.choice((OperationType.ADD, OperationType.REMOVE))
            events += [
                seat(rng.choice(PEOPLE), operation, time, properties=place),
                event(1, "level", value=rng.randrange(99), time=time, properties=place),
                event(1, "calls", time=time, properties=place),
            ]
        log.append(events, at)
        if step == change:
            log.put_rules(at)
    last = {person: rng.choice((OperationType.ADD, OperationType.REMOVE)) for person in PEOPLE}
    level = rng.randrange(100, 199)
    at += rng.randrange(SECOND)
    log.append([*(seat(*item) for item in last.items()), event(1, "level", value=level)], at)
    return log, last, level


@pytest.mark.parametrize("seed", range(12))
def test_the_last_operation_counts_despite_fast_hosts(seed: int) -> None:
    """The set has the people whose last operation added them, and LATEST has the last value."""
    log, last, level = busy_log(random.Random(seed))
    assert realtime(log, "seats").unique == sum(kind is OperationType.ADD for kind in last.values())
    assert realtime(log, "level").last_value == level


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(6))
def test_cells_log_and_archive_agree_on_the_latest_event(seed: int) -> None:
    """The answers cover whole periods, days, other ranges, filters and rankings, and `verify` finds no
    difference.
    """
    rng = random.Random(seed)
    log, _, _ = busy_log(rng)

    def ask() -> None:
        for schema, edge, account in itertools.product(SCHEMAS, (0, 1, 700, HOUR), (1, None)):
            start = BASE - 2 * HOUR + edge * rng.randrange(4) if edge else 0
            end = rng.choice((END, BASE + DAY, BASE + 5 * HOUR + edge))
            filters = [Filter("place", ["x", "y"])] if rng.random() < 0.5 else []
            group_by = ["place"] if account and rng.random() < 0.5 else []
            top = 0 if account else 5
            request = StoreTotals(PARTITION, schema.code, account, [(start, end)], filters, group_by, top=top)
            expected = log.totals(request)
            rows = log.reads.totals(request).rows
            if account is None and not rows:
                assert not expected[0][2].count
                continue
            assert [(row.group, without_flags(row.stats)) for row in rows] == [row[1:] for row in expected]

    ask()
    is_whole = seed % 2 == 0
    disk = log.archive(rng, log.fold.applied - (0 if is_whole else 40))
    ask()
    if not is_whole:
        return
    counted = PeriodTotals(log.fold.schemas, log.fold.applied, rules=log.fold.rules)
    for file in log.manifest.files:
        for table in row_group_tables(open_file(disk, file.name)):
            counted.add_events(table)
    assert diff_totals(log.fold.schemas, running_totals(log.fold), counted.result()) == []


def fold_in_runs(fold: Fold, entries: list[tuple[Any, ...]], rng: random.Random) -> Fold:
    """Apply a log as `run` does, but adjacent event batches together."""
    for is_batch, group in itertools.groupby(entries, lambda entry: entry[0] == "batch"):
        waiting = list(group)
        while waiting:
            size = rng.randrange(1, 6) if is_batch else 1
            taken, waiting = waiting[:size], waiting[size:]
            if not is_batch:
                run(fold, taken)
                continue
            data, batches = b"", np.zeros((len(taken), Batch.WORDS), np.int64)
            for row, (_, offset, events, verdicts, append_ns) in enumerate(taken):
                payload, batch_verdicts = build_payload(events), bytes(verdicts or [])
                middle = len(data) + len(payload)
                batches[row, :6] = (
                    len(data),
                    len(payload),
                    middle,
                    middle + len(batch_verdicts),
                    offset,
                    append_ns,
                )
                data += payload + batch_verdicts
            columns = np.zeros((len(taken), COLUMNS), np.int64)
            buffer = np.frombuffer(data, np.uint8)
            assert core.locate_run_columns(buffer, len(buffer), batches, len(batches), columns) == OK
            fold.apply_run(buffer, columns, batches)
    return fold


@pytest.mark.parametrize("seed", range(3))
def test_a_log_folds_to_one_state_in_any_batches(seed: int) -> None:
    """FOLD-1: batches are joined, checkpoints are restored, and cells are in files.

    The log has both versions of the rules.
    """
    rng = random.Random(seed)
    log = random_log(600 + seed, 400)
    expected = digest_of(run(Fold(1), log))
    assert digest_of(fold_in_runs(Fold(1), log, rng)) == expected
    for _ in range(3):
        middle = rng.randrange(len(log))
        half = run(Fold(1), log[:middle])
        spill(half)
        files = list(half.state.spilled.files)
        assert digest_of(run(restore_fold(1, snapshot_of(half), spilled=files), log[middle:])) == expected


@pytest.mark.parametrize(("seed", "digest"), [(1, 13955147733013525784), (2, 4194296738384393365)])
def test_a_log_with_the_first_rules_folds_to_the_state_of_earlier_releases(seed: int, digest: int) -> None:
    """Checkpoints of these releases, and copies that still run them, have the same digests."""
    assert digest_of(run(Fold(1), random_log(seed, 600, rules=False))) == digest


def test_arrival_order_matters_only_between_events_of_equal_time() -> None:
    """FOLD-2: late events in any order give the same set and the same latest value."""
    rng = random.Random(4)
    events = [seat(rng.choice(PEOPLE), rng.choice(list(OperationType)), BASE + i) for i in range(40)]
    events += [event(1, "level", value=i, time=BASE + i) for i in range(40)]
    found = set()
    for _ in range(5):
        rng.shuffle(events)
        log = new_log()
        for at in range(0, len(events), 16):
            log.append(events[at : at + 16], BASE + HOUR + at)
        level = realtime(log, "level")
        found.add((realtime(log, "seats").unique, level.last_value, level.last_event_at))
    assert len(found) == 1


def test_any_two_events_have_an_order() -> None:
    """That includes an event from before the change of rules and one from after it."""
    ordered_from, since = 10, 100

    def place(time: int, offset: int) -> tuple[int, ...]:
        return (time, 1, time, offset) if offset >= ordered_from else (min(time, since), 0, time, offset)

    events = [(time, offset) for time in (0, 99, 100, 101, 150) for offset in (3, 4, 9)]
    events += [(time, offset) for time in (0, 99, 100, 101, 150) for offset in (10, 11, 20)]
    for one, other in itertools.permutations(events, 2):
        if one[1] != other[1]:
            assert is_later(*one, *other, ordered_from, since) == (place(*one) > place(*other)), (one, other)
