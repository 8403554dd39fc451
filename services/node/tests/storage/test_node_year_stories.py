"""Stories of businesses over several years, most of them with retention.

Their values were worked out by hand.
"""

import datetime as dt
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from tallymark import (
    AggType,
    Allowance,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    Plan,
    Rollover,
)

from ..accounts.test_node_erasures import found_in
from .test_node_move import Site, verified
from .test_node_retention import CALENDAR, REGION, RETAIN, at, listed, month, span, status

pytestmark = pytest.mark.long


class Business(Site):
    """A server that closes its bills by itself. Months are counted from January 2027, which is 1."""

    number = 0

    async def live(self, until: int, **usage: int) -> None:
        """Live until the 20th of a month.

        On each 20th, the accounts in `usage` and a neighbour make calls.
        """
        while self.number < until:
            self.number += 1
            await self.client.advance_clock(to=at(2027, self.number, 20, 12))
            await self.send(
                *(
                    Event(account, "calls", value, at(2027, self.number, 20), id=f"month {self.number}")
                    for account, value in (usage | {"neighbour": 1}).items()
                )
            )

    async def send(self, *events: Event) -> None:
        receipt = await self.client.ingest(events)
        assert receipt.ok, receipt.rejected

    async def reopen(self) -> None:
        """Restart from a checkpoint, with the raw events in the archive."""
        await self.node._store.archiver.archive_all()
        await self.node._store.checkpointer.take()
        await self.restart(self.data)

    async def left(self, account: str) -> int:
        return (await self.client.entitlement(account, "api")).left

    async def billed(self, account: str, number: int) -> dict:
        """Return the totals of a closed bill by metric, and its overage."""
        bill = await self.client.bill(account, name(number))
        assert bill.state == "closed"
        over = sum(line.over for line in bill.features)
        return {line.metric_code: line.total for line in bill.usage} | ({"over": over} if over else {})

    async def adjusted(self, account: str, code: str = "tallymark.overage.api") -> dict[str, int]:
        """Return the open adjustments by the month in which their period starts."""
        found: dict[str, int] = {}
        for one in await self.client.adjustments.list(code, account=account):
            key = f"{one.change.period.start:%Y-%m}"
            found[key] = found.get(key, 0) + one.change.difference
        return {key: difference for key, difference in found.items() if difference}


def name(number: int) -> str:
    return f"{at(2027, number):%Y-%m}"


def refused():
    return pytest.raises(InvalidRequestError, match=r"retain_(daily_)?months")


@pytest.fixture
def retention():
    return RETAIN


@pytest.fixture
async def shop(tmp_path, retention):
    async with Business(tmp_path, test_clock="2027-01-01", close_after_days=3, **retention) as shop:
        calls = MetricSchema(code="calls", agg_type=AggType.SUM, filters=REGION, **CALENDAR)
        await shop.client.metrics.create(calls)
        await shop.client.features.create(Feature("api", [Draw("calls")]))
        yield shop
    await verified(shop.data)


@pytest.mark.parametrize("retention", [{}, RETAIN], ids=["kept", "deleted"])
async def test_seats_and_gigabytes_are_billed_for_years_without_an_event(shop, retention):
    for schema in (
        MetricSchema(code="seats", agg_type=AggType.TIME_AVERAGE, **CALENDAR),
        MetricSchema(code="storage", agg_type=AggType.TIME_SUM, time_unit="hour", **CALENDAR),
    ):
        await shop.client.metrics.create(schema)
    await shop.client.set_level("acme", "seats", 10, timestamp=at(2027, 1))
    await shop.client.set_level("acme", "storage", 100, timestamp=at(2027, 1))
    await shop.live(17)
    await shop.reopen()
    assert await shop.billed("acme", 14) == {"seats": 10, "storage": 69_600}
    assert await shop.client.set_level("acme", "seats", 12, timestamp=at(2028, 4, 16)) == 2
    assert await shop.adjusted("acme", "seats") == {"2028-04": 1_000_000}
    if retention:
        with refused():
            await shop.client.set_level("acme", "storage", 50, timestamp=at(2027, 2))
    else:
        await shop.client.set_level("acme", "storage", 100, timestamp=at(2027, 3))
        await shop.client.set_level("acme", "storage", 50, timestamp=at(2027, 2))
        assert await shop.adjusted("acme", "storage") == {"2027-02": -33_600_000_000}
    await shop.live(18)
    assert await shop.billed("acme", 17) == {"seats": 12, "storage": 74_400}
    assert len((await shop.client.bill("acme", name(17))).adjustments) == (1 if retention else 2)
    assert await shop.adjusted("acme", "storage") == await shop.adjusted("acme", "seats") == {}


