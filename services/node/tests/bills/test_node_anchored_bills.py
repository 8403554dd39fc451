"""All that follows an account's billing months follows their time of day."""

import asyncio
import contextlib
import datetime as dt
import json
import random
from collections import Counter

import aiohttp
import pytest
from tests.months import NOW

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    Reason,
    UniqueType,
    last_billing_period,
)
from tallymark_ingest.billing.bill_schedule import BillSchedule
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.queries.account_totals import AccountTotals
from tallymark_store.queries.shared_scans import ScanPortion

from ..storage.test_node_move import Site, command, verified

SECOND, HOUR, DAY = dt.timedelta(seconds=1), dt.timedelta(hours=1), dt.timedelta(days=1)
MODEL = [DimensionFilter(key="model", values=["small", "large"])]


def at(month, day, hour=0):
    return dt.datetime(2027, month, day, hour, tzinfo=dt.UTC)


MARCH, APRIL, MAY = (at(month, 1, 14) for month in (3, 4, 5))


def metric(code, aggregation=AggType.SUM, **more):
    return MetricSchema(code=code, agg_type=aggregation, period_type=PeriodType.CALENDAR, **more)


def calls(value, time=None, model="small", account="acme", **more):
    return Event(account, "calls", value, time, properties={"model": model}, **more)


async def define(client, caps=(), **more):
    await client.metrics.create(metric("calls", filters=MODEL, **more))
    await client.features.create(Feature("api", [Draw("calls")], caps=list(caps)))
    await client.plans.create(Plan("free", {"api": Allowance(100)}, default=True))
    await client.plans.create(Plan("pro", {"api": Allowance(1_000, limit="soft")}))


@contextlib.asynccontextmanager
async def site(folder, today="2027-03-01", **settings):
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock=today, **settings)
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        yield node, client


async def sign_up(client, anchor=MARCH, account="acme"):
    await client.advance_clock(to=anchor + SECOND)
    await client.subscribe(account, "pro", when=anchor, anchor=anchor)


async def billed(client, month, account="acme"):
    """Return the end, the calls and the feature's usage of each bill with a name."""
    return [
        (bill.period.end, sum(one.total for one in bill.usage), sum(one.used for one in bill.features))
        async for bill in client.bills(month, account=account)
    ]


def groups(line):
    return {row.group["model"]: row.value.total for row in line.groups or ()}


@pytest.mark.ci
async def test_totals_thresholds_caps_grants_and_seals_turn_at_the_anchor(tmp_path):
    async with site(tmp_path) as (_, client):
        thresholds = [AlertThreshold(code="many", value=50)]
        await define(client, [Cap("monthly", 60, "month")], thresholds=thresholds, grace_seconds=3_600)
        await client.metrics.create(metric("disk", AggType.TIME_AVERAGE, ends_with_period=True))
        await sign_up(client)
        await client.set_level("acme", "disk", 10, timestamp=MARCH)
        await client.grant("acme", "api", 5, every="month")
        await client.ingest(calls(30))
        await client.advance_clock(to=APRIL - HOUR)
        await client.ingest(calls(30, model="large"))
        assert not await client.take("acme", "calls", 1)
        assert (await client.entitlement("acme", "api")).resets_at == APRIL
        assert [(one.value_at_cross, one.period.end) for one in await client.list_alerts("acme")] == [
            (60, APRIL)
        ]

        await client.advance_clock(to=APRIL + HOUR / 2)
        assert (await client.entitlement("acme", "api")).resets_at == MAY
        assert await client.take("acme", "calls", 7)
        assert (await client.ingest([calls(2, APRIL - SECOND), calls(4, APRIL)])).ok
        await client.advance_clock(to=APRIL + 2 * HOUR)
        (late,) = (await client.ingest(calls(1, APRIL - SECOND))).rejected
        assert late.reason is Reason.PERIOD_SEALED

        bill = await client.bill("acme", "2027-03", group_by="model")
        assert [line.total for line in bill.usage] == [62, 10]
        assert groups(bill.usage[0]) == {"small": 32, "large": 30}
        assert [line.total for line in (await client.bill("acme", "2027-04")).usage] == [11]
        assert (await client.query_realtime("acme", "calls")).total == 11
        assert (
            await client.query("acme", "calls", last_billing_period(), filters={"model": "small"})
        ).total == 32
        assert (await client.entitlement("acme", "api", period="2027-03")).used == 62
        assert (await client.statement("acme", "calls", "2027-03")).total == 62


