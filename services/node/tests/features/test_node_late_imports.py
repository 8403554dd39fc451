"""An import of late events gets its usage rows from the core. Tests count work, and never time it."""

import datetime as dt
import random
from zoneinfo import ZoneInfo

import pytest

from tallymark import Allowance, Draw, Event, Feature, Plan
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.instants import to_ns
from tallymark_store.engine import ledger_keeper
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.storage.usage_rows import FREE_ROW, UsageRow, usage_rows
from tallymark_store.ledger.updates import draws

from ..caps.test_node_caps import at, site
from ..server.test_node_long_histories import counted

__all__ = ["site"]
pytestmark = pytest.mark.ci

DAY = dt.timedelta(days=1)
EVERY = ("day", "month", "year", None)
ZONES = ("UTC", "Europe/Berlin", "America/Santiago", "Pacific/Auckland", "America/Havana")


def rows_of(ledger, account):
    first = next(ledger.tables.chain(account, 0), None)
    return [] if first is None else usage_rows(ledger.tables, first)


def with_event(rows, ledger, event, append_ns):
    """Return an account's usage rows after an event, by the intervals of a recount."""
    time_ns, rows = to_ns(event.timestamp), [*rows]
    found = [n for n, row in enumerate(rows) if row.start_ns <= time_ns < row.end_ns]
    if not found:
        terms = AccountGrants(ledger, event.account_id, 0)
        interval = terms.interval_at(time_ns, terms.month_at(time_ns))
        start_ns, end_ns = interval.start_ns, min(interval.end_ns, append_ns + 1)
        found = [n for n, row in enumerate(rows) if start_ns <= row.start_ns < row.end_ns <= end_ns]
        if not found:
            if FREE_ROW not in rows:
                rows.insert(0, FREE_ROW)
            found = [rows.index(FREE_ROW)]
            rows[found[0]] = UsageRow(0, 0, time_ns, 0, 0)
        rows[found[0]] = rows[found[0]]._replace(start_ns=start_ns, end_ns=end_ns)
    row = rows[found[0]]
    rows[found[0]] = row._replace(last_ns=max(row.last_ns, time_ns), cost=row.cost + event.value)
    return rows


async def check_import(site, monkeypatch, events):
    """Send events of past months, and compare the usage rows that their record leaves."""
    draw, compared = draws.draw, []

    def comparing(ledger, *args):
        expected = {account: rows_of(ledger, account) for account in {event.account_id for event in events}}
        draw(ledger, *args)
        for event in events:
            expected[event.account_id] = with_event(expected[event.account_id], ledger, event, args[-1])
        compared.append(({account: rows_of(ledger, account) for account in expected}, expected))

    with monkeypatch.context() as patch:
        patch.setattr(draws, "draw", comparing)
        await site.client.ingest(events)
    [(found, expected)] = compared
    assert found == expected


async def change_terms(client, rng, account, now, name):
    """Give an account some grant, plan or billing day."""
    past, every = now - rng.uniform(1, 800) * DAY, rng.choice(EVERY)
    match rng.choice(("grant", "changed grant", "new amount", "plan", "plans", "billing")):
        case "grant":
            ends = rng.choice((None, now + rng.uniform(1, 90) * DAY))
            await client.grant(account, "api", 5, id=name, every=every, starts_at=past, expires_at=ends)
        case "changed grant":
            await client.grant(account, "api", 5, id=name, every=every, starts_at=past)
            await client.change_grant(account, "api", name, amount=7, expires_at=now + 20 * DAY)
        case "new amount":
            ends = rng.choice((None, now + rng.uniform(1, 300) * DAY))
            await client.grant(account, "api", 5, id=name, every=every, starts_at=past, expires_at=ends)
            await client.change_grant(account, "api", name, amount=7)
        case "plan":
            await client.subscribe(account, f"{every}-1", when="now")
        case "plans":
            for size in (1, 2):
                await client.subscribe(account, f"{rng.choice((every, 'year'))}-{size}", when="now")
            await client.cancel(account, when=now + rng.uniform(1, 90) * DAY)
        case "billing":
            await client.ingest(Event(account, "calls", 1))
            await client.accounts.set_billing(account, day=rng.randint(1, 31), time_zone=rng.choice(ZONES))


