"""Paid terms on the test clock: what a business expects of anchors, trials, pauses and changes of
subscriptions.
"""

import asyncio
import contextlib
import datetime as dt
import itertools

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
    PeriodType,
    Plan,
    Rollover,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.corrections.ledger_recounts import LedgerRecounts
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

pytestmark = pytest.mark.ci


def at(text):
    """Return an instant of 2031, such as "03-10 14:00"."""
    return dt.datetime.fromisoformat(text if text[4:5] == "-" else f"2031-{text}").replace(tzinfo=dt.UTC)


def soft(amount, **more):
    return Allowance(amount, limit="soft", **more)


class Business:
    """A client, with short ways to ask about the feature "api"."""

    def __init__(self, client):
        self.client = client

    def __getattr__(self, name):
        return getattr(self.client, name)

    async def move_to(self, text):
        await self.client.advance_clock(to=at(text))

    async def use(self, account, amount, when=None):
        assert (await self.client.ingest(Event(account, "calls", amount, when and at(when)))).ok

    async def left(self, account):
        return (await self.client.entitlement(account, "api")).left

    async def billed(self, account, *months):
        """Return what is included and over on the bills of some months of 2031."""
        lines = [
            line
            for month in months
            async for bill in self.client.bills(f"2031-{month}", account=account)
            for line in bill.features
        ]
        return sum(one.included for one in lines), sum(one.over for one in lines)

    async def held(self, account):
        return [(one.plan, one.quantity) for one in await self.client.subscriptions(account)]


@pytest.fixture
def business(tmp_path):
    @contextlib.asynccontextmanager
    async def opened(start, *plans):
        settings = Settings(
            port=0, data_dir=str(tmp_path), partition_count=1, test_clock=at(start).isoformat()
        )
        async with dev.running(settings) as node, AsyncClient(node.address) as client:
            if not plans:  # the folder has them
                yield Business(client)
                return
            await client.metrics.create(
                MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
            )
            await client.features.create(Feature("api", [Draw("calls")]))
            for plan in plans:
                await client.plans.create(plan)
            yield Business(client)

    return opened


async def test_an_allowance_lasts_to_the_second_of_its_anchor(business):
    plans = Plan("pro", {"api": soft(500)}), Plan("lite", {"api": soft(100)})
    async with business("01-31 14:01", *plans) as shop:
        paid = at("01-31 14:00:07")
        for account in ("leaves", "shrinks", "stays"):
            found = await shop.subscribe(account, "pro", anchor=paid, when=paid)
            await shop.use(account, 500)
        assert (found.anchor, found.term, found.term_ends_at) == (paid, "month", at("02-28 14:00:07"))
        assert (await shop.cancel("leaves"))[0].ends_at == at("02-28 14:00:07")
        await shop.subscribe("shrinks", "lite")
        await shop.move_to("02-28 09:00")
        assert [await shop.left(one) for one in ("leaves", "shrinks", "stays")] == [0, 0, 0]
        await shop.use("shrinks", 30)
        await shop.move_to("02-28 14:01")
        assert (await shop.held("leaves"), await shop.left("shrinks"), await shop.left("stays")) == (
            [],
            100,
            500,
        )
        assert (await shop.entitlement("stays", "api")).resets_at == at("03-31 14:00:07")
        assert await shop.billed("shrinks", "02") == (500, 30)


async def test_a_second_product_and_a_restart_refill_only_their_own_subscription(business):
    plans = [
        Plan(code, {"api": soft(amount)}, group=code[0])
        for code, amount in (("a1", 10), ("b1", 200), ("b2", 300))
    ]
    async with business("03-10 00:00", *plans) as shop:
        await shop.subscribe("acme", "a1")
        await shop.use("acme", 10)
        await shop.move_to("03-20 15:00")
        await shop.subscribe("acme", "b1", anchor=at("03-20 15:00"))
        assert await shop.left("acme") == 200
        await shop.move_to("03-25 12:00")
        await shop.subscribe("plain", "a1"), await shop.subscribe("plain", "b1")
        await shop.use("plain", 210), await shop.use("acme", 200)
        await shop.move_to("04-05 12:00")
        await shop.subscribe("plain", "b2", first_month="new")
        assert await shop.left("plain") == 300
        await shop.move_to("04-21 00:00")
        # Late events fall on both sides of the second product's renewal, within one bill.
        await shop.client.ingest(
            [Event("acme", "calls", n, at(when)) for n, when in ((25, "04-20 14:59"), (7, "04-20 15:01"))]
        )
        assert (await shop.left("acme"), await shop.billed("acme", "04", "05")) == (193, (227, 15))
        await shop.move_to("04-25 00:01")
        assert await shop.left("plain") == 310


