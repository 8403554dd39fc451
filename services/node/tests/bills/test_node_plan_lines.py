"""The plan lines of bills on a test clock: their features, their adjustments, and joined accounts."""

import asyncio
import contextlib
import csv
import datetime as dt
from collections import Counter

import aiohttp
import pyarrow.parquet as pq
import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    PeriodType,
    Plan,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.instants import from_ns

PLANS = "tallymark.plans"


def at(text):
    return dt.datetime.fromisoformat(f"2040-{text}").replace(tzinfo=dt.UTC)


def soft(amount, **more):
    return {"api": Allowance(amount, limit="soft", **more)}


@contextlib.asynccontextmanager
async def shop(folder, **options):
    async with shop_with_node(folder, **options) as (client, _):
        yield client


@contextlib.asynccontextmanager
async def shop_with_node(folder, *, partitions=1, key=None, **metric):
    """Yield a client and its server on 1 June 2040, with a feature and its plans."""
    settings = Settings(
        port=0,
        api_port=0,
        data_dir=str(folder),
        partition_count=partitions,
        test_clock="2040-06-01",
        admin_key=key,
    )
    async with dev.running(settings) as node, AsyncClient(node.address, key=key) as client:
        await client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, **metric)
        )
        await client.features.create(Feature("api", [Draw("calls")]))
        for plan in (
            Plan("small", soft(100)),
            Plan("large", soft(500)),
            Plan("team", soft(10, per_seat=True)),
            Plan("strict", {"api": Allowance(100)}),
            Plan("boost", soft(50), kind="add_on"),
        ):
            await client.plans.create(plan)
        yield client, node


async def use(client, account, value, when, metric="calls", **more):
    assert (await client.ingest(Event(account, metric, value, at(when), **more))).ok


async def subscribe(client, account, plan, when="06-01", **more):
    await client.subscribe(account, plan, when=at(when), **more)


async def go_to(client, when):
    await client.advance_clock(to=at(when))


def figures(line):
    return sum(one.included for one in line.features), sum(one.over for one in line.features)


def usage_by_plan(lines):
    return [(line.plan, *figures(line)) for line in lines]


def seats(lines):
    return [
        (line.plan, line.quantity, f"{line.period.start:%m-%d}", f"{line.period.end:%m-%d}") for line in lines
    ]


async def adjusted(client, account, month):
    """Return the seats, and by plan the usage, that a bill's adjustments add."""
    found = (await client.bill(account, month)).adjustments
    included, over = Counter(), Counter()
    for line in [line for one in found if one.feature for line in one.plans]:
        included[line.plan] += figures(line)[0]
        over[line.plan] += figures(line)[1]
    return (
        seats(line for one in found if one.change.metric_code == PLANS for line in one.plans),
        {plan: (included[plan], over[plan]) for plan in included if included[plan] or over[plan]},
    )


