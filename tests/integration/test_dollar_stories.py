"""Stories of businesses that sell AI in dollars, with values that were worked out by hand.

A million tokens cost $10 with the large model, $1 with the small one, and $30 with any other.
"""

import asyncio
import csv
import datetime as dt
import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest
from server import Server
from test_outlook_stories import ADMIN_KEY, get

from tallymark import (
    AggType,
    Allowance,
    AmountWarning,
    Cap,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    PeriodType,
    Plan,
    Rollover,
    Unit,
)

pytestmark = [
    pytest.mark.long,
    pytest.mark.tallymark(definitions=False, start="2027-03-01", close_after_days=3, admin_key=ADMIN_KEY),
]

MILLION = 10**6
MARCH, APRIL, MAY = "2027-03", "2027-04", "2027-05"
LARGE = {"model": "large"}


def at(*parts):
    return dt.datetime(2027, *parts, tzinfo=dt.UTC)


def ai(prices=None, **terms):
    prices = {"large": 10, "small": 1} | (prices or {})
    rates = {model: Decimal(price) / MILLION for model, price in prices.items()}
    draw = Draw("tokens", by="model", rates=rates, otherwise=Decimal(30) / MILLION)
    return Feature("ai", [draw], name="AI budget", unit=Unit("USD", 9), **terms)


def sell(client, grace_seconds=None, **terms):
    client.metrics.create(
        MetricSchema(
            code="tokens",
            agg_type=AggType.SUM,
            filters=[DimensionFilter(key="model"), DimensionFilter(key="member")],
            period_type=PeriodType.CALENDAR,
            grace_seconds=grace_seconds,
        )
    )
    client.features.create(ai(**terms))


def use(client, account, model, millions, time=None, *, call=None, metric="tokens", **properties):
    event = Event(account, metric, round(millions * MILLION), time, {"model": model, **properties}, id=call)
    assert not client.ingest(event).rejected


def buy(client, account, dollars, payment="pack", **terms):
    client.grant(account, "ai", Decimal(dollars), id=payment, paid=True, label="Top-up", **terms)


def split(client, account, period, key="model", **options):
    spend = client.spend(account, "ai", period, group_by=key, **options).in_units
    assert sum(row.used for row in spend.rows) == spend.used
    return {row.group[key]: row.used for row in spend.rows}


def days(client, account, period, **options):
    return [row.used for row in client.spend(account, "ai", period, unit="day", **options).in_units.rows]


def billed(client, account, month):
    return sum(line.in_units.used for line in client.bill(account, month).features)


def adjusted(client, account, month):
    """Return by how much a bill adjusts earlier included usage, and earlier overage."""
    lines = [one.in_units for one in client.bill(account, month).adjustments if one.feature]
    return sum(one.included for one in lines), sum(one.total for one in lines)


def history(client, account, month):
    """Return the opening balance, the sums of the entries by kind, and the closing balance."""
    found = client.balance_history(account, "ai", month).in_units
    assert not found.unknown
    assert found.paid_opening + sum(one.amount for one in found.entries if one.paid) == found.paid_closing
    kinds = Counter()
    for one in found.entries:
        kinds[one.kind] += one.amount
    return found.opening, {kind: amount for kind, amount in kinds.items() if amount}, found.closing


def exported(server, path):
    status, text = get(server, path, ADMIN_KEY)
    assert status == 200, text
    return list(csv.DictReader(text.splitlines()))


def liability(server, month):
    """Return the outstanding paid credits, on which the call and the export must agree."""
    rows = exported(server, f"/v1/balance-history/export?feature=ai&month={month}")
    total = server.client.paid_credits("ai", month).in_units.outstanding
    assert sum(Decimal(row["paid"]) for row in rows if row["kind"] == "outstanding") == total
    return total


def left(client, account):
    return client.entitlement(account, "ai").in_units.left


@pytest.fixture
def server(tallymark_server):
    return tallymark_server


@pytest.fixture
def client(server):
    return server.client


