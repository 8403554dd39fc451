"""The roll-forward of paid credits, on a server with a test clock. Figures are what finance would book."""

import csv
import io
from decimal import Decimal as D  # noqa: N817
from types import SimpleNamespace

import pytest

from tallymark import (
    AggType,
    Allowance,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Unit,
)
from tallymark_documents.exports.roll_forward import COLUMNS, roll_forward_lines
from tallymark_documents.exports.rows import ROLLED_AMOUNTS, csv_rows
from tallymark_node.config import Settings
from tallymark_query.roll_forwards import calls as query_calls
from tallymark_store.calls.bills import credit_pages
from tallymark_store.immutable_files import FileDamagedError

from ..features.test_node_draws import Site, at

pytestmark = pytest.mark.ci


class Shop(Site):
    """A site of three partitions with the feature `ai` in dollars, on which a call draws a cent."""

    def __init__(self, folder, **settings):
        self._settings = Settings(
            port=0, data_dir=str(folder), partition_count=3, test_clock="2041-05-01", **settings
        )

    async def open(self):
        await self.start()
        await self.client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        draws = [Draw("calls", D("0.01"))]
        await self.client.features.create(Feature("ai", draws, unit=Unit("USD", 6), carry_debt=True))
        await self.go_to(5, 2)
        return self

    async def buy(self, amount, price=None, account="acme", name="pack", **terms):
        paid = {"paid": True} if price is None else {"price": D(price), "currency": "USD"}
        await self.client.grant(account, "ai", D(amount), id=name, **paid | terms)

    async def change(self, amount, account="acme"):
        await self.client.change_grant(account, "ai", "pack", amount=D(amount))

    async def close_month(self, month):
        await self.go_to(month + 1, 2)
        await self.client.close_bills(f"2041-{month:02}")

    async def report(self, month, **options):
        return await self.client.roll_forward(f"2041-{month:02}", **options)

    async def lines(self, month, **options):
        return [line for one in (await self.report(month, **options)).features for line in one.lines]

    async def figures(self, month):
        """Return the amounts other than 0 of a month's one line."""
        lines = await self.lines(month)
        assert len(lines) <= 1
        return figures_of(lines[0]) if lines else {}

    async def corrections(self, month):
        movements = [one for line in await self.lines(month) for one in line.movements]
        return [
            (one.month, one.kind, float(one.amount)) for one in movements if one.month != f"2041-{month:02}"
        ]

    async def debt(self, month):
        return [
            (one.open, one.written_off) for own in (await self.report(month)).features for one in own.debts
        ]


def figures_of(line):
    assert sum(getattr(line, name) for name in ROLLED_AMOUNTS[:-1]) == line.closing
    return {name: float(amount) for name in ROLLED_AMOUNTS if (amount := getattr(line, name))}


@pytest.fixture
async def shop(tmp_path):
    yield (found := await Shop(tmp_path).open())
    await found.stop()


# ---------------------------------------------------------------- what a credit is worth


async def test_a_calendar_month_ties_out_whatever_the_billing_day(shop):
    await shop.client.accounts.set_billing("acme", day=10, time_zone="UTC")
    await shop.go_to(5, 15)
    await shop.buy(50)
    await shop.use(1200)
    await shop.change(40)
    await shop.go_to(6, 3)
    await shop.use(300)
    may = {"bought": 50, "used": -12, "refunded": -10, "closing": 28}
    assert await shop.figures(5) == may
    assert not (await shop.report(5)).is_final
    await shop.client.close_bills("2041-05")
    assert (await shop.figures(5), (await shop.report(5)).is_final) == (may, True)
    assert await shop.figures(6) == {"opening": 28, "used": -3, "closing": 25}
    assert not (await shop.report(6)).is_final


