"""Stories of businesses that bill storage and seats, and whose only server has damaged cells.

An amount over time needs the cells of its own month, and those of either all later or all earlier months.
The values were worked out from the stories, not taken from the server. Most stories lose July and read April.
"""

import asyncio
import shutil
from decimal import Decimal

import pytest
from msgspec.structs import replace

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    Plan,
    TallymarkError,
)

from .test_node_damage_stories import Shop, calls, closed, listed, refused, shop
from .test_node_retention import CALENDAR, at, month, span

__all__ = ["shop"]

pytestmark = pytest.mark.long

APRIL, MAY, JULY = month(2027, 4), month(2027, 5), month(2027, 7)
TIER = [DimensionFilter(key="tier")]
STORAGE = MetricSchema(code="storage", agg_type=AggType.TIME_AVERAGE, filters=TIER, **CALENDAR)
SEATS = MetricSchema(code="seats", agg_type=AggType.TIME_SUM, time_unit="day", filters=TIER, **CALENDAR)
APRIL_STORAGE = {"acme": 95, "globex": 20, "initech": 30}


def stored(account, tier, change, number, day, *, code="storage"):
    event_id = f"{account}-{tier}-{number}-{day}"
    return Event(account, code, change, at(2027, number, day), {"tier": tier}, id=event_id)


async def store_until_april(shop, **options):
    """In April Acme averages 15 GB hot and 80 GB cold, Globex 20 GB hot, and Initech 30 GB cold."""
    await shop.client.metrics.create(replace(STORAGE, **options))
    await shop.send(stored("acme", "hot", 10, 2, 15), stored("acme", "hot", 10, 4, 16))
    await shop.send(stored("acme", "cold", 100, 3, 10), stored("acme", "cold", -60, 4, 21))
    await shop.send(stored("globex", "hot", 40, 2, 1), stored("globex", "hot", -40, 4, 16))
    await shop.send(stored("initech", "cold", 30, 3, 1))


async def store_from_july(shop):
    """Every amount changes in July, and Hooli becomes a customer."""
    await shop.send(stored("acme", "hot", 30, 7, 20), stored("acme", "cold", -40, 7, 25))
    await shop.send(stored("globex", "hot", 7, 7, 5), stored("initech", "cold", -30, 7, 9))
    await shop.send(stored("hooli", "hot", 500, 7, 2), stored("acme", "hot", 5, 8, 3))


async def store(shop):
    await store_until_april(shop)
    await store_from_july(shop)


async def seat(shop, *accounts, **options):
    """Each account adds 3 seats on 1 February, 2 on 11 April, and 4 on 6 July."""
    await shop.client.metrics.create(replace(SEATS, **options))
    for change, number, day in ((3, 2, 1), (2, 4, 11), (4, 7, 6)):
        await shop.send(*(Event(account, "seats", change, at(2027, number, day)) for account in accounts))


async def join_at_noon(shop, **options):
    """Initech counts for Acme from its billing day: 17 April in Auckland, or noon of the 16th in UTC."""
    await shop.stop()
    shop.data = shop.data.with_name("since-april")
    await shop.start(test_clock="2027-04-25")
    await shop.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, **CALENDAR))
    await shop.client.accounts.set_billing(
        "initech", day=17, time_zone="Pacific/Auckland", since="2027-01-17"
    )
    await store_until_april(shop, **options)
    await shop.client.accounts.join("initech", into="acme")
    await shop.client.advance_clock(to=at(2027, 8, 10))
    await store_from_july(shop)
    await shop.client.advance_clock(to=at(2027, 11, 10))
    await shop.file_away()


async def drop_raw_events(shop):
    """Let two months pass, and drop the expired raw events. Each pass of the archiver rewrites one file."""
    await shop.client.advance_clock(months=2)
    await shop.file_away()
    for _ in list(shop.data.glob("store/archive/*/events-*")):
        await shop.node._store.archiver.archive_all()


async def total(client, account, period=APRIL, code="storage", **options):
    return (await client.query(account, code, period, **options)).total


async def totals(client, period=APRIL, code="storage"):
    return {row.account: row.value.total async for row in client.list_totals(code, period)}


async def ranking(client, period=APRIL, **options):
    return [(row.account, row.value.total) for row in await client.top_accounts("storage", period, **options)]


async def closed_bills(shop, name):
    """Close a month, and return its bills by account, with groups and without the time of closing."""
    assert not (await shop.client.close_bills(name)).unanswered
    bills = await listed(shop.client.bills(name, group_by="tier"))
    assert {bill.state for bill in bills} == {"closed"}
    return {bill.account: replace(bill, closed_at=None) for bill in bills}