def test_a_writing_app_splits_a_month_with_a_price_cut_at_noon(server, client):
    sell(client)
    server.advance(to=at(3, 10, 12))
    use(client, "acme", "large", 2, at(3, 2), member="ann")
    use(client, "acme", "small", 3, at(3, 2), member="bob")
    use(client, "acme", "large", 0.5, at(3, 3), member="bob")
    use(client, "acme", "small", 1, at(3, 3))
    use(client, "globex", "large", 4, at(3, 3))
    use(client, "acme", "large", 1, at(3, 10, 11), member="ann")
    client.features.update(ai({"large": 8}))
    server.advance(hours=1)
    use(client, "acme", "large", 1, member="ann")
    use(client, "acme", "large", 1, at(3, 10, 9), member="ann")
    for time in (at(3, 11), at(4, 5)):
        server.advance(to=time)
        assert billed(client, "acme", MARCH) == 57
        assert split(client, "acme", MARCH) == {"large": 53, "small": 4}
        assert split(client, "acme", MARCH, "member") == {"ann": 48, "bob": 8, "": 1}
        assert split(client, None, MARCH, filters={"member": "bob"}) == {"large": 5, "small": 3}
        assert days(client, "acme", MARCH) == [23, 6, 28]
        top = client.spend(None, "ai", MARCH, group_by="account", limit=1).in_units
        assert (top.used, [row.group["account"] for row in top.rows]) == (97, ["acme"])
    rows = exported(server, f"/v1/export?period={MARCH}&feature=ai&group_by=model")
    assert sorted(Decimal(row["used"]) for row in rows) == [4, 40, 53]


def test_a_customer_in_tokyo_is_billed_from_the_15th_and_booked_by_the_calendar(server, client):
    sell(client)
    client.accounts.set_billing("acme", day=15, time_zone="Asia/Tokyo", since="2027-02-15")
    buy(client, "acme", 100)
    for millions, time in [(1, at(3, 14, 14, 30)), (2, at(3, 14, 15, 30)), (4, at(3, 31, 15, 30))]:
        server.advance(to=time)
        use(client, "acme", "large", millions)
    server.advance(to=at(4, 2))
    use(client, "acme", "small", 5)
    for time, is_final in [(at(4, 5), False), (at(4, 20), True)]:
        server.advance(to=time)
        assert [billed(client, "acme", month) for month in (MARCH, APRIL)] == [10, 65]
        assert split(client, "acme", MARCH, billed=True) == {"large": 10}
        assert split(client, None, APRIL, billed=True) == {"large": 60, "small": 5}
        assert split(client, "acme", MARCH) == {"large": 70}
        in_tokyo = client.spend("acme", "ai", MARCH, unit="month", time_zone="Asia/Tokyo").in_units
        assert [row.used for row in in_tokyo.rows] == [30, 40]
        assert history(client, "acme", APRIL) == (90, {"used": -65}, 25)
        assert (liability(server, MARCH), client.paid_credits("ai", MARCH).is_final) == (30, is_final)


def test_a_renewal_in_the_afternoon_puts_one_day_on_two_bills(server, client):
    sell(client)
    client.plans.create(Plan("pro", {"ai": Allowance(Decimal(25))}))
    server.advance(to=at(3, 15, 14, 30))
    client.subscribe("acme", "pro", anchor=at(3, 15, 14, 30))
    server.advance(to=at(4, 15, 16))
    use(client, "acme", "large", 1, at(4, 15, 14))
    use(client, "acme", "large", 2, at(4, 15, 15))
    assert days(client, "acme", APRIL) == [30]
    assert [days(client, "acme", month, billed=True) for month in (APRIL, MAY)] == [[10], [20]]
    assert history(client, "acme", APRIL) == (0, {"allowance": 25, "used": -10, "expired": -15}, 0)
    assert history(client, "acme", MAY) == (0, {"allowance": 25, "used": -20}, 5)


def test_support_explains_why_a_customer_has_43_92_left(server, client):
    sell(client, default=Allowance(Decimal(20)))
    buy(client, "acme", 50)
    client.grant("acme", "ai", Decimal(5), label="Welcome", expires_at=at(3, 20))
    buy(client, "idle", 100)
    client.grant("idle", "ai", Decimal(10))
    use(client, "acme", "small", 3)
    server.advance(to=at(3, 25))
    use(client, "acme", "large", 2.608)
    rest = Decimal("43.92")
    march = (0, {"allowance": 20, "grant": 55, "used": Decimal("-29.08"), "expired": -2}, rest)
    assert (history(client, "acme", MARCH), left(client, "acme")) == (march, rest)
    server.advance(to=at(4, 10))
    use(client, "acme", "small", 5)
    server.advance(to=at(5, 5))
    assert history(client, "acme", MARCH) == march
    assert history(client, "acme", APRIL) == (rest, {"allowance": 20, "used": -5, "expired": -15}, rest)
    assert liability(server, MARCH) == liability(server, APRIL) == 100 + rest