async def test_a_credit_is_worth_what_was_paid_and_the_entries_add_up_to_the_price(shop):
    await shop.buy(3, "1.00", expires_at=at(8, 1))
    await shop.buy(10, "0", name="coupon")
    await shop.client.grant("acme", "ai", D(5), id="gift")
    for month in (5, 6):
        await shop.use(100)
        await shop.go_to(month + 1, 2)
    await shop.go_to(8, 2)
    await shop.use(1500)
    assert await shop.figures(5) == {"bought": 1, "used": -0.33, "closing": 0.67}
    assert await shop.figures(6) == {"opening": 0.67, "used": -0.34, "closing": 0.33}
    assert await shop.figures(7) == {"opening": 0.33, "expired": -0.33}
    assert await shop.figures(8) == {}


async def test_each_currency_and_credits_without_a_price_stand_apart(shop):
    await shop.client.metrics.create(MetricSchema(code="images"))
    await shop.client.features.create(Feature("pictures", [Draw("images")]))
    for account, terms in {"a": (9, "EUR"), "b": (1500, "JPY")}.items():
        await shop.client.grant(account, "pictures", 10, id="pack", price=terms[0], currency=terms[1])
    await shop.client.grant("c", "pictures", 10, id="pack", paid=True)
    await shop.client.ingest([Event(one, "images") for one in "abc"])
    await shop.buy(10)
    lines = await shop.lines(5, feature="pictures")
    assert [(one.currency, str(one.used), str(one.closing)) for one in lines] == [
        (None, "-1", "9"),
        ("EUR", "-0.90", "8.10"),
        ("JPY", "-150", "1350"),
    ]
    assert [one.feature for one in (await shop.report(5)).features] == ["ai", "pictures"]


async def test_credits_are_owed_from_their_payment_on(shop):
    await shop.buy(12_000, starts_at=at(7, 1))
    await shop.go_to(7, 2)
    await shop.buy(100, 90, "globex", starts_at=at(6, 1), paid_at=at(7, 1, 12))
    await shop.use(1000, at(6, 10), "globex")
    assert await shop.figures(5) == {"bought": 12_000, "closing": 12_000}
    assert await shop.figures(6) == {"opening": 12_000, "closing": 12_000}
    assert await shop.figures(7) == {"opening": 12_000, "bought": 90, "used": -9, "closing": 12_081}
    assert (await shop.client.paid_credits("ai", "2041-05")).outstanding == 0


async def test_a_refund_takes_expiry_and_then_use_back_in_its_own_month(shop):
    await shop.buy(10, 9, expires_at=at(6, 1))
    await shop.use(600)
    await shop.close_month(5)
    await shop.change(3)
    assert await shop.figures(5) == {"bought": 9, "used": -5.4, "expired": -3.6}
    assert await shop.figures(6) == {"used": 2.7, "expired": 3.6, "refunded": -6.3}


async def test_credits_beyond_the_price_are_a_gift_and_without_a_price_they_are_bought(shop):
    await shop.buy(10, 9)
    await shop.buy(10, None, "globex")
    await shop.use(500)
    await shop.go_to(6, 2)
    for account in ("acme", "globex"):
        await shop.change(15, account)
    await shop.use(800)
    assert await shop.figures(6) == {"opening": 14.5, "bought": 5, "used": -4.5, "closing": 15}


async def test_used_includes_the_debt_that_credits_pay(shop):
    await shop.use(300)
    await shop.close_month(5)
    await shop.buy(10, 9)
    assert (await shop.figures(5), await shop.debt(5)) == ({}, [(3, 0)])
    assert (await shop.figures(6), await shop.debt(6)) == ({"bought": 9, "used": -2.7, "closing": 6.3}, [])


async def test_each_window_of_a_paid_recurring_grant_is_bought_and_late_usage_corrects_it(shop):
    await shop.buy(20, every="month", starts_at=at(5, 1))
    await shop.use(1200)
    await shop.close_month(5)
    await shop.close_month(6)
    await shop.use(500, at(5, 20))
    assert await shop.figures(5) == {"bought": 20, "used": -12, "expired": -8}
    assert await shop.figures(6) == {"bought": 20, "expired": -20}
    assert await shop.figures(7) == {"bought": 20, "closing": 20}
    assert await shop.corrections(7) == [("2041-05", "used", -5), ("2041-05", "expired", 5)]
    await shop.client.change_grant("acme", "ai", "pack", paid=False)
    assert [one[1:] for one in await shop.corrections(7) if one[0] == "2041-06"] == [
        ("bought", -20),
        ("expired", 20),
    ]


