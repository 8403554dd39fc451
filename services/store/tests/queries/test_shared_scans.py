"""Queries that share scans have the answers of the offsets at which they were planned."""

import random

import msgspec
import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import StoreTotals
from tallymark_store.queries.scan.archived_files import Dropped

from ..reads_helpers import (
    ACCOUNTS,
    BASE,
    DAY,
    PARTITION,
    SCHEMAS,
    finish,
    random_buckets,
    random_event,
    random_filters,
    random_log,
    without_flags,
)


@pytest.mark.ci
@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize("seed", range(8))
def test_shared_totals_equal_a_recount_though_events_arrive_meanwhile(seed, is_archived):
    log, rng = random_log(seed), random.Random(seed)
    log.uniques_max = rng.choice((16, 1_024))
    reads, shared = log.reads.with_shared_scans()
    planned = []
    for schema in SCHEMAS:
        record = log.records[schema.code]
        keys = [dimension.key for dimension in record.schema.filters]
        filters, group_by = random_filters(rng, record), rng.sample(keys, rng.randrange(len(keys) + 1))
        for account in rng.choices((*ACCOUNTS, 555), k=8):  # an account may ask twice
            request = StoreTotals(
                PARTITION, schema.code, account, random_buckets(rng, record), filters, group_by
            )
            planned.append((reads.plan_totals(request), log.totals(request)))
        log.append([random_event(rng) for _ in range(30)], BASE + 400 * DAY)
    if is_archived:
        log.archive(rng, log.fold.applied)
    read = shared.read()
    assert 0 < len(read.scans) < sum(not one.done for one, _ in planned)
    finish(read, rng)
    for one, expected in planned:
        assert [(row.bucket, row.group, without_flags(row.stats)) for row in one.result().rows] == expected


def test_a_query_that_is_planned_after_a_correction_has_a_scan_of_its_own():
    log = random_log(1, records=5)
    reads, shared = log.reads.with_shared_scans()
    log.fold.corrections.excluded = log.fold.corrections.excluded.copy()
    request = StoreTotals(PARTITION, SCHEMAS[0].code, ACCOUNTS[0], [(BASE + 1, BASE + DAY - 1)])
    assert reads.plan_totals(request).run() == log.reads.totals(request)
    assert (shared.is_current, shared.read().scans) == (False, [])


@pytest.mark.ci
def test_dropped_events_refuse_only_the_queries_that_need_them():
    log, rng, code = random_log(1, records=5), random.Random(1), SCHEMAS[0].code
    log.archive(rng, log.fold.applied)
    dropped = Dropped(code, log.records[code].uid, 1, BASE, BASE + 10, 0, log.fold.applied, BASE + 10)
    log.manifest = msgspec.structs.replace(log.manifest, dropped=(dropped,))
    reads, shared = log.reads.with_shared_scans()
    early, late = (
        StoreTotals(PARTITION, code, ACCOUNTS[0], [(BASE + one, BASE + 9 * DAY)]) for one in (9, 10)
    )
    with pytest.raises(InvalidRequestError, match="dropped"):
        reads.plan_totals(early)
    planned = reads.plan_totals(late)
    shared.read().run()
    assert planned.result() == log.reads.totals(late)