def ship_a_model_without_its_rate(client):
    buy(client, "acme", 100)
    for time in (at(3, 30, 12), at(3, 31, 12), at(4, 1, 12)):
        client.advance_clock(to=time)
        use(client, "acme", "new", 1, call=f"day-{time.day}")
    client.advance_clock(to=at(4, 5))
    client.close_bills(MARCH)


def check_the_lowered_rate(client):
    assert left(client, "acme") == 91
    assert [billed(client, "acme", month) for month in (MARCH, APRIL)] == [60, 3]
    assert adjusted(client, "acme", APRIL) == (-54, 0)
    assert split(client, "acme", MARCH) == split(client, None, MARCH, billed=True) == {"new": 6}
    assert history(client, "acme", MARCH) == (0, {"grant": 100, "used": -60}, 40)
    assert history(client, "acme", APRIL) == (40, {"correction": 54, "used": -3}, 91)
    assert client.paid_credits("ai", MARCH).in_units.outstanding == 40
    assert client.paid_credits("ai").in_units.outstanding == 91


@pytest.mark.parametrize("grace_seconds", [None, 86_400])
def test_a_model_was_shipped_before_its_rate(client, grace_seconds):
    sell(client, grace_seconds)
    ship_a_model_without_its_rate(client)
    preview = client.features.backdate(ai({"new": 3}), at(3, 30), preview=True).in_units
    assert (preview.accounts, preview.amount, preview.closed_bills, left(client, "acme")) == (1, 81, 1, 10)
    for price in (3, 3, 5):  # neither a repeat nor a raise changes the past
        client.features.update(ai({"new": price}), since=at(3, 30))
        check_the_lowered_rate(client)
    use(client, "acme", "new", 1, at(4, 2))
    assert left(client, "acme") == 88
    client.void("acme", "tokens", id="day-1")
    assert left(client, "acme") == 91


def test_a_lowered_rate_and_a_closed_history_outlast_a_crash_and_a_stop(tmp_path):
    process = Server(tmp_path / "data", log=tmp_path / "log", options=["--test-clock", "2027-03-01"])
    try:
        asyncio.run(process.start())
        with Client(process.address) as client:
            sell(client)
            ship_a_model_without_its_rate(client)
            client.features.update(ai({"new": 3}), since=at(3, 30))
        process.kill()
        for _ in range(2):
            asyncio.run(process.start())
            with Client(process.address) as client:
                check_the_lowered_rate(client)
            assert asyncio.run(process.stop()) == 0
    finally:
        process.kill()


def test_a_lowered_rate_credits_only_the_overage_that_was_invoiced(server, client):
    sell(client, default=Allowance(Decimal(20), limit="soft"))
    use(client, "acme", "new", 2)
    server.advance(to=at(4, 5))
    client.features.update(ai({"new": 3}, default=Allowance(Decimal(20), limit="soft")), since=at(3, 1))
    assert adjusted(client, "acme", APRIL) == (-14, -40)
    assert history(client, "acme", APRIL) == (0, {"allowance": 20}, 20)
    server.advance(to=at(5, 5))
    for month, used in [(MARCH, 60), (APRIL, -54)]:
        rows = exported(server, f"/v1/export?period={month}&feature=ai&group_by=model")
        assert sum(Decimal(row["used"]) for row in rows) == used


def test_a_yearly_commitment_rolls_over_up_to_its_maximum(server, client):
    sell(client)
    terms = Allowance(Decimal(12_000), every="year", rollover=Rollover(max=Decimal(2_000), months=12))
    client.plans.create(Plan("commit", {"ai": terms}, term="year"))
    client.subscribe("acme", "commit", when=at(3, 1))
    use(client, "acme", "large", 900)
    server.advance(to="2028-03-10")
    assert history(client, "acme", MARCH) == (0, {"allowance": 12_000, "used": -9_000}, 3_000)
    assert history(client, "acme", "2027-09") == (3_000, {}, 3_000)
    assert history(client, "acme", "2028-02") == (3_000, {"expired": -1_000}, 2_000)
    assert client.balance_history("acme", "ai", "2028-02").in_units.rolled_over == 2_000
    assert history(client, "acme", "2028-03") == (2_000, {"allowance": 12_000}, 14_000)
    use(client, "acme", "large", 150, dt.datetime(2028, 2, 20, tzinfo=dt.UTC))
    assert history(client, "acme", "2028-03") == (2_000, {"allowance": 12_000, "correction": -500}, 13_500)
    assert left(client, "acme") == 13_500