async def lose_july_and_close(shop, name):
    """Lose July's cells, and close a month. Its bills must equal those of an undamaged copy of the server."""
    july, twin = shop.cells(7), Shop(shop.data.with_name("twin"))
    await shop.stop()
    shutil.copytree(shop.data, twin.data)
    try:
        await twin.start(**shop.settings)
        undamaged = await closed_bills(twin, name)
    finally:
        await twin.stop()
    await shop.lose(*july)
    bills = await closed_bills(shop, name)
    assert bills == undamaged
    return bills


def lines(bills, code="storage"):
    return {
        account: line.total
        for account, bill in bills.items()
        for line in bill.usage
        if line.metric_code == code
    }


def tiers(bill):
    (line,) = (line for line in bill.usage if line.metric_code == "storage")
    return {row.group["tier"]: row.value.total for row in line.groups}


async def test_a_dashboard_has_groups_days_and_rankings(shop):
    async def by_tier(account):
        rows = await shop.client.breakdown(account, "storage", APRIL, group_by="tier")
        return {row.group["tier"]: row.value.total for row in rows}

    async def by_day(account):
        days = await shop.client.series(account, "storage", span(at(2027, 4, 14), at(2027, 4, 18)))
        return [value.total for _, value in days]

    views = [
        (lambda: by_tier("acme"), {"hot": 15, "cold": 80}),
        (lambda: by_tier(None), {"hot": 35, "cold": 110}),
        (lambda: by_day("acme"), [110, 110, 120, 120]),
        (lambda: by_day(None), [180, 180, 150, 150]),
        (lambda: ranking(shop.client), [("acme", 95), ("initech", 30), ("globex", 20)]),
        (lambda: ranking(shop.client, filters={"tier": "hot"}), [("globex", 20), ("acme", 15)]),
        (lambda: total(shop.client, "acme", filters={"tier": "cold"}), 80),
        (lambda: total(shop.client, "acme", span(at(2027, 4, 16), at(2027, 5, 16))), 70),
        (lambda: totals(shop.client), APRIL_STORAGE),
    ]
    await store(shop)
    await shop.file_away()
    for lost in ([7], [7, 8], [3, 7], [4]):
        await shop.lose(*(name for number in lost for name in shop.cells(number)))
        for read, expected in views:
            if min(lost) > 4:
                assert await read() == expected
            else:
                with refused():
                    await read()
        await shop.put_back()


async def test_a_bill_with_storage_seats_and_a_plan_is_closed_as_without_damage(shop):
    """An amount over time can't draw on a feature, so the plan is for the calls on the same bill."""
    await store(shop)
    await seat(shop, "acme")
    with pytest.raises(InvalidRequestError):
        await shop.client.features.create(Feature("team", [Draw("seats")]))
    await shop.client.features.create(Feature("api", [Draw("calls")]))
    await shop.client.plans.create(Plan("small", {"api": Allowance(100, limit="soft")}))
    await shop.client.subscribe("acme", "small", when=at(2027, 2))
    await shop.send(calls("acme", 130, 4), calls("acme", 900, 7))
    await shop.file_away()
    bills = await lose_july_and_close(shop, "2027-04")
    assert (lines(bills), lines(bills, "seats")) == (APRIL_STORAGE, {"acme": 130})
    assert tiers(bills["acme"]) == {"hot": 15, "cold": 80}
    assert await shop.over("acme", 4) == 30
    assert await shop.billed("acme", 5) == {"storage": 60, "seats": 155}
    await shop.put_back()
    assert await closed_bills(shop, "2027-04") == bills
    assert await shop.adjusted("storage") == await shop.adjusted("seats") == 0


async def test_billing_months_from_the_15th_in_three_time_zones(shop):
    """10 GB become 28 GB on 30 April, for the last 15 days, 14 days 15 hours, or 15 days 4 hours of 30."""
    zones = {"acme": "UTC", "globex": "Asia/Tokyo", "initech": "America/New_York"}
    expected = {"acme": 19, "globex": Decimal("18.775"), "initech": Decimal("19.1")}
    await shop.client.metrics.create(STORAGE)
    for account, zone in zones.items():
        await shop.client.accounts.set_billing(account, day=15, time_zone=zone, since="2027-01-15")
        await shop.send(stored(account, "hot", 10, 2, 20), stored(account, "cold", 18, 4, 30))
        await shop.send(stored(account, "hot", 30, 7, 20))
    await shop.file_away()
    await shop.lose(*shop.cells(2), *shop.cells(7))
    for account in zones:
        with refused():
            await shop.billed(account, 5)
    await shop.put_back()
    bills = await lose_july_and_close(shop, "2027-05")
    assert lines(bills) == expected
    assert tiers(bills["globex"]) == {"hot": 10, "cold": Decimal("8.775")}
    for account in zones:
        assert await total(shop.client, account, bills[account].period) == expected[account]
        assert await shop.billed(account, 6) == {"storage": 28}
        with refused():
            await shop.billed(account, 8)