@pytest.mark.release
async def test_credits_are_refunded_years_after_their_purchase(shop):
    await shop.client.grant("acme", "api", 1_000, id="payment-1")
    await shop.live(26, acme=10)
    await shop.reopen()
    assert not await shop.client.grant("acme", "api", 1_000, id="payment-1")
    assert await shop.left("acme") == 740
    await shop.client.void("acme", "calls", id="month 25")
    assert await shop.left("acme") == 750
    await shop.client.change_grant("acme", "api", "payment-1", amount=250)
    await shop.send(Event("acme", "calls", 7, at(2027, 25, 21)))  # of a time before the refund
    assert (await shop.left("acme"), await shop.adjusted("acme")) == (0, {})
    await shop.live(32, acme=10)
    await shop.reopen()
    assert await shop.billed("acme", 27) == {"calls": 10, "over": 10}
    await shop.client.change_grant("acme", "api", "payment-1", amount=300)
    assert await shop.left("acme") == 43


async def test_rollover_outlasts_the_months_that_left_it(shop):
    for plan, rollover in (("saver", Rollover()), ("quarter", Rollover(months=3))):
        await shop.client.plans.create(Plan(plan, {"api": Allowance(100, limit="soft", rollover=rollover)}))
    await shop.client.subscribe("acme", "saver")
    await shop.client.subscribe("globex", "quarter")
    await shop.client.subscribe("idle", "saver")
    await shop.live(20, acme=60, globex=60)
    await shop.reopen()
    assert [await shop.left(one) for one in ("acme", "globex", "idle")] == [800, 340, 2_000]
    late = at(2027, 18, 25)
    await shop.send(*(Event(one, "calls", 30, late) for one in ("acme", "globex", "idle")))
    assert [await shop.left(one) for one in ("acme", "globex", "idle")] == [770, 340, 1_970]
    await shop.client.cancel("acme", when=at(2027, 19))
    assert (await shop.left("acme"), await shop.adjusted("acme")) == (0, {"2028-07": 60})
    await shop.client.subscribe(
        "idle", "saver", overrides={"api": Allowance(200, rollover=Rollover())}, when=at(2027, 19)
    )
    assert await shop.left("idle") == 2_170


@pytest.mark.release
async def test_a_yearly_allowance_remembers_months_without_days(shop):
    await shop.client.plans.create(Plan("annual", {"api": Allowance(1_200, every="year", limit="soft")}))
    await shop.live(2)
    await shop.client.advance_clock(to=at(2027, 3, 15))
    await shop.client.subscribe("acme", "annual", term="year")
    for first in (3, 15):  # the second year's recounts start after deleted months
        await shop.live(first + 9, acme=110)
        await shop.reopen()
        assert await shop.left("acme") == 100
        await shop.live(first + 11, acme=110)
        assert await shop.billed("acme", first + 11) == {"calls": 110, "over": 10}
        await shop.client.amend("acme", "calls", id=f"month {first + 9}", value=60)
        assert await shop.adjusted("acme") == {name(first + 10): -10}
        assert (await shop.client.entitlement("acme", "api", period="current")).over == 70


