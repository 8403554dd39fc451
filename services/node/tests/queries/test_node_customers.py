"""The list of a feature's customers has each account's own numbers, in every order and under every filter."""

import contextlib
import datetime as dt
import math
import random

import pytest
from tests.plugins.tiers import rest_for_release

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
    NotFoundError,
    Plan,
    Rollover,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.calls import customer_lists
from tallymark_store.queries import account_slices

pytestmark = pytest.mark.ci

START = dt.datetime(2027, 2, 3, 7, tzinfo=dt.UTC)
PLANS = (
    Plan("free", {"api": Allowance(300)}, default=True, name="Starter"),
    Plan("pro", {"api": Allowance(2_000, rollover=Rollover(1_000))}, name="Business"),
    Plan("metered", {"api": Allowance(500, limit="soft", max_overage=900)}),
    Plan("daily", {"api": Allowance(60, "day")}),
    Plan("yearly", {"api": Allowance(9_000, "year")}),
    Plan("endless", {"api": Allowance(None)}),
    Plan("extra", {"api": Allowance(250)}, kind="add_on"),
)
BASE = [plan.code for plan in PLANS if plan.kind == "base"]


@contextlib.asynccontextmanager
async def site(folder):
    settings = Settings(port=0, data_dir=str(folder), partition_count=2, test_clock=START.isoformat())
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.features.create(Feature("api", [Draw("calls")]))
        for plan in PLANS:
            await client.plans.create(plan)
        yield client


async def live(client, rng, names, now):
    """Have each account do something random, and return the accounts that the feature knows from that."""
    events, known = [], set()
    for name in names:
        choice, later = rng.random(), now + dt.timedelta(days=rng.randint(1, 20), hours=1)
        if choice < 0.3:
            when = rng.choice(
                [{}, {}, {"when": later}, {"trial_days": 9}, {"quantity": 2}, {"first_month": "prorated"}]
            )
            with contextlib.suppress(InvalidRequestError):
                await client.subscribe(name, rng.choice([*BASE[1:], "extra"]), **when)
                known.add(name)
        elif choice < 0.4:
            terms = rng.choice([{}, {"expires_at": later}, {"starts_at": later}, {"every": "month"}])
            await client.grant(name, "api", rng.randint(100, 4_000), **terms)
            known.add(name)
        elif choice < 0.5:
            await client.take(name, "calls", rng.choice([10, 5_000]))
            known.add(name)
        if rng.random() < 0.5:
            pace = rng.choice([3, 20, 90])
            times = (now - dt.timedelta(days=day) for day in range(rng.randint(1, 12)))
            events += [Event(name, "calls", rng.randint(1, 2 * pace), time) for time in times]
            known.add(name)
    await client.ingest(events)
    return known


def runs_out(row):
    one = row.entitlement
    if one.amount and (one.used >= one.amount or (one.estimate and one.estimate.has_run_out)):
        return -math.inf
    date = one.estimate and one.estimate.runs_out_at
    return None if date is None else date.timestamp()


def unlimited_last(amount):
    return math.inf if amount is None else amount


KEYS = {
    "account": lambda row: row.account,
    "plan": lambda row: (row.plan_name or row.plan).casefold(),
    "share": lambda row: row.period_share or 0,
    "used": lambda row: row.entitlement.period_used,
    "amount": lambda row: unlimited_last(row.entitlement.period_amount),
    "left": lambda row: unlimited_last(row.entitlement.left),
    "overage": lambda row: row.entitlement.overage,
    "refusals": lambda row: row.refusals,
    "runs_out": runs_out,
}


async def all_pages(client, limit, **choice):
    rows, cursor = [], None
    while True:
        page = await client.customers("api", limit=limit, cursor=cursor, **choice)
        rows += page.rows
        if (cursor := page.cursor) is None:
            assert page.total == len(rows)
            return rows


async def check_orders(client, known):
    for name, key in KEYS.items():
        for sign in ("", "-"):
            rows = await all_pages(client, 25, order=sign + name)
            assert sorted(row.account for row in rows) == sorted(known)
            keys = [one for one in map(key, rows) if one is not None]
            assert [*map(key, rows[: len(keys)])] == keys, "accounts without a date come last"
            expected = sorted(keys, reverse=bool(sign))
            # The clock runs on between the pages.
            assert keys == (pytest.approx(expected, abs=60) if name == "runs_out" else expected), sign + name


