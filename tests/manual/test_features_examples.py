"""The worked examples of docs/reference/features.md."""

import calendar
import datetime as dt

import pytest

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
    PeriodType,
    Plan,
    Rollover,
)
from tallymark.testing import Server

pytestmark = pytest.mark.ci


class Shop:
    """One example's metric, feature and year. The examples use one server, each from its own 1 March on."""

    def __init__(self, server):
        self.server, self.client = server, server.client
        self.year = server.now().year + 1
        self.year += calendar.isleap(self.year)
        self.metric, self.feature = f"calls{self.year}", f"api{self.year}"
        self.go_to("03-01")
        self.client.metrics.create(
            MetricSchema(
                code=self.metric,
                agg_type=AggType.SUM,
                period_type=PeriodType.CALENDAR,
                filters=[DimensionFilter(key="model")],
            )
        )

    def at(self, time):
        return dt.datetime.fromisoformat(f"{self.year}-{time}").replace(tzinfo=dt.UTC)

    def go_to(self, time):
        self.server.advance(to=self.at(time))

    def definition(self, default=None, *, rate=1, rates=None, **fields):
        draw = (
            Draw(self.metric, by="model", rates=rates, otherwise=rate) if rates else Draw(self.metric, rate)
        )
        return Feature(self.feature, [draw], default, **fields)

    def create(self, default=None, **fields):
        self.client.features.create(self.definition(default, **fields))

    def update(self, default=None, **fields):
        self.client.features.update(self.definition(default, **fields))


class Account:
    """The calls of one account for the shop's feature."""

    def __init__(self, shop, name):
        self.shop, self.client, self.name = shop, shop.client, f"{name}{shop.year}"

    def grant(self, amount, **terms):
        self.client.grant(self.name, self.shop.feature, amount, **terms)

    def change(self, grant_id, **terms):
        self.client.change_grant(self.name, self.shop.feature, grant_id, **terms)

    def subscribe(self, allowance, kind="base"):
        plan = f"{kind}_{self.name}"
        self.client.plans.create(Plan(plan, {self.shop.feature: allowance}, kind=kind))
        self.client.subscribe(self.name, plan)

    def ingest(self, value, time=None, event_id=None, **properties):
        event = Event(
            self.name, self.shop.metric, value, time and self.shop.at(time), properties, id=event_id
        )
        assert self.client.ingest(event).n_stored == 1

    def take(self, value, time=None):
        return self.client.take(self.name, self.shop.metric, value, timestamp=time and self.shop.at(time))

    def hold(self, amount, job="job", **options):
        return self.client.hold(self.name, self.shop.feature, amount, id=job, **options)

    def settle(self, value, time=None):
        used = {self.shop.metric: value}
        self.client.settle(self.name, self.shop.feature, "job", used, timestamp=time and self.shop.at(time))

    def entitlement(self):
        return self.client.entitlement(self.name, self.shop.feature)

    def left(self):
        return self.entitlement().left

    def left_of(self, grant_id):
        return next(
            one.left for one in self.client.grants(self.name, self.shop.feature) if one.id == grant_id
        )

    def included_and_over(self, month):
        found = self.client.entitlement(self.name, self.shop.feature, period=f"{self.shop.year}-{month}")
        return found.included, found.over

    def bill(self, month):
        (line,) = self.client.bill(self.name, f"{self.shop.year}-{month}").features
        return line

    def alerts(self):
        self.shop.server.advance()
        return [(one.threshold_code, one.left) for one in self.client.list_alerts(self.name)]


@pytest.fixture(scope="module")
def server():
    with Server(False, start="2027-03-01") as running:
        yield running


@pytest.fixture
def shop(server):
    return Shop(server)


@pytest.fixture
def acme(shop):
    return Account(shop, "acme")


@pytest.fixture
def globex(shop):
    return Account(shop, "globex")


@pytest.fixture
def initech(shop):
    return Account(shop, "initech")


# ---------------------------------------------------------------- features, rates and grants