async def test_a_new_anchor_on_the_same_day_brings_no_allowance_and_a_new_payment_does(business):
    async with business("03-10 14:00", Plan("pro", {"api": Allowance(500)})) as shop:
        for account in ("moves", "moves-late", "returns", "undecided"):
            await shop.subscribe(account, "pro")
            await shop.use(account, 500)
        await shop.subscribe("moves", "pro", anchor=at("03-10 14:00"))
        await shop.cancel("returns", when="now"), await shop.cancel("undecided", when="now")
        await shop.move_to("03-10 16:00")
        (
            await shop.subscribe("returns", "pro", anchor=at("03-10 16:00")),
            await shop.subscribe("undecided", "pro"),
        )
        assert (await shop.left("returns"), await shop.left("undecided")) == (500, 0)
        await shop.move_to("04-10 09:00")
        await shop.use("moves-late", 400)
        await shop.subscribe("moves-late", "pro", anchor=at("03-10 14:00"))
        assert (await shop.left("moves"), await shop.left("moves-late")) == (0, 100)
        await shop.move_to("04-10 14:01")
        assert (await shop.left("moves"), await shop.left("moves-late")) == (500, 100)
        assert (await shop.bill("moves")).period.end == at("05-10 14:00")


async def test_a_trial_has_an_allowance_of_its_own(business):
    plans = (
        Plan("basic", {"api": soft(100, rollover=Rollover(max=200, months=3))}),
        Plan("large", {"api": soft(5_000, rollover=Rollover())}),
        Plan("daily", {"api": Allowance(9, every="day")}),
    )
    async with business("04-10 14:00", *plans) as shop:
        await shop.subscribe("thirty", "large", trial_days=30)
        (
            await shop.subscribe("remainder", "large", trial_days=32),
            await shop.subscribe("long", "large", trial_days=45),
        )
        await shop.subscribe("converts", "large", trial_days=7, after_trial="continue")
        await shop.subscribe("daily", "daily", trial_days=7)
        for account in ("tries", "tries-later"):
            await shop.subscribe(account, "basic")
            await shop.use(account, 30)
        await shop.subscribe("tries", "large", trial_days=7)
        for account in ("thirty", "remainder", "long", "converts", "tries"):
            await shop.use(account, 5_000)
        await shop.use("daily", 9)
        await shop.move_to("04-11 00:01")
        assert await shop.left("daily") == 9
        await shop.move_to("05-05 00:00")
        assert (await shop.left("tries"), await shop.left("converts")) == (70, 5_000)
        await shop.use("tries", 80)
        assert await shop.billed("tries", "05") == (5_100, 10)
        await shop.subscribe("tries-later", "large", trial_days=14)
        await shop.move_to("05-10 09:00")
        assert [await shop.left(one) for one in ("thirty", "remainder", "long")] == [0, 0, 0]
        await shop.move_to("05-11 09:00")
        assert [await shop.left(one) for one in ("remainder", "long")] == [0, 5_000]
        await shop.move_to("05-20 00:00")
        assert await shop.left("tries-later") == 170  # what was paid for rolls over, and the trial doesn't
        assert (await shop.take("tries-later", "calls", 200)).over == 30
        assert await shop.billed("tries-later", "06") == (170, 30)


async def test_a_trial_or_a_pause_lets_no_add_on_expire_unused(business):
    rolling, extra = (
        Plan("pro", {"api": soft(100, rollover=Rollover())}),
        Plan("extra", {"api": soft(50)}, kind="add_on"),
    )
    async with business("03-01 00:00", rolling, extra, Plan("max", {"api": soft(900)})) as shop:
        for account in ("tries", "pauses"):
            await shop.subscribe(account, "pro")
            await shop.subscribe(account, "extra")
            await shop.use(account, 80)
        await shop.move_to("03-10 00:00")
        await shop.subscribe("tries", "max", trial_days=7)
        await shop.pause("pauses", "pro")
        await shop.resume("pauses", "pro", when=at("03-17 00:00"))
        await shop.move_to("04-02 00:00")
        assert [await shop.left(one) for one in ("tries", "pauses")] == [70 + 100 + 50] * 2