async def check_filters(client, now):
    everybody, soon = await all_pages(client, 1_000, order="account"), now + dt.timedelta(days=6, minutes=7)
    for row in everybody:
        own = await client.entitlement(row.account, "api")
        for field in ("amount", "used", "overage", "left", "allowed"):
            assert getattr(row.entitlement, field) == getattr(own, field)
        held = [one for one in await client.subscriptions(row.account) if one.state != "scheduled"]
        assert row.plan == next(one.plan for one in held if one.plan != "extra")
    for choice, meets in (
        ({"search": "7 MÜ"}, lambda row: "7" in row.account),
        *(({"plan": code}, lambda row, code=code: row.plan == code) for code in BASE),
        ({"min_share": 0.5}, lambda row: (row.period_share or 0) >= 0.5),
        ({"has_overage": True}, lambda row: row.entitlement.overage),
        ({"has_overage": False}, lambda row: not row.entitlement.overage),
        ({"was_refused": True}, lambda row: row.refusals),
        ({"allowed": False}, lambda row: not row.entitlement.allowed),
        ({"runs_out_before": soon}, lambda row: (runs_out(row) or math.inf) < soon.timestamp()),
        ({"plan": "free", "min_share": 1}, lambda row: row.plan == "free" and (row.period_share or 0) >= 1),
    ):
        found = await all_pages(client, 1_000, order="account", **choice)
        assert [row.account for row in found] == [row.account for row in everybody if meets(row)], choice


@pytest.mark.long
@pytest.mark.parametrize("seed", rest_for_release(range(8), 4))
async def test_orders_and_filters_agree_with_each_accounts_entitlement(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(account_slices, "_ACCOUNTS_MAX", 7)
    monkeypatch.setattr(customer_lists, "_STEP_S", seed % 2)
    rng, names, known = random.Random(seed), [f"muller-{number}" for number in range(60)], set()
    async with site(tmp_path) as client:
        now = START
        for _ in range(4):
            known |= await live(client, rng, names, now)
            now += dt.timedelta(days=rng.choice([0, 1, 3, 12]), hours=1)
            await client.advance_clock(to=now)
        known |= await live(client, rng, names[::3], now)
        for name in sorted(known)[:9]:
            with contextlib.suppress(LimitReachedError):
                await client.hold(name, "api", 40, id="job")
        if seed % 3 == 2:
            await client.caps.set(max(known), "api", Cap("none", 0, "day"))
        await check_orders(client, known)
        await check_filters(client, now)


async def test_a_list_has_who_should_upgrade(tmp_path):
    async with site(tmp_path) as client:
        await client.subscribe("idle", "pro")
        await client.subscribe("over", "metered")
        await client.ingest(
            [Event("over", "calls", 750), Event("half", "calls", 150), Event("gone", "calls", 1)]
        )
        for _ in range(2):
            assert not await client.take("refused", "calls", 301)
        await client.accounts.erase("gone")
        page = await client.customers("api")
        assert [(row.account, row.plan, row.plan_name, row.share, row.refusals) for row in page.rows] == [
            ("over", "metered", "", 1.5, 0),
            ("half", "free", "Starter", 0.5, 0),
            ("idle", "pro", "Business", 0, 0),
            ("refused", "free", "Starter", 0, 2),
        ]
        assert abs(page.rows[-1].last_refused_at - START) < dt.timedelta(minutes=5)
        assert [row.account for row in (await client.customers("api", outgrown=True)).rows] == [
            "over",
            "refused",
        ]
        counted = await client.customers("api", limit=0)
        assert (counted.rows, counted.total, counted.cursor) == ([], 4, None)

        cursor = (await client.customers("api", limit=1)).cursor
        for wrong in (
            {"order": "size"},
            {"order": "used", "cursor": cursor},
            {"cursor": "?"},
            {"limit": -1},
            {"min_share": math.nan},
            {"has_overage": "yes"},
            {"plan": "extra"},
            {"runs_out_before": "soon"},
        ):
            with pytest.raises(InvalidRequestError):
                await client.customers("api", **wrong)
        for feature, plan in (("api", "gold"), ("sso", None)):
            with pytest.raises(NotFoundError):
                await client.customers(feature, plan=plan)
        for days, outgrown in ((35, ["over"]), (30, [])):  # the month with the overage ends on March 3
            await client.advance_clock(days=days)
            assert [row.account for row in (await client.customers("api", outgrown=True)).rows] == outgrown


def test_the_list_over_http(server, api):
    with Client([server]) as client:
        client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM, decimals=1))
        client.features.create(Feature("storage", [Draw("gb")], default=Allowance(1_000, None)))
        for name in ("acme", "globex"):
            client.grant(name, "storage", 100, starts_at="2025-01-01T00:00:00Z")
        now = client.entitlement("acme", "storage").as_of
        days = [now - dt.timedelta(days=day) for day in range(1, 8)]
        client.ingest([*(Event("acme", "gb", 125, day) for day in days), Event("globex", "gb", 11)])
    first = api("GET", "/v1/customers?feature=storage&limit=1&min_share=0.01&has_overage=false")[1]
    (row,) = first["rows"]
    assert (first["total"], row["account"], row["total_used"], row["amount"]) == (2, "acme", "87.5", "110")
    assert (row["plan"], row["refusals"], row["estimate"]["per_day"]) == (None, 0, "12.5")
    second = api("GET", f"/v1/customers?feature=storage&cursor={first['cursor']}")[1]
    assert ([row["share"] for row in second["rows"]], second["cursor"]) == ([0.01], None)
    assert api("GET", "/v1/customers?feature=storage&runs_out_before=2200-01-01T00:00:00Z")[1]["total"] == 1
    assert api("GET", "/v1/customers?feature=storage&order=size")[0] == 400