@pytest.mark.ci
async def test_each_plan_line_has_the_usage_of_its_own_allowance(tmp_path):
    async with shop(tmp_path) as client:
        await client.plans.create(Plan("free", {"api": Allowance(20)}, default=True))
        for account in ("early", "late", "plain", "prepaid", "both", "leaver"):
            await subscribe(client, account, "small")
        for account in ("early", "late"):
            await subscribe(client, account, "large", "06-16")
        await subscribe(client, "capped", "strict")
        await subscribe(client, "boosted", "strict")
        for account in ("both", "boosted"):
            await subscribe(client, account, "boost", "06-10")
        await client.grant("prepaid", "api", 30, id="pack")
        await client.cancel("leaver", when=at("06-16"))
        await go_to(client, "07-02")
        for account, first, second in (
            ("early", 130, 410),
            ("late", 110, 430),
            *((one, 60, 100) for one in ("plain", "prepaid", "both", "capped", "boosted", "visitor")),
            ("leaver", 105, 7),
        ):
            await use(client, account, first, "06-12")
            await use(client, account, second, "06-20")
        expected = {
            "early": [("small", 100, 30), ("large", 400, 10)],
            "late": [("small", 100, 10), ("large", 400, 30)],
            "plain": [("small", 100, 60)],
            "prepaid": [("small", 100, 30)],
            "both": [("small", 100, 10), ("boost", 50, 0)],
            "capped": [("strict", 100, 60)],
            "boosted": [("strict", 100, 0), ("boost", 50, 10)],
            "visitor": [("free", 20, 140)],
            "leaver": [("small", 100, 5), ("free", 7, 0)],
        }
        for _ in ("ended", "closed"):
            bills = {one.account: one async for one in client.bills("2040-06")}
            assert {name: usage_by_plan(bill.plans) for name, bill in bills.items()} == expected
            hard = {
                name: sum(one.over_hard_limit for line in bill.plans for one in line.features)
                for name, bill in bills.items()
            }
            assert {name: amount for name, amount in hard.items() if amount} == {"capped": 60, "visitor": 140}
            assert bills["prepaid"].features[0].included == 130
            await client.close_bills("2040-06")

        await use(client, "early", 5, "06-13", id="late")
        assert await adjusted(client, "early", "2040-07") == ([], {"small": (0, 5)})
        await client.void("early", "calls", id="late")
        assert await adjusted(client, "early", "2040-07") == ([], {})


@pytest.mark.ci
async def test_a_fact_that_reaches_a_closed_bill_adjusts_its_lines(tmp_path):
    async with shop(tmp_path) as client:
        await subscribe(client, "grown", "team", quantity=5)
        await subscribe(client, "idle", "team", quantity=3)
        await subscribe(client, "upgraded", "small")
        await client.accounts.set_billing("new", day=1, time_zone="UTC", since="2040-06-01")
        await go_to(client, "07-03")
        await use(client, "grown", 70, "06-20")
        await use(client, "upgraded", 150, "06-20")
        await client.close_bills("2040-06")
        closed = [one async for one in client.bills("2040-06")]

        await subscribe(client, "grown", "team", "06-16", quantity=8)
        await client.cancel("idle", when=at("06-21"))
        await subscribe(client, "upgraded", "large", "06-10")
        await subscribe(client, "new", "team", "06-28", quantity=2)
        assert [one async for one in client.bills("2040-06")] == closed
        assert (await client.bill("new", "2040-06")).plans == []

        assert await adjusted(client, "grown", "2040-07") == (
            [("team", -5, "06-01", "07-01"), ("team", 5, "06-01", "06-16"), ("team", 8, "06-16", "07-01")],
            {"team": (20, -20)},
        )
        assert await adjusted(client, "idle", "2040-07") == (
            [("team", -3, "06-01", "07-01"), ("team", 3, "06-01", "06-21")],
            {},
        )
        assert (await adjusted(client, "upgraded", "2040-07"))[1] == {"small": (-100, -50), "large": (150, 0)}
        (added,) = await client.adjustments.list(PLANS, account="new")
        assert (seats(added.plans), added.change.difference) == ([("team", 2, "06-28", "07-01")], 0)

        await client.adjustments.settle(PLANS, account="idle", credit_note="CN-1")
        assert await adjusted(client, "idle", "2040-07") == ([], {})
        await go_to(client, "08-02")
        await client.close_bills("2040-07")
        assert await client.adjustments.list(PLANS) == []
        assert len((await adjusted(client, "grown", "2040-07"))[0]) == 3
        assert await adjusted(client, "grown", "2040-08") == ([], {})
        partial = [one async for one in client.bills("2040-07", account="grown", features=["api"])]
        assert [one.plans for bill in partial for one in (bill, *bill.adjustments)] == [[], []]


