"""Stories of businesses, in which the roll-forward, erasures and priorities meet the other features.

The values are worked out by hand. The shop opens on 2 May, usage is in cents, and figures are in dollars.
Most stories begin with a pack of $100 of credits for $90, so a used dollar is 90 cents.
"""

import asyncio
import contextlib
import random
from collections import Counter
from decimal import Decimal as D  # noqa: N817

import aiohttp
import msgspec
import pytest

from tallymark import (
    AggType,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    Period,
    PeriodType,
    Unit,
)
from tallymark_documents.exports.rows import ROLLED_AMOUNTS
from tallymark_node.move.old_cluster import OldCluster
from tallymark_node.move.steps import Mover, MoveTarget
from tallymark_protocol.periods.instants import to_ns
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.system.clock import RealClock

from ..features.test_node_draws import at
from ..stripe import shop_site
from ..stripe.test_node_payment_stories import charge_card, command
from .test_node_roll_forward import Shop, by_account, figures_of

pytestmark = pytest.mark.long

ADMIN = "an administrator's key for tests"


class Books(Shop):
    """A shop whose figures are checked against its accounts' lines, and against the month before."""

    async def figures(self, month):
        for _ in range(10):
            found, sums = await super().figures(month), Counter()
            for line in await self.lines(month, by_account=True):
                sums.update({name: getattr(line, name) for name in ROLLED_AMOUNTS})
            before = await super().figures(month - 1)
            if await super().figures(month) == found:  # else a moved grant was revised between the reads
                break
        assert {name: float(amount) for name, amount in sums.items() if amount} == found
        assert before.get("closing") == found.get("opening")
        return found

    async def join(self, account, into):
        await self.client.account_number(into, registers=True)
        await self.client.accounts.join(account, into=into)

    async def erase(self, account="acme"):
        return (await self.client.accounts.erase(account)).account_id

    async def get(self, path, key=None, **query):
        url, headers = f"http://{self.node.api_address}{path}", key and {"Authorization": f"Bearer {key}"}
        async with aiohttp.request("GET", url, params=query, headers=headers) as response:
            return response.status, await response.read()

    async def unpaid(self, period="all"):
        """Return the dollars that `check revenue` lists, by their cause."""
        found = msgspec.json.decode((await self.get("/v1/revenue", period=period))[1])
        assert found["unanswered"] == []
        return {one["cause"]: float(one["amount"]) for one in found["unpaid"]}

    async def period(self, account="acme"):
        """Return the dollars that were used in this period, and of how many."""
        found = await self.client.entitlement(account, "ai")
        return found.period_used / 10**6, found.period_amount / 10**6

    async def start_in(self, folder):
        self._settings = msgspec.structs.replace(self._settings, data_dir=str(folder))
        await self.start()


@contextlib.asynccontextmanager
async def opened(folder, **settings):
    found = await Books(folder / "data", **settings).open()
    try:
        yield found
    finally:
        await found.stop()


@pytest.fixture
async def shop(tmp_path):
    async with opened(tmp_path) as found:
        yield found


@pytest.fixture
async def stripe_shop(tmp_path, monkeypatch):
    """A shop that follows Stripe, on 10 March 2027. Acme has used the month's free $5."""
    async with shop_site.running(tmp_path / "data", monkeypatch, follows=True) as found:
        found.acme = found.stripe.customer()
        await found.use(500)
        yield found


async def stripe_figures(shop, month):
    found = await shop.client.roll_forward(f"2027-{month:02}")
    return [figures_of(line) for feature in found.features for line in feature.lines]