async def test_a_return_without_an_anchor_brings_no_second_allowance(business):
    async with business("03-10 14:01", Plan("pro", {"api": soft(100)})) as shop:
        await shop.subscribe("acme", "pro", anchor=at("03-10 14:00"), when=at("03-10 14:00"))
        await shop.use("acme", 80)
        await shop.cancel("acme", when="now")
        await shop.subscribe("acme", "pro")
        assert await shop.left("acme") == 20


async def test_a_start_at_the_months_end_moves_with_a_restart(business):
    plans = Plan("pro", {"api": soft(100)}), Plan("extra", {"api": soft(50)}, kind="add_on")
    async with business("03-01 00:00", *plans) as shop:
        await shop.subscribe("acme", "pro")
        await shop.subscribe("acme", "extra", when="month_end")
        await shop.move_to("03-10 14:01")
        await shop.subscribe("acme", "pro", anchor=at("03-10 14:00"), first_month="new")
        await shop.move_to("04-10 13:00")
        assert await shop.left("acme") == 100
        await shop.move_to("04-10 15:00")
        assert await shop.left("acme") == 150


@pytest.mark.parametrize(("anchor", "day"), [(None, 16), ("03-01 00:00", 1), ("03-01 00:00", 16)])
async def test_a_year_that_is_renewed_without_an_anchor_refills_once_in_24_hours(business, anchor, day):
    extra = Plan("extra", {"api": Allowance(5)}, kind="add_on")
    async with business(
        "03-01 00:00", Plan("pro", {"api": Allowance(100, "year")}, term="year"), extra
    ) as shop:
        await shop.subscribe("acme", "pro", anchor=anchor and at(anchor))
        await shop.subscribe("acme", "extra")
        await shop.use("acme", 105)
        await shop.cancel("acme", "pro")
        await shop.move_to(f"03-{day:02} 23:00")
        renewed = await shop.subscribe("acme", "pro", first_month="new")
        period = (await shop.client.bill("acme")).period
        assert (await shop.left("acme"), renewed.ends_at) == (100, None)
        assert f"{renewed.term_ends_at:%m-%d %H}" == (f"03-{day:02} {'23' if anchor else '00'}")
        assert f"{period.start:%d %H} {period.end:%d %H}" == f"{day:02} 23 {renewed.term_ends_at:%d %H}"
        await shop.use("acme", 70)
        for time in (f"03-{day:02} 23:01", f"03-{day + 1:02} 22:59"):
            await shop.move_to(time)
            assert await shop.subscribe("acme", "pro", first_month="new") == renewed
            assert (await shop.left("acme"), (await shop.client.bill("acme")).period) == (30, period)
        await shop.move_to(f"03-{day + 1:02} 23:01")
        await shop.subscribe("acme", "pro", first_month="new")
        assert await shop.left("acme") == 100


async def test_a_program_that_repeats_new_each_day_refills_no_month(business):
    async with business("03-01 12:00", Plan("pro", {"api": Allowance(100)})) as shop:
        first = await shop.subscribe("acme", "pro", first_month="new")
        await shop.use("acme", 70)
        for time in ("03-01 13:00", "03-03 12:00", "03-20 12:00"):
            await shop.move_to(time)
            assert await shop.subscribe("acme", "pro", first_month="new") == first
            assert await shop.left("acme") == 30


async def test_a_repeat_of_a_first_subscription_an_upgrade_or_a_trial_is_no_renewal(business):
    plans = [Plan(code, {"api": Allowance(n, "year")}, term="year") for code, n in (("s", 50), ("l", 100))]
    async with business("03-01 23:00", *plans) as shop:
        await shop.subscribe("upgrades", "s", anchor=at("03-01 23:00"))
        calls = {"first": {}, "upgrades": {}, "tries": {"trial_days": 14}}
        for account, options in calls.items():
            await shop.subscribe(account, "l", first_month="new", **options)
            await shop.use(account, 70)
        await shop.move_to("03-02 01:00")
        for account, options in calls.items():
            await shop.subscribe(account, "l", first_month="new", **options)
        assert [await shop.left(account) for account in calls] == [30, 30, 30]
        await shop.move_to("03-05 01:00")
        period = (await shop.client.bill("tries")).period
        await shop.subscribe("tries", "l", first_month="new", trial_days=14)
        assert (await shop.left("tries"), (await shop.client.bill("tries")).period) == (30, period)