@pytest.mark.long
async def test_bills_close_by_themselves_and_are_adjusted_on_the_right_side_of_the_anchor(tmp_path):
    async with site(tmp_path, close_after_days=1) as (_, client):
        await define(client)
        await sign_up(client)
        await client.ingest(calls(0, account="team"))
        await client.accounts.join("team", into="acme")
        await client.advance_clock(months=1)
        assert (await client.bill("acme")).period.start == APRIL
        edges = [(APRIL - SECOND, 1), (APRIL, 100)]
        await client.ingest(
            [calls(value, time, account=one) for time, value in edges for one in ("acme", "team")]
        )
        await client.advance_clock(to=at(4, 2, 13))
        assert (await client.bill("acme", "2027-03")).state == "ended"
        await client.advance_clock(to=at(4, 3, 1))
        bill = await client.bill("acme", "2027-03", group_by="model")
        assert (bill.state, groups(bill.usage[0])) == ("closed", {"small": 2})

        load = await client.loads.create("calls", "history")
        await client.ingest([Event("acme", load.code, 10 * value, time) for time, value in edges])
        await client.loads.apply("calls", "history")
        preview = await client.corrections.preview(
            "calls", (APRIL - HOUR, APRIL + HOUR), account="team", value=3
        )
        await client.corrections.apply(preview, "three")
        bill = await client.bill("acme", "2027-04")
        assert bill.usage[0].total == 1_103
        assert sum(one.total for one in bill.adjustments if not one.feature) == 12


@pytest.mark.long
async def test_a_checkpoint_and_a_move_keep_the_time_of_day(tmp_path):
    anchor = (NOW - 40 * DAY).replace(hour=14, minute=0, second=7, microsecond=0)
    async with Site(tmp_path) as moved:
        await define(moved.client)
        for account in range(1, 5):
            await moved.client.subscribe(account, "pro", when=anchor, anchor=anchor)
        month = (await moved.client.accounts.billing(1)).period
        await moved.client.ingest([calls(7, month.start - SECOND, account=one) for one in range(1, 5)])
        await moved.node._store.checkpointer.take()
        await moved.move(8)
        await moved.client.ingest([calls(5, month.start, account=one) for one in range(1, 5)])
        for account in range(1, 5):
            assert await billed(moved.client, "last", account) == [(month.start, 7, 7)]
            assert await billed(moved.client, "current", account) == [(month.end, 5, 5)]
    await verified(moved.data)


@pytest.mark.ci
async def test_the_time_of_day_is_shown_and_kept(tmp_path):
    async with site(tmp_path) as (node, client), aiohttp.ClientSession(f"http://{node.api_address}") as http:
        await define(client)
        await sign_up(client)
        same = await client.accounts.set_billing("acme", day=1, time_zone="UTC")
        assert (same.time_of_day, same.next_time_of_day, same.period.end) == (dt.time(14), dt.time(14), APRIL)
        other = {"account": "acme", "day": 9, "time_zone": "UTC"}
        document = await (await http.put("/v1/billing", json=other)).json()
        assert (document["time_of_day"], document["next_time_of_day"]) == ("14:00:00", "00:00:00")
        shown = "--server", node.address, "accounts", "billing", "acme"
        assert "1 at 14:00:00, UTC" in await command(*shown)
        back = json.loads(await command("--json", *shown, "--day", 1, "--zone", "UTC"))
        assert back["next_time_of_day"] == "14:00:00"


# ---------------------------------------------------------------- billings that are dated back


