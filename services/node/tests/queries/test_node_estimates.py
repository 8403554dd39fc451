"""An entitlement says when the allowance runs out at the recent pace, and where the month ends."""

import contextlib
import datetime as dt
from zoneinfo import ZoneInfo

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    Plan,
    Rollover,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.ledger.reads.projection import Projection

pytestmark = pytest.mark.ci

MINUTE = dt.timedelta(minutes=1)  # the test clock runs on


def march(day, hour=0):
    """Return a day of March 2027, which begins with a Monday. Day 0 is the last of February."""
    return dt.datetime(2027, 3, 1, tzinfo=dt.UTC) + dt.timedelta(days=day - 1, hours=hour)


@contextlib.asynccontextmanager
async def site(folder, nodes=None):
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2027-02-01")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        models = [DimensionFilter(key="region"), DimensionFilter(key="model")]
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, filters=models))
        await client.metrics.create(MetricSchema(code="images", agg_type=AggType.COUNT))
        draws = [Draw("calls", by="model", rates={"large": 10}, otherwise=1), Draw("images", 5)]
        await client.features.create(Feature("api", draws, name="API calls"))
        await client.plans.create(Plan("hard", {"api": Allowance(2_000)}))
        await client.plans.create(Plan("soft", {"api": Allowance(2_000, limit="soft")}))
        if nodes is not None:
            nodes.append(node)
        yield client


async def use(client, account, first, amounts, **properties):
    """Send one event at noon for each day from `first` on."""
    events = [
        Event(account, "calls", amount, march(day, 12), properties, id=f"{day}{properties}")
        for day, amount in enumerate(amounts, first)
        if amount
    ]
    assert (await client.ingest(events)).ok


async def estimate(client, account):
    return (await client.entitlement(account, "api")).estimate


async def pace(client, account):
    found = await estimate(client, account)
    return found and (found.per_day, found.days)


async def runs_out(client, account, instant):
    return abs((await estimate(client, account)).runs_out_at - instant) < MINUTE


async def test_the_pace_is_that_of_the_last_week(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(15))
        for account, first, amounts, expected in (
            ("steady", 1, [100] * 14, (100, 7)),
            ("grown", 1, [10] * 7 + [100] * 7, (100, 7)),
            ("on-weekdays", 1, [70, 70, 70, 70, 70, 0, 0] * 2, (50, 7)),
            ("twice-a-week", 1, [70, 0, 0, 70, 0, 0, 0] * 2, (20, 7)),
            ("with-a-weekly-job", 1, ([640] + [10] * 6) * 2, (100, 7)),
            ("with-an-import", 1, [100] * 11 + [50_000, 100, 100], (100, 7)),
            ("only-an-import", 12, [50_000], None),
            ("two-days-old", 13, [100, 100], None),
            ("three-days-old", 12, [100, 100, 100], (100, 3)),
            ("begun-in-the-evening", 11, [3, 100, 100, 100], (100, 3)),
            ("quiet-for-a-week", 1, [100] * 7, (0, 7)),
            ("gone", -10, [100] * 10, None),
        ):
            await use(client, account, first, amounts)
            assert await pace(client, account) == expected, account


async def test_the_pace_follows_rates_voids_and_loads(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(15))
        await use(client, "acme", 1, [20] * 14)
        await use(client, "acme", 1, [7] * 14, model="large", region="eu")
        await client.ingest([Event("acme", "images", 9, march(day, 9)) for day in range(1, 15)] * 2)
        assert await pace(client, "acme") == (100, 7)
        await client.void("acme", "calls", id="14{'model': 'large', 'region': 'eu'}")
        assert await pace(client, "acme") == (90, 7)
        load = await client.loads.create("calls", "forgotten")
        await client.ingest(
            [Event("acme", load.code, 3, march(day), {"model": "large"}) for day in range(1, 15)]
        )
        assert await pace(client, "acme") == (90, 7)
        await client.loads.apply("calls", "forgotten")
        assert await pace(client, "acme") == (120, 7)
        await client.loads.revert("calls", "forgotten")
        assert await pace(client, "acme") == (90, 7)
        await client.features.update(Feature("api", [Draw("calls", 7)]))
        assert await pace(client, "acme") == (7 * 26, 7), "future usage has the new rates"