@pytest.mark.parametrize("seed", range(3))
async def test_late_events_get_the_intervals_of_a_recount(site, monkeypatch, seed):
    rng, accounts = random.Random(seed), range(1, 13)
    for every in EVERY:
        for size in (1, 2):
            await site.client.plans.create(Plan(f"{every}-{size}", {"api": Allowance(size, every=every)}))
    for now in (at(3, 13), at(8, 31), at(12, 5) + 200 * DAY):
        await site.go_to(now)
        default = rng.choice([None, *(Allowance(9, every=every) for every in EVERY)])
        await site.client.features.update(Feature("api", [Draw("calls")], default))
        for account in accounts:
            await change_terms(site.client, rng, account, now, f"{now}")
        times = [now - rng.uniform(33, rng.choice((300, 900))) * DAY for _ in range(300)]
        await check_import(site, monkeypatch, [Event(rng.choice(accounts), "calls", 2, one) for one in times])


async def test_a_long_chain_gets_the_same_rows_in_any_order(site, monkeypatch):
    rng, start = random.Random(1), dt.datetime(2029, 1, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    await site.client.grant(1, "api", 5, id="daily", every="day", starts_at=start)
    for name in ("first", "second"):
        events = [Event(1, "calls", 3, start + rng.uniform(0, 500) * DAY) for _ in range(500)]
        await check_import(site, monkeypatch, events)
        await site.client.grant(1, "api", 5, id=name, every="day", starts_at=start + 300.4 * DAY)
        await site.client.entitlement(1, "api")


async def test_an_import_needs_python_only_once_for_each_account_whose_plan_has_changed(site, monkeypatch):
    await site.client.plans.create(Plan("pro", {"api": Allowance(100, per_seat=True, limit="soft")}))
    for account in range(10):
        await site.client.subscribe(account, "pro", when=at(1, 1) - 3_000 * DAY)
    for account in range(3):
        await site.client.subscribe(account, "pro", quantity=2, when=at(1, 1) - 1_000 * DAY)
    await site.client.ingest([Event(account, "calls", 1) for account in range(10)])
    needs = counted(monkeypatch, draws, "_serve_core_request")
    times = [at(1, 1) - 31 * number * DAY for number in range(90)]
    await site.client.ingest([Event(account, "calls", 101, one) for one in times for account in range(30)])
    assert len(needs) < 15  # the features' terms, three outlines, and room
    lines = [line async for bill in site.client.bills(ALL_TIME, account=9) for line in bill.features]
    assert (sum(line.used for line in lines), sum(line.over for line in lines)) == (9_091, 90)


async def test_long_recounts_after_an_import_are_left_to_the_background(site, monkeypatch):
    for account in range(3):
        await site.client.grant(account, "api", 5, id="daily", every="day", starts_at=at(1, 1) - 99 * DAY)
        await site.client.entitlement(account, "api")
    monkeypatch.setattr(ledger_keeper, "_EARLY_WORK", 100)
    monkeypatch.setattr(ledger_keeper.LedgerKeeper, "claim_for_background", lambda *_: [])
    site.node._store.store.ledger_keeper._recounted_s.clear()
    days = [at(1, 1) - number * DAY for number in range(60)]
    await site.client.ingest([Event(account, "calls", 7, day) for day in days for account in range(3)])
    assert site.node._store.store.partitions[0].judged.ledger.stale_chains() == [(1, 0), (2, 0)]
    lines = [line async for bill in site.client.bills(ALL_TIME, account=2) for line in bill.features]
    assert sum(line.over for line in lines) == 120