def test_an_agents_job_runs_over_the_months_end_under_a_cap(server, client):
    sell(client)
    buy(client, "acme", 10)
    client.caps.set("acme", "ai", Cap("daily", Decimal("2.50"), every="day", name="Daily limit"))
    server.advance(to=at(3, 31, 23, 58))
    assert client.hold("acme", "ai", Decimal(2), id="job").in_units.left == 8
    server.advance(minutes=5)
    client.settle("acme", "ai", "job", {"tokens": 120_000}, properties=LARGE)
    assert liability(server, MARCH) == 10
    assert history(client, "acme", APRIL) == (10, {"used": Decimal("-1.20")}, Decimal("8.80"))
    refused = client.take("acme", "tokens", 200_000, properties=LARGE)
    assert refused.message == "Daily limit: $1.30 left, and this request needs $2.00"
    assert refused.retry_after
    assert client.take("acme", "tokens", 300_000, properties=LARGE).retry_after is None
    client.features.update(ai({"large": 5}), since=at(3, 31))
    assert client.take("acme", "tokens", 380_000, properties=LARGE).in_units.left == Decimal("7.50")
    with pytest.warns(AmountWarning, match="Decimal"):
        client.grant("acme", "ai", 10)
    with pytest.raises(InvalidRequestError):
        client.grant("acme", "ai", Decimal(10) / 3)


def test_debt_is_no_negative_liability_and_the_next_pack_pays_it(server, client):
    sell(client, carry_debt=True)
    buy(client, "acme", 10)
    use(client, "acme", "large", 1.4)
    server.advance(to=at(4, 5))
    buy(client, "acme", 20, "second")
    server.advance(to=at(5, 5))
    assert (split(client, "acme", MARCH), split(client, "acme", APRIL)) == ({"large": 14}, {})
    client.features.update(ai({"large": 5}, carry_debt=True), since=at(3, 1))
    assert history(client, "acme", APRIL) == (0, {"grant": 20, "debt_paid": -4}, 16)
    assert history(client, "acme", MAY) == (16, {"correction": 7}, 23)
    assert [liability(server, month) for month in (MARCH, APRIL, MAY)] == [0, 16, 23]


def test_a_customer_buys_another_and_sells_it_again(server, client):
    sell(client)
    buy(client, "startup", 30)
    buy(client, "acme", 100)
    use(client, "startup", "large", 1)
    use(client, "acme", "small", 20)
    server.advance(to=at(3, 10))
    client.accounts.join("startup", into="acme")
    use(client, "acme", "small", 5)
    server.advance(to=at(4, 5))
    client.accounts.separate("startup")
    use(client, "startup", "small", 1)
    assert split(client, None, MARCH, "account") == {"acme": 35} == {"acme": billed(client, "acme", MARCH)}
    assert split(client, "acme", MARCH, billed=True) == {"large": 10, "small": 25}
    assert split(client, None, APRIL, "account") == {"startup": 1}
    assert history(client, "startup", MARCH) == (0, {"grant": 30, "used": -10, "moved": -20}, 0)
    assert history(client, "acme", MARCH) == (0, {"grant": 100, "used": -25, "moved": 20}, 95)
    assert history(client, "startup", APRIL) == (0, {"moved": 20, "used": -1}, 19)
    assert [liability(server, month) for month in (MARCH, APRIL)] == [95, 94]
    client.features.update(ai({"large": 4}), since=at(3, 1))
    server.advance(to=at(5, 5))
    assert (left(client, "startup"), left(client, "acme")) == (25, 75)
    assert split(client, None, MARCH, "account", billed=True) == {"acme": 29}
    assert [liability(server, month) for month in (MARCH, APRIL)] == [95, 100]