async def test_many_top_ups_and_shed_months_give_the_same_figures(shop):
    for number in range(12):
        await shop.buy(1, "0.90", name=f"pack-{number}")
        await shop.use(70)
    await shop.go_to(9, 20)
    assert await shop.figures(5) == {"bought": 10.8, "used": -7.56, "closing": 3.24}
    await shop.use(100, at(6, 5))
    await shop.client.close_bills("2041-08")
    assert await shop.figures(6) == {"opening": 3.24, "used": -0.9, "closing": 2.34}
    assert await shop.figures(8) == {"opening": 2.34, "closing": 2.34}


# ---------------------------------------------------------------- closing


async def test_later_changes_are_corrections_that_name_their_months(shop):
    await shop.buy(10, 9)
    await shop.use(100)
    await shop.close_month(6)
    final = [await shop.report(5), await shop.report(6)]
    assert [one.is_final for one in final] == [True, True]
    await shop.use(200, at(5, 20))
    await shop.buy(5, 5, "globex", starts_at=at(6, 30))
    await shop.go_to(8, 2)
    assert [await shop.report(5), await shop.report(6)] == final
    assert await shop.figures(7) == {"opening": 8.1, "corrections": 3.2, "closing": 11.3}
    assert await shop.corrections(7) == [("2041-05", "used", -1.8), ("2041-06", "bought", 5)]
    assert await shop.figures(8) == {"opening": 11.3, "closing": 11.3}
    await shop.client.close_bills("2041-07")
    await shop.use(100, at(5, 21))
    await shop.stop()
    await shop.start()
    assert await shop.corrections(7) == [("2041-05", "used", -1.8), ("2041-06", "bought", 5)]
    assert await shop.corrections(8) == [("2041-05", "used", -0.9)]


async def test_a_price_that_comes_after_the_closing_corrects_the_month(shop):
    await shop.buy(10)
    await shop.use(500)
    await shop.close_month(5)
    await shop.client.change_grant("acme", "ai", "pack", price=8, currency="EUR")
    assert {one.currency: figures_of(one) for one in await shop.lines(6)} == {
        "EUR": {"corrections": 4, "closing": 4},
        "USD": {"opening": 5, "corrections": -5},
    }


async def test_only_a_closing_of_all_accounts_after_the_months_end_makes_it_final(shop):
    await shop.client.metrics.create(MetricSchema(code="images"))
    await shop.client.features.create(Feature("west", [Draw("images")], time_zone="America/Los_Angeles"))
    await shop.client.grant("acme", "west", 10, id="pack", paid=True)
    await shop.buy(10)

    async def final():
        found = await shop.report(5)
        return [found.is_final, *(one.is_final for one in found.features)]

    await shop.go_to(5, 20)
    await shop.client.close_bills("2041-05")
    await shop.go_to(6, 1, 2)
    await shop.client.close_bills("2041-04")
    assert await final() == [False, False, False]
    await shop.client.close_bills("2041-05")
    assert await final() == [False, True, False]
    await shop.go_to(6, 2)
    await shop.client.close_bills("2041-05", account="acme")
    assert await final() == [False, True, False]
    await shop.client.close_bills("2041-05")
    assert await final() == [True, True, True]


async def test_close_after_days_makes_the_month_final_before_the_last_billing_day(tmp_path):
    shop = await Shop(tmp_path, close_after_days=3).open()
    try:
        await shop.client.accounts.set_billing("acme", day=25, time_zone="UTC")
        await shop.buy(10)
        await shop.go_to(6, 3, 23)
        assert not (await shop.report(5)).is_final
        await shop.go_to(6, 4, 1)
        assert (await shop.report(5)).is_final
    finally:
        await shop.stop()


