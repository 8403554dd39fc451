"""The history of balances, and outstanding paid credits, on a server with a test clock."""

import csv
import io
from itertools import pairwise

import pytest
from msgspec.structs import replace

from tallymark import Allowance, AsyncClient, Draw, Feature, InvalidRequestError, Plan, Rollover
from tallymark_documents.exports.rows import BALANCE_COLUMNS, balance_lines, csv_rows
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.instants import to_ns
from tallymark_query.bills import balances
from tallymark_store.calls.bills import balance_pages, histories, pages
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.history import queued_replay, replay
from tallymark_store.ledger.recount.account_grants import AccountGrants

from ..features.test_node_draws import at, site  # noqa: F401 - a fixture


@pytest.fixture
async def shop(site):  # noqa: F811
    """A site on 2 May, on which Acme has bought 50."""
    await site.go_to(5, 2)
    await site.client.grant("acme", "api", 50, id="pack", paid=True, label="Top-up")
    return site


async def history(shop, month, account="acme"):
    return await shop.client.balance_history(account, "api", f"2041-{month:02}")


async def told(shop, month, account="acme"):
    """Return a month's history as text. A star marks paid credits."""
    found = await history(shop, month, account)
    assert found.unknown is None
    assert found.opening + sum(one.amount for one in found.entries) == found.closing
    assert found.paid_opening + sum(one.amount for one in found.entries if one.paid) == found.paid_closing
    if found.state == "running" and not found.is_unlimited:
        assert found.closing == await shop.left(account) == sum(one.left for one in found.sources)
    entries = [f"{one.kind} {one.amount}{'*' * one.paid}" for one in found.entries]
    return ", ".join([str(found.opening), *entries, str(found.closing)])


async def outstanding(shop, month=None):
    found = await shop.client.paid_credits("api", month and f"2041-{month:02}")
    return found.outstanding, found.accounts, found.is_final


async def exported(shop, month):
    write = csv_rows(file := io.StringIO(), BALANCE_COLUMNS)
    async for lines in balance_lines(shop.client, "api", f"2041-{month:02}"):
        write([[*names, "", "", *cells] for names, _, _, cells in lines])
    rows = csv.DictReader(io.StringIO(file.getvalue()))
    return [tuple(row[name] for name in ("account", "kind", "amount", "paid", "label")) for row in rows]


async def with_feature(shop, **terms):
    await shop.client.features.update(Feature("api", [Draw("calls")], **terms))


@pytest.mark.ci
async def test_a_closed_month_stays_and_the_first_open_month_has_its_corrections(shop):
    await with_feature(shop, default=Allowance(100))
    await shop.use(120)
    assert await told(shop, 5) == "0, grant 50*, allowance 100, used -100, used -20*, 30"
    await shop.go_to(7, 2)
    await shop.client.close_bills("2041-05")
    may = await history(shop, 5)
    assert (may.state, may.entries[0].label) == ("closed", "Top-up")
    await shop.use(5, at(5, 20))
    await shop.client.change_grant("acme", "api", "pack", label="Renamed")
    assert await history(shop, 5) == may
    assert await told(shop, 6) == "30, correction -5*, allowance 100, expired -100, 25"
    assert await told(shop, 7) == "25, allowance 100, 125"
    totals = [await outstanding(shop, month) for month in (5, 6, None)]
    assert totals == [(30, 1, True), (25, 1, False), (25, 1, False)]
    with pytest.raises(InvalidRequestError, match="hasn't begun"):
        await history(shop, 8)


@pytest.mark.ci
async def test_a_closing_keeps_the_history_of_accounts_without_a_bill(shop):
    await with_feature(shop, default=Allowance(10))
    await shop.go_to(6, 2)
    for _ in range(2):
        closed = await shop.client.close_bills("2041-05")
        assert (closed.closed, closed.closed_before) == (0, 0)
    assert [one async for one in shop.client.bills("2041-05")] == []
    for account in "acme", "globex":
        await shop.client.grant(account, "api", 7, starts_at=at(5, 10))
    assert await told(shop, 5) == "0, grant 50*, allowance 10, expired -10, 50"
    assert await told(shop, 6) == "50, correction 7, allowance 10, 67"
    assert await told(shop, 5, "globex") == "0, allowance 10, expired -10, 0"
    assert await told(shop, 6, "globex") == "0, correction 7, allowance 10, 17"