async def test_billing_months_in_a_far_zone_are_whole_or_refused(shop):
    zone, second = ZoneInfo("Pacific/Auckland"), dt.timedelta(seconds=1)
    starts = {number: at(2027, number, 15).replace(tzinfo=zone) for number in range(1, 19)}
    await shop.client.accounts.set_billing("kiwi", day=15, time_zone=zone.key)
    for number, start in starts.items():
        await shop.client.advance_clock(to=start)
        await shop.send(
            Event("kiwi", "calls", 1, start - second, {"region": "us"}),
            Event("kiwi", "calls", 100 * number, start, {"region": "eu"}),
        )
    await shop.client.advance_clock(to=at(2028, 6, 25))
    await shop.reopen()
    # Everything is kept from May 2027, and days from March 2028.
    for number in range(1, 18):
        period = span(starts[number], starts[number + 1])
        total = partial(shop.client.query, "kiwi", "calls", period)
        if number < 4:
            with refused():
                await shop.billed("kiwi", number + 1)
            with refused():
                await total()
        else:
            assert (
                (await shop.billed("kiwi", number + 1))["calls"] == (await total()).total == 100 * number + 1
            )
        if number < 15:
            with refused():
                await total(filters={"region": "eu"})
        else:
            assert (await total(filters={"region": "eu"})).total == 100 * number


async def test_a_late_user_counts_once(shop):
    await shop.client.metrics.create(MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, **CALENDAR))
    for code, period in (("yearly", PeriodType.YEAR), ("ever", PeriodType.LIFETIME)):
        await shop.client.metrics.create(
            MetricSchema(code=code, agg_type=AggType.COUNT_UNIQUE, period_type=period)
        )

    async def seen(when, *users):
        await shop.send(
            *(Event("acme", code, user, when) for code in ("users", "yearly", "ever") for user in users)
        )

    await shop.live(2)
    await seen(at(2027, 1, 5), 1, 2, 3)
    await seen(at(2027, 2, 5), 2, 3, 4)
    await shop.live(13)
    await shop.reopen()
    late = at(2027, 12, 5)
    await seen(late, 1)
    await seen(late, 1, 5)
    assert await shop.adjusted("acme", "users") == {"2027-12": 2}
    year = span(at(2027, 1), at(2028, 1))
    await shop.live(17)
    await shop.reopen()
    assert (await shop.client.query("acme", "yearly", year)).total == 5
    await seen(at(2028, 5, 5), 1, 6)
    assert (await shop.client.query_realtime("acme", "ever")).total == 6
    assert (await shop.client.query_realtime("acme", "yearly")).total == 2


@pytest.mark.release
async def test_a_customer_returns_after_three_years(shop):
    allowance = Allowance(500, rollover=Rollover(), caps=[Cap("daily", 200, every="day")])
    await shop.client.plans.create(Plan("pro", {"api": allowance}))
    await shop.client.grant("gone", "api", 100, id="welcome")
    await shop.live(1, gone=90)
    await shop.client.subscribe("gone", "pro", trial_days=14, after_trial="continue")
    await shop.live(3, gone=150)
    await shop.client.cancel("gone")
    await shop.live(40)
    await shop.reopen()
    assert [bill.account for bill in await listed(shop.client.bills(name(39)))] == ["neighbour"]
    assert not await shop.client.grant("gone", "api", 100, id="welcome")
    assert not await shop.client.take("gone", "calls", 11)
    assert (await shop.client.take("gone", "calls", 4)).left == 6
    await shop.send(Event("gone", "calls", 1, at(2027, 39, 25)))
    assert await shop.left("gone") == 5
    await shop.client.subscribe("gone", "pro", when=at(2027, 40, 20))
    assert await shop.left("gone") == 505
    assert (await shop.client.take("gone", "calls", 201)).cap == "daily"
    await shop.live(41)
    await shop.client.advance_clock(days=4)
    assert await shop.billed("gone", 41) == {"calls": 4}


