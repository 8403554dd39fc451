"""Work that grows with a caller's dates is bounded, or gives way to other callers.

Tests count work, and never time it.
"""

import datetime as dt

import pytest

from tallymark import AggType, Allowance, Draw, Event, Feature, MetricSchema, PeriodType, Plan, Rollover
from tallymark_framing import turns
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_store.calls.bills.layouts import Layouts
from tallymark_store.corrections.event_reader import EventReader
from tallymark_store.engine import ledger_keeper
from tallymark_store.ledger.grants.windows import GrantWindows
from tallymark_store.ledger.storage import usage_rows

from ..caps.test_node_caps import at, site

__all__ = ["site"]
pytestmark = pytest.mark.ci

LONG_AGO = dt.datetime(1970, 2, 1, tzinfo=dt.UTC)


def counted(monkeypatch, owner, name):
    """Return a list that gets an item for each call of a function."""
    calls, function = [], getattr(owner, name)

    def counting(*args, **named):
        calls.append(None)
        return function(*args, **named)

    monkeypatch.setattr(owner, name, counting)
    return calls


async def test_a_subscription_of_1970_rolls_over_without_going_through_its_months(site, monkeypatch):
    await site.client.plans.create(Plan("pro", {"api": Allowance(100, rollover=Rollover(months=120))}))
    windows = counted(monkeypatch, GrantWindows, "plan_window")
    await site.client.subscribe("acme", "pro", when=LONG_AGO)
    assert (await site.client.entitlement("acme", "api")).left == 12_100
    await site.client.ingest(Event("acme", "calls", 12_040, at(1, 5)))
    assert (await site.client.entitlement("acme", "api")).left == 260
    assert len(windows) < 100


async def test_the_bills_of_all_time_are_made_one_at_a_time(site, monkeypatch):
    await site.client.ingest([Event("acme", "calls", 3, LONG_AGO), Event("acme", "calls", 4)])
    monkeypatch.setattr(turns, "TURN_SECONDS", 0)
    slots, step, most = counted(monkeypatch, Layouts, "_line_spec"), turns.Turns.step, []

    async def noting(self):
        most.append(len(slots))
        slots.clear()
        await step(self)

    monkeypatch.setattr(turns.Turns, "step", noting)
    bills = [bill async for bill in site.client.bills(ALL_TIME, account="acme")]
    assert [line.total for bill in bills for line in bill.usage] == [3, 4]
    assert (max(most), sum(most) > 1_400) == (2, True)


async def test_a_take_waits_for_a_recount_that_has_given_way(site, monkeypatch):
    client = site.client
    await client.metrics.create(MetricSchema(code="texts", agg_type=AggType.SUM))
    await client.features.create(Feature("sms", [Draw("texts")], Allowance(1_000)))
    rolling = Allowance(100, rollover=Rollover(months=12))
    await client.plans.create(Plan("pro", {"api": rolling, "sms": rolling}))
    await client.subscribe("acme", "pro", when=at(1, 1))
    await client.ingest([Event("acme", code, 70, at(1, 5)) for code in ("calls", "texts")])
    await client.plans.create(
        Plan("small", dict.fromkeys(("api", "sms"), Allowance(80, rollover=Rollover())))
    )
    monkeypatch.setattr(ledger_keeper, "_URGENT_WORK", 1)
    monkeypatch.setattr(ledger_keeper.LedgerKeeper, "claim_for_background", lambda *_: [])
    await client.subscribe("acme", "small", when=at(1, 1))
    ledger = site.node._store.store.partitions[0].judged.ledger
    assert len(ledger.stale_chains()) == 1
    assert [bool(await client.take("acme", "texts", value)) for value in (171, 170)] == [False, True]
    assert ledger.stale_chains() == []


async def test_days_of_late_events_read_no_row_twice(site, monkeypatch):
    await site.client.grant("acme", "api", 5, id="daily", every="day", starts_at=LONG_AGO)
    monkeypatch.setattr(turns, "TURN_SECONDS", 0)
    rows = counted(monkeypatch, usage_rows, "read_usage_row")
    days = [at(3, 1) - dt.timedelta(days=number) for number in range(1, 301)]
    await site.client.ingest([Event("acme", "calls", 7, day) for day in days])
    lines = [line async for bill in site.client.bills(ALL_TIME, account="acme") for line in bill.features]
    assert (sum(line.used for line in lines), sum(line.over for line in lines)) == (2_100, 600)
    assert len(rows) < 3 * len(days)


async def test_a_correction_of_an_old_amount_reads_its_days_together(site, monkeypatch):
    schema = MetricSchema(
        code="held", agg_type=AggType.TIME_SUM, time_unit="hour", period_type=PeriodType.DAY
    )
    await site.client.metrics.create(schema)
    await site.client.ingest(Event("acme", "held", 2, at(3, 1) - dt.timedelta(days=1_000)))
    reads = counted(monkeypatch, EventReader, "totals")
    preview = await site.client.corrections.preview("held", ALL_TIME, account="acme", value=1)
    assert {(one.before, one.after) for one in preview.changes[:900]} == {(48_000_000, 24_000_000)}
    assert len(reads) == 3