@pytest.mark.ci
async def test_paid_credits_are_read_at_the_end_of_the_calendar_month_whatever_the_billing_day(shop):
    await shop.client.accounts.set_billing("acme", day=17, time_zone="Pacific/Auckland")
    await shop.client.change_grant("acme", "api", "pack", label="-1")
    for time, value in ((5, 10), 1), ((5, 31, 23), 2), ((6, 1, 1), 4):
        await shop.go_to(*time)
        await shop.use(value)
    await shop.use(8, at(5, 31, 23, 30))
    await shop.use(16, at(6, 1))
    assert await outstanding(shop, 5) == (39, 1, False)
    assert await exported(shop, 5) == [
        ("acme", "opening", "0", "0", ""),
        ("acme", "grant", "50", "50", "'-1"),
        ("acme", "used", "-1", "-1", "'-1"),
        ("acme", "closing", "49", "49", ""),
        ("acme", "outstanding", "", "39", ""),
    ]
    await shop.go_to(6, 20)
    await shop.client.close_bills("2041-05")
    assert [await outstanding(shop, 4), await outstanding(shop, 5)] == [(0, 0, False), (39, 1, False)]
    await shop.client.close_bills("2041-06")
    await shop.use(3, at(5, 30))
    assert [await outstanding(shop, 5), await outstanding(shop)] == [(39, 1, True), (16, 1, False)]


@pytest.mark.ci
async def test_a_plan_rolls_over_pauses_and_changes(shop):
    client = shop.client
    await client.plans.create(Plan("pro", {"api": Allowance(100, rollover=Rollover(max=60))}, name="Pro"))
    await client.plans.create(Plan("max", {"api": Allowance(300)}))
    await client.subscribe("globex", "pro", when=at(5, 1))
    await shop.use(30, account="globex")
    await shop.go_to(6, 5)
    await client.pause("globex")
    await shop.go_to(6, 8)
    await client.resume("globex")
    await shop.go_to(6, 9)
    await client.subscribe("globex", "max")
    assert await told(shop, 5, "globex") == "0, allowance 100, used -30, expired -10, 60"
    assert await told(shop, 6, "globex") == "60, allowance 100, paused -160, paused 160, allowance 200, 360"
    may = await history(shop, 5, "globex")
    assert (may.rolled_over, may.entries[0].plan, may.entries[0].label) == (60, "pro", "Pro")


@pytest.mark.ci
async def test_a_join_moves_credits_which_pay_debt_until_they_are_refunded(shop):
    await with_feature(shop, carry_debt=True)
    await shop.use(10)
    await shop.use(3, account="globex")
    await shop.client.accounts.join("acme", into="globex")
    assert await told(shop, 5) == "0, grant 50*, used -10*, moved -40*, 0"
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05")
    assert await told(shop, 5, "globex") == "0, moved 40*, debt_paid -3*, 37"
    assert await outstanding(shop, 5) == (37, 1, True)
    (moved,) = await shop.client.grants("globex", "api")
    await shop.client.change_grant("globex", "api", moved.id, amount=1)
    assert await told(shop, 6, "globex") == "37, refunded -39*, debt_paid 2*, 0"


@pytest.mark.long
async def test_an_open_month_before_a_closed_one_passes_its_changes_on(shop):
    await shop.go_to(7, 2)
    await shop.client.close_bills("2041-06")
    await shop.use(5, at(5, 20))
    expected = ["0, grant 50*, used -5*, correction 5*, 50", "50, 50", "50, correction -5*, 45"]
    for _ in range(2):
        assert [await told(shop, month) for month in (5, 6, 7)] == expected
        await shop.client.close_bills("2041-05")


@pytest.mark.long
async def test_daily_yearly_and_unlimited_grants(shop):
    await shop.client.grant("daily", "api", 10, every="day", starts_at=at(5, 2), paid=True)
    await shop.client.grant("yearly", "api", 1_000, every="year")
    await shop.client.grant("acme", "api", None, expires_at=at(6, 1))
    for account in "daily", "yearly", "acme":
        await shop.use(12, account=account)
    await shop.go_to(6, 2, 12)
    assert await told(shop, 5, "daily") == "0, allowance 300*, used -10*, expired -290*, 0"
    assert await told(shop, 6, "yearly") == "988, 988"
    assert await told(shop, 5) == "0, grant 50*, unlimited 12, used -12, 50"
    assert ((await history(shop, 5, "daily")).over, (await history(shop, 5)).is_unlimited) == (2, True)
    assert await outstanding(shop) == (60, 2, False)


@pytest.mark.long
async def test_a_settlement_draws_on_the_month_of_its_reservation_also_once_that_is_shed(shop):
    await shop.client.subscribe("globex", "plain", when=at(5, 1))
    await shop.go_to(5, 31, 23, 58)
    async with shop.client.reserve("globex", "api", 80) as job:
        await shop.go_to(6, 1, 0, 1)
        job.use({"calls": 70})
    for month in 7, 8, 12:
        await shop.go_to(month, 2)
        assert await told(shop, 5, "globex") == "0, allowance 100, reserved -70, expired -30, 0"
        assert await told(shop, 6, "globex") == "0, allowance 100, reserved 70, used -70, expired -100, 0"