@pytest.mark.release
async def test_a_company_buys_another_and_sells_it_again(shop):
    await shop.client.grant("branch", "api", 1_000, id="pack")
    await shop.live(16, parent=100, branch=10)
    assert (await shop.client.accounts.join("branch", into="parent")).credits == {"api": 840}
    await shop.live(17)
    await shop.reopen()
    await shop.send(Event("branch", "calls", 5, at(2027, 15, 25)))
    assert await shop.adjusted("branch", "calls") == {"2028-03": 5}
    assert await shop.adjusted("parent", "calls") == {}
    await shop.client.advance_clock()
    assert await shop.left("parent") == 835
    assert (await shop.billed("parent", 16))["calls"] == 110
    await shop.live(32, parent=10)
    await shop.reopen()
    assert await shop.left("parent") == 685
    await shop.client.accounts.separate("branch")
    assert (await shop.left("parent"), await shop.left("branch")) == (0, 685)


async def test_a_customer_of_long_ago_is_erased(shop):

    member = [DimensionFilter(key="member")]
    await shop.client.metrics.create(
        MetricSchema(code="mails", agg_type=AggType.SUM, filters=member, **CALENDAR)
    )
    await shop.client.grant("zebulon", "api", 100, id="zebulon pays")
    await shop.client.caps.set(
        "zebulon", "api", Cap("each", 50, every="month", per="member", if_missing="share")
    )
    for number in range(1, 7):
        await shop.live(number)
        properties = {"member": f"zebulon {number}"}
        await shop.send(
            *(
                Event("zebulon", code, 30, properties=properties, id=f"zebulon {number}")
                for code in ("mails", "calls")
            )
        )
    await shop.client.void("zebulon", "mails", id="zebulon 5", reason="zebulon asked")
    await shop.live(17)
    await shop.reopen()
    erasure = await shop.client.accounts.erase("zebulon", wait=120)
    assert erasure.is_finished, erasure.left
    assert found_in(shop.data, b"zebulon") == set()
    await shop.reopen()
    assert await shop.billed(erasure.account_id, 4) == {"mails": 30, "calls": 30, "over": 20}
    assert "zebulon" not in repr(await listed(shop.client.bills(name(6), group_by="member")))
    assert (await shop.billed("neighbour", 4))["calls"] == 1
    await shop.live(19)
    assert (await status(shop))["problems"] == []


@pytest.mark.parametrize("retention", [{}], ids=["kept"])
async def test_a_contract_is_entered_two_years_late(shop):
    await shop.client.plans.create(Plan("pro", {"api": Allowance(150, limit="soft")}))
    await shop.live(5, acme=200, globex=200)
    await shop.live(26)
    await shop.reopen()
    await shop.client.grant("acme", "api", 500, id="deal", starts_at=at(2027, 2), expires_at=at(2027, 5))
    await shop.client.subscribe("globex", "pro", when=at(2027, 2), ends_at=at(2027, 4))
    assert await shop.adjusted("acme") == {"2027-02": -200, "2027-03": -200, "2027-04": -100}
    assert await shop.adjusted("globex") == {"2027-02": -150, "2027-03": -150}
    await shop.live(30)
    await shop.reopen()
    await shop.client.void("acme", "calls", id="month 2")
    assert await shop.adjusted("acme") == {"2027-04": -100}
    assert await shop.adjusted("globex") == {}
    assert await shop.billed("acme", 2) == {"calls": 200, "over": 200}
    bills = [
        bill
        for number in range(26, 30)
        for bill in await listed(shop.client.bills(name(number), account="acme"))
    ]
    assert sum(one.change.difference for bill in bills for one in bill.adjustments) == -500