@pytest.mark.long
async def test_a_backdated_grant_takes_usage_from_a_closed_plan_line(tmp_path):
    async with shop(tmp_path) as client:
        await subscribe(client, "acme", "small")
        await go_to(client, "07-03")
        await use(client, "acme", 60, "06-05")
        await client.close_bills("2040-06")
        await client.grant("acme", "api", 25, id="gift", starts_at=at("06-01"), expires_at=at("06-10"))
        assert await adjusted(client, "acme", "2040-07") == ([], {"small": (-25, 0)})


@pytest.mark.long
async def test_a_sealed_month_keeps_its_totals_and_its_plan_lines_add_up(tmp_path):
    async with shop(tmp_path, grace_seconds=3_600) as client:
        await subscribe(client, "acme", "small")
        await go_to(client, "06-21")
        await use(client, "acme", 150, "06-20")
        await go_to(client, "07-03")
        await subscribe(client, "acme", "large", "06-10")
        _, differences = await adjusted(client, "acme", "2040-07")
        bill = await client.bill("acme", "2040-06")
        assert (bill.features[0].included, bill.features[0].over) == (100, 50)
        assert usage_by_plan(bill.plans) == [("small", 0, 0), ("large", 100, 50)]
        assert differences == {"large": (50, -50)}


@pytest.mark.long
async def test_a_fact_that_needs_dropped_raw_events_names_the_earliest_instant(tmp_path):
    async with shop(tmp_path, retain_raw_days=10) as client:
        await subscribe(client, "acme", "small")
        await go_to(client, "06-04")
        await use(client, "acme", 1, "06-03")
        await go_to(client, "06-25")
        await use(client, "acme", 1, "06-24")
        with pytest.raises(InvalidRequestError, match="raw events") as refusal:
            await subscribe(client, "acme", "large", "06-05")
        earliest = from_ns(refusal.value.details["earliest_ns"])
        assert at("06-15") < earliest < at("06-15 00:15")
        assert (await client.subscribe("acme", "large", when=earliest)).plan == "large"


@pytest.mark.ci
async def test_the_subscriptions_of_a_joined_account_are_on_the_payers_bill_once(tmp_path):
    async def lines(month):
        return {
            bill.account: [(one.account, one.quantity, *figures(one)) for one in bill.plans]
            async for bill in client.bills(month)
        }

    async with shop(tmp_path, partitions=2) as client:
        await subscribe(client, "buyer", "team", quantity=9)
        await subscribe(client, "bought", "team", quantity=4)
        await go_to(client, "07-10")
        await use(client, "buyer", 10, "07-02")
        await use(client, "bought", 55, "07-02")
        await client.accounts.join("bought", into="buyer")
        await go_to(client, "08-02")
        for _ in ("ended", "closed"):
            assert await lines("2040-06") == {"buyer": [("buyer", 9, 0, 0)], "bought": [("bought", 4, 0, 0)]}
            assert await lines("2040-07") == {"buyer": [("buyer", 9, 10, 0), ("bought", 4, 40, 15)]}
            await client.close_bills("2040-06")
            await client.close_bills("2040-07")

        await client.accounts.separate("bought")
        await subscribe(client, "bought", "team", "07-01", quantity=6)
        assert await lines("2040-08") == {"buyer": [("buyer", 9, 0, 0)], "bought": [("bought", 6, 0, 0)]}
        assert await adjusted(client, "buyer", "2040-08") == (
            [("team", -4, "07-01", "08-01"), ("team", 6, "07-01", "08-01")],
            {"team": (15, -15)},
        )
        assert await adjusted(client, "bought", "2040-08") == ([], {})


