"""Plans and subscriptions through the SDK, beside grants, late events, joins, erasures and closed bills."""

import datetime as dt
import itertools
import time

import msgspec
import pytest

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Plan,
    Rollover,
)

NOW = dt.datetime.fromtimestamp(time.time_ns() // 10**9, dt.UTC)
NUMBERS = itertools.count()


def month(back, day=1):
    """Return a day of the calendar month that is `back` months before this one."""
    year, number = divmod(NOW.year * 12 + NOW.month - 1 - back, 12)
    return dt.datetime(year, number + 1, day, tzinfo=dt.UTC)


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        found.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        found.features.create(Feature("api", [Draw("calls")]))
        found.features.create(Feature("sso"))
        rolling = Allowance(100, limit="soft", rollover=Rollover(max=150, months=2))
        for plan in (
            Plan("free", {"api": Allowance(100)}, default=True),
            Plan("starter", {"api": Allowance(10_000)}),
            Plan("pro", {"api": Allowance(50_000, limit="soft"), "sso": Allowance(None)}),
            Plan("team", {"api": Allowance(1_000, per_seat=True)}),
            Plan("extra", {"api": Allowance(500)}, kind="add_on"),
            Plan("rolling", {"api": rolling}),
            Plan("pack", {"api": Allowance(5, every=None)}, kind="pack"),
        ):
            found.plans.create(plan)
        yield found


@pytest.fixture
def acme():
    return f"acme {next(NUMBERS)}"


@pytest.fixture
def left(client, acme):
    return lambda: client.entitlements(acme)["api"].left


def plans_of(subscriptions):
    return [(one.plan, one.state, one.next and one.next.plan) for one in subscriptions]


def test_subscribe_take_bill(client, acme):
    assert plans_of(client.subscriptions(acme)) == [("free", "default", None)]
    assert not client.entitlements(acme)["sso"]
    made = client.subscribe(acme, "pro")
    assert (made.account, made.plan, made.version, made.state) == (acme, "pro", 1, "active")
    assert client.accounts.billing(acme).day == made.started_at.day
    assert client.take(acme, "calls", 50_007).over == 7
    assert client.entitlements(acme)["sso"]
    bill = client.bill(acme)
    assert [(one.plan, one.version, one.period) for one in bill.plans] == [("pro", 1, bill.period)]
    assert [(one.included, one.over) for one in bill.features] == [(50_000, 7)]
    assert client.subscribe(acme, "pro") == made
    assert [one.kind for one in client.operations.list(account=acme)] == ["subscribe"]


def test_an_upgrade_replaces_the_allowance_and_keeps_the_usage(client, acme, left):
    client.accounts.set_billing(acme, day=1, time_zone="UTC")
    assert client.take(acme, "calls", 80)
    client.subscribe(acme, "starter")
    assert left() == 9_920
    assert client.take(acme, "calls", 9_920)
    assert not client.take(acme, "calls", 1)
    client.subscribe(acme, "pro")
    assert left() == 40_000
    assert client.take(acme, "calls", 1).left == 39_999
    assert [one.plan for one in client.bill(acme).plans] == ["free", "starter", "pro"]


def test_subscribing_again_gives_no_second_allowance(client, acme, left):
    client.subscribe(acme, "starter")
    assert client.take(acme, "calls", 9_000)
    assert plans_of(client.cancel(acme, when="now")) == [("free", "default", None)]
    assert client.take(acme, "calls", 30).left == 70
    client.subscribe(acme, "starter")
    assert left() == 970


@pytest.mark.parametrize("every", ["year", None])
def test_a_yearly_or_one_time_allowance_is_not_refilled(client, acme, left, every):
    overrides = {"api": Allowance(500, every)}
    client.subscribe(acme, "starter", overrides=overrides, when=month(2, 9) + dt.timedelta(hours=10))
    assert client.take(acme, "calls", 400)
    client.cancel(acme, when="now")
    client.take(acme, "calls", 30)
    client.subscribe(acme, "starter", overrides=overrides)
    assert (left(), client.entitlement(acme, "api").resets_at) == (100, every and month(-10, 9))


@pytest.mark.ci
def test_a_scheduled_change_keeps_the_months_usage(client, acme, left):
    client.subscribe(acme, "starter")
    assert client.take(acme, "calls", 9_000)
    client.subscribe(
        acme, "pro", overrides={"api": Allowance(50, "day")}, trial_ends_at=time.time_ns() + 10**9
    )
    while client.subscriptions(acme)[0].plan == "pro":
        time.sleep(0.02)
    assert (
        left(),
        bool(client.take(acme, "calls", 1_001)),
        client.take(acme, "calls", 600).left,
        left(),
    ) == (1_000, False, 400, 400)


def test_withdrawing_a_change_begins_no_month(client, acme):
    client.subscribe(acme, "pro", when=NOW - dt.timedelta(days=3))
    period = client.bill(acme).period
    client.cancel(acme)
    assert (client.subscribe(acme, "pro", first_month="new").next, client.bill(acme).period) == (None, period)


def test_an_upgrade_is_prorated_or_begins_a_new_month(client, acme, left):
    client.subscribe(acme, "starter", when=NOW - dt.timedelta(days=10))
    client.take(acme, "calls", 1_000)
    period = client.bill(acme).period
    changed = client.subscribe(acme, "pro", first_month="prorated")
    assert left() == 9_000 + 40_000 * (period.end - changed.started_at) // (period.end - period.start)
    before = left()
    client.subscribe(acme, "pro", source="crm")
    assert left() == before
    changed = client.subscribe(acme, "team", quantity=90, first_month="new")
    assert (left(), client.bill(acme).period.start) == (90_000, changed.started_at)
    assert client.bill(acme, "last").features[0].included == 1_000


def test_a_downgrade_and_a_cancellation_wait_and_can_be_withdrawn(client, acme, left):
    client.subscribe(acme, "pro")
    end = client.bill(acme).period.end
    waiting = client.subscribe(acme, "starter")
    assert (waiting.plan, waiting.next.plan, waiting.next.at, waiting.ends_at, left()) == (
        "pro",
        "starter",
        end,
        end,
        50_000,
    )
    assert plans_of(client.withdraw_change(acme)) == [("pro", "active", None)]
    (cancelled,) = client.cancel(acme)
    assert (cancelled.ends_at, cancelled.next.plan, left()) == (end, None, 50_000)
    assert client.subscribe(acme, "pro").next is None
    assert client.subscribe(acme, "starter", when="now").plan == "starter"
    assert not client.entitlements(acme)["sso"]


def test_seats_add_ons_and_overrides(client, acme, left):
    client.subscribe(acme, "extra", quantity=2)
    assert left() == 1_100
    client.subscribe(acme, "team", quantity=5)
    assert left() == 6_000
    assert client.subscribe(acme, "team", quantity=3).next.quantity == 3
    overrides = {"api": Allowance(7_000), "sso": Allowance(None)}
    assert client.subscribe(acme, "team", overrides=overrides).overrides == overrides
    assert (left(), bool(client.entitlements(acme)["sso"])) == (8_000, True)
    assert plans_of(client.cancel(acme, "extra", when="now")) == [("team", "active", None)]
    assert left() == 7_000


@pytest.mark.parametrize(
    ("after", "plan", "amount"), [("end", "starter", 10_000), ("continue", "pro", 50_000)]
)
def test_a_trial_ends_by_itself(client, acme, left, after, plan, amount):
    client.subscribe(acme, "starter", when=month(3))
    client.subscribe(acme, "pro", when=month(2), trial_days=14, after_trial=after)
    assert (plans_of(client.subscriptions(acme)), left()) == ([(plan, "active", None)], amount)
    lines = client.bill(acme, f"{month(2):%Y-%m}").plans
    assert [(one.plan, one.is_trial, one.period.start) for one in lines] == [
        ("pro", True, month(2)),
        (plan, False, month(2, 15)),
    ]


def test_a_running_trial(client, acme):
    trial = client.subscribe(acme, "pro", trial_days=45, after_trial="continue")
    assert (trial.state, trial.trial_ends_at - trial.started_at, trial.ends_at) == (
        "trial",
        dt.timedelta(days=45),
        None,
    )
    assert client.subscribe(acme, "pro", trial_days=45, after_trial="continue") == trial
    assert client.cancel(acme)[0].ends_at == trial.trial_ends_at
    assert client.withdraw_change(acme) == [trial]
    assert client.subscribe(acme, "pro").state == "active"
    with pytest.raises(InvalidRequestError, match="already on 'pro'"):
        client.subscribe(acme, "pro", trial_days=3)


def test_the_cap_counts_all_that_is_carried_and_a_late_event_changes_it(client, acme, left):
    client.subscribe(acme, "rolling", when=month(4))
    assert (left(), client.entitlement(acme, "api").rolled_over) == (250, 150)
    client.ingest(Event(acme, "calls", 230, month(1, 5), id="late"))
    assert left() == 120
    client.amend(acme, "calls", id="late", value=260)
    assert (left(), client.bill(acme, "last").features[0].over) == (100, 10)


def test_a_carried_amount_expires(client, acme, left):
    overrides = {"api": Allowance(100, rollover=Rollover(months=2))}
    client.subscribe(acme, "starter", when=month(5), overrides=overrides)
    assert left() == 300
    client.ingest(Event(acme, "calls", 100, month(1, 5)))  # draws on what would have expired
    assert left() == 300


@pytest.mark.parametrize(("first_month", "expected"), [("whole", 10_150), ("new", 10_150)])
def test_an_upgrade_keeps_the_rollover(client, acme, left, first_month, expected):
    client.subscribe(acme, "rolling", when=month(2))
    client.subscribe(acme, "starter", first_month=first_month)
    assert left() == expected


def test_a_late_take_cannot_spend_what_was_carried_and_used(client, acme):
    client.subscribe(acme, "starter", when=month(1), overrides={"api": Allowance(100, rollover=Rollover())})
    assert client.take(acme, "calls", 190)
    assert not client.take(acme, "calls", 11, timestamp=month(1, 5))
    assert client.take(acme, "calls", 10, timestamp=month(1, 5))


def test_bought_credits_survive_every_change(client, acme, left):
    plan = client.plans.create(Plan(f"edited{acme[5:]}", {"api": Allowance(200)}))
    client.grant(acme, "api", 1_000, id="bought", starts_at=month(2))
    client.subscribe(acme, plan.code, when=month(2))  # two resets have passed
    assert left() == 1_200
    client.plans.update(msgspec.structs.replace(plan, features={"api": Allowance(300)}))
    assert left() == 1_200
    client.plans.migrate(plan.code)
    assert client.take(acme, "calls", 310).left == 990
    client.subscribe(acme, "starter", first_month="new")
    assert left() == 10_990
    client.cancel(acme, when="now")
    assert (left(), [(one.id, one.left) for one in client.grants(acme, "api")]) == (1_090, [("bought", 990)])


def test_subscribers_keep_their_version_until_they_are_migrated(client, acme, left):
    first = client.plans.create(Plan("growth", {"api": Allowance(1_000)}))
    client.subscribe(acme, "growth")
    client.take(acme, "calls", 400)
    second = client.plans.update(Plan("growth", {"api": Allowance(2_000), "sso": Allowance(None)}))
    assert (second.version, client.plans.update(second), client.subscribe(acme, "growth").version) == (
        2,
        second,
        1,
    )
    with pytest.raises(InvalidRequestError, match="is at version 2, not 1"):
        client.plans.update(first)
    preview = client.plans.migrate("growth", preview=True)
    assert (preview.at_once, [one.feature for one in preview.changes], left()) == (
        {1: 1},
        ["api", "sso"],
        600,
    )
    assert (client.plans.migrate("growth"), left()) == (preview, 1_600)
    assert client.plans.migrate("growth").accounts == 0
    client.plans.update(Plan("growth", {"api": Allowance(500)}))
    assert (client.plans.migrate("growth").scheduled, left()) == ({2: 1}, 1_600)
    assert client.subscribe(acme, "growth").next.version == client.withdraw_change(acme)[0].next.version == 3
    assert client.plans.subscriber_counts()["growth"] == {2: 1}
    assert [one.account for one in client.plans.subscribers("growth")] == [acme]
    with pytest.raises(InvalidRequestError, match="has subscribers"):
        client.plans.delete("growth")
    client.cancel(acme, when="now")
    client.plans.delete("growth")
    assert [(one.plan, one.version) for one in client.bill(acme).plans][:2] == [("growth", 1), ("growth", 2)]
    assert client.plans.create(Plan("growth")).version == 5


def test_a_closed_bill_names_its_plan_even_without_usage(client, acme):
    client.subscribe(acme, "pro", when=month(7))
    name = f"{month(7):%Y-%m}"
    client.close_bills(name, account=acme)
    (bill,) = [one for one in client.bills(name) if one.account == acme]
    assert (bill.state, [one.plan for one in bill.plans]) == ("closed", ["pro"])
    client.cancel(acme, when=month(7, 9))
    assert client.bill(acme, name).plans == bill.plans
    (adjustment,) = client.adjustments.list("tallymark.plans", account=acme)
    assert [(one.quantity, one.period.end) for one in adjustment.plans] == [(-1, month(6)), (1, month(7, 9))]


def test_a_join_moves_no_plan_and_an_erasure_ends_it(client, acme, left):
    client.subscribe(acme, "starter", overrides={"api": Allowance(70, every=None)})
    client.ingest(Event(f"parent of {acme}", "calls", 0))
    client.accounts.join(acme, into=f"parent of {acme}")
    assert left() == 70
    client.accounts.separate(acme)
    number = client.account_number(acme)
    client.accounts.erase(acme)
    with pytest.raises(InvalidRequestError, match="was erased"):
        client.subscribe(number, "pro")
    assert number not in [one.account_id for one in client.plans.subscribers()]


def test_the_default_plan_holds_until_it_is_taken_away(client, acme, left):
    free = client.plans.get("free")
    client.features.update(Feature("api", [Draw("calls")], default=Allowance(7)))
    assert left() == 100
    changed = client.plans.update(msgspec.structs.replace(free, default=False))
    assert (left(), client.subscriptions(acme)) == (7, [])
    client.plans.update(msgspec.structs.replace(changed, default=True))
    assert (left(), client.subscriptions(acme)[0].version) == (100, 3)


@pytest.mark.parametrize(
    ("plan", "kind", "said"),
    [
        (Plan("pro"), AlreadyExistsError, "exists already"),
        (Plan("a/b"), InvalidRequestError, "code 'a/b' must be"),
        (Plan("x", {"nope": Allowance(1)}), NotFoundError, "no feature 'nope'"),
        (Plan("x", {"api": 5}), InvalidRequestError, "must be an Allowance"),
        (Plan("x", {"api": Allowance(1)}, default=True), InvalidRequestError, "'free' is the default plan"),
        (
            Plan("x", {"api": Allowance(1, "day", rollover=Rollover())}),
            InvalidRequestError,
            "only a limited monthly",
        ),
        (
            Plan("x", {"api": Allowance(1, rollover=Rollover())}, default=True),
            InvalidRequestError,
            "can't roll",
        ),
        (Plan("x", {"sso": Allowance(1, limit="soft")}), InvalidRequestError, "no metric draws"),
        (Plan("x", {"api": Allowance(1)}, kind="pack"), InvalidRequestError, "grants an amount once"),
        (Plan("x", valid_days=3), InvalidRequestError, "only a pack"),
    ],
)
def test_invalid_plans_are_refused(client, plan, kind, said):
    with pytest.raises(kind, match=said):
        client.plans.create(plan)


@pytest.mark.parametrize(
    ("plan", "options", "said"),
    [
        ("nope", {}, "no plan 'nope'"),
        ("pack", {}, "is a pack"),
        ("pro", {"version": 9}, "no version 9"),
        ("pro", {"quantity": 0}, "quantity must be"),
        ("pro", {"when": "soon"}, "`when` must be"),
        ("pro", {"when": "month_end", "first_month": "new"}, "a new month begins now"),
        ("pro", {"after_trial": "continue"}, "needs a trial"),
        ("pro", {"ends_at": month(1)}, "must end after its start"),
        ("pro", {"overrides": {"nope": Allowance(1)}}, "no feature 'nope'"),
        ("pro", {"when": month(-2)}, "set the billing day first"),
        ("pro", {"time_zone": "Mars"}, "Mars"),
    ],
)
def test_invalid_subscriptions_are_refused(client, acme, plan, options, said):
    with pytest.raises((InvalidRequestError, NotFoundError), match=said):
        client.subscribe(acme, plan, **options)
    assert client.accounts.billing(acme) is None


def test_a_feature_of_a_plan_stays(client):
    with pytest.raises(InvalidRequestError, match="a plan includes the feature"):
        client.features.delete("sso")


def test_a_first_subscription_sets_the_billing_day_that_it_names(client, acme):
    day = 3 if NOW.day > 14 else 20
    client.subscribe(acme, "starter", billing_day=day)
    assert client.accounts.billing(acme).day == day
    assert [line.plan for line in client.bill(acme).plans] == ["starter"]
    client.subscribe(acme, "pro", billing_day=day)
    with pytest.raises(InvalidRequestError, match="set the account's billing day instead"):
        client.subscribe(acme, "team", billing_day=day + 1)
    assert plans_of(client.subscriptions(acme)) == [("pro", "active", None)]