async def test_an_account_that_is_joined_at_noon(shop):
    """Acme pays for Initech's 30 GB during the last 14.5 days of April."""
    await join_at_noon(shop)
    bills = await lose_july_and_close(shop, "2027-04")
    assert lines(bills) == {"acme": Decimal("109.5"), "globex": 20, "initech": 30}
    assert tiers(bills["acme"]) == {"hot": 15, "cold": Decimal("94.5")}
    assert await totals(shop.client) == {"acme": Decimal("109.5"), "globex": 20, "initech": Decimal("15.5")}
    assert await total(shop.client, "acme", alone=True) == 95
    assert await total(shop.client, None) == 145
    assert await ranking(shop.client, MAY) == [("acme", 90)]
    await shop.lose(*shop.cells(3))
    with refused():
        await shop.billed("acme", 5)


async def test_a_load_counts_and_a_reverted_load_does_not(shop):
    """The right load adds 6 GB for all of April, and 6 GB more for its second half."""
    await store(shop)
    loads = {"wrong": [(1_000, 3, 1), (1_000, 7, 1)], "right": [(6, 3, 1), (6, 4, 16), (50, 7, 3)]}
    for name, changes in loads.items():
        load = await shop.client.loads.create("storage", name)
        await shop.send(*(stored("acme", "hot", *change, code=load.code) for change in changes))
        await shop.client.loads.apply("storage", name)
    await shop.client.loads.revert("storage", "wrong")
    await shop.file_away()
    bills = await lose_july_and_close(shop, "2027-04")
    assert lines(bills) == await totals(shop.client) == APRIL_STORAGE | {"acme": 104}
    assert tiers(bills["acme"]) == {"hot": 24, "cold": 80}
    assert (await total(shop.client, "acme"), await total(shop.client, None)) == (104, 154)
    await shop.lose(*shop.cells(3))
    with refused():
        await total(shop.client, "acme")
    await shop.put_back()
    assert await total(shop.client, "acme") == 104


async def test_voids_and_corrections_of_earlier_and_later_months(shop):
    """Acme never deleted its 60 GB, Initech never stored its 30 GB, and Globex's July was a mistake."""
    await store(shop)
    await shop.client.void("acme", "storage", id="acme-cold-4-21")
    await shop.client.void("globex", "storage", id="globex-hot-7-5")
    preview = await shop.client.corrections.preview("storage", month(2027, 3), account="initech")
    await shop.client.corrections.apply(preview, "never stored")
    await shop.file_away()
    bills = await lose_july_and_close(shop, "2027-04")
    assert lines(bills) == await totals(shop.client) == {"acme": 115, "globex": 20}
    assert tiers(bills["acme"]) == {"hot": 15, "cold": 100}
    assert (await total(shop.client, "initech"), await total(shop.client, None)) == (0, 135)


async def test_a_late_change_during_the_damage_adjusts_a_closed_month_once(shop):
    """6 GB from 16 March arrive after April is closed."""
    await store(shop)
    await shop.client.close_bills("2027-04")
    await shop.file_away()
    await shop.lose(*shop.cells(7))
    await shop.send(stored("acme", "hot", 6, 3, 16))

    async def check():
        assert (await total(shop.client, "acme"), await total(shop.client, None)) == (101, 151)
        assert await shop.billed("acme", 4) == {"storage": 95}
        assert await shop.adjusted("storage") == 6 * 10**6  # a total has six more decimals than its metric
        assert await shop.billed("acme", 5) == {"storage": 66}

    await check()
    await shop.put_back()
    await shop.send(stored("acme", "hot", 6, 3, 16))
    await check()


async def test_seats_that_end_with_their_period(shop):
    """The 2 seats of 11 April last 20 days for Acme, and 3 days 15 hours until the 15th in Tokyo."""
    await shop.client.accounts.set_billing("globex", day=15, time_zone="Asia/Tokyo", since="2027-01-15")
    await seat(shop, "acme", "globex", ends_with_period=True)
    await shop.file_away()
    expected = {"acme": 40, "globex": Decimal("7.25")}
    assert lines(await lose_july_and_close(shop, "2027-04"), "seats") == expected
    assert await totals(shop.client, code="seats") == expected
    assert await total(shop.client, "acme", code="seats") == 40
    assert await total(shop.client, None, MAY, "seats") == 0
    with refused():
        await total(shop.client, "acme", JULY, "seats")
    await shop.lose(*shop.cells(4))
    with refused():
        await total(shop.client, "acme", code="seats")