@pytest.mark.ci
async def test_a_free_user_is_billed_from_the_second_of_the_payment(tmp_path):
    paid = at(3, 10, 14)
    async with site(tmp_path) as (_, client):
        await define(client, thresholds=[AlertThreshold(code="many", value=500)])
        await client.advance_clock(to=paid + 5 * SECOND)
        await client.ingest([calls(90, paid - SECOND), calls(3, paid + SECOND)])
        await client.subscribe("acme", "pro", when=paid, anchor=paid)
        await client.ingest(calls(450))
        assert list(await client.list_alerts("acme")) == []
        await client.advance_clock(to=at(4, 2))
        await client.ingest(calls(50))
        assert [one.period.start for one in await client.list_alerts("acme")] == [paid]
        assert await billed(client, "2027-03") == [(paid, 90, 90)]
        assert await billed(client, "2027-04") == [(at(4, 10, 14), 503, 503)]


@pytest.mark.long
async def test_a_first_billing_and_a_restart_that_are_dated_back_by_days_take_the_usage_since(tmp_path):
    async with site(tmp_path, "2027-04-05") as (_, client):
        await define(client)
        await client.advance_clock(to=at(5, 5))
        days = {at(4, 8): 1, at(4, 12): 10, at(4, 28): 20, at(5, 2): 40}
        await client.ingest([calls(value, time) for time, value in days.items()])
        await client.subscribe("acme", "pro", when=at(4, 10, 14), anchor=at(4, 10, 14))
        assert await billed(client, "2027-05") == [(at(5, 10, 14), 70, 70)]
        for _ in range(2):
            await client.subscribe("acme", "pro", when=at(4, 20, 9), anchor=at(4, 20, 9), first_month="new")
            assert await billed(client, "2027-04") == [(at(4, 10, 14), 1, 1), (at(4, 20, 9), 10, 10)]
            assert await billed(client, "2027-05") == [(at(5, 20, 9), 60, 60)]
        assert (await client.entitlement("acme", "api")).left == 940


@pytest.mark.ci
async def test_a_billing_moves_no_closed_bill_and_makes_none_that_a_closing_covers(tmp_path):
    async with site(tmp_path) as (_, client):
        await define(client)
        await sign_up(client, at(3, 17, 14), "restarted")
        await client.advance_clock(to=at(4, 5))
        await client.ingest([calls(7, at(3, 20), account=one) for one in ("acme", "restarted")])
        await client.close_bills("2027-03")
        for account, first_month in (("acme", "whole"), ("empty", "whole"), ("restarted", "new")):
            await client.subscribe(
                account, "pro", when=at(3, 25, 9), anchor=at(3, 25, 9), first_month=first_month
            )
        assert await billed(client, "2027-03") == [(at(4, 1), 7, 7)]
        for account in ("acme", "empty"):
            month = (await client.accounts.billing(account)).period
            assert (month.start, month.end) == (at(4, 1), at(4, 25, 9))
        assert await billed(client, "2027-04", "restarted") == [(at(4, 2), 7, 7), (at(4, 25, 9), 0, 0)]


@pytest.mark.ci
async def test_a_billing_moves_no_usage_that_is_sealed_or_would_be_at_once(tmp_path):
    async with site(tmp_path) as (_, client):
        await define(client, grace_seconds=86_400)
        await client.advance_clock(to=at(3, 21))
        await client.ingest(calls(7))
        await client.advance_clock(to=at(4, 5))
        await client.ingest([calls(5, at(4, 2)), calls(3, at(4, 4, 12))])
        await client.subscribe("acme", "pro", when=at(3, 20, 9), anchor=at(3, 20, 9))
        assert await billed(client, "2027-03") == [(at(4, 1), 7, 7)]
        (start, *before), (end, *since) = await billed(client, "2027-04")
        assert at(4, 4) < start < at(4, 4, 1)
        assert (before, since, end) == ([5, 5], [3, 3], at(4, 20, 9))


# ---------------------------------------------------------------- many accounts