@pytest.mark.parametrize("grace_seconds", [None, 86_400])
def test_a_failed_job_is_taken_out_of_a_closed_month(server, client, grace_seconds):
    sell(client, grace_seconds)
    buy(client, "acme", 100)
    use(client, "acme", "large", 1)
    use(client, "acme", "large", 2, call="failed")
    use(client, "acme", "small", 5)
    server.advance(to=at(4, 5))
    closed = client.balance_history("acme", "ai", MARCH)
    preview = client.corrections.preview("tokens", (at(3, 1), at(4, 1)), account="acme", id_prefix="failed")
    client.corrections.apply(preview, "failed job")
    late = 0 if grace_seconds else 2  # a sealed month rejects it
    client.ingest(Event("acme", "tokens", 2 * MILLION, at(3, 20), {"model": "small"}))
    use(client, "acme", "large", 1)
    server.advance(to=at(5, 5))
    assert (billed(client, "acme", MARCH), adjusted(client, "acme", APRIL)) == (35, (late - 20, 0))
    assert split(client, "acme", MARCH, billed=True) == {"large": 10, "small": 5 + late}
    client.corrections.revert("tokens", "failed job", account="acme")
    assert split(client, None, MARCH) == {"large": 30, "small": 5 + late}
    assert client.balance_history("acme", "ai", MARCH) == closed
    assert history(client, "acme", APRIL) == (65, {"correction": 20 - late, "used": -10}, 75 - late)
    assert history(client, "acme", MAY) == (75 - late, {"correction": -20}, 55 - late)


def test_a_migration_loads_last_month_twice_and_then_lowers_its_rate(server, client):
    sell(client)
    buy(client, "acme", 100, starts_at=at(2, 1))
    for replace in (False, True):
        load = client.loads.create("tokens", "february", replace=replace)
        use(client, "acme", "large", 3, at(2, 10), call="1", metric=load.code)
        use(client, "acme", "small", 2, at(2, 11), call="2", metric=load.code)
        client.loads.apply("tokens", "february")
        assert split(client, None, "2027-02") == {"large": 30, "small": 2}
        assert history(client, "acme", "2027-02") == (0, {"grant": 100, "used": -32}, 68)
    server.advance(to=at(3, 5))
    client.features.update(ai({"large": 5}), since=at(2, 10))
    assert days(client, "acme", "2027-02") == [15, 2]
    assert history(client, "acme", MARCH) == (68, {"correction": 15}, 83)
    client.loads.revert("tokens", "february")
    assert (split(client, None, "2027-02"), left(client, "acme")) == ({}, 100)


@pytest.mark.parametrize("billing_day", [None, 15])
def test_an_erasure_removes_names_and_leaves_the_books(server, client, billing_day):
    sell(client)
    if billing_day:
        client.accounts.set_billing("maxine", day=billing_day, time_zone="Asia/Tokyo", since="2027-02-15")
    client.grant("maxine", "ai", Decimal(50), paid=True, label="For maxine")
    use(client, "acme", "small", 7)
    for time in (at(3, 14, 20), at(4, 14, 10)):
        server.advance(to=time)
        use(client, "maxine", "large", 1, member="maxine")
    server.advance(to=at(4, 20))
    assert client.accounts.erase("maxine", wait=60).is_finished
    assert [liability(server, month) for month in (MARCH, APRIL)] == [40, 0]
    (feature,) = client.roll_forward(APRIL).features
    assert [(one.opening, one.used, one.written_off) for one in feature.lines] == [(40, -10, -30)]
    for key in ("account", "member", "model"):
        found = split(client, None, MARCH, key)
        assert (sorted(found.values()), "maxine" in found) == ([7, 10], False)
    assert days(client, None, MARCH) == [7, 10]
    assert "maxine" not in str(exported(server, f"/v1/balance-history/export?feature=ai&month={MARCH}"))


def test_books_in_new_york_have_a_signup_and_a_join_in_the_middle_of_a_month(server, client):
    sell(client, time_zone="America/New_York", default=Allowance(Decimal(5)))
    client.plans.create(Plan("pro", {"ai": Allowance(Decimal(50))}))
    server.advance(to=at(3, 5))
    for account, dollars in [("globex", 100), ("acme", 10), ("trial", 40)]:
        buy(client, account, dollars)
    use(client, "acme", "small", 7)
    use(client, "trial", "large", 1)
    server.advance(to=at(3, 17, 15))
    client.subscribe("acme", "pro")
    use(client, "acme", "large", 2)
    client.accounts.join("trial", into="acme")
    server.advance(to=at(4, 2))
    use(client, "globex", "large", 1, at(4, 1, 2))  # still March in New York
    use(client, "globex", "large", 2, at(4, 1, 6))
    server.advance(to=at(5, 25))
    assert split(client, None, MARCH, "account") == {"acme": 37, "globex": 10}
    assert [liability(server, month) for month in (MARCH, APRIL)] == [138, 123]
    for month in (MARCH, APRIL):
        bills = {account: billed(client, account, month) for account in ("acme", "globex")}
        assert split(client, None, month, "account", billed=True) == bills


