"""The accounts with usage are found page by page, in memory and in files."""

from __future__ import annotations

import random

import pytest

from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.model import AggType, MetricSchema, PeriodType
from tallymark_store.fold import spilled_copies
from tallymark_store.fold.reads.active_accounts import active_accounts

from ..fold.test_cell_files import spill
from ..payload_builder import event
from ..reads_helpers import BASE, DAY, Log

NOW = BASE + 20 * DAY
DAYS = BASE + 5 * DAY, BASE + 9 * DAY


@pytest.fixture
def spread(monkeypatch):
    """A fold with three files and some cells in memory, and the accounts that have usage in `DAYS`."""
    monkeypatch.setattr(spilled_copies, "_RECORDS_PER_STEP", 8)
    log, rng, active = Log(), random.Random(1), set()
    log.by_reference = False
    schema = MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.DAY)
    log.fold.put_schema(make_record(1, schema), 0)
    accounts = [0, 2**63, 2**64 - 1, *(rng.getrandbits(64) for _ in range(400))]
    for is_spilled in (True, True, True, False):
        uses = [(one, BASE + rng.randrange(14) * DAY) for one in accounts for _ in range(rng.randrange(3))]
        log.append([event(account, "calls", time=time_ns, id=None) for account, time_ns in uses], NOW)
        active |= {account for account, time_ns in uses if DAYS[0] <= time_ns < DAYS[1]}
        assert not is_spilled or spill(log.fold, 1.0, NOW, 10_000)
    return log.fold, active


@pytest.mark.parametrize("count", [1, 7, 100])
def test_pages_add_up_to_all_accounts(spread, count):
    fold, active = spread
    found = []
    while page := active_accounts(fold, [0], *DAYS, found[-1] if found else -1, count).tolist():
        assert len(page) <= count
        found += page
    assert found == active_accounts(fold, [0], *DAYS).tolist() == sorted(active)


def test_a_page_reads_only_its_part_of_the_files(spread, monkeypatch):
    fold, active = spread
    copy_groups, read = spilled_copies.core.copy_groups, []

    def counted(*arguments):
        read.append((end := copy_groups(*arguments)) - arguments[3])
        return end

    monkeypatch.setattr(spilled_copies.core, "copy_groups", counted)
    assert len(active_accounts(fold, [0], *DAYS, sorted(active)[len(active) // 2], 5)) == 5
    assert 0 < sum(read) < sum(file.records for file in fold.state.spilled.files) / 10