async def test_a_restart_refills_no_paused_subscription(business):
    plans = Plan("pro", {"api": soft(100)}), Plan("extra", {"api": soft(50)}, kind="add_on")
    async with business("03-01 00:00", *plans) as shop:
        await shop.subscribe("acme", "pro")
        await shop.subscribe("acme", "extra")
        await shop.use("acme", 150)
        await shop.pause("acme", "extra")
        await shop.move_to("03-10 14:01")
        await shop.subscribe("acme", "pro", anchor=at("03-10 14:00"), first_month="new")
        await shop.resume("acme", "extra")
        assert await shop.left("acme") == 100


async def test_the_last_days_of_a_contract_bring_no_allowance(business):
    async with business("03-01 00:00", Plan("pro", {"api": Allowance(500)})) as shop:
        await shop.subscribe("hours", "pro", ends_at=at("04-01 17:00"))
        await shop.subscribe("week", "pro", ends_at=at("04-08"))
        await shop.use("hours", 400), await shop.use("week", 400)
        await shop.move_to("04-01 09:00")
        assert (await shop.left("hours"), await shop.left("week")) == (100, 500)
        await shop.subscribe("hours", "pro")  # the contract is renewed
        assert await shop.left("hours") == 500


async def test_a_prepaid_year_lasts_a_year(business):
    yearly = Plan("yearly", {"api": soft(1_200, every="year", per_seat=True)}, term="year")
    async with business("04-10 00:00", yearly, Plan("monthly", {"api": soft(100, per_seat=True)})) as shop:
        for account in ("shrinks", "leaves"):
            await shop.subscribe(account, "yearly", quantity=10, when=at("03-01"))
            await shop.use(account, 7_000)
        await shop.subscribe("by-price", "monthly", term="year", anchor=at("04-09 08:00"))
        assert (await shop.change_subscription("shrinks", "yearly", quantity=5)).next.at == at("2032-03-01")
        assert (await shop.cancel("leaves"))[0].ends_at == at("2032-03-01")
        await shop.subscribe("to-months", "yearly")
        assert (await shop.subscribe("to-months", "monthly")).next.at == at("2032-04-10")
        with pytest.raises(InvalidRequestError, match="term must be one of month, year, not 'week'"):
            await shop.subscribe("to-months", "monthly", term="week")
        assert (await shop.cancel("by-price"))[0].ends_at == at("2032-04-09 08:00")
        assert (await shop.cancel("by-price", when="month_end"))[0].ends_at == at("05-09 08:00")
        await shop.move_to("05-02 00:00")
        assert (await shop.left("shrinks"), await shop.left("leaves")) == (5_000, 5_000)
        await shop.move_to("2032-03-01 00:01")
        assert (await shop.left("shrinks"), await shop.held("leaves")) == (6_000, [])


async def test_a_first_term_is_prorated(business):
    async with business("04-16 00:00", Plan("pro", {"api": Allowance(300)})) as shop:
        await shop.subscribe("one-call", "pro", billing_day=1, first_month="prorated")
        await shop.accounts.set_billing("two-calls", day=1, time_zone="UTC")
        await shop.subscribe("two-calls", "pro", first_month="prorated")
        await shop.subscribe("anchored", "pro", anchor=at("05-01"), first_month="prorated")
        await shop.subscribe("own-day", "pro", first_month="prorated")
        accounts = "one-call", "two-calls", "anchored", "own-day"
        assert [await shop.left(one) for one in accounts] == [149, 149, 149, 300]  # rounded down
        assert len([one async for one in shop.bills("2031-04", account="one-call")]) == 1
        await shop.move_to("05-01 00:01")
        assert [await shop.left(one) for one in accounts] == [300] * 4


@pytest.mark.long
async def test_a_prorated_second_product_keeps_no_default_allowance_that_the_first_has_replaced(business):
    amounts = {"free": 60, "app": 100, "voice": 300}
    plans = [
        Plan(
            code,
            {"api": Allowance(amount)},
            group="voice" if code == "voice" else "main",
            default=code == "free",
        )
        for code, amount in amounts.items()
    ]
    async with business("04-01 00:00", *plans) as shop:
        for account in (accounts := ["paying", "free", "late", "left"]):
            await shop.accounts.set_billing(account, day=1, time_zone="UTC")
        await shop.subscribe("paying", "app"), await shop.subscribe("left", "app")
        await shop.move_to("04-20 00:00")
        for account in accounts:
            await shop.subscribe(account, "voice", when=at("04-16"), first_month="prorated")
        await shop.subscribe("late", "app", when=at("04-02"))
        await shop.cancel("left", "app", when=at("04-10"))
        assert [await shop.left(one) for one in accounts] == [100 + 150, 30 + 150] * 2