def test_refunds_and_expiries_end_a_liability_and_are_no_usage(server, client):
    sell(client)
    buy(client, "acme", 50)
    buy(client, "idle", 25, expires_at=at(4, 20))
    buy(client, "punctual", 7, expires_at=at(4, 1))
    use(client, "acme", "large", 1)
    server.advance(to=at(4, 2))  # March is still open
    client.change_grant("acme", "ai", "pack", amount=Decimal(0))
    server.advance(to=at(5, 5))
    assert history(client, "acme", APRIL) == (40, {"refunded": -40}, 0)
    assert history(client, "idle", APRIL) == (25, {"expired": -25}, 0)
    assert history(client, "punctual", MARCH) == (0, {"grant": 7, "expired": -7}, 0)
    assert [liability(server, month) for month in (MARCH, APRIL)] == [65, 0]


def test_a_customer_and_a_reseller_read_only_their_own_dollars(server, client):
    sell(client)
    for account, millions in [("acme", 1), ("globex", 4)]:
        buy(client, account, 100)
        use(client, account, "large", millions)
    own = ["/v1/spend?feature=ai&group_by=model&account=", "/v1/balance-history?feature=ai&account="]
    ranking = "/v1/spend?feature=ai&group_by=account"
    of_all = [
        "/v1/paid-credits?feature=ai",
        f"/v1/balance-history/export?feature=ai&month={MARCH}",
        f"/v1/export?feature=ai&period={MARCH}&group_by=model",
    ]
    reseller = client.keys.create("reseller", ["read"], accounts=["acme"]).secret
    for key in (client.keys.token("acme"), reseller):
        assert [get(server, path + "acme", key)[0] for path in own] == [200, 200]
        for path in [*of_all, *(path + "globex" for path in own)]:
            assert get(server, path, key)[0] == 403, path
    assert get(server, ranking, reseller)[0] == 403
    assert get(server, ranking, client.keys.token("acme")) == get(server, ranking + "&account=acme", reseller)
    writer = client.keys.create("writer", ["ingest"]).secret
    other_team = client.keys.create("other team", ["read"], metric_codes=["storage"]).secret
    finance = client.keys.create("finance", ["read", "credit"]).secret
    for key, status in [(writer, 403), (other_team, 403), (finance, 200)]:
        for path in [ranking, *of_all, *(path + "acme" for path in own)]:
            assert get(server, path, key)[0] == status, path
        with Client(server.address, key=key) as limited, pytest.raises(NotAllowedError):
            limited.features.update(ai({"large": 1}), since=at(3, 1))
    shop = client.keys.create("shop", ["credit"], accounts=["acme"]).secret
    with Client(server.address, key=shop) as limited:  # a Decimal needs no further right
        buy(limited, "acme", 5, "second")
    with Client(server.address, key=writer) as limited:
        assert limited.hold("acme", "ai", Decimal(2), id="job").in_units.left == 93


def test_a_customer_takes_while_another_floods_its_reports(server, client):
    sell(client)
    buy(client, "modest", 10)
    buy(client, "greedy", 1_000)
    server.advance(to=at(3, 10, 12))
    client.features.update(ai({"small": 2}))  # the day's spend then needs raw events
    properties = [{"model": "small", "member": str(number % 500)} for number in range(50_000)]
    client.ingest([Event("greedy", "tokens", 1_000, properties=one) for one in properties])
    token, is_flooded, is_over = client.keys.token("greedy"), threading.Event(), threading.Event()

    def flood(path, field, dollars):
        while not is_over.is_set():
            status, text = get(server, path + "feature=ai&account=greedy", token)
            is_flooded.set()
            assert status in (200, 429), text
            assert status == 429 or Decimal(json.loads(text)[field]) == dollars

    reads = [("/v1/spend?group_by=member&by=day&", "used", 100), ("/v1/balance-history?", "closing", 900)]
    with ThreadPoolExecutor(32) as pool:
        floods = [pool.submit(flood, *read) for read in reads * 16]
        try:
            assert is_flooded.wait(60)
            for _ in range(100):
                assert client.take("modest", "tokens", 1_000, properties=LARGE)
            assert split(client, "modest", MARCH) == {"large": 1}
            assert history(client, "modest", MARCH) == (0, {"grant": 10, "used": -1}, 9)
        finally:
            is_over.set()
    for one in floods:
        one.result()