async def test_a_month_ends_at_the_limit_or_with_overage(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(1))
        for account, plan in (("hard", "hard"), ("soft", "soft"), ("slow", "hard"), ("over", "soft")):
            await client.subscribe(account, plan)
        await client.grant("free", "api", None)
        await client.advance_clock(to=march(11))
        for account, amount in (("hard", 100), ("soft", 100), ("slow", 10), ("over", 300), ("free", 100)):
            await use(client, account, 1, [amount] * 10)
        assert await runs_out(client, "hard", march(21))
        assert await runs_out(client, "soft", march(21))
        for account, total in (
            ("hard", 2_000),
            ("soft", 3_100),
            ("slow", 310),
            ("over", 9_300),
            ("free", 3_100),
        ):
            found = await estimate(client, account)
            assert found.month_total == total, account
            assert abs(found.month_ends_at - march(32)) < MINUTE
            assert (found.runs_out_at is None) == (account not in {"hard", "soft"})
        over = await client.entitlement("over", "api")
        assert (over.name, over.is_switch, over.amount, over.total_used) == ("API calls", False, 2_000, 3_000)
        assert (await client.entitlements("over"))["api"].estimate == over.estimate


async def test_credits_run_out_when_they_are_used_up_or_expire(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(1))
        await client.grant("prepaid", "api", 10_000)
        await client.grant("expiring", "api", 10_000, expires_at=march(13))
        await client.grant("both", "api", 10_000, expires_at=march(13))
        await client.grant("both", "api", 500)
        await client.grant("renewed", "api", 1_500)
        await client.grant("renewed", "api", 5_000, starts_at=march(14))
        await client.grant("yearly", "api", 12_000, every="year")
        await client.grant("daily", "api", 50, every="day", limit="soft", starts_at=march(1))
        await client.grant("for-ever", "api", 2**62)
        await client.advance_clock(to=march(11))
        for account in ("prepaid", "expiring", "both", "renewed", "yearly", "daily", "for-ever"):
            await use(client, account, 1, [100] * 10)
        for account, instant in (
            ("prepaid", march(101)),
            ("expiring", march(13)),
            ("both", march(18)),
            ("yearly", march(121)),
            ("daily", march(11, 12)),
            ("renewed", march(66)),
        ):
            assert await runs_out(client, account, instant), account
        assert (await estimate(client, "for-ever")).runs_out_at is None


async def test_the_pace_is_drawn_through_resets_expiries_and_starts(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(1))
        for plan in (
            Plan("bonus", {"api": Allowance(10, "day")}, kind="add_on"),
            Plan("tiny", {"api": Allowance(100)}),
            Plan("ample", {"api": Allowance(3_200)}),
            Plan("daily", {"api": Allowance(120, "day")}),
            Plan("saving", {"api": Allowance(2_000, rollover=Rollover(5_000))}),
            Plan("bounded", {"api": Allowance(2_000, limit="soft", max_overage=300)}),
        ):
            await client.plans.create(plan)
        await client.subscribe("short-trial", "hard", trial_days=14)
        await client.subscribe("long-trial", "hard", trial_days=25)
        for account, plans, prepaid in (
            ("with-bonus", ["hard", "bonus"], 0),
            ("with-overage", ["bounded", "bonus"], 0),
            ("topped-up", ["hard"], 0),
            ("prepaid", ["tiny"], 3_350),
            ("within", ["ample", "bonus"], 50),
            ("within-a-day", ["daily"], 0),
            ("downgrading", ["ample"], 400),
            ("saving", ["saving"], 1_500),
        ):
            for plan in plans:
                await client.subscribe(account, plan)
            if prepaid:
                await client.grant(account, "api", prepaid)
        await client.grant("topped-up", "api", 50, starts_at=march(12))
        await client.subscribe("downgrading", "tiny", when=march(32))
        await client.advance_clock(to=march(11))
        expected = {  # the date and the month's total
            "short-trial": (None, 1_400),
            "long-trial": (march(21), 2_000),
            "with-bonus": (march(23, 7.2), 2_310),
            "with-overage": (march(23, 7.2), 2_610),
            "topped-up": (march(21, 12), 2_050),
            "prepaid": (march(36, 12), 3_100),
            "within": (None, 3_100),
            "within-a-day": (None, 3_120),
            "downgrading": (march(37), 3_100),
            "saving": (march(56), 3_100),
        }
        for account in expected:
            await use(client, account, 1, [100] * 10)
        assert await client.take("within-a-day", "calls", 100)
        for account, (date, total) in expected.items():
            found = await estimate(client, account)
            assert found.month_total == total, account
            assert await runs_out(client, account, date) if date else found.runs_out_at is None, account
        for day in (22, 24, 36, 37, 38, 55, 57, 1_000):
            page = await client.customers("api", runs_out_before=march(day, -1))
            assert {row.account for row in page.rows} == {
                account for account, (date, _) in expected.items() if date and date < march(day, -1)
            }