def test_the_free_allowance_grows_during_a_month(shop, acme):
    shop.create(Allowance(100))
    acme.ingest(60)
    shop.go_to("03-12")
    shop.update(Allowance(200))
    assert acme.left() == 140
    shop.update(Allowance(50, every="day"))
    assert acme.left() == 50


def test_tokens_of_several_models(shop, acme, globex, initech):
    shop.create(Allowance(None), rates={"small": 1, "large": 12}, rate=5)
    acme.ingest(100, model="large")
    globex.ingest(100, model="new")
    initech.ingest(100)
    assert [one.entitlement().used for one in (acme, globex, initech)] == [1_200, 500, 500]


def test_a_late_event_keeps_the_old_rate(shop, acme):
    shop.create(Allowance(None), rate=2)
    shop.go_to("03-10")
    shop.update(Allowance(None), rate=3)
    shop.go_to("03-12")
    acme.ingest(100, "03-09")
    assert acme.entitlement().used == 200


def test_grants_beside_the_default_allowance(shop, acme, globex, initech):
    shop.create(Allowance(100))
    acme.grant(500)
    globex.grant(500, every="month")
    initech.subscribe(Allowance(200))
    initech.grant(500, every="month")
    assert [one.left() for one in (acme, globex, initech)] == [600, 500, 700]


def test_a_monthly_grant_starts_on_31_march(shop, acme):
    shop.create()
    shop.go_to("03-31 15:00")
    acme.grant(100, every="month", starts_at=shop.at("03-31 15:00"))
    taken = acme.take(30)
    assert (taken.left, taken.resets_at) == (70, shop.at("04-30 15:00"))
    shop.go_to("04-30 15:00")
    assert (acme.left(), acme.entitlement().resets_at) == (100, shop.at("05-31 15:00"))


def test_a_grant_is_lowered_below_its_usage(shop, acme):
    shop.create()
    acme.grant(1_000, every="month", starts_at=shop.at("03-01"), id="monthly")
    acme.ingest(700)
    shop.go_to("03-20")
    acme.change("monthly", amount=500)
    assert (acme.left(), acme.included_and_over("03")) == (0, (700, 0))
    shop.go_to("04-01")
    assert acme.left() == 500


@pytest.mark.parametrize(("terms", "lefts"), [({"priority": 10}, (48, 0)), ({}, (38, 10))])
def test_a_gift_before_bought_credits(shop, acme, terms, lefts):
    shop.create()
    acme.grant(50, id="bought", paid=True)
    shop.go_to("03-02")
    acme.grant(10, id="gift", **terms)
    acme.ingest(12)
    assert (acme.left_of("bought"), acme.left_of("gift")) == lefts


def test_an_allowance_and_two_kinds_of_credits(shop, acme):
    shop.create(Allowance(100))
    acme.grant(500, id="bought")
    acme.grant(50, expires_at=shop.at("03-20"), id="promotion")
    shop.go_to("03-10")
    acme.ingest(170)
    assert (acme.left_of("promotion"), acme.left_of("bought"), acme.left()) == (0, 500 - 20, 480)
    shop.go_to("04-01")
    assert acme.left() == 580


def test_a_top_up_of_an_earlier_month(shop, acme):
    shop.create(Allowance(20))
    acme.grant(40)
    acme.ingest(50)
    shop.go_to("04-02")
    acme.ingest(5)
    found = acme.entitlement()
    assert (found.period_used, found.period_amount, found.total_used, found.amount) == (5, 20 + 10, 35, 60)
    assert found.period_amount == 30


def test_an_event_arrives_after_its_month(shop, acme):
    shop.create(Allowance(100))
    acme.ingest(90)
    shop.go_to("04-02")
    acme.ingest(30, "03-30")
    assert (acme.included_and_over("03"), acme.left()) == ((90 + 10, 20), 100)


# ---------------------------------------------------------------- takes, overage and reservations


