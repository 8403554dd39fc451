"""Work for many accounts or features is spread over turns of the event loop, and its results stay the same.

Each step takes a whole turn here. Tests count the work of a turn, and never time it.
"""

import asyncio
import collections
import itertools
from types import SimpleNamespace

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_framing import turns
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_query.bills import reviews
from tallymark_store.calls.bills import pages
from tallymark_store.calls.what_if.accounts import AccountComparison
from tallymark_store.calls.what_if.drafts import Draft
from tallymark_store.engine import ledger_keeper
from tallymark_store.ledger.reads.renewals import RENEWED_PER_RECORD
from tallymark_store.ledger.updates import draws

from ..caps.test_node_caps import at

pytestmark = pytest.mark.ci

ACCOUNTS = range(1, 41)


def running(folder):
    return dev.running(Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2031-03-01"))


async def define(client, code, **more):
    await client.metrics.create(
        MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    )
    await client.features.create(Feature(code, [Draw(code)], **more))


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """A server on April 5, whose subscribers have used 90 of 100 in March, and nothing since."""
    async with running(tmp_path / "data") as node, AsyncClient(node.address) as client:
        await define(client, "api")
        await client.plans.create(Plan("pro", {"api": Allowance(100, limit="soft")}))
        await asyncio.gather(*(client.subscribe(one, "pro") for one in ACCOUNTS))
        await client.advance_clock(to=at(3, 10))
        await client.ingest([Event(one, "api", 90) for one in ACCOUNTS])
        await client.advance_clock(to=at(4, 5))
        monkeypatch.setattr(turns, "TURN_SECONDS", 0)
        yield SimpleNamespace(client=client, store=node._store.store)


def calls_by_turn(monkeypatch, owner, name):
    """Return a counter of a function's calls by the turn of the event loop."""
    counts, function, numbers, turn = collections.Counter(), getattr(owner, name), itertools.count(), []

    def counting(*args, **named):
        if not turn:
            turn.append(next(numbers))
            asyncio.get_running_loop().call_soon(turn.clear)
        counts[turn[0]] += 1
        return function(*args, **named)

    monkeypatch.setattr(owner, name, counting)
    return counts


async def march(client):
    """Return the distinct pairs of usage and overage in March's bills."""
    return {(line.used, line.over) async for bill in client.bills("2031-03") for line in bill.features}


async def test_late_events_renew_and_recount_a_few_accounts_in_a_turn(site, monkeypatch):
    """The receipt still waits for the overage."""
    renewals = calls_by_turn(monkeypatch, draws, "renew_grant_row")
    recounts = calls_by_turn(monkeypatch, ledger_keeper, "recount_account")
    monkeypatch.setattr(ledger_keeper.LedgerKeeper, "claim_for_background", lambda *_: [])
    assert (await site.client.ingest([Event(one, "api", 25, at(3, 20)) for one in ACCOUNTS])).ok
    assert site.store.partitions[0].judged.ledger.stale_chains() == []
    assert (max(renewals.values()), renewals.total()) == (RENEWED_PER_RECORD, len(ACCOUNTS))
    assert (max(recounts.values()), recounts.total()) == (1, len(ACCOUNTS))
    assert await march(site.client) == {(115, 15)}
    assert (await site.client.entitlement(1, "api")).left == 100


async def test_events_that_wait_for_renewals_keep_their_order_and_count_once(site):
    first = [Event(one, "api", 5, id=f"use/{one}") for one in ACCOUNTS]
    receipts = await asyncio.gather(*(site.client.ingest(events) for events in (first, first[:3], first)))
    assert [receipt.n_stored for receipt in receipts] == [len(ACCOUNTS), 0, 0]
    assert {(await site.client.entitlement(one, "api")).left for one in ACCOUNTS} == {95}


async def test_a_payload_with_few_ended_windows_needs_no_other_record(site):
    partition = site.store.partitions[0]
    end = partition.log_end
    await site.client.ingest([Event(one, "api", 1) for one in [*ACCOUNTS[:RENEWED_PER_RECORD]] * 3])
    assert partition.log_end == end + 3 * RENEWED_PER_RECORD


async def test_the_alert_checks_of_a_months_end_renew_a_few_accounts_in_a_turn(site, monkeypatch):
    renewals = calls_by_turn(monkeypatch, draws, "renew_grant_row")
    await site.client.features.update(Feature("api", [Draw("api")], alert_at_percent=[80]))
    await site.client.ingest(Event(1, "api", 1))
    await site.client.advance_clock()
    assert renewals.total() == len(ACCOUNTS)
    assert max(renewals.values()) <= 2 * RENEWED_PER_RECORD + 1  # the timer and the test clock both check


async def test_a_closing_and_a_review_take_a_step_for_each_account(site, monkeypatch):
    monkeypatch.setattr(pages, "_PAGE_SPECS", 10)
    read = calls_by_turn(monkeypatch, pages.BillsPage, "_feature_lines")
    compared = calls_by_turn(monkeypatch, reviews, "due_adjustments")
    await site.client.close_bills("2031-03")
    await site.client.ingest([Event(one, "api", 25, at(3, 20)) for one in ACCOUNTS])
    assert len(await site.client.adjustments.list("api")) == len(ACCOUNTS)
    assert (max(read.values()), max(compared.values())) == (2, 1)  # one bill is from before the signup
    assert await march(site.client) == {(90, 0)}


async def test_a_what_if_takes_a_step_for_each_feature_and_builds_an_accounts_draft_once(site, monkeypatch):
    for code in "abc":
        await define(site.client, code)
    await site.client.ingest([Event(1, code, 7) for code in "abc"])
    compared = calls_by_turn(monkeypatch, AccountComparison, "rows")
    drafts = calls_by_turn(monkeypatch, Draft, "_draft_timelines")
    found = await site.client.plans.what_if(Plan("pro", dict.fromkeys(("api", *"abc"), Allowance(50))))
    assert {one.feature: one.worse for one in found.features}["api"] == len(ACCOUNTS)
    assert (max(compared.values()), compared.total() >= 4 * len(ACCOUNTS)) == (1, True)
    assert drafts.total() == len(ACCOUNTS)