async def test_later_windows_end_on_the_billing_day_or_on_the_last_day_of_a_short_month(tmp_path):
    """Each account uses 100 a day. Each window has 1,000, which ten days use up; credits pay for the rest."""
    async with site(tmp_path) as client:
        await client.plans.create(Plan("small", {"api": Allowance(1_000)}))
        await client.advance_clock(to=march(-10))
        for day in (15, 28, 29, 30, 31):
            await client.accounts.set_billing(f"day-{day}", day=day, time_zone="UTC")
            await client.subscribe(f"day-{day}", "small")
        await client.accounts.set_billing("dhaka", day=30, time_zone="Asia/Dhaka")
        await client.subscribe("dhaka", "small")
        await client.grant(
            "anchored", "api", 1_000, every="month", starts_at=dt.datetime(2027, 1, 30, tzinfo=dt.UTC)
        )
        # Neither the billing day nor the short first window shows this anchor's day.
        await client.accounts.set_billing("short-first", day=15, time_zone="UTC")
        await client.subscribe("short-first", "small", anchor=dt.datetime(2027, 1, 31, tzinfo=dt.UTC))
        await client.advance_clock(to=march(-2))
        # The credits of each account run out half a day before its second reset.
        expected = {
            "day-15": (march(45, 12), 3_450),  # 15 March, and 15 April
            "day-28": (march(27, 12), 1_750),  # 28 February, and 28 March
            "day-29": (march(28, 12), 1_850),
            "day-30": (march(29, 12), 1_950),
            "day-31": (march(30, 12), 2_050),
            "dhaka": (march(29, 6), 1_950),
            "anchored": (march(29, 12), 1_950),
            "short-first": (march(30, 12), 2_050),
        }
        for account, (_, prepaid) in expected.items():
            await client.grant(account, "api", prepaid)
            await use(client, account, -9, [100] * 7)
        for account, (date, _) in expected.items():
            assert await runs_out(client, account, date), (account, await estimate(client, account))
        for account, (date, _) in expected.items():
            for hours, is_listed in ((-1, False), (1, True)):
                page = await client.customers("api", runs_out_before=date + dt.timedelta(hours=hours))
                assert (account in {row.account for row in page.rows}) == is_listed, account


async def test_the_short_month_that_leads_to_a_new_billing_day_has_a_whole_allowance(tmp_path):
    """Each account uses 100 a day, and has 1,000 in each month. Its billing day moves from the 15th."""
    async with site(tmp_path) as client:
        await client.plans.create(Plan("small", {"api": Allowance(1_000)}))
        await client.advance_clock(to=march(-10))
        for account in ("plan", "grant"):
            await client.accounts.set_billing(account, day=15, time_zone="UTC")
        await client.subscribe("plan", "small")
        await client.grant("grant", "api", 1_000, every="month")
        await client.advance_clock(to=march(-2))
        # 300 are left, so the credits pay 1,400 until 15 March. The five days to the 20th need none. The
        # next allowance lasts until 30 March, and the last 250 credits for two and a half more days.
        date = march(32, 12)
        for account in ("plan", "grant"):
            await client.grant(account, "api", 1_650)
            await use(client, account, -9, [100] * 7)
            await client.accounts.set_billing(account, day=20, time_zone="UTC")
            assert await runs_out(client, account, date), (account, await estimate(client, account))
        for hours, listed in ((-1, set()), (1, {"plan", "grant"})):
            page = await client.customers("api", runs_out_before=date + dt.timedelta(hours=hours))
            assert {row.account for row in page.rows} == listed


async def test_days_on_which_a_limit_has_stopped_the_account_are_left_out(tmp_path):
    async with site(tmp_path) as client:
        await client.subscribe("acme", "hard")
        await client.advance_clock(to=march(-1))
        await use(client, "acme", -24, [100] * 20)
        assert await pace(client, "acme") == (100, 7)
        assert (await estimate(client, "acme")).month_total == 2_000
        await client.advance_clock(to=march(3))
        await use(client, "acme", 1, [100] * 2)
        assert await pace(client, "acme") == (100, 7)
        assert await runs_out(client, "acme", march(21))