async def test_pages_and_records_of_one_account_give_the_same_months(shop, monkeypatch):
    monkeypatch.setattr(credit_pages, "_PAGE_ACCOUNTS", 2)
    monkeypatch.setattr(query_calls, "_RECORD_BYTES", 1)
    monkeypatch.setattr(query_calls, "_PAGE_S", 0)
    for number in range(12):
        await shop.buy(10, 9, f"customer-{number}")
    await shop.close_month(6)
    assert await shop.figures(5) == {"bought": 108, "closing": 108}
    assert await shop.figures(6) == await shop.figures(7) == {"opening": 108, "closing": 108}
    assert len(await shop.lines(6, by_account=True)) == 12


async def test_a_damaged_file_keeps_the_month_open_and_the_next_closing_goes_on(shop, monkeypatch):
    for number in range(9):
        await shop.buy(10, 9, f"customer-{number}")
    replayed, seen = credit_pages.replayed_credits, []

    def failing(*arguments):
        seen.append(arguments)
        if len(seen) == 9:
            raise FileDamagedError(
                SimpleNamespace(partition=0, name="months", contents="bills", is_lost=False),
                "corrupt",
                0,
                "corrupt",
            )
        return replayed(*arguments)

    monkeypatch.setattr(credit_pages, "replayed_credits", failing)
    await shop.close_month(5)
    assert (await shop.client.bill("customer-0", "2041-05")).state == "closed"
    assert not (await shop.report(5)).is_final
    await shop.close_month(6)
    assert (await shop.report(5)).is_final
    assert await shop.figures(5) == {"bought": 81, "closing": 81}


async def test_a_deleted_feature_keeps_its_months_and_its_credits_are_written_off(shop):
    await shop.buy(10, 9)
    await shop.use(100)
    await shop.use(100, account="globex")
    await shop.go_to(6, 2)
    await shop.use(200)
    await shop.client.features.delete("ai")
    await shop.close_month(6)
    assert await shop.figures(5) == {"bought": 9, "used": -0.9, "closing": 8.1}
    assert await shop.figures(6) == {"opening": 8.1, "used": -1.8, "written_off": -6.3}
    assert (await shop.debt(5), await shop.debt(6), await shop.figures(7)) == ([(1, 0)], [(0, 1)], {})


async def test_what_names_no_roll_forward_is_refused(shop):
    await shop.client.features.create(Feature("sso"))
    for feature in ("sso", "none"):
        with pytest.raises(NotFoundError, match="that metrics draw on"):
            await shop.report(5, feature=feature)
    with pytest.raises(InvalidRequestError, match="hasn't begun"):
        await shop.report(6)
    with pytest.raises(InvalidRequestError, match="needs a calendar month"):
        await shop.client.roll_forward("current")


# ---------------------------------------------------------------- joins and erasures


async def by_account(shop, month):
    return {(one.account, one.bought_by): figures_of(one) for one in await shop.lines(month, by_account=True)}


async def test_moved_credits_keep_their_price_and_a_join_adds_up_to_nothing(shop):
    await shop.buy(10, 9)
    await shop.use(300)
    await shop.use(0, account="globex")
    await shop.client.accounts.join("acme", into="globex")
    await shop.use(200, account="globex")
    (moved,) = await shop.client.grants("globex", "ai")
    with pytest.raises(InvalidRequestError, match="original grant"):
        await shop.client.change_grant("globex", "ai", moved.id, price=5, currency="USD")
    await shop.close_month(5)
    await shop.client.accounts.separate("acme")
    await shop.use(100)
    await shop.close_month(6)
    await shop.change(1)
    assert await shop.figures(5) == {"bought": 9, "used": -4.5, "closing": 4.5}
    assert await by_account(shop, 5) == {
        ("acme", None): {"bought": 9, "used": -2.7, "moved": -6.3},
        ("globex", "acme"): {"used": -1.8, "moved": 6.3, "closing": 4.5},
    }
    assert await shop.figures(6) == {"opening": 4.5, "used": -0.9, "closing": 3.6}
    assert await shop.figures(7) == {"opening": 3.6, "used": 4.5, "refunded": -8.1}