@pytest.mark.ci
async def test_the_bills_of_many_anchors_share_their_scans(tmp_path, monkeypatch):
    rng, scans, scan = random.Random(1), [], AccountTotals._prepare_scan
    anchors = {account: at(1, rng.randint(2, 4)) + rng.randrange(86_400) * SECOND for account in range(1, 13)}
    async with site(tmp_path, "2027-04-10") as (_, client):
        await define(client)
        await client.metrics.create(
            metric("users", AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING, filters=MODEL)
        )
        expected, events = Counter(), []
        for account, anchor in anchors.items():
            await client.subscribe(account, "pro", when=anchor, anchor=anchor)
            start, end = anchor.replace(month=3), anchor.replace(month=4)
            for time in (start - SECOND, start, start + 9 * DAY, end - SECOND, end):
                value, model = rng.randint(1, 99), rng.choice(MODEL[0].values)
                events += [calls(value, time, model, account)]
                events += [Event(account, "users", f"user-{time}", time, properties={"model": model})]
                expected += Counter(
                    {(account, 0, model): value, (account, 1, model): 1} if start <= time < end else {}
                )
            events += [calls(1_000, end - SECOND, account=account, id="voided")]
        await client.ingest(events)
        for account in anchors:
            await client.void(account, "calls", id="voided")
        monkeypatch.setattr(
            AccountTotals, "_prepare_scan", lambda *given: scans.append(scan(*given)) or scans[-1]
        )
        for _ in ("open", "closed"):
            assert expected == {
                (bill.account_id, index, model): total
                async for bill in client.bills("2027-04", group_by="model")
                for index, line in enumerate(bill.usage)
                for model, total in groups(line).items()
            }
            await client.close_bills("2027-04")
            expected = {
                key: total for key, total in expected.items() if key[1] == 0
            }  # a closed set has no groups
        assert {type(one) for one in scans} == {ScanPortion}


@pytest.mark.long
@pytest.mark.parametrize(("days_meanwhile", "first_closed"), [(1, 3), (0, 8)])
async def test_automatic_closing_catches_up_unless_it_was_turned_off(
    tmp_path, monkeypatch, days_meanwhile, first_closed
):
    async with site(tmp_path, close_after_days=1) as (_, client):
        await define(client)
        await client.ingest(calls(1))
        await client.advance_clock(days=2)
    with monkeypatch.context() as downtime:
        downtime.setattr(BillSchedule, "close_due_bills", lambda _: asyncio.sleep(0))
        downtime.setattr(BillSchedule, "next_closing_ns", lambda *_: TIME_END_NS)
        async with site(tmp_path, close_after_days=days_meanwhile) as (_, client):
            await client.advance_clock(months=6)
    async with site(tmp_path, close_after_days=1) as (_, client):
        await client.advance_clock()
        states = {month: (await client.bill("acme", f"2027-{month:02}")).state for month in range(3, 9)}
    assert states == {month: "closed" if month >= first_closed else "ended" for month in range(3, 9)}


@pytest.mark.ci
async def test_a_closing_reads_its_lines_from_cells_and_has_the_totals_of_queries(tmp_path, monkeypatch):
    async with site(tmp_path) as (_, client):
        await define(client)
        await client.metrics.create(metric("disk", AggType.TIME_SUM, time_unit="calendar_month"))
        await client.subscribe("acme", "pro", when=at(3, 1))
        accounts = ("acme", "globex")  # with a billing day, and without
        for month in (3, 4, 5, 6):
            await client.advance_clock(to=at(month, 10))
            for account in accounts:
                await client.set_level(account, "disk", 10 * month, timestamp=at(month, 10))
                await client.ingest(calls(month, account=account))
                await client.ingest([calls(7, None, "large", account, id=f"{month} {one}") for one in "ab"])
                await client.void(account, "calls", id=f"{month} a")
        with monkeypatch.context() as patch:
            patch.setattr(AccountTotals, "plan_slot", None)
            assert (await client.close_bills("2027-04")).closed == 2
        for account in accounts:
            lines = {
                line.metric_code: line
                for line in (await client.bill(account, "2027-04", group_by="model")).usage
            }
            assert groups(lines["calls"]) == {"small": 4, "large": 7}
            assert (
                lines["disk"].total == (await client.query(account, "disk", (at(4, 1), at(5, 1)))).total == 37
            )