@pytest.mark.long
async def test_a_prorated_month_keeps_its_amount_in_either_order_with_a_later_restart(business):
    plans = Plan("pro", {"api": soft(300)}), Plan("max", {"api": soft(900)})
    async with business("04-01 00:00", *plans) as shop:
        calls = [
            {"plan": "pro", "when": at("04-11"), "first_month": "prorated"},
            {"plan": "max", "when": at("04-16"), "anchor": at("04-16"), "first_month": "new"},
        ]
        for account in ("in-time", "late"):
            await shop.accounts.set_billing(account, day=1, time_zone="UTC", since="2031-04-01")
        await shop.move_to("04-20 00:00")
        for account, order in (("in-time", calls), ("late", calls[::-1])):
            for call in order:
                await shop.subscribe(account, **call)
            await shop.client.ingest(Event(account, "calls", 250, at("04-12")))
            assert await shop.billed(account, "04") == (200, 50)


@pytest.mark.long
async def test_a_prorated_plan_takes_over_the_default_allowance_only_if_the_trial_has_left_it(business):
    plans = (
        Plan("free", {"api": Allowance(60)}, default=True),
        Plan("pro", {"api": Allowance(300)}),
        Plan("bare", {}),
    )
    async with business("04-01 00:00", *plans) as shop:
        for tried in ("pro", "bare"):
            await shop.subscribe(tried, tried, billing_day=1, trial_days=30), await shop.use(tried, 10)
        await shop.move_to("04-20 00:00")
        for tried in ("pro", "bare"):
            await shop.subscribe(tried, "pro", when=at("04-16"), first_month="prorated")
        assert [await shop.left(one) for one in ("pro", "bare")] == [150, 30 + 150 - 10]


@pytest.mark.long
async def test_a_prorated_amount_lasts_through_a_change_in_a_contracts_last_hours(business):
    plans = (Plan(code, {"api": Allowance(300)}) for code in ("pro", "renamed"))
    async with business("04-01 00:00", *plans) as shop:
        await shop.accounts.set_billing("acme", day=1, time_zone="UTC", since="2031-04-01")
        await shop.move_to("05-01 12:00")
        await shop.subscribe("acme", "pro", when=at("04-16"), first_month="prorated", ends_at=at("05-02"))
        await shop.subscribe("acme", "renamed", ends_at=at("05-02"))
        assert await shop.left("acme") == 150


@pytest.mark.parametrize("changes_again", [False, True])
async def test_a_void_just_after_a_backdated_change_cancels_no_other_event(
    business, monkeypatch, changes_again
):
    monkeypatch.setattr(LedgerRecounts, "run", lambda _: asyncio.Event().wait())  # only reads measure
    plans = (Plan(code, {"api": soft(amount)}) for code, amount in (("small", 0), ("pro", 100), ("max", 200)))
    async with business("04-20 00:00", *plans) as shop:
        await shop.subscribe("acme", "small", when=at("04-01"))
        await shop.client.ingest(Event("acme", "calls", 7, at("04-10"), id="voided"))
        await shop.subscribe("acme", "pro", when=at("04-05"))
        await shop.client.ingest(Event("acme", "calls", 7, at("04-15")))
        await shop.void("acme", "calls", id="voided")
        if changes_again:
            await shop.subscribe("acme", "max", when=at("04-12"))
        assert await shop.billed("acme", "04") == (7, 0)


async def test_credits_that_were_used_up_at_a_separation_return_when_they_are_refilled(business):
    async with business("04-20 00:00", Plan("pro", {"api": soft(1)})) as shop:
        await shop.grant("team", "api", 50, id="pack", starts_at=at("04-01"))
        await shop.client.ingest([Event(one, "calls", 0, at("04-10"), id="late") for one in ("acme", "team")])
        await shop.accounts.join("team", into="acme")
        await shop.amend("team", "calls", id="late", value=50)
        assert await shop.left("acme") == 0
        await shop.accounts.separate("team")
        await shop.use("acme", 20)
        await shop.void("team", "calls", id="late")
        assert (await shop.left("acme"), await shop.left("team")) == (0, 50)