async def test_an_erasure_ends_the_grants_and_writes_credits_and_debt_off(shop):
    await shop.buy(10, 9, label="Top-up")
    await shop.buy(5, 5, name="later", starts_at=at(8, 1))
    await shop.client.grant("acme", "ai", D(1), id="monthly", every="month", starts_at=at(5, 1))
    await shop.use(400)
    await shop.use(250, account="globex")
    await shop.close_month(5)
    acme, globex = [(await shop.client.accounts.erase(one)).account_id for one in ("acme", "globex")]
    assert await shop.figures(6) == {"opening": 11.3, "written_off": -11.3}
    assert (await shop.debt(5), await shop.debt(6)) == ([(D("2.5"), 0)], [(0, D("2.5"))])
    assert (await shop.client.entitlement(globex, "ai")).debt == 0
    history = (await shop.client.balance_history(acme, "ai")).in_units
    assert ([one.amount for one in history.entries if one.kind == "expired"], history.closing) == (
        [-7, -1],
        0,
    )
    await shop.close_month(8)
    assert (await shop.figures(8), await shop.debt(8)) == ({}, [])
    assert (await shop.client.paid_credits("ai")).outstanding == 0
    (line,) = await shop.lines(5, by_account=True)
    assert (line.account, {one.label for one in line.movements}) == (str(acme), {None})


async def test_what_a_join_has_moved_stays_with_the_paying_account_through_an_erasure(shop):
    await shop.buy(10, 9)
    await shop.use(300, account="labs")
    await shop.client.ingest([Event(one, "calls", 0) for one in ("globex", "initech")])
    await shop.client.accounts.join("acme", into="globex")
    await shop.client.accounts.join("labs", into="initech")
    await shop.go_to(6, 2)
    for account in ("acme", "labs"):
        await shop.client.accounts.erase(account)
    await shop.use(100, account="globex")
    assert await shop.figures(6) == {"opening": 9, "used": -0.9, "closing": 8.1}
    assert await shop.debt(6) == [(3, 0)]


async def test_an_erasure_raises_no_alert(shop):
    feature = await shop.client.features.get("ai")
    await shop.client.features.update(
        Feature("ai", feature.draws, Allowance(0), unit=feature.unit, alert_below=[D(2)])
    )
    await shop.buy(10, 9)
    number = (await shop.client.accounts.erase("acme")).account_id
    await shop.go_to(5, 4)
    assert await shop.client.list_alerts(number) == []


# ---------------------------------------------------------------- exports


async def exported(shop, by):
    write = csv_rows(file := io.StringIO(), COLUMNS[by])
    async for lines in roll_forward_lines(shop.client, "2041-05", None, by):
        write([[*names, "", "", *cells] for names, _, _, cells in lines])
    return list(csv.DictReader(io.StringIO(file.getvalue())))


async def test_the_exports_have_each_account_and_each_payment(shop):
    await shop.buy(10, 9, label="=1+1", stripe_id="pi_1", paid_at=at(5, 1, 9))
    await shop.use(300)
    await shop.use(50, account="globex")
    columns = "account", "bought", "used", "closing", "debt", "currency", "state"
    assert sorted(tuple(row[name] for name in columns) for row in await exported(shop, "account")) == [
        ("acme", "9.00", "-2.70", "6.30", "", "USD", "open"),
        ("globex", "", "", "", "0.5", "", "open"),
    ]
    columns = "kind", "amount", "month", "time", "label", "stripe_id"
    assert [tuple(row[name] for name in columns) for row in await exported(shop, "grant")] == [
        ("bought", "9.00", "2041-05", "2041-05-01T09:00:00Z", "'=1+1", "pi_1"),
        ("used", "-2.70", "2041-05", "", "'=1+1", "pi_1"),
    ]