async def test_whole_days_are_served_after_their_raw_events_are_dropped(shop):
    await store_until_april(shop, retain_raw_days=30)
    await store_from_july(shop)
    await drop_raw_events(shop)
    with pytest.raises(TallymarkError, match="retain_raw_days"):
        await shop.client.series("acme", "storage", APRIL, unit="hour")
    bills = await lose_july_and_close(shop, "2027-04")
    assert lines(bills) == await totals(shop.client) == APRIL_STORAGE
    assert tiers(bills["acme"]) == {"hot": 15, "cold": 80}
    assert await total(shop.client, None, filters={"tier": "cold"}) == 110


async def test_a_calendar_month_needs_no_raw_events_of_an_account_whose_months_begin_at_noon(shop):
    """In May, Acme has 60 GB of its own, and Initech's 30 GB."""
    await join_at_noon(shop, retain_raw_days=30)
    await drop_raw_events(shop)
    assert await total(shop.client, "acme", MAY) == await total(shop.client, None, MAY) == 90
    assert await shop.billed("acme", 5) == {"storage": 90}
    await shop.lose(*shop.cells(7))
    assert (await shop.client.close_bills("2027-05")).closed == 1
    bill = await shop.client.bill("acme", "2027-05")
    assert (bill.state, bill.usage[0].total) == ("closed", 90)


async def test_a_refusal_names_the_damage_and_not_the_retention(shop):
    """The groups of a billing month in Tokyo need raw events, which are dropped. Its total needs none."""
    await shop.client.metrics.create(replace(STORAGE, retain_raw_days=30))
    await shop.client.accounts.set_billing("acme", day=15, time_zone="Asia/Tokyo", since="2027-01-15")
    await shop.send(stored("acme", "hot", 10, 2, 20), stored("acme", "cold", 18, 4, 30))
    await shop.send(stored("acme", "hot", 30, 7, 20))
    await drop_raw_events(shop)
    await shop.lose(*shop.cells(7))
    assert await shop.billed("acme", 5) == {"storage": Decimal("18.775")}
    with refused() as refusal:
        await shop.client.bill("acme", "2027-05", group_by="tier")
    closing = await shop.client.close_bills("2027-05")
    (reason,) = closing.unanswered.values()
    assert closing.closed == 0
    assert "damaged" in reason
    assert "retain_raw_days" not in f"{refusal.value} {reason}"
    await shop.put_back()
    assert lines(await closed_bills(shop, "2027-05")) == {"acme": Decimal("18.775")}


async def test_a_customer_reads_its_own_storage_and_learns_nothing_of_others(shop):
    await store(shop)
    await shop.file_away()
    await shop.lose(*shop.cells(7), admin_key="an administrator's key for tests")
    key = await shop.client.keys.create("globex", ["read"], accounts=["globex"])
    async with AsyncClient(shop.node.address, key=key.secret) as client:
        assert await total(client, "globex") == (await client.bill("globex", "2027-04")).usage[0].total == 20
        for read in (total(client, "acme"), total(client, None), totals(client), ranking(client)):
            with pytest.raises(NotAllowedError):
                await read
    await shop.lose(*shop.cells(2))
    async with AsyncClient(shop.node.address, key=key.secret) as client:
        for read in (total(client, "globex"), client.bill("globex", "2027-04")):
            with refused() as refusal:
                await read
            told = f"{refusal.value} {refusal.value.details}"
            assert not [word for word in ("acme", "initech", "hooli", str(shop.data)) if word in told]
        with pytest.raises(NotAllowedError):
            await total(client, "acme")


async def test_a_caller_who_keeps_asking_for_april_holds_up_nobody(shop):
    await store(shop)
    await shop.file_away()
    await shop.lose(*shop.cells(7))
    is_served = asyncio.Event()

    async def insist(client):
        while True:
            assert (await total(client, "acme"), await total(client, None)) == (95, 145)
            assert await totals(client) == APRIL_STORAGE
            with refused():
                await total(client, None, JULY)
            if is_served.is_set():
                return

    async def work():
        try:
            for count in range(1, 101):
                await shop.send(Event("globex", "calls", 1))
                assert await total(shop.client, "globex", month(2027, 10), "calls") == count
            assert await closed(shop, "2027-04", "globex") == 1
        finally:
            is_served.set()

    async with AsyncClient(shop.node.address) as greedy:
        await asyncio.gather(work(), *(insist(greedy) for _ in range(4)))
    assert await shop.billed("globex", 4) == {"storage": 20}