@pytest.mark.long
async def test_usage_before_a_pause_draws_by_the_end_that_a_later_anchor_gives_the_month(business):
    plans = Plan("pro", {"api": soft(100)}), Plan("extra", {"api": soft(50)}, kind="add_on")
    async with business("04-01 00:00", *plans) as shop:
        await shop.subscribe("acme", "pro", anchor=at("04-20"))
        await shop.subscribe("acme", "extra", anchor=at("04-01"))
        await shop.use("acme", 50)
        await shop.pause("acme", "extra"), await shop.resume("acme", "extra")
        await shop.subscribe("acme", "extra", anchor=at("04-10"))
        await shop.move_to("04-11 00:00")
        assert await shop.left("acme") == 100 + 50


async def test_a_waiting_migration_reaches_an_account_that_stays_after_all(business):
    async with business("04-01 00:00", Plan("pro", {"api": Allowance(100)})) as shop:
        await shop.subscribe("converts", "pro", trial_days=7)
        await shop.subscribe("returns", "pro"), await shop.cancel("returns", when=at("04-10"))
        await shop.plans.update(Plan("pro", {"api": Allowance(70)}))
        await shop.plans.migrate("pro", when="month_end")
        (
            await shop.subscribe("converts", "pro"),
            await shop.subscribe("returns", "pro", when=at("05-01 01:00")),
        )
        await shop.move_to("05-02 00:00")
        assert (await shop.left("converts"), await shop.left("returns")) == (70, 70)


async def test_a_pause_changes_nothing_of_which_allowance_a_cancellation_lets_expire_first(business):
    plans = Plan("pro", {"api": soft(100)}), Plan("extra", {"api": soft(50)}, kind="add_on")
    async with business("04-01 00:00", *plans) as shop:
        for account in (accounts := ["steady", "paused", "resumed"]):
            await shop.subscribe(account, "pro", anchor=at("04-20"))
            await shop.subscribe(account, "extra", anchor=at("04-01"))
            await shop.use(account, 50)
        await shop.pause("paused", "extra"), await shop.pause("resumed", "extra")
        await shop.resume("resumed", "extra")
        for account in accounts:
            await shop.cancel(account, "extra", when="now")
        assert [await shop.left(one) for one in accounts] == [100] * 3


@pytest.mark.long
async def test_a_migration_can_wait_for_each_accounts_term(business):
    async with business("04-01 00:00", Plan("pro", {"api": Allowance(100)})) as shop:
        await shop.subscribe("monthly", "pro"), await shop.subscribe("yearly", "pro", term="year")
        await shop.plans.update(Plan("pro", {"api": Allowance(170)}))
        await shop.plans.migrate("pro", when="term_end")
        await shop.move_to("05-02 00:00")
        assert (await shop.left("monthly"), await shop.left("yearly")) == (170, 100)


@pytest.mark.long
async def test_a_contract_that_ends_in_a_pause_lets_its_last_month_roll_nothing_over(business):
    plans = (
        Plan("pro", {"api": soft(100, rollover=Rollover())}),
        Plan("extra", {"api": soft(50)}, kind="add_on"),
    )
    async with business("04-01 00:00", *plans) as shop:
        await shop.subscribe("acme", "pro", ends_at=at("05-02"))
        await shop.move_to("04-21 00:00")
        await shop.subscribe("acme", "extra", anchor=at("04-20"))
        await shop.use("acme", 50)
        await shop.pause("acme", "pro")
        assert await shop.left("acme") == 50  # the contract expires first


async def test_a_seat_changes_only_the_seats(business):
    async with business("03-01 00:00", Plan("team", {"api": Allowance(10, per_seat=True)})) as shop:
        await shop.subscribe("on-trial", "team", quantity=5, trial_days=14)
        await shop.subscribe("cancelled", "team", quantity=5), await shop.cancel("cancelled")
        await shop.subscribe("contract", "team", quantity=5, ends_at=at("06-01"))
        await shop.subscribe("undecided", "team", quantity=5), await shop.cancel("undecided")
        for account in ("on-trial", "cancelled", "contract"):
            found = await shop.change_subscription(account, "team", quantity=6)
            assert (found.quantity, found.state == "trial") == (6, account == "on-trial")
            assert await shop.left(account) == 60
        await shop.change_subscription("undecided", "team", quantity=2)
        await shop.withdraw_change("undecided", kind="cancellation")
        await shop.cancel("contract"), await shop.withdraw_change("contract")
        await shop.move_to("05-05 00:00")
        assert await shop.held("contract") == [("team", 6)]
        await shop.move_to("07-05 00:00")
        assert [await shop.held(one) for one in ("on-trial", "cancelled", "contract")] == [[], [], []]
        assert await shop.held("undecided") == [("team", 2)]
        assert all(one.is_trial for one in (await shop.bill("on-trial", "2031-03")).plans)
        with pytest.raises(InvalidRequestError, match="has no subscription to 'team'"):
            await shop.change_subscription("cancelled", "team", quantity=7)