@pytest.fixture
async def pruned(tmp_path):
    """In May 2028, January to March 2027 are deleted. Of acme's first pack, 730 credits are left."""
    async with Business(tmp_path, test_clock="2027-03-20", retain_months=13) as shop:
        client = shop.client
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, **CALENDAR))
        for code, kind in (("audits", AggType.SUM), ("peak", AggType.MAX)):
            await client.metrics.create(MetricSchema(code=code, agg_type=kind, period_type=PeriodType.YEAR))
        await client.features.create(Feature("api", [Draw("calls")]))
        for pack, year in (("first", 2029), ("second", 2030)):
            await client.grant("acme", "api", 1_000, id=pack, starts_at=at(2027, 1), expires_at=at(year, 1))

        async def use(numbers):
            codes = "calls", "audits", "peak"
            await shop.send(
                *(Event("acme", code, 10, at(2027, n, 5), id=f"month {n}") for n in numbers for code in codes)
            )

        await use(range(1, 4))
        load = await client.loads.create("calls", "import")
        await shop.send(Event("acme", load.code, 100, at(2027, 2, 7)))
        await client.loads.apply("calls", "import")
        preview = await client.corrections.preview("calls", month(2027, 1), account="acme", factor=2)
        await client.corrections.apply(preview, "double")
        await client.void("acme", "calls", id="month 3")
        await shop.node._store.archiver.archive_all()
        await client.advance_clock(to=at(2028, 5, 10))
        await use(range(4, 18))
        for number in range(1, 17):
            await client.close_bills(name(number))
        await client.advance_clock(days=2)
        await shop.send(Event("acme", "calls", 0))  # the archive drops events by the log's time
        await shop.reopen()
        yield shop


async def test_recounts_keep_the_loads_corrections_and_voids_of_deleted_months(pruned):
    async def packs():
        return {one.id: one.left for one in await pruned.client.grants("acme", "api")}

    assert await packs() == {"first": 730, "second": 1_000}
    await pruned.client.change_grant("acme", "api", "first", expires_at=at(2031, 1))
    await pruned.send(Event("acme", "calls", 5, at(2027, 6, 9)), Event("acme", "calls", 1))
    assert await packs() == {"first": 725, "second": 999}
    await pruned.client.grant("acme", "api", 15, id="gift", starts_at=at(2027, 6, 7), expires_at=at(2027, 9))
    assert await packs() == {"first": 740, "second": 999, "gift": 0}
    await pruned.move(4)
    await pruned.send(Event("acme", "calls", 1, at(2027, 10, 9)))
    assert await packs() == {"first": 739, "second": 999, "gift": 0}


async def test_a_year_with_deleted_months_takes_only_changes_that_need_no_recount(pruned):
    client = pruned.client
    await client.void("acme", "audits", id="month 8")
    await pruned.send(Event("acme", "audits", 3, at(2027, 7, 9)))
    with refused():
        await client.void("acme", "peak", id="month 8")
    with refused():
        await client.corrections.apply(await client.corrections.preview("audits", month(2027, 9)), "wrong")
    assert (await client.query("acme", "audits", span(at(2027, 1), at(2028, 1)))).total == 113


async def test_an_auditor_gets_a_zero_only_for_a_month_that_had_no_events(pruned):
    for is_moved in (False, True):
        if is_moved:
            await pruned.move(4)
        assert (await pruned.client.query("acme", "calls", month(2026, 6))).total == 0
        for read in (
            partial(pruned.client.query, "acme", "calls", month(2027, 2)),
            partial(pruned.client.query, None, "calls", month(2027, 2)),
            partial(pruned.client.page_of_events, "acme", at(2027, 1), at(2029, 1)),
        ):
            with pytest.raises(InvalidRequestError, match="the months before 2027-04 are deleted") as caught:
                await read()
            assert caught.value.details["horizon_ns"] == month(2027, 4).start_ns
        assert len(await pruned.client.page_of_events("acme", at(2027, 4), at(2027, 5))) == 3