@pytest.mark.ci
async def test_an_export_has_a_row_for_each_plan_line(tmp_path, tally):
    async def command(*words, status=0):
        return await asyncio.to_thread(tally, "bills", *words, status=status, address=node.address)

    async def exported(month, *words, columns):
        rows = csv.DictReader((await command("export", month, "--plans", *words)).stdout.splitlines())
        return sorted(
            tuple(row[name][5:10] if name in {"from", "to"} else row[name] for name in columns)
            for row in rows
        )

    async with (
        shop_with_node(tmp_path / "data") as (client, node),
        aiohttp.ClientSession(f"http://{node.api_address}") as http,
    ):
        await subscribe(client, "busy", "team", quantity=5)
        await subscribe(client, "busy", "team", "06-16", quantity=8)
        await subscribe(client, "idle", "team", quantity=3)
        await client.grant("busy", "api", 4, id="pack")
        await go_to(client, "07-02")
        await use(client, "busy", 60, "06-10")
        await use(client, "busy", 40, "06-20")
        await client.close_bills("2040-06")
        of_seats, of_usage = (
            ("account", "plan", "quantity", "from", "to"),
            ("plan", "from", "included", "over"),
        )
        assert await exported("2040-06", columns=of_seats) == [
            ("busy", "team", "5", "06-01", "06-16"),
            ("busy", "team", "8", "06-16", "07-01"),
            ("idle", "team", "3", "06-01", "07-01"),
        ]
        assert await exported("2040-06", "--feature", "api", columns=of_usage) == [
            ("", "06-01", "4", "0"),
            ("team", "06-01", "50", "6"),
            ("team", "06-16", "30", "10"),
        ]
        async with http.get("/v1/export?period=2040-06&plans=true") as answer:
            assert await answer.text() == (await command("export", "2040-06", "--plans")).stdout
        async with http.get("/v1/export?period=2040-06&feature=api&hard_limit=true") as answer:
            assert (await answer.text()).splitlines()[1].endswith(",100,84,16,0")
        async with http.get("/v1/bills?period=2040-06&account=busy") as answer:
            assert (await answer.json())["bills"][0]["plans"][1]["features"] == [
                {"feature": "api", "used": "40", "included": "30", "over": "10", "over_hard_limit": "0"}
            ]
        assert "on team" in (await command("show", "busy", "2040-06")).stdout
        assert "two files" in (await command("export", "2040-06", "--plans", "-m", "calls", status=2)).stderr
        await command("export", "2040-06", "--plans", "--feature", "none", status=1)

        await client.cancel("idle", when=at("06-21"))
        await use(client, "busy", 7, "06-21")
        assert "team, quantity" in (await command("show", "idle", "2040-07")).stdout
        assert "tallymark.plans: team" in (await command("adjustments")).stdout
        for _ in range(2):
            rows = await exported("2040-07", "--adjustments", "run-7", columns=of_seats)
            assert [row for row in rows if row[3] < "07-01"] == [
                ("idle", "team", "-3", "06-01", "07-01"),
                ("idle", "team", "3", "06-01", "06-21"),
            ]
        await go_to(client, "08-02")
        await client.close_bills("2040-07")
        assert await exported("2040-07", "--feature", "api", columns=of_usage) == [
            ("team", "06-16", "0", "7")
        ]
        await command("export", "2040-07", "--plans", "--output", tmp_path / "seats.parquet")
        (row,) = pq.read_table(tmp_path / "seats.parquet").to_pylist()
        assert (row["subscriber"], row["quantity"], row["is_trial"]) == ("busy", 8, False)
        assert (row["term"], row["bill_from"], row["bill_to"]) == (
            "month",
            "2040-07-01T00:00:00Z",
            "2040-08-01T00:00:00Z",
        )