async def test_a_scheduled_migration_outlasts_other_changes(business):
    async with business("03-01 00:00", Plan("team", {"api": Allowance(10, per_seat=True)})) as shop:
        accounts = "quiet", "grows", "stays", "paused"
        for account in accounts:
            await shop.subscribe(account, "team", quantity=5)
        await shop.plans.update(Plan("team", {"api": Allowance(100, per_seat=True)}))
        await shop.plans.migrate("team")
        await shop.pause("paused")
        assert (await shop.plans.migrate("team", version=1, from_version=2)).scheduled == {2: 4}
        await shop.change_subscription("grows", "team", quantity=6)
        await shop.cancel("stays"), await shop.withdraw_change("stays")
        await shop.move_to("04-02 00:00")
        await shop.resume("paused")
        assert [await shop.left(one) for one in accounts] == [50, 60, 50, 50]


async def test_a_pause_keeps_version_overrides_usage_and_rollover(business):
    plans = Plan("free", {"api": Allowance(5)}, default=True), Plan("pro", {"api": soft(100)})
    async with business("03-10 00:00", *plans) as shop:
        for account in ("a-day", "months", "unused"):
            await shop.subscribe(account, "pro", overrides={"api": soft(200, rollover=Rollover(months=1))})
        await shop.use("a-day", 50), await shop.use("months", 50)
        await shop.plans.update(Plan("pro", {"api": soft(30)}))
        for account in ("a-day", "months", "unused"):
            assert [one.state for one in await shop.pause(account)] == ["default", "paused"]
        assert (await shop.held("a-day"), await shop.left("a-day")) == ([("free", 1)], 5)
        with pytest.raises(InvalidRequestError, match="subscri"):
            await shop.plans.delete("pro")
        await shop.use("a-day", 5)
        await shop.move_to("03-11 09:00")
        (found,) = await shop.resume("a-day")
        assert (found.version, found.started_at.date(), await shop.left("a-day")) == (
            1,
            at("03-10").date(),
            150,
        )
        await shop.move_to("08-20 00:00")
        for account, left in (("months", 350), ("unused", 400)):
            await shop.resume(account, "pro")
            assert await shop.left(account) == left
            assert (await shop.take(account, "calls", left + 1)).over == 1
            assert await shop.billed(account, "09") == (left, 1)


async def test_facts_give_the_same_bills_in_any_order(business):
    plans = Plan("team", {"api": soft(10, per_seat=True)}), Plan("large", {"api": soft(100, per_seat=True)})
    async with business("05-20 00:00", *plans) as shop:
        calls = (
            lambda name: shop.subscribe(name, "team", quantity=2, when=at("03-01")),
            lambda name: shop.change_subscription(name, "team", quantity=3, when=at("03-15")),
            lambda name: shop.subscribe(name, "large", when=at("04-10")),
            lambda name: shop.cancel(name, when=at("05-05")),
        )
        for number, order in enumerate(itertools.permutations(calls)):
            name = f"account-{number}"
            await shop.accounts.set_billing(name, day=1, time_zone="UTC", since="2031-03-01")
            events = ((25, "03-10"), (25, "03-20"), (40, "04-05"), (290, "04-20"), (9, "05-10"))
            await shop.client.ingest([Event(name, "calls", amount, at(when)) for amount, when in events])
            for call in order:
                await call(name)
            assert [await shop.billed(name, month) for month in ("03", "04", "05")] == [
                (30, 20),
                (300, 30),
                (0, 9),
            ]