async def eventually(read, expected):
    """Wait for the server to change what a join has moved, which it does within seconds."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(10):
            while await read() != expected:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    assert await read() == expected


# ---------------------------------------------------------------- joins and separations


async def test_a_customer_that_is_sold_twice_is_refunded_what_is_left_and_erased(shop):
    await shop.buy(100, 80)
    await shop.use(1_000)
    await shop.join("acme", "globex")
    await shop.use(1_000, account="globex")
    await shop.close_month(5)
    await shop.client.accounts.separate("acme")
    await shop.join("acme", "initech")
    await shop.use(1_000, account="initech")
    await shop.close_month(6)
    await shop.change(50)
    await shop.erase("globex")
    await shop.erase("acme")
    assert await shop.figures(5) == {"bought": 80, "used": -16, "closing": 64}
    assert await shop.figures(6) == {"opening": 64, "used": -8, "closing": 56}
    await eventually(lambda: shop.figures(7), {"opening": 56, "refunded": -40, "closing": 16})
    assert (await shop.client.entitlement("initech", "ai")).left == 20 * 10**6
    assert await shop.unpaid() == {}


async def test_a_parents_credits_pay_a_joined_debt_and_the_rest_is_written_off_after_the_separation(shop):
    await shop.use(3_000)
    await shop.buy(10, 9, "globex")
    await shop.close_month(5)
    await shop.join("acme", "globex")
    await shop.close_month(6)
    await shop.client.accounts.separate("acme")
    await shop.erase("acme")
    assert [await shop.debt(month) for month in (5, 6, 7)] == [[(30, 0)], [(20, 0)], [(0, 20)]]
    assert (await shop.figures(6), await shop.figures(7)) == ({"opening": 9, "used": -9}, {})
    assert await shop.unpaid() == {"written_off_debt": 20}


async def test_a_refund_after_three_joins_and_separations_takes_the_use_of_both_accounts_back(shop):
    await shop.buy(100, 90)
    for _ in range(3):
        await shop.use(1_000)
        await shop.join("acme", "globex")
        await shop.use(1_000, account="globex")
        await shop.client.accounts.separate("acme")
    await shop.close_month(5)
    await shop.change(15)
    assert await shop.figures(5) == {"bought": 90, "used": -54, "closing": 36}
    await eventually(lambda: shop.figures(6), {"opening": 36, "used": 40.5, "refunded": -76.5})
    await eventually(shop.unpaid, {"refunded_credits": 45})


# ---------------------------------------------------------------- debt and erasures


async def test_a_pack_that_is_refunded_during_a_join_and_moved_back_leaves_each_month_known(shop):
    await shop.buy(100, 90)
    await shop.join("acme", "globex")
    await shop.go_to(6, 2)
    await shop.change(0)
    await shop.go_to(7, 2)
    await shop.client.accounts.separate("acme")
    assert await shop.figures(5) == {"bought": 90, "closing": 90}
    assert await shop.figures(6) == {"opening": 90, "refunded": -90}


async def test_a_pack_that_has_paid_debt_is_refunded_and_the_reopened_debt_is_written_off(shop):
    await shop.use(3_000)
    await shop.close_month(5)
    await shop.buy(100, 90)
    await shop.close_month(6)
    await shop.change(0)
    assert await shop.unpaid() == {"open_debt": 30}
    await shop.close_month(7)
    await shop.erase()
    assert await shop.figures(6) == {"bought": 90, "used": -27, "closing": 63}
    assert await shop.figures(7) == {"opening": 63, "used": 27, "refunded": -90}
    assert [await shop.debt(month) for month in (5, 6, 7, 8)] == [[(30, 0)], [], [(30, 0)], [(0, 30)]]
    assert await shop.unpaid() == {"written_off_debt": 30}


async def test_an_erasure_before_a_contracts_start_writes_off_the_contract_and_the_debt(shop):
    await shop.use(3_000)
    await shop.buy(100, 90, starts_at=at(7, 1))
    await shop.close_month(5)
    await shop.erase()
    await shop.close_month(6)
    assert (await shop.figures(6), await shop.debt(6)) == ({"opening": 90, "written_off": -90}, [(0, 30)])
    assert (await shop.figures(7), await shop.debt(7)) == ({}, [])
    assert await shop.unpaid() == {"written_off_debt": 30}


async def test_an_erasure_writes_off_what_a_running_job_has_reserved(shop):
    await shop.buy(100, 90)
    await shop.use(4_000)
    assert await shop.client.hold("acme", "ai", D(30), id="job", seconds=3_600)
    await shop.erase()
    assert await shop.figures(5) == {"bought": 90, "used": -36, "written_off": -54}
    await shop.close_month(5)
    assert await shop.figures(6) == {}


async def test_a_load_that_is_reverted_after_an_erasure_raises_the_write_off(shop):
    await shop.buy(100, 90)
    await shop.go_to(5, 20)
    await load(shop, 4_000, at(5, 10))
    await shop.erase()
    await shop.close_month(5)
    await shop.client.loads.revert("calls", "logs")
    assert await shop.figures(5) == {"bought": 90, "used": -36, "written_off": -54}
    assert await shop.corrections(6) == [("2041-05", "used", 36), ("2041-05", "written_off", -36)]


# ---------------------------------------------------------------- Stripe


async def buy_at_stripe(shop):
    """Buy $50 of credits on 11 March."""
    await shop.move("03-11")
    bought = shop.stripe.buy(shop.acme, {"price_top_up": 5}, reference="acme")
    await shop.deliver()
    await shop.move("03-12")
    return bought


@pytest.mark.parametrize("is_won", [True, False])
async def test_a_dispute_of_moved_credits_is_owed_until_it_is_lost(stripe_shop, is_won):
    shop = stripe_shop
    bought = await buy_at_stripe(shop)
    await shop.use(1_000)
    await shop.use(500, "globex")
    await shop.client.accounts.join("acme", into="globex")
    await shop.use(1_000, "globex")
    await shop.move("04-02")
    dispute = shop.stripe.dispute(bought)
    await shop.deliver()
    await shop.move("05-02")
    await shop.client.close_bills("2027-04")
    shop.stripe.close_dispute(dispute, is_won=is_won)
    await shop.deliver()
    await shop.move("05-03")
    assert await stripe_figures(shop, 4) == [{"opening": 30, "closing": 30}]
    ending = {"closing": 30} if is_won else {"used": 20, "lost": -50}
    await eventually(lambda: stripe_figures(shop, 5), [{"opening": 30} | ending])


async def test_recharges_are_bought_when_the_card_is_charged(stripe_shop):
    shop = stripe_shop
    await shop.agree(price=9)
    await shop.use(100)
    first = await charge_card(shop)
    await shop.move("03-31 23:50")
    await shop.use(800)
    (due,) = await shop.posts()
    await shop.move("04-01 00:10")
    await charge_card(shop, due)
    await shop.client.close_bills("2027-03")
    shop.stripe.refund(first)
    await shop.deliver()
    assert await stripe_figures(shop, 3) == [{"bought": 9, "used": -8.1, "closing": 0.9}]
    (april,) = await stripe_figures(shop, 4)
    # The second recharge pays the dollar of debt that the refund has reopened.
    assert april == {"opening": 0.9, "bought": 9, "used": 7.2, "refunded": -9, "closing": 8.1}


# ---------------------------------------------------------------- reservations and expiry


async def test_a_job_that_outlasts_the_month_and_its_pack_is_use_and_no_expiry(shop):
    await shop.buy(100, 90, expires_at=at(6, 1))
    await shop.go_to(5, 31, 23)
    assert await shop.client.hold("acme", "ai", D(30), id="job", seconds=4 * 3_600)
    await shop.go_to(6, 1, 1)
    await shop.client.close_bills("2041-05")
    may = await shop.report(5)
    await shop.client.settle("acme", "ai", "job", {"calls": 2_000})
    await shop.go_to(6, 2)
    sums = Counter()
    for line in (*await shop.lines(5), *await shop.lines(6)):
        for one in line.movements:
            sums[one.kind] += one.amount
    assert (sums, await shop.debt(6)) == ({"bought": 90, "used": -18, "expired": -72}, [])
    assert await shop.report(5) == may


async def test_a_job_that_is_open_at_a_join_is_used_in_the_month_of_its_settlement(shop):
    await shop.buy(100, 90)
    await shop.go_to(5, 31, 23)
    assert await shop.client.hold("acme", "ai", D(30), id="job", seconds=4 * 3_600)
    await shop.join("acme", "globex")
    await shop.go_to(6, 1, 1)
    await shop.client.close_bills("2041-05")
    await shop.client.settle("acme", "ai", "job", {"calls": 2_000})
    await eventually(lambda: shop.figures(6), {"opening": 90, "used": -18, "closing": 72})


@pytest.mark.parametrize(("price", "amounts"), [(0, (100, 0)), (90, (120, 100))])
async def test_a_gift_that_is_taken_back_is_no_refund(shop, price, amounts):
    await shop.buy(100, price)
    await shop.change(amounts[0])
    await shop.use(100 * amounts[0])
    await shop.change(amounts[1])
    assert ("refunded" in await shop.figures(5), await shop.unpaid()) == (False, {})


async def test_a_pack_is_extended_after_its_expiry_was_booked_and_then_ended_early(shop):
    await shop.buy(100, 90, expires_at=at(5, 25))
    await shop.use(4_000)
    await shop.close_month(5)
    await shop.client.change_grant("acme", "ai", "pack", expires_at=at(12, 1))
    await shop.use(1_000)
    await shop.close_month(6)
    await shop.client.change_grant("acme", "ai", "pack", expires_at=at(7, 10))
    await shop.close_month(7)
    assert await shop.figures(5) == {"bought": 90, "used": -36, "expired": -54}
    assert await shop.figures(6) == {"expired": 54, "used": -9, "closing": 45}
    assert await shop.figures(7) == {"opening": 45, "expired": -45}


# ---------------------------------------------------------------- loads, corrections and rates


async def load(shop, cents, time):
    made = await shop.client.loads.create("calls", "logs")
    assert (await shop.client.ingest(Event("acme", made.code, cents, time))).ok
    await shop.client.loads.apply("calls", "logs")


async def correct_may(shop, cents):
    may = Period(to_ns(at(5, 1)), to_ns(at(6, 1)))
    preview = await shop.client.corrections.preview("calls", may, account="acme", value=cents)
    await shop.client.corrections.apply(preview, name="retries", reason="a loop has counted too much")


async def test_a_correction_gives_back_credits_that_a_later_month_would_have_used(shop):
    await shop.buy(100, 90)
    await shop.use(8_000)
    await shop.close_month(5)
    await shop.buy(100, 50, name="sale")
    await shop.use(6_000)  # 20 at 90 cents, and 40 at 50
    await shop.close_month(6)
    await correct_may(shop, 2_000)
    assert await shop.figures(6) == {"opening": 18, "bought": 50, "used": -38, "closing": 30}
    assert await shop.corrections(7) == [("2041-05", "used", 54), ("2041-06", "used", -16)]
    assert await shop.figures(7) == {"opening": 30, "corrections": 38, "closing": 68}


async def test_a_backdated_rate_corrects_the_final_month(shop):
    await shop.buy(100, 90)
    await shop.go_to(5, 10)
    await shop.use(4_000)
    await shop.close_month(5)
    cheaper = Feature("ai", [Draw("calls", D("0.005"))], unit=Unit("USD", 6), carry_debt=True)
    await shop.client.features.update(cheaper, since=at(5, 5))
    assert await shop.figures(6) == {"opening": 54, "corrections": 18, "closing": 72}


async def test_a_grace_period_takes_late_usage_and_a_correction_of_the_sealed_month_gives_it_back(shop):
    schema = await shop.client.metrics.get("calls")
    await shop.client.metrics.update(msgspec.structs.replace(schema, grace_seconds=3 * 86_400))
    await shop.buy(100, 90)
    await shop.go_to(6, 2)
    assert (await shop.client.ingest(Event("acme", "calls", 2_000, at(5, 31), id="late"))).ok
    await shop.go_to(6, 6)
    assert not (await shop.client.ingest(Event("acme", "calls", 1_000, at(5, 31)))).ok
    await shop.client.close_bills("2041-05")
    await correct_may(shop, 0)
    assert await shop.figures(5) == {"bought": 90, "used": -18, "closing": 72}
    assert await shop.figures(6) == {"opening": 72, "corrections": 18, "closing": 90}


# ---------------------------------------------------------------- zones, billing days and currencies


async def test_billing_days_in_tokyo_and_los_angeles_share_one_calendar_month(shop):
    zones = {"acme": (15, "Asia/Tokyo"), "globex": (1, "America/Los_Angeles")}
    for account, (day, zone) in zones.items():
        await shop.client.accounts.set_billing(account, day=day, time_zone=zone)
        await shop.buy(100, 90, account)
    for time, cents in (((5, 31, 23), 1_000), ((6, 1, 1), 2_000), ((6, 20), 3_000)):
        await shop.go_to(*time)
        for account in zones:
            await shop.use(cents, account=account)
    await shop.close_month(11)  # by December, May and June are shed
    assert await shop.figures(5) == {"bought": 180, "used": -18, "closing": 162}
    assert await shop.figures(6) == {"opening": 162, "used": -90, "closing": 72}


async def test_a_join_moves_euros_and_yen_of_two_features_without_mixing_them(shop):
    await shop.client.metrics.create(MetricSchema(code="images", agg_type=AggType.SUM))
    await shop.client.features.create(Feature("pictures", [Draw("images")], time_zone="Asia/Tokyo"))
    await shop.client.grant("acme", "ai", D(100), price=80, currency="EUR")
    await shop.client.grant("acme", "pictures", 3, price=1_000, currency="JPY")
    await shop.buy(10, 10, "globex")
    await shop.join("acme", "globex")
    await shop.go_to(5, 31, 20)  # June in Tokyo
    await shop.use(3_000, account="globex")
    await shop.client.ingest(Event("globex", "images", 1))
    await shop.close_month(5)
    assert [{one.currency: figures_of(one) for one in await shop.lines(month)} for month in (5, 6)] == [
        {
            "EUR": {"bought": 80, "used": -16, "closing": 64},
            "USD": {"bought": 10, "used": -10},
            "JPY": {"bought": 1_000, "closing": 1_000},
        },
        {"EUR": {"opening": 64, "closing": 64}, "JPY": {"opening": 1_000, "used": -333, "closing": 667}},
    ]


# ---------------------------------------------------------------- priorities, and "used" in this period


async def test_an_apology_is_used_first_after_a_join_so_the_refund_takes_no_use_back(shop):
    await shop.buy(100, 90)
    await shop.client.grant("acme", "ai", D(20), id="sorry", priority=10)
    await shop.join("acme", "globex")
    await shop.use(3_000, account="globex")
    await shop.close_month(5)
    await shop.change(10)
    assert await shop.figures(5) == {"bought": 90, "used": -9, "closing": 81}
    await eventually(lambda: shop.figures(6), {"opening": 81, "refunded": -81})
    assert await shop.unpaid() == {}


async def test_a_backdated_apology_gives_bought_credits_back(shop):
    await shop.buy(100, 90)
    await shop.go_to(5, 10)
    await shop.use(3_000)
    await shop.close_month(5)
    await shop.client.grant("acme", "ai", D(20), id="sorry", priority=10, starts_at=at(5, 5))
    assert await shop.figures(6) == {"opening": 63, "corrections": 18, "closing": 81}


async def test_old_debt_and_late_usage_are_not_used_in_this_period(shop):
    await shop.use(3_000)
    await shop.close_month(5)
    await shop.buy(100, 90)
    assert await shop.period() == (0, 70)
    await shop.use(1_000)
    await shop.use(500, at(5, 20))
    assert await shop.period() == (10, 65)


async def test_moved_credits_are_not_used_in_this_period(shop):
    await shop.buy(100, 90)
    await shop.use(2_000)
    await shop.join("acme", "globex")
    await shop.use(1_000, account="globex")
    assert (await shop.period(), await shop.period("globex")) == ((20, 20), (10, 80))
    await shop.client.accounts.separate("acme")
    assert (await shop.period(), await shop.period("globex")) == ((20, 90), (10, 10))
    await shop.go_to(6, 2)
    assert await shop.period() == (0, 70)


# ---------------------------------------------------------------- size, age and operations


async def test_300_top_ups_add_up_to_their_prices(shop):
    for number in range(300):
        await shop.buy(3, 1, name=f"pack-{number}")
        await shop.use(200)
    await shop.close_month(5)
    await shop.use(100, at(5, 20))
    await shop.use(29_900)
    assert await shop.figures(5) == {"bought": 300, "used": -200, "closing": 100}
    assert await shop.figures(6) == {"opening": 100, "used": -99.67, "corrections": -0.33}


async def test_a_pack_whose_month_retention_has_deleted_is_still_owed_and_refunded(tmp_path):
    async with opened(tmp_path, retain_months=13, retain_daily_months=3) as shop:
        await shop.buy(100, 90)
        for month in range(4, 21):  # May 2041 to September 2042
            await shop.use(100)
            await shop.client.advance_clock(months=1)
            await shop.client.close_bills(f"{2041 + month // 12}-{month % 12 + 1:02}")
        await shop.client.advance_clock(days=3)
        with pytest.raises(InvalidRequestError, match="retain_months"):
            await shop.report(5)
        await shop.change(10)
        await shop.stop()
        await shop.start()
        (line,) = (await shop.client.roll_forward("2042-10")).features[0].lines
        assert figures_of(line) == {"opening": 74.7, "used": 6.3, "refunded": -81}
        assert await shop.unpaid("2042-10") == {"refunded_credits": 7}


async def restore(shop, folder):
    await command("--server", shop.node.address, "cluster", "backup", folder / "backups")
    await shop.stop()
    await command("cluster", "restore", folder / "backups", "--data-dir", folder / "new")
    await shop.start_in(folder / "new")


async def move(shop, folder):
    async def coordinator():
        return RemoteCoordinator(shop.node.store_address, rng=random.Random(1))

    old = OldCluster(coordinator, random.Random(1), timeout_s=30, progress=lambda _: None)
    target = MoveTarget(folder / "new", 6, "node-1", 1024 * 1024)
    try:
        await Mover(old, target, RealClock(), random.Random(1), lambda _: None).move()
    finally:
        await old.close()
    await shop.stop()
    await shop.start_in(folder / "new")


@pytest.mark.parametrize("change", [restore, move])
async def test_final_months_stay_final_on_another_server(shop, tmp_path, change):
    for account in ("acme", "globex", "initech", "hooli", "umbrella"):
        await shop.buy(100, 90, account)
        await shop.use(1_000, account=account)
    await shop.client.grant("acme", "ai", D(20), id="sorry", priority=10)
    await shop.use(700, account="debtor")
    await shop.join("globex", "initech")
    await shop.close_month(5)
    await shop.erase("debtor")
    await shop.client.accounts.erase("hooli", wait=60)
    await shop.use(1_000, at(5, 20), "umbrella")
    may = await by_account(shop, 5)
    await change(shop, tmp_path)
    await shop.use(3_000)
    assert (await by_account(shop, 5), (await shop.report(5)).is_final) == (may, True)
    june = {"opening": 405, "used": -9, "written_off": -81, "corrections": -9, "closing": 306}
    assert (await shop.figures(6), await shop.debt(6)) == (june, [(0, 7)])
    await shop.close_month(6)
    assert (await shop.figures(6), (await shop.report(6)).is_final) == (june, True)


# ---------------------------------------------------------------- rights, and a greedy caller


async def test_only_a_key_that_reads_all_accounts_sees_the_books(tmp_path):
    async with opened(tmp_path, admin_key=ADMIN) as shop:
        await shop.client.metrics.create(MetricSchema(code="images", period_type=PeriodType.CALENDAR))
        await shop.client.features.create(Feature("pictures", [Draw("images")]))
        await shop.buy(100, 90)
        await shop.go_to(6, 2)
        async with AsyncClient(shop.node.address, key=ADMIN) as admin:
            finance = (await admin.keys.create("finance", ["read"])).secret
            others = [
                (await admin.keys.create("acme", ["read"], accounts=["acme"])).secret,
                (await admin.keys.create("images", ["read"], metric_codes=["images"])).secret,
                (await admin.keys.create("support", ["manage"])).secret,
                await admin.keys.token("acme"),
            ]
            await admin.keys.require()
        for key in others:
            for path in ("/v1/roll-forward", "/v1/roll-forward/export"):
                for query in ({}, {"feature": "ai"}):
                    assert (await shop.get(path, key, month="2041-05", **query))[0] == 403
        for key in others[:3]:
            async with AsyncClient(shop.node.address, key=key) as client:
                for feature in (None, "ai"):
                    with pytest.raises(NotAllowedError):
                        await client.roll_forward("2041-05", feature, by_account=True)
        async with AsyncClient(shop.node.address, key=finance) as client:
            with pytest.raises(NotAllowedError):
                await client.close_bills("2041-05")
            found = await client.roll_forward("2041-05")
            assert (found.is_final, found.features[0].lines[0].bought) == (False, 90)


async def test_odd_arguments_are_refused_or_find_nothing(shop):
    await shop.buy(100, 90)
    months = "", "2041-13", "2041-00", "9999-12", "0000-01", "-1", "2041", "2041-05-01", "all", "9" * 5_000
    for path in ("/v1/roll-forward", "/v1/roll-forward/export"):
        for month in months:
            assert (await shop.get(path, month=month))[0] == 400, month[:20]
        for feature in ("", "x" * 5_000, "a\0", "é"):
            assert (await shop.get(path, month="2041-05", feature=feature))[0] in {400, 404}, feature[:20]
        for month in ("0001-01", "1969-12", "1970-01", "2000-01"):
            status, body = await shop.get(path, month=month)
            assert status in {200, 400}, month
            assert b"USD" not in body


async def test_takes_are_answered_among_many_reports_and_closings(shop):
    await asyncio.gather(*(shop.buy(100, 90, f"customer-{number}") for number in range(100)))
    await shop.go_to(6, 2)
    async with AsyncClient(shop.node.address) as greedy:
        reports = asyncio.gather(*(greedy.roll_forward("2041-05", by_account=True) for _ in range(20)))
        closings = asyncio.gather(*(greedy.close_bills("2041-05") for _ in range(3)))
        for number in range(20):
            assert await shop.client.take(f"customer-{number}", "calls", 100)
        await closings
        assert {sum(one.closing for one in found.features[0].lines) for found in await reports} == {9_000}
    assert await shop.figures(6) == {"opening": 9_000, "used": -18, "closing": 8_982}