@pytest.mark.long
@pytest.mark.parametrize("has_grant", [False, True])  # a grant makes the store replay the account
async def test_a_default_allowance_that_outlasts_its_line_stays_on_that_line(tmp_path, has_grant):
    async with shop(tmp_path) as client:
        await client.plans.create(Plan("free", soft(20), default=True))
        await client.plans.create(Plan("bare"))
        for account, plans in (("up", ["bare"]), ("down", ["bare", None]), ("back", ["small", None])):
            await client.accounts.set_billing(account, day=1, time_zone="UTC", since="2040-06-01")
            await subscribe(client, account, plans[0], "06-01" if account == "down" else "06-10")
            if plans[1:]:
                await client.cancel(account, when=at("06-20"))
            if has_grant:
                await client.grant(
                    account, "api", 1, id="gift", starts_at=at("06-28"), expires_at=at("06-29")
                )
        await go_to(client, "07-02")
        for account in ("up", "down", "back"):
            for day in ("25", "15", "05"):
                await use(client, account, 9, f"06-{day}")
        assert {bill.account: usage_by_plan(bill.plans) async for bill in client.bills("2040-06")} == {
            "up": [("free", 20, 7), ("bare", 0, 0)],
            "down": [("bare", 0, 0), ("free", 20, 7)],
            "back": [("free", 9, 0), ("small", 9, 0), ("free", 9, 0)],
        }


@pytest.mark.long
async def test_a_key_for_some_metrics_reads_no_plan_lines(tmp_path, tally, monkeypatch):
    admin = "an-admin-key-of-sufficient-length"
    async with shop_with_node(tmp_path, key=admin) as (client, node):
        await subscribe(client, "acme", "small")
        await go_to(client, "07-02")
        await client.close_bills("2040-06")
        await use(client, "acme", 150, "06-05")
        await subscribe(client, "acme", "small", "06-20", quantity=2)
        overage = "tallymark.overage.api"
        assert [bool(one.plans) for one in await client.adjustments.list(overage)] == [True]
        await client.keys.require()
        made = await client.keys.create(
            "narrow", allow=["read"], metric_codes=["calls", overage, "tallymark.grants.api"]
        )
        async with AsyncClient(node.address, key=made.secret) as narrow:
            assert [one.plans for one in await narrow.adjustments.list(overage)] == [[]]
            assert [one.plans for one in (await narrow.bill("acme")).adjustments] == [[], []]
            with pytest.raises(NotAllowedError):
                await narrow.adjustments.list(PLANS)
        monkeypatch.setenv("TALLYMARK_KEY", made.secret)
        refused = await asyncio.to_thread(
            tally, "bills", "export", "2040-06", "--plans", status=2, address=node.address
        )
        assert (refused.stdout, "metrics" in refused.stderr) == ("", True)


@pytest.mark.long
async def test_a_seat_of_one_product_moves_no_overage_to_another(tmp_path):
    async with shop(tmp_path) as client:
        for code in ("chat", "mail"):
            await client.plans.create(Plan(code, soft(10), group=code))
            await subscribe(client, "acme", code)
        await client.change_subscription("acme", "chat", quantity=2, when=at("06-10"))
        await go_to(client, "07-02")
        await use(client, "acme", 50, "06-20")
        lines = (await client.bill("acme", "2040-06")).plans
        assert usage_by_plan(lines) == [("chat", 0, 0), ("mail", 10, 0), ("chat", 10, 30)]


@pytest.mark.long
async def test_plan_lines_from_before_the_billing_day_are_on_calendar_bills(tmp_path, tally):
    async with shop_with_node(tmp_path) as (client, node):
        await go_to(client, "07-03")
        await client.close_bills("2040-06")
        await client.accounts.set_billing("idle", day=3, time_zone="UTC")
        for account in ("idle", "new"):
            await subscribe(client, account, "team", "06-28", quantity=2)
            assert (await client.bill(account, "2040-06")).plans == []
            (added,) = await client.adjustments.list(PLANS, account=account)
            assert seats(added.plans) == [("team", 2, "06-28", "07-01")]
        found = await asyncio.to_thread(tally, "bills", "export", "2040-07", "--plans", address=node.address)
        rows = [row for row in csv.DictReader(found.stdout.splitlines()) if row["account"] == "idle"]
        assert [(row["quantity"], row["from"][5:10], row["to"][5:10]) for row in rows] == [
            ("2", "07-01", "07-03")
        ]