async def test_deals_are_dated_back_over_usage_and_a_closed_month(business):
    plans = (
        Plan("free", {"api": Allowance(10)}, default=True),
        Plan("team", {"api": soft(100, per_seat=True)}),
    )
    async with business("03-01 00:00", *plans) as shop:
        await shop.subscribe("seats", "team", quantity=5)
        await shop.move_to("04-03 09:00")
        await shop.close_bills("2031-03")
        await shop.use("was-free", 30, "04-02 12:00")
        await shop.subscribe("seats", "team", quantity=10, when=at("04-02"))
        await shop.subscribe("seats", "team", quantity=8, when=at("04-01"))
        await shop.subscribe("was-free", "team", when=at("04-02"))
        await shop.subscribe("new", "team", when=at("03-28"))
        assert [await shop.left(one) for one in ("new", "was-free", "seats")] == [100, 70, 1_000]
        assert (await shop.entitlement("new", "api")).resets_at == at("04-28")
        assert [one.quantity for one in (await shop.bill("seats", "2031-04")).plans] == [8, 10]
        assert [one.quantity for one in (await shop.bill("seats", "2031-03")).plans] == [5]


async def test_an_upgrade_keeps_the_running_month_and_brings_the_new_rules_after_it(business, monkeypatch):
    plans = Plan("pro", {"api": soft(100)}), Plan("large", {"api": soft(900)})
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V13_TERMS - 1)
        async with business("03-01 09:00", *plans) as shop:
            for account, end in (
                ("in-remainder", "04-02 17:00"),
                ("contract", "05-01 17:00"),
                ("seats", "05-01 17:00"),
            ):
                await shop.subscribe(account, "pro", ends_at=at(end))
                await shop.use(account, 100)
            await shop.subscribe("tries", "pro")
            await shop.move_to("04-01 09:00")
            await shop.subscribe("tries", "large", trial_days=7)
            await shop.subscribe("thirty", "pro", trial_days=30)
            for account in ("in-remainder", "contract", "seats", "tries", "thirty"):
                await shop.use(account, 60)
    async with business("03-01 09:00") as shop:
        await shop.change_subscription("seats", "pro", quantity=2)
        await shop.use("in-remainder", 1, "03-05")  # makes a recount
        assert await shop.left("in-remainder") == 40
        await shop.move_to("04-10 00:00")
        assert await shop.left("tries") == 40
        await shop.move_to("05-01 08:00")
        for account in ("contract", "seats", "thirty"):
            assert (await shop.take(account, "calls", 50)).over == 10
            await shop.use(account, 1, "04-20")
            assert await shop.billed(account, "04", "05") == (100, 11)


async def test_bills_follow_the_first_payment_and_an_upgrade_keeps_a_prepaid_year(business):
    plans = Plan("team", {"api": soft(100)}), Plan("large", {"api": soft(900)})
    async with business("05-03 15:30", *plans) as shop:
        await shop.subscribe("converts", "team", trial_days=14)
        await shop.subscribe("on-the-first", "team", trial_days=14, billing_day=1)
        await shop.subscribe("yearly", "team", term="year", anchor=at("05-03 15:30"))
        await shop.move_to("05-12 16:46")
        for account, end in (("converts", "06-12 16:45"), ("on-the-first", "06-01")):
            await shop.subscribe(account, "team", anchor=at("05-12 16:45"))
            assert (await shop.bill(account)).period.end == at(end)
        assert (await shop.subscribe("yearly", "large")).term_ends_at == at("2032-05-03 15:30")
        await shop.use("converts", 130)
        await shop.subscribe("converts", "team", term="year")
        await shop.use("converts", 5)
        lines = [(one.term, one.features[0].over) for one in (await shop.bill("converts")).plans]
        assert lines == [("month", 30), ("year", 5)]


async def test_a_plan_that_brings_a_feature_joins_the_subscriptions_running_month(business):
    async with business("03-18 05:00", Plan("bare", {}), Plan("pro", {"api": Allowance(100)})) as shop:
        await shop.subscribe("acme", "bare", anchor=at("03-18 05:00"))
        await shop.subscribe("acme", "pro", anchor=at("03-19 22:00"))
        await shop.use("acme", 100)
        await shop.move_to("03-20 00:00")
        found = await shop.entitlement("acme", "api")
        assert (found.left, found.resets_at) == (0, at("04-19 22:00"))


async def test_the_free_allowance_of_a_pause_uses_up_nothing_that_was_paid_for(business):
    plans = Plan("free", {"api": Allowance(20)}, default=True), Plan("pro", {"api": Allowance(100)})
    async with business("03-10 14:00", *plans) as shop:
        await shop.accounts.set_billing("acme", day=10, time_zone="UTC")
        await shop.subscribe("acme", "pro"), await shop.pause("acme")
        await shop.use("acme", 16)
        await shop.resume("acme")
        assert await shop.left("acme") == 100