async def test_a_joined_account_keeps_its_own_pace(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(11))
        await use(client, "acme", 1, [100] * 10)
        await use(client, "acme-eu", 1, [30] * 10)
        await client.accounts.join("acme-eu", into="acme")
        assert (await pace(client, "acme"), await pace(client, "acme-eu")) == ((100, 7), (30, 7))


async def test_seats_have_no_estimate(tmp_path):
    async with site(tmp_path) as client:
        await client.features.create(Feature("members"))
        await client.grant("acme", "members", 5)
        found = await client.entitlement("acme", "members")
        assert (found.is_switch, found.amount, found.estimate) == (True, 5, None)


async def test_the_pace_counts_spilled_days_and_many_cells(tmp_path):
    async with site(tmp_path, nodes := []) as client:
        await client.advance_clock(to=march(15))
        await client.grant("acme", "api", 1_000)
        await use(client, "acme", 1, [10] * 14, model="large")
        regions = [{"region": str(number)} for number in range(3_000)]
        await client.ingest(
            [Event("wide", "calls", 1, march(day), one) for day in range(8, 15) for one in regions]
        )
        await client.advance_clock(seconds=1)
        parts = nodes[0]._store
        await parts.spilling.spill(parts.store.partitions[0], 1.0)
        assert parts.store.partitions[0].fold.state.spilled_cell_count > 21_000
        for _ in range(2):
            assert (await pace(client, "acme"), await pace(client, "wide")) == ((100, 7), (3_000, 7))
        page = await client.customers("api", order="runs_out")
        assert [row.account for row in page.rows] == ["acme", "wide"]


async def test_the_weekdays_of_a_weekend_account_are_no_stop(tmp_path):
    async with site(tmp_path) as client:
        await client.subscribe("acme", "hard")
        await client.advance_clock(to=march(8))
        await use(client, "acme", -8, [140, 140, 0, 0, 0, 0, 0] * 2 + [140, 140])
        found = await estimate(client, "acme")
        assert (found.per_day, found.runs_out_at) == (40, None)


async def test_an_account_whose_takes_no_longer_fit_has_run_out(tmp_path):
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(1))
        for account in ("acme", "greedy"):
            await client.subscribe(account, "hard")
        await client.advance_clock(to=march(11))
        await use(client, "acme", 1, [197] * 10)
        await use(client, "greedy", 1, [100] * 10)
        assert not await client.take("acme", "calls", 99)
        assert not await client.take("greedy", "calls", 5_000)
        await client.advance_clock(to=march(14))
        found = await estimate(client, "acme")
        assert (found.per_day, found.runs_out_at, found.has_run_out, found.month_total) == (
            197,
            None,
            True,
            1_970,
        )
        assert not (await estimate(client, "greedy")).has_run_out
        assert [row.account for row in (await client.customers("api", runs_out_before=march(1))).rows] == [
            "acme"
        ]


async def test_budgets_and_caps_of_a_day_and_longer_count(tmp_path):
    """Each account has used 100 a day for eight days, of 2,000 with a soft limit. Today is a Tuesday."""
    expected = {  # the cap, the date and the month's total
        "budget": (Cap("own", 500, "month", counts="overage"), march(21), 2_500),
        "month": (Cap("own", 1_200, "month"), march(13), 1_200),
        "week": (Cap("own", 400, "week"), march(13), 2_300),
        "day": (Cap("own", 90, "day"), march(22, 7.2), 2_870),
        "first-use": (Cap("own", 300, "10 days", from_first_use=True), march(12), 1_700),
        "hour": (Cap("own", 1, "hour"), march(21), 3_100),
        "member": (Cap("own", 1, "month", per="member"), march(21), 3_100),
        "full": (Cap("own", 800, "month"), None, 800),
    }
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(9))
        for account, (cap, date, total) in expected.items():
            await client.subscribe(account, "soft", when=march(1))
            await use(client, account, 1, [100] * 8)
            await client.caps.set(account, "api", cap)
            found = await estimate(client, account)
            assert (found.month_total, found.has_run_out) == (total, account == "full"), account
            assert await runs_out(client, account, date) if date else found.runs_out_at is None, account
        page = await client.customers("api", runs_out_before=march(14))
        assert {row.account for row in page.rows} == {"month", "week", "first-use", "full"}
        await client.caps.set("week", "api", Cap("own", 500, "week"))
        assert await runs_out(client, "week", march(14)), "a changed cap counts at once"
        await client.advance_clock(to=march(13))
        assert await pace(client, "full") == (100, 7), "the days on which the cap was full are left out"