@pytest.mark.long
async def test_an_erasure_removes_labels_and_a_restart_nothing(shop):
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05")
    may = await history(shop, 5)
    await shop.stop()
    await shop.start()
    assert await history(shop, 5) == may
    await shop.client.accounts.erase("acme")
    assert [(one.amount, one.label) for one in (await history(shop, 5, may.account_id)).entries] == [
        (50, None)
    ]


@pytest.mark.long
async def test_marking_an_old_grant_as_paid_is_a_correction(shop):
    await shop.client.grant("globex", "api", 9, id="old")
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05")
    await shop.client.change_grant("globex", "api", "old", paid=True)
    await shop.client.change_grant("acme", "api", "pack", paid=False)
    assert await told(shop, 6, "globex") == "9, correction -9, correction 9*, 9"
    assert [await outstanding(shop, 5), await outstanding(shop)] == [(50, 1, True), (9, 1, False)]


@pytest.mark.long
async def test_a_sealed_month_has_the_usage_of_its_bill(shop):
    schema = await shop.client.metrics.get("calls")
    await shop.client.metrics.update(replace(schema, grace_seconds=3_600))
    await shop.use(54)
    await shop.go_to(6, 3)
    await shop.client.grant("acme", "api", 10, starts_at=at(5, 1))
    assert await shop.month(5) == (50, 4)
    assert [await told(shop, 5), await told(shop, 6)] == [
        "0, grant 10, grant 50*, used -10, used -40*, correction -4*, 6",
        "6, 6",
    ]


@pytest.mark.long
async def test_a_month_that_was_closed_without_its_history_says_so(shop, monkeypatch):
    await shop.use(10)
    await shop.go_to(6, 2)
    monkeypatch.setattr(pages, "V14_BALANCE_HISTORIES", 99)
    await shop.client.close_bills("2041-05")
    may = await history(shop, 5)
    assert (may.closing, may.entries, await told(shop, 6)) == (None, [], "40, 40")
    assert (await exported(shop, 5))[0] == ("acme", "unknown", "", "", may.unknown)
    with pytest.raises(InvalidRequestError, match="acme has no history"):
        await outstanding(shop, 5)


@pytest.mark.long
async def test_months_continue_across_changes_of_the_billing_day(shop):
    await with_feature(shop, default=Allowance(3, every="day"))
    for month, day, zone in (5, 1, "Asia/Tokyo"), (6, 31, "America/Anchorage"), (8, 2, "UTC"):
        await shop.go_to(month, 10, 12)
        await shop.client.accounts.set_billing("acme", day=day, time_zone=zone)
        await shop.use(5)
    await shop.go_to(11, 5)
    months = [await history(shop, month) for month in range(4, 12)]
    for one, later in pairwise(months):
        assert (one.period.end, one.closing, None) == (later.period.start, later.opening, later.unknown)
    assert months[-1].paid_closing == 44


@pytest.mark.long
@pytest.mark.parametrize(("limit", "value"), [("_PAGE_ACCOUNTS", 2), ("_PAGE_S", -1)])
async def test_pages_have_each_account_once_and_sums_exceed_64_bits(shop, monkeypatch, limit, value):
    monkeypatch.setattr(balance_pages, limit, value)
    monkeypatch.setattr(balances, "_PAGE_S", value)
    for account in [*range(5)] * 3:
        await shop.client.grant(account, "api", 2**63 - 1, paid=True, every="year" if account % 2 else None)
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05")
    total = 15 * (2**63 - 1) + 50
    assert [await outstanding(shop, 5), await outstanding(shop)] == [(total, 6, True), (total, 6, False)]
    assert sum([one.closing async for one in shop.client.balance_histories("api", "2041-05")]) == total


@pytest.mark.long
async def test_a_single_allowance_has_the_history_of_a_replay_without_one(shop, monkeypatch):
    await with_feature(shop, default=Allowance(10, every="day"))
    await shop.client.subscribe("globex", "plain", when=at(5, 1))
    await shop.client.grant("hooli", "api", 20, every="month", starts_at=at(5, 1))
    await shop.client.grant("globex", "api", 7)
    await shop.use(15)
    await shop.go_to(7, 2)
    for account in "globex", "initech", "hooli":
        await shop.use(30, at(6, 9), account)
    for skipped in "single_allowance_history", "replayed_history":
        with monkeypatch.context() as patch:
            patch.setattr(histories, skipped, lambda *_: None)
            assert await told(shop, 6, "globex") == "7, allowance 100, used -30, expired -70, 7"
            assert await told(shop, 6, "hooli") == "0, allowance 20, used -20, 0"
            assert await told(shop, 6) == "45, allowance 300, expired -300, 45"
            assert await outstanding(shop, 5) == (45, 1, False)
            assert await told(shop, 6, "initech") == "0, allowance 300, used -10, expired -290, 0"