def test_takes_near_the_limit(shop, acme):
    shop.create(Allowance(100))
    acme.ingest(60)
    shop.go_to("03-31 23:00")
    refused, too_large, allowed = acme.take(60), acme.take(150), acme.take(30)
    assert (refused.allowed, refused.left) == (False, 40)
    assert refused.retry_after == pytest.approx(3_600, abs=60)
    assert (too_large.allowed, too_large.retry_after) == (False, None)
    assert (allowed.allowed, allowed.left) == (True, 10)


def test_a_soft_limit_and_a_top_up(shop, acme):
    shop.create(Allowance(1_000, limit="soft", max_overage=200))
    assert acme.take(1_150).over == 150
    assert not acme.take(60)
    acme.grant(500)
    assert (acme.left(), acme.bill("03").over) == (500, 150)


def test_ingest_passes_a_hard_limit(shop, acme):
    shop.create(Allowance(100))
    acme.ingest(130)
    shop.go_to("04-01")
    line = acme.bill("03")
    assert (line.included, line.over, line.over_hard_limit, acme.left()) == (100, 30, 30, 100)


def test_a_job_costs_more_than_it_reserved(shop, acme):
    shop.create()
    acme.grant(100)
    assert acme.hold(60).left == 40
    assert not acme.take(50)
    acme.settle(110)
    assert acme.included_and_over("03") == (100, 10)


def test_a_job_settles_after_its_reservation_has_expired(shop, acme):
    shop.create()
    acme.grant(100)
    expiry = acme.hold(60).resets_at
    assert (expiry - shop.server.now()).total_seconds() == pytest.approx(600, abs=60)
    shop.server.advance(minutes=11)
    assert acme.left() == 100
    acme.settle(45)
    assert acme.left() == 55


def test_two_workers_get_the_same_job(shop, acme):
    shop.create()
    acme.grant(100)
    assert acme.hold(30, "job-8", attempt="a")
    assert acme.hold(30, "job-8", attempt="a")
    assert acme.left() == 70
    with pytest.raises(AlreadyExistsError):
        acme.hold(30, "job-8", attempt="b")


# ---------------------------------------------------------------- debt and alerts


def test_an_allowance_doesnt_pay_debt(shop, acme):
    shop.create(Allowance(100), carry_debt=True)
    acme.ingest(130)
    assert acme.entitlement().debt == 30
    shop.go_to("04-02")
    assert (acme.left(), acme.entitlement().debt) == (100, 30)
    acme.grant(20)
    assert (acme.left(), acme.entitlement().debt) == (100, 10)


def test_debt_from_may_is_paid_in_june(shop, initech):
    shop.create(carry_debt=True)
    shop.go_to("05-10")
    initech.grant(10)
    initech.ingest(13)
    shop.go_to("06-10")
    initech.grant(10)
    assert initech.left() == 7
    assert [
        (line.used, line.over, line.over_hard_limit, line.debt_incurred, line.debt_paid)
        for line in map(initech.bill, ("05", "06"))
    ] == [(13, 3, 3, 3, 0), (0, 0, 0, 0, 3)]


def test_a_larger_grant_rearms_an_alert(shop, acme):
    shop.create(alert_at_percent=[80])
    acme.grant(1_000, every="month", id="monthly")
    acme.ingest(850)
    acme.change("monthly", amount=2_000)
    acme.ingest(1_599 - 850)
    assert acme.alerts() == [("80%", 1_000 - 850)]
    acme.ingest(1)
    assert acme.alerts()[1:] == [("80%", 2_000 - 1_600)]


def test_credits_dont_delay_a_percentage(shop, acme):
    shop.create(Allowance(100), alert_at_percent=[100], alert_below=[50])
    acme.grant(500)
    acme.ingest(100)
    assert acme.alerts() == [("100%", 500)]
    acme.ingest(460)
    assert acme.alerts() == [("100%", 500), ("below", 40)]


