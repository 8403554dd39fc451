"""A real history in twenty loads, applied, reverted and replaced in random order, with single events voided
between.

Invariants PART-1, PART-2 and WHY-1, from the outside: every total equals a plain count of what counts at that
moment.
"""

import datetime as dt
import functools
import random
from collections import Counter

import pytest
from oracle import read_history

from tallymark import AggType, AsyncClient, DimensionFilter, MetricSchema, Period, PeriodType
from tallymark_node import dev
from tallymark_node.config import Settings

SECOND = 10**9
METRIC = "lines"
WHOLE = Period(0, 2**63 - 1)


@functools.cache
def month(seconds):
    moment = dt.datetime.fromtimestamp(seconds, dt.UTC)
    return moment.year * 12 + moment.month


class Books:
    """What should be counted, and what the server says."""

    def __init__(self, client, changes, rng):
        self.client = client
        self.rng = rng
        self.live = [change for number, change in enumerate(changes) if number % 21 == 20]
        self.loads = {
            f"load {load}": [change for number, change in enumerate(changes) if number % 21 == load]
            for load in range(20)
        }
        self.staged = {}
        self.counting = {}  # by load, the changes that count
        self.applied = {}  # by load, the changes that were applied last
        self.voided = set()

    async def send(self, code, changes):
        receipt = await self.client.ingest_columns(
            code,
            account_ids=[change.account_id for change in changes],
            values=[change.added for change in changes],
            timestamps_ns=[change.ts * SECOND for change in changes],
            ids=[change.event_id for change in changes],
            properties={"area": [change.area for change in changes]},
        )
        assert receipt.n_stored == len(changes)

    async def stage(self, name):
        """Load some of a load's changes, as a new version."""
        changes = [change for change in self.loads[name] if self.rng.random() < 0.8]
        load = await self.client.loads.create(METRIC, name, replace=True)
        await self.send(load.code, changes)
        self.staged[name] = changes

    async def step(self):
        name = self.rng.choice(sorted(self.loads))
        action = self.rng.choice(("stage", "apply", "apply", "revert", "void"))
        loads = self.client.loads
        if action == "void":
            change = self.rng.choice(self.live)
            found = await self.client.void(change.account_id, METRIC, id=change.event_id)
            assert found.is_new == (change.event_id not in self.voided)
            self.voided.add(change.event_id)
        elif action == "revert" and name in self.applied:
            await loads.revert(METRIC, name)
            self.counting.pop(name, None)
        elif action == "apply" and (name in self.staged or name in self.applied):
            await loads.apply(METRIC, name)
            if name in self.staged:
                self.applied[name] = self.staged.pop(name)
            self.counting[name] = self.applied[name]
        else:
            await self.stage(name)

    async def check(self):
        counted = [change for change in self.live if change.event_id not in self.voided]
        counted += [change for changes in self.counting.values() for change in changes]
        accounts, months, areas = Counter(), Counter(), Counter()
        for change in counted:
            accounts[change.account_id] += change.added
            months[month(change.ts)] += change.added
            areas[change.area] += change.added
        everybody = await self.client.query(None, METRIC, WHOLE)
        assert (everybody.count, everybody.total) == (len(counted), accounts.total())
        assert everybody.loads == sorted(self.counting)
        totals = {row.account_id: row.value.total async for row in self.client.list_totals(METRIC, WHOLE)}
        assert totals == {account: accounts[account] for account in {change.account_id for change in counted}}
        rows = await self.client.breakdown(None, METRIC, WHOLE, group_by=["area"])
        assert +Counter({row.group["area"]: row.value.total for row in rows}) == +areas
        series = await self.client.series(None, METRIC, Period(0, 2 * 10**18), unit="month")
        found = Counter()
        for period, value in series:
            found[period.start.year * 12 + period.start.month] += value.total
        assert +found == +months
        account = self.rng.choice(sorted(totals))
        explained = await self.client.explain(account, METRIC, WHOLE)
        signs = {"voided": -1}
        assert sum(line.value.total * signs.get(line.kind, 1) for line in explained.lines) == totals[account]
        assert explained.value.total == totals[account]


@pytest.mark.parametrize(
    ("stride", "steps"),
    # Each of the 124 checks reads a file for every month of the history: five minutes on a slow processor.
    [(80, 16), pytest.param(1, 120, marks=[pytest.mark.release, pytest.mark.timeout(900)])],
    ids=["short", "whole"],
)
@pytest.mark.ci
async def test_loads_of_a_history_count_exactly(tmp_path, stride, steps):
    """With checkpoints, spilled totals and restarts in between."""
    rng = random.Random(steps)
    changes = read_history()[::stride]
    settings = Settings(
        port=0,
        data_dir=str(tmp_path),
        partition_count=3,
        memory_bytes=1,
        checkpoint_interval_seconds=0.5,
        wal_segment_bytes=4 * 1024 * 1024,
    )
    schema = MetricSchema(
        code=METRIC,
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="area")],
    )
    books = None
    for _ in range(4):
        async with dev.running(settings) as node, AsyncClient(node.address, timeout=60.0) as client:
            if books is None:
                await client.metrics.create(schema)
                books = Books(client, changes, rng)
                await books.send(METRIC, books.live)
            books.client = client
            await books.check()
            for _ in range(steps // 4):
                await books.step()
                await books.check()
    assert books.counting
    assert books.voided