@pytest.mark.long
async def test_the_entries_of_many_top_ups_are_bounded(shop, monkeypatch):
    monkeypatch.setattr(replay, "_ENTRIES_MAX", 1)
    for _ in range(20):
        await shop.client.grant("acme", "api", 10, paid=True)
        await shop.use(12)
    assert await told(shop, 5) == "0, grant 50*, grant 200*, used -240*, 10"


@pytest.mark.long
async def test_a_key_for_one_feature_sees_no_plan(shop):
    await shop.client.subscribe("globex", "plain")
    key = await shop.client.keys.create("partner", allow=["read"], metric_codes=["tallymark.grants.api"])
    async with AsyncClient(shop.node.address, key=key.secret) as partner:
        found = await partner.balance_history("globex", "api")
    assert [(one.amount, one.plan) for one in (*found.entries, *found.sources)] == [(100, None)] * 2


@pytest.mark.ci
async def test_paid_credits_are_not_final_while_any_account_can_get_a_backdated_grant(shop):
    await shop.client.accounts.set_billing("globex", day=17, time_zone="UTC")
    await shop.go_to(6, 20)
    await shop.client.close_bills("2041-05")
    assert await outstanding(shop, 5) == (50, 1, False)
    await shop.client.grant("globex", "api", 7, starts_at=at(5, 20), paid=True)
    await shop.client.grant("globex", "api", 9, starts_at=at(5, 20), id="gift")
    await shop.client.close_bills("2041-06")
    assert await outstanding(shop, 5) == (57, 2, True)
    await shop.client.change_grant("globex", "api", "gift", paid=True)
    await shop.client.change_grant("acme", "api", "pack", expires_at=at(5, 20))
    await shop.client.accounts.set_billing("initech", day=17, time_zone="UTC")
    await shop.client.grant("initech", "api", 3, starts_at=at(5, 20), paid=True)
    assert await outstanding(shop, 5) == (57, 2, True)


@pytest.mark.long
async def test_a_billing_day_cannot_reopen_final_paid_credits(shop):
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05")
    await shop.client.accounts.set_billing("initech", day=17, time_zone="UTC", since="2041-04-17")
    await shop.client.grant("initech", "api", 3, starts_at=at(5, 20), paid=True)
    assert await outstanding(shop, 5) == (50, 1, True)


@pytest.mark.long
async def test_a_month_beside_a_damaged_one_has_no_history_and_its_bill_closes(shop, monkeypatch):
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05")
    await shop.use(5, at(5, 20))
    await shop.use(1)
    await shop.go_to(7, 2)

    class Damaged(histories.StoredBillReader):
        def bill(self, account, period):
            if period.month == month_number(to_ns(at(5, 9))):
                raise FileDamagedError.__new__(FileDamagedError)
            return super().bill(account, period)

    for state in "ended", "closed":
        assert await told(shop, 6) == "50, correction -5*, used -1*, 44"
        with monkeypatch.context() as patch:
            patch.setattr(histories, "StoredBillReader", Damaged)
            if state == "closed":
                assert (await shop.client.close_bills("2041-06")).closed == 1
            june = await history(shop, 6)
        assert (june.state, june.opening, "damaged" in june.unknown) == (state, None, True)
    assert (await history(shop, 6), await told(shop, 7)) == (june, "44, 44")


@pytest.mark.long
async def test_the_work_for_unspent_credits_grows_with_their_number_only(shop, monkeypatch):
    await with_feature(shop, carry_debt=True)
    await shop.use(75)
    for number in range(100):
        await shop.client.grant(
            "acme", "api", 10, id=str(number), expires_at=at(5 + number % 2, 28 - number % 9)
        )
        await shop.use(3)
        if number % 7 == 1:
            await shop.client.change_grant("acme", "api", str(number // 2), amount=number % 20)
    await shop.go_to(6, 25, 12)
    counter, calls = AccountGrants.counter, []
    monkeypatch.setattr(AccountGrants, "counter", lambda *args: calls.append(1) or counter(*args))
    months = [sorted((await told(shop, month)).split(", ")) for month in (5, 6)]
    assert len(calls) < 30 * 100
    monkeypatch.setattr(queued_replay, "_FEW_GRANTS", 1_000)
    assert [sorted((await told(shop, month)).split(", ")) for month in (5, 6)] == months