def test_the_last_28_cents(shop, acme):
    shop.create(Allowance(500), alert_at_percent=[100])
    acme.ingest(500 - 28)
    for call in ("first", "second"):
        with pytest.raises(LimitReachedError):
            acme.hold(30, call)
        assert acme.alerts() == [("100%", 28)]
    acme.grant(60)
    acme.ingest(60)
    assert len(acme.alerts()) == 1
    with pytest.raises(LimitReachedError):
        acme.hold(30, "third")
    assert acme.alerts() == [("100%", 28)] * 2


def test_a_running_job_is_in_the_way(shop, acme):
    shop.create(Allowance(100), alert_at_percent=[100])
    acme.hold(60, seconds=600)
    assert acme.take(50).retry_after == pytest.approx(600, abs=30)
    assert acme.alerts() == []
    acme.settle(60)
    assert not acme.take(50)
    assert acme.alerts() == [("100%", 40)]


# ---------------------------------------------------------------- backdated rates


def test_one_rate_falls_and_another_rises(shop, acme):
    shop.create(rate=10)
    acme.grant(2_000)
    shop.go_to("03-11")
    acme.ingest(100, model="small")
    acme.ingest(50, model="large")
    assert acme.left() == 500
    shop.go_to("03-13")
    changed = shop.definition(rates={"small": 1, "large": 12}, rate=10)
    result = shop.client.features.backdate(changed, shop.at("03-10"))
    assert (result.amount, result.raised) == (1_000 - 100, [shop.metric])
    assert (acme.entitlement().used, acme.left()) == (100 + 500, 1_400)


def test_an_earlier_price_cut_stays_where_it_is(shop, acme):
    shop.create(rate=10)
    acme.grant(None)
    shop.go_to("03-11")
    acme.ingest(100, model="small")
    acme.ingest(100, model="large")
    assert acme.entitlement().used == 2_000
    shop.go_to("03-12")
    shop.update(rates={"large": 8}, rate=10)
    shop.go_to("03-13")
    changed, since = shop.definition(rates={"small": 1, "large": 8}, rate=10), shop.at("03-10")
    with pytest.raises(InvalidRequestError, match="large"):
        shop.client.features.backdate(changed, since)
    shop.client.features.backdate(changed, since, only=["small"])
    assert acme.entitlement().used == 100 + 1_000 == 1_100
    shop.client.features.backdate(changed, since)
    assert acme.entitlement().used == 900


# ---------------------------------------------------------------- special situations


def test_a_reservation_outlasts_its_month(shop, acme):
    shop.create(Allowance(100))
    shop.go_to("03-31 23:55")
    acme.hold(80)
    shop.go_to("04-01 00:01")
    acme.settle(90)
    assert acme.left() == 100 - 10 == 90
    assert (acme.included_and_over("03"), acme.bill("04").included) == ((0, 0), 90)


def test_credits_are_refunded_while_a_job_runs(shop, acme):
    shop.create()
    acme.grant(100, id="payment")
    acme.hold(60)
    acme.change("payment", amount=0)
    acme.settle(70)
    assert acme.included_and_over("03") == (60, 10)


def test_what_an_open_reservation_blocks_in_the_new_month(shop, acme, globex, initech):
    shop.create(Allowance(100))
    initech.subscribe(Allowance(100, rollover=Rollover()))
    shop.go_to("03-31 23:55")
    for account in (acme, globex, initech):
        account.hold(60)
    shop.go_to("04-01 00:01")
    globex.ingest(70, "03-20")
    found = [one.entitlement() for one in (acme, globex, initech)]
    assert [(one.held, one.left) for one in found] == [(0, 100), (30, 70), (60, 140)]
    assert found[-1].amount == 200


def test_settlements_arrive_after_an_outage(shop, acme, globex, initech):
    shop.create()
    shop.go_to("03-31 23:55")
    for account in (acme, globex, initech):
        account.grant(100, expires_at=shop.at("04-01 00:00"))
        assert account.hold(60).resets_at.replace(second=0, microsecond=0) == shop.at("04-01 00:05")
    shop.go_to("04-03")
    acme.settle(50, "04-01 00:02")
    globex.settle(50, "04-01 00:20")
    shop.go_to("04-09")
    initech.settle(50, "04-01 00:02")
    assert [one.included_and_over("04") for one in (acme, globex, initech)] == [(50, 0), (0, 50), (0, 50)]