async def test_credits_that_last_exactly_until_a_weekend_run_out_on_monday(tmp_path):
    """Each working day needs 6 credits beside the daily 12, so Friday 19 March uses the last of 30."""
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(15))
        await use(client, "acme", 1, [18, 18, 18, 18, 18, 0, 0] * 2)
        await client.grant("acme", "api", 12, id="daily", every="day")
        await client.grant("acme", "api", 30, id="credits")
        assert await runs_out(client, "acme", march(22, 16))


@pytest.mark.parametrize(("is_ingested", "total"), [(False, 3_000), (True, 3_300 + 20 * 300)])
async def test_overage_under_an_earlier_soft_limit_does_not_show_that_a_hard_limit_is_ignored(
    tmp_path, is_ingested, total
):
    """The plan changes after 10 days at 300. Only usage beyond the new limit shows that nothing stops it."""
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(1))
        await client.subscribe("acme", "soft", when=march(1))
        await client.advance_clock(to=march(11))
        await use(client, "acme", 1, [300] * 10)
        await client.subscribe("acme", "hard", when=march(11))
        if is_ingested:
            await client.advance_clock(to=march(12))
            await use(client, "acme", 11, [300])
        assert (await estimate(client, "acme")).month_total == total


@pytest.mark.parametrize(("is_ingested", "total"), [(False, 3_000), (True, 9_300)])
async def test_overage_under_a_cancelled_plan_does_not_show_that_usage_goes_on(tmp_path, is_ingested, total):
    """The plan ends after 10 days at 300. Only usage after its end shows that nothing stops the account."""
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(1))
        await client.subscribe("acme", "soft", when=march(1))
        await client.advance_clock(to=march(11))
        await use(client, "acme", 1, [300] * 10)
        await client.cancel("acme", when=march(11))
        if is_ingested:
            await client.advance_clock(to=march(12))
            await use(client, "acme", 11, [300])
        assert (await estimate(client, "acme")).month_total == total


async def test_credits_that_expire_are_drawn_before_what_rolls_over(tmp_path):
    """All 1,500 credits are used before they expire on 3 April. With three allowances that makes 9,000."""
    async with site(tmp_path) as client:
        await client.plans.create(Plan("saving", {"api": Allowance(2_500, rollover=Rollover())}))
        await client.advance_clock(to=march(9))
        await client.subscribe("acme", "saving", when=march(1))
        await use(client, "acme", 1, [100] * 8)
        await client.grant("acme", "api", 1_500, expires_at=march(34))
        await client.grant("acme", "api", 50)
        assert await runs_out(client, "acme", march(91, 12))


async def test_the_pace_knows_weekdays_after_two_weeks_and_distant_dates_after_one(tmp_path):
    week = [100] * 5 + [0, 0]
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(6))  # a Saturday; March has 23 working days
        for account, amount, weeks in (
            ("within", 2_300, 2),
            ("until-tuesday", 650, 2),
            ("one-week", 650, 1),
            ("new", 2_300, 0),
            ("new-and-near", 1_100, 0),
        ):
            await client.subscribe(account, "hard", when=march(1), overrides={"api": Allowance(amount)})
            await use(client, account, 1 - 7 * weeks, week * (weeks + 1))
        found = await estimate(client, "within")
        assert (found.month_total, found.runs_out_at) == (2_300, None)
        assert await runs_out(client, "until-tuesday", march(9, 12))
        assert await runs_out(client, "one-week", march(8, 2.4)), "each day has a seventh of 500"
        assert (await estimate(client, "new")).runs_out_at is None
        assert await runs_out(client, "new-and-near", march(12))