def test_an_add_on_beside_a_plan_with_rollover(shop, acme):
    shop.create()
    acme.subscribe(Allowance(100, rollover=Rollover()))
    acme.subscribe(Allowance(40), kind="add_on")
    acme.ingest(65)
    shop.go_to("04-02")
    assert acme.entitlement().rolled_over == 100 - 25 == 75


def test_credits_beside_a_rollover_with_a_maximum(shop, acme):
    shop.create()
    acme.subscribe(Allowance(100, rollover=Rollover(max=30, months=2)))
    acme.grant(50, expires_at=shop.at("04-15"), id="credits")
    acme.ingest(85)
    shop.go_to("04-02")
    assert (acme.left_of("credits"), acme.entitlement().rolled_over) == (50 - 15, 100 - 70)


def test_credits_beside_unlimited_use(shop, acme, globex):
    shop.create()
    acme.grant(None)
    globex.grant(None, every="month")
    for account in (acme, globex):
        account.grant(50, expires_at=shop.at("12-01"), id="credits")
        account.ingest(20)
    assert (acme.left_of("credits"), globex.left_of("credits")) == (50 - 20, 50)


def test_a_trial_is_extended_after_its_end(shop, acme):
    shop.create()
    acme.grant(500, expires_at=shop.at("03-15"), id="trial")
    assert acme.take(100).left == 400
    shop.go_to("03-17")
    acme.ingest(30)
    shop.go_to("03-20")
    acme.change("trial", expires_at=shop.at("03-31"))
    assert (acme.left(), acme.included_and_over("03")) == (400, (100, 30))


def test_a_grant_covers_earlier_overage(shop, acme):
    shop.create()
    for day, value in (("03-05", 30), ("03-12", 40)):
        shop.go_to(day)
        acme.ingest(value)
    assert acme.included_and_over("03") == (0, 70)
    shop.go_to("03-20")
    acme.grant(100, starts_at=shop.at("03-10"))
    assert (acme.left(), acme.included_and_over("03")) == (60, (40, 30))


def test_a_limit_is_added_to_an_existing_metric(shop, acme):
    shop.go_to("03-05")
    acme.ingest(40)
    shop.go_to("03-10")
    shop.create(Allowance(100))
    assert (acme.left(), acme.included_and_over("03")) == (100, (0, 0))


def test_takes_for_earlier_months(shop, acme, globex):
    shop.create()
    for account in (acme, globex):
        account.grant(100, every="month", starts_at=shop.at("03-01"))
    globex.grant(50, id="credits")
    shop.go_to("05-10")
    assert acme.take(10, "04-15").left == 90
    refused = acme.take(10, "03-15")
    assert (refused.allowed, refused.left, refused.retry_after) == (False, None, None)
    assert "ingest the event" in refused.message
    acme.ingest(10, "03-15")
    taken = globex.take(10, "03-15")
    assert (taken.allowed, taken.left, globex.left_of("credits")) == (True, None, 50)
    assert acme.included_and_over("03") == globex.included_and_over("03") == (10, 0)


def test_a_refund_reopens_a_debt(shop, initech):
    shop.create(carry_debt=True)
    shop.go_to("05-10")
    initech.ingest(3)
    shop.go_to("06-10")
    initech.grant(10, id="payment")
    assert (initech.entitlement().debt, initech.bill("06").debt_paid) == (0, 3)
    initech.change("payment", amount=1)
    assert (initech.entitlement().debt, initech.bill("06").debt_paid) == (2, 1)


def test_a_void_returns_the_credits(shop, initech):
    shop.create(carry_debt=True)
    initech.ingest(3, event_id="mistake")
    initech.grant(10)
    assert initech.left() == 7
    shop.client.void(initech.name, shop.metric, id="mistake")
    assert initech.left() == 10