async def test_common_accounts_need_no_projection_and_others_a_bounded_one(tmp_path, monkeypatch):
    projected = []

    def run(*arguments, original=Projection.run):
        projected.append(original(*arguments))
        return projected[-1]

    monkeypatch.setattr(Projection, "run", run)
    async with site(tmp_path) as client:
        await client.advance_clock(to=march(9))
        for account, allowance, prepaid in (
            ("monthly", Allowance(2_000), 0),
            ("daily", Allowance(150, "day"), 0),
            ("saving", Allowance(4_000, rollover=Rollover()), 500),
            ("capped", Allowance(2_000, caps=[Cap("day", 150, "day"), Cap("month", 900, "month")]), 0),
            ("prepaid", None, 50_000),
            ("for-years", Allowance(99, "day"), 50_000),
        ):
            assert not projected, account
            if allowance:
                await client.subscribe(account, "hard", when=march(1), overrides={"api": allowance})
            if prepaid:
                await client.grant(account, "api", prepaid, starts_at=march(1))
            await use(client, account, 1, [100] * 8)
            await client.customers("api", runs_out_before=march(40))
            assert not projected, account
            assert await estimate(client, account)
        assert [one.steps for one in projected] == [128]

        # Each of these dates takes a slice of the list, so the bounds of later accounts meet a full page.
        for prepaid in (6_000, 5_500, 7_000, 6_500, 90_000, 4_000, 80_000):
            account = f"has-{prepaid}"
            await client.subscribe(account, "soft", when=march(1), overrides={"api": Allowance(10, "day")})
            await client.grant(account, "api", prepaid, starts_at=march(1))
            await use(client, account, 1, [100] * 8)
        (first,) = (await client.customers("api", plan="soft", order="runs_out", limit=1)).rows
        assert first.account == "has-4000"
        assert all(one.runs_out_ns for one in projected[1:]), "the two distant dates weren't projected"


async def test_debt_trials_prorations_and_invoiced_months_count_as_in_the_ledger(tmp_path):
    """Each account has used 100 a day for eight days."""
    budget = Cap("budget", 200, "month", counts="overage")
    async with site(tmp_path) as client:
        await client.features.update(Feature("api", [Draw("calls")], carry_debt=True))
        for plan in (
            Plan("tried", {"api": Allowance(90, "day", "soft", trial_overage=120)}),
            Plan("larger", {"api": Allowance(2_620)}, on_upgrade="prorated"),
            Plan("budgeted", {"api": Allowance(1_000, limit="soft", caps=[budget])}),
        ):
            await client.plans.create(plan)
        await client.accounts.set_billing("anchored", day=1, time_zone="UTC")
        await client.advance_clock(to=march(9))
        await client.grant("owing", "api", 500, starts_at=march(1))
        await client.grant("owing", "api", 1_000, starts_at=march(12))
        await client.subscribe("trying", "tried", when=march(1), trial_days=40)
        await client.subscribe("upgrading", "hard", when=march(1))
        await client.subscribe("upgrading", "larger", when=march(17))
        await client.subscribe("anchored", "budgeted", when=march(-13), anchor=march(-13))
        for account in ("owing", "trying", "upgrading", "anchored"):
            await use(client, account, 1, [100] * 8)
        assert not await client.take("owing", "calls", 1)
        await client.refusals("owing", "api")  # waits for the fold
        for account, total in (
            ("owing", 800 + 700),  # the next grant first pays 300
            ("trying", 31 * 90 + 120),
            ("upgrading", 2_000 + 300),  # 15 of 31 days have 620 more
            ("anchored", 2 * 1_200),  # the allowance and the budget begin again on the 15th
        ):
            assert (await estimate(client, account)).month_total == total, account
        assert await runs_out(client, "upgrading", march(24))

        await client.advance_clock(to=march(25))
        await use(client, "anchored", 15, [100] * 10)
        for code, allowance, refused in (
            ("tried", Allowance(80, "day", "soft", trial_overage=120), 8 * 20 - 120),
            ("budgeted", Allowance(500, limit="soft", caps=[budget]), 100 + 300),
        ):
            (found,) = (await client.plans.what_if(Plan(code, {"api": allowance}))).accounts
            assert found.what_if.beyond_limit == refused, code


async def test_weekdays_are_those_of_the_metric_across_a_change_of_clocks(tmp_path):
    def noon(day):
        return march(day, 12).replace(tzinfo=ZoneInfo("America/Los_Angeles"))

    async with site(tmp_path) as client:
        await client.metrics.create(
            MetricSchema(code="mails", agg_type=AggType.SUM, time_zone="America/Los_Angeles")
        )
        await client.features.create(Feature("mails", [Draw("mails")]))
        await client.advance_clock(to=noon(13))  # the Saturday before daylight saving time
        await client.ingest(
            [Event("acme", "mails", 100, noon(day)) for day in range(-6, 13) if noon(day).weekday() < 5]
        )
        await client.grant("acme", "mails", 650)
        assert (await client.entitlement("acme", "mails")).estimate.runs_out_at == noon(23)
