"""Bills: one answer by every way out, closing, and adjustments."""

import contextlib
import csv
import io
import json
import time

import msgspec
import pytest
from tests.months import DAY, HOUR, NOW, at, name_of

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    Client,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Plan,
    UniqueType,
)

AUCKLAND = "Pacific/Auckland"
MODEL = [DimensionFilter(key="model")]
OLD, NEXT = name_of(-3), name_of(-2)


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def name(request):
    """Return a name for the test's account, metric and feature."""
    return f"m{abs(hash(request.node.name)):x}"


def create(client, code, aggregation=AggType.SUM, **more):
    client.metrics.create(
        MetricSchema(code=code, agg_type=aggregation, **{"period_type": PeriodType.CALENDAR} | more)
    )


def seal(client, code):
    client.metrics.edit(code, lambda schema: msgspec.structs.replace(schema, grace_seconds=0))


def sell(client, code, *accounts, amount=100):
    """Create a metric and a feature, and give accounts a monthly plan."""
    create(client, code)
    client.features.create(Feature(code, [Draw(code)]))
    for account in accounts:
        client.grant(account, code, amount, every="month", limit="soft", starts_at=at(-3), id="plan")


def exported(tally, period, *words, columns=("account", "total")):
    rows = csv.DictReader(io.StringIO(tally("export", period, *words).stdout))
    return sorted(tuple(row[column] for column in columns) for row in rows)


def adjusted(client, account, month=NEXT):
    return [(one.feature, one.total, one.included) for one in client.bill(account, month).adjustments]


def wait_for(condition):
    assert any(condition() or time.sleep(0.02) for _ in range(1_500))


# ---------------------------------------------------------------- one answer


def test_a_month_is_the_same_period_by_every_way_out(client, name, tally, api):
    client.accounts.set_billing(name, day=17, time_zone=AUCKLAND, since=f"{name_of(-5)}-17")
    create(client, name)
    client.ingest(
        [
            Event(name, name, value, when)
            for value, when in ((100, at(-4, 20)), (20, at(-3, 5)), (3, at(-3, 25)))
        ]
    )
    seal(client, name)
    bill = client.bill(name, OLD)
    assert (bill.month, bill.state, bill.period.start, bill.usage[0].total) == (
        OLD,
        "ended",
        at(-4, 17, AUCKLAND),
        120,
    )
    assert client.statement(name, name, OLD).total == client.explain(name, name, OLD).value.total == 120
    assert exported(tally, OLD, "-m", name) == [(name, "120")]
    (document,) = api("GET", f"/v1/bills?account={name}&period={OLD}")[1]["bills"]
    assert document["usage"][0]["total"] == "120"
    assert json.loads(tally("bill", name, OLD, "--json").stdout) == document
    plain = tally("usage", name, name, "--period", OLD)
    assert "23" in plain.stdout
    assert f"`tallymark bills show {name} MONTH`" in plain.stderr


def test_a_line_keeps_the_periods_of_its_metric_without_a_billing_day(client, name):
    client.metrics.create(MetricSchema(code=name, agg_type=AggType.SUM))
    create(client, f"{name}.z", time_zone=AUCKLAND)
    times = [at(-4) + day * DAY for day in range(62)]
    client.ingest(
        [Event(name, code, 1, when) for code in (name, f"{name}.z") for when in times]
        + [Event(name, name, 7)]
    )
    lines = [line for month in range(-4, 0) for line in client.bill(name, name_of(month)).usage]
    for code in (name, f"{name}.z"):
        assert sum(line.total for line in lines if line.metric_code == code) == 62
    assert {line.period.end - line.period.start for line in lines if line.metric_code == name} == {30 * DAY}
    assert at(-3, 1, AUCKLAND) in [line.period.start for line in lines]
    assert [line.total for line in client.bill(name).usage] == [7]


def test_a_month_may_have_two_bills_or_none(client, name):
    client.accounts.set_billing(name, day=25, time_zone="UTC", since=f"{OLD}-10")
    first, second = client.bills(OLD, account=name)
    assert (first.period.end, second.period.start, second.period.end) == (at(-3, 10), at(-3, 10), at(-3, 25))
    with pytest.raises(InvalidRequestError, match=f"2 bills .* {OLD}-10T00:00:00Z"):
        client.bill(name, OLD)
    with pytest.raises(InvalidRequestError, match="no month of the account ends"):
        client.bill(name, (at(-3, 11), at(-3, 12)))
    create(client, name)
    client.ingest(Event(name, name, 1, at(-3, 11)))
    assert client.bill(name, OLD).period == second.period
    client.ingest(Event(name, name, 1, at(-3, 9)))
    with pytest.raises(InvalidRequestError, match="2 bills"):
        client.bill(name, OLD)


def test_mistakes_are_refused(client, name):
    create(client, name)
    client.ingest(Event(name, name))
    with pytest.raises(NotFoundError):
        client.bill("a misspelt name")
    with pytest.raises(InvalidRequestError, match="has the dimension 'colour'"):
        client.bill(name, group_by="colour")
    with pytest.raises(InvalidRequestError, match="hasn't ended yet"):
        client.close_bills(name_of(0), account=name)
    with pytest.raises(InvalidRequestError, match="closed by month"):
        client.close_bills("current")


def test_overage_under_a_hard_limit_is_marked(client, name, tally):
    sell(client, name)
    client.grant(name, name, 100, every="month", starts_at=at(-3))
    client.ingest([Event(name, name, 130, at(-3, 5)), Event(name, name, -50, at(-3, 6))])
    (line,) = client.bill(name, OLD).features
    assert (line.used, line.included, line.over, line.over_hard_limit) == (130, 100, 30, 30)
    assert "--hard-limit" in tally("export", OLD, "--feature", name).stderr
    assert exported(tally, OLD, "--feature", name, "--hard-limit", columns=("over", "over_hard_limit")) == [
        ("30", "30")
    ]


# ---------------------------------------------------------------- closed bills


def test_a_closed_bill_stays_and_the_next_one_has_the_difference_once(client, name, tally):
    sell(client, name, name)
    client.ingest(Event(name, name, 120, at(-3, 5)))
    assert "closed 1 bill" in tally("bills", "close", OLD, "--account", name).stdout
    closed, statement = client.bill(name, OLD), client.statement(name, name, OLD)
    assert client.ingest(Event(name, name, 7, at(-3, 6))).ok
    assert (client.bill(name, OLD), client.statement(name, name, OLD)) == (closed, statement)
    assert (statement.total, client.verify_statement(statement)) == (120, [])
    explained = client.explain(name, name, OLD)
    assert (explained.value.total, explained.closed.total) == (127, 120)
    assert adjusted(client, name) == [("", 7, 0), (name, 7, 0)]
    assert exported(tally, NEXT, "-m", name) == []
    client.close_bills(NEXT, account=name)
    assert [one.settled_by for one in client.bill(name, NEXT).adjustments] == ["bill", "bill"]
    assert exported(tally, NEXT, "-m", name, columns=("from", "total")) == [(f"{OLD}-01T00:00:00Z", "7")]
    assert exported(tally, NEXT, "--feature", name, columns=("used", "included", "over")) == [("7", "0", "7")]
    assert adjusted(client, name, name_of(-1)) == list(client.adjustments.list(name)) == []
    assert client.close_bills(OLD, account=name).closed_before == 1
    assert f"{name}, overage" in tally("bill", name, NEXT).stdout


def test_a_credit_note_takes_an_adjustment_off_the_next_bill(client, name):
    create(client, name)
    client.ingest(Event(name, name, 5, at(-3, 5), id="wrong"))
    client.close_bills(OLD, account=name)
    client.void(name, name, id="wrong")
    assert [one.change.difference for one in client.adjustments.settle(name, credit_note="CN-1")] == [-5]
    assert adjusted(client, name) == []


def test_a_corrected_dimension_is_adjusted_by_group(client, name, tally):
    create(client, name, filters=MODEL)
    client.ingest(Event(name, name, 100, at(-3, 5), {"model": "large"}))
    client.close_bills(OLD, account=name)
    preview = client.corrections.preview(name, (at(-3), at(-2)), account=name, properties={"model": "small"})
    client.corrections.apply(preview, "model")
    (one,) = client.bill(name, NEXT).adjustments
    assert (one.total, one.groups) == (0, [({"model": "large"}, -100), ({"model": "small"}, 100)])
    client.close_bills(NEXT, account=name)
    assert exported(tally, NEXT, "-m", name, "--by", "model", columns=("model", "total")) == [
        ("large", "-100"),
        ("small", "100"),
    ]


@pytest.mark.ci
def test_a_revert_undoes_the_adjustments_and_the_credits(client, name):
    """Credits that come back aren't credited as overage as well."""
    sell(client, name)
    client.grant(name, name, 1_000, starts_at=at(-3), limit="soft")
    client.ingest([Event(name, name, 600, at(-3, 5), id=tag) for tag in "ab"])
    client.close_bills(OLD, account=name)
    client.corrections.apply(
        client.corrections.preview(name, (at(-3), at(-2)), account=name, repeats=True), "twice"
    )
    assert (adjusted(client, name), client.entitlement(name, name).left) == (
        [("", -600, 0), (name, -200, -400)],
        400,
    )
    assert {one.correction for one in client.bill(name, NEXT).adjustments} == {"twice"}
    client.corrections.revert(name, "twice")
    assert adjusted(client, name)[2:] == [("", 600, 0), (name, 200, 400)]
    assert client.entitlement(name, name).left == 0


@pytest.mark.ci
def test_a_correction_of_a_sealed_month_credits_its_overage(client, name, tally):
    sell(client, name, name, amount=1_000)
    client.ingest([Event(name, name, 600, at(-3, 5), id=tag) for tag in "ab"])
    seal(client, name)
    client.corrections.apply(
        client.corrections.preview(name, (at(-3), at(-2)), account=name, repeats=True), "twice"
    )
    assert exported(tally, OLD, "--feature", name, columns=["over"]) == [("200",)]
    assert exported(tally, NEXT, "--feature", name, "--adjustments", "run", columns=["used", "over"]) == [
        ("-600", "-200")
    ]
    assert client.adjustments.list(f"tallymark.overage.{name}") == []


@pytest.mark.ci
def test_an_erasure_changes_no_quantity(client, name, tally):
    create(client, name, filters=MODEL)
    create(client, f"{name}.set", AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING)
    number = client.account_number(name, registers=True)
    client.accounts.set_billing(name, day=17, time_zone=AUCKLAND, since=f"{name_of(-5)}-17")
    for when in (at(-3, 17, AUCKLAND) - HOUR, at(-3, 17, AUCKLAND) + HOUR):
        client.ingest(
            [Event(name, name, 10, when, {"model": "secret"}), Event(name, f"{name}.set", "ada", when)]
        )
    client.close_bills(OLD, account=name)
    assert client.accounts.erase(name, wait=60).is_finished
    for month in (OLD, NEXT):
        bill = client.bill(number, month, group_by="model")
        assert [line.total for line in bill.usage] == [10, 1]
        assert name not in bill.account
        assert "secret" not in repr(bill)
        assert exported(tally, month, "-m", name, "--by", "model") == [(str(number), "10")]


def test_closed_lines_outlast_their_metric_and_their_feature(client, name, tally):
    """Neither is billed again when it is created again."""
    sell(client, name, name)
    create(client, f"{name}.gb", decimals=2)
    client.ingest([Event(name, name, 190, at(-3, 5)), Event(name, f"{name}.gb", 100, at(-3, 5))])
    client.close_bills(OLD, account=name)
    client.ingest(Event(name, f"{name}.gb", 25, at(-3, 5)))
    client.metrics.delete(f"{name}.gb")
    client.features.delete(name)
    client.features.create(Feature(name, [Draw(name)]))
    client.grant(name, name, 100, every="month", limit="soft", starts_at=at(-3))
    client.close_bills(NEXT, account=name)
    for _ in range(2):
        rows = [row for month in (OLD, NEXT) for row in exported(tally, month) if row[0] == name]
        assert rows == [(name, "1"), (name, "190"), (name, "0.25")]
        with contextlib.suppress(AlreadyExistsError):
            create(client, f"{name}.gb")
    assert [one.feature for one in client.bill(name, NEXT).adjustments] == [""]


def test_an_adjustment_does_not_bring_out_the_empty_hours_before_a_signup(client, name):
    create(client, name, AggType.SUM)
    client.plans.create(Plan(name, {}))
    client.subscribe(name, name, when=at(-3, 1) + 10 * HOUR)
    client.ingest([Event(name, name, 5, at(-3, 5))])
    client.close_bills(OLD, account=name)
    (closed,) = client.bills(OLD, account=name)
    client.ingest([Event(name, name, 7, at(-3, 6))])
    assert len(client.bill(name, NEXT).adjustments) == 1
    assert list(client.bills(OLD, account=name)) == [closed]


# ---------------------------------------------------------------- joined accounts


def test_joined_overage_is_the_same_by_every_way_out(client, name, tally, api):
    trial = f"{name} trial"
    sell(client, name, name, trial)
    client.ingest([Event(name, name, 130, at(-3, 5)), Event(trial, name, 170, at(-3, 5))])
    client.accounts.join(trial, into=name)
    (line,) = client.bill(name, OLD).features
    assert [(one.account, one.over) for one in (line, *line.accounts)] == [
        (name, 100),
        (name, 30),
        (trial, 70),
    ]
    assert exported(tally, OLD, "--feature", name, columns=("account", "over")) == [(name, "100")]
    assert client.entitlement(name, name, period=OLD).over == 100
    assert client.query(name, f"tallymark.overage.{name}", (at(-3), at(-2))).total == 100
    assert (
        api("GET", f"/v1/feature-usage?account={name}&feature={name}&period={OLD}")[1]["months"][0]["over"]
        == "100"
    )


@pytest.mark.ci
def test_a_closed_bill_names_its_joined_accounts_until_they_are_erased(client, name):
    trial = f"{name} trial"
    sell(client, name, name, trial)
    client.ingest([Event(name, name, 130, at(-3, 5)), Event(trial, name, 170, at(-3, 5))])
    client.accounts.join(trial, into=name)
    client.close_bills(OLD, account=name)

    def names():
        bill = client.bill(name, OLD)
        assert bill.state == "closed"
        return [{one.account for one in line.accounts} for line in (*bill.usage, *bill.features)]

    assert names() == [{name, trial}] * 2
    client.accounts.separate(trial)
    assert names() == [{name, trial}] * 2
    client.accounts.erase(trial)
    assert [(name in found, trial in found) for found in names()] == [(True, False)] * 2


@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_join_moves_nothing_that_is_invoiced(client, name, tally, is_sealed):
    trial = f"{name} trial"
    sell(client, name, name, trial)
    client.ingest([Event(name, name, 130, at(-3, 20)), Event(trial, name, 170, at(-3, 20))])
    seal(client, name) if is_sealed else client.close_bills(OLD, account=trial)
    client.accounts.join(trial, into=name)
    assert exported(tally, OLD, "-m", name) == [(name, "130"), (trial, "170")]
    assert exported(tally, OLD, "--feature", name, columns=("account", "over")) == [
        (name, "30"),
        (trial, "70"),
    ]


@pytest.mark.parametrize("is_sealed", [False, True])
@pytest.mark.parametrize(
    ("aggregation", "wrong", "difference"),
    [(AggType.MAX, 9_000, -8_960), (AggType.MIN, 1, 19), (AggType.AVERAGE, 900, -290)],
)
@pytest.mark.ci
def test_an_adjustment_is_the_change_of_the_common_total(
    client, name, tally, aggregation, wrong, difference, is_sealed
):
    trial = f"{name} trial"
    create(client, name, aggregation)
    client.ingest(
        [
            Event(trial, name, 20, at(-3, 3)),
            Event(trial, name, wrong, at(-3, 4)),
            Event(name, name, 40, at(-3, 5)),
        ]
    )
    client.accounts.join(trial, into=name)
    seal(client, name) if is_sealed else client.close_bills(OLD, account=name)
    client.corrections.apply(client.corrections.preview(name, (at(-3, 4), at(-3, 5)), account=trial), "probe")
    assert exported(tally, name_of(0), "-m", name, "--adjustments", "run") == [(name, str(difference))]


def test_a_preview_names_the_joined_accounts_that_it_leaves_out(client, name, tally):
    create(client, name)
    client.ingest([Event(account, name, 40, at(-3, 3)) for account in (name, f"{name} trial")])
    client.accounts.join(f"{name} trial", into=name)
    assert f"doesn't cover: {name} trial" in tally("void", name, name, "--period", OLD, "--dry-run").stdout


@pytest.mark.ci
def test_moved_credits_follow_late_events_and_voids(client, name):
    trial = f"{name} trial"
    sell(client, name)
    client.grant(trial, name, 1_000, starts_at=NOW - HOUR, limit="soft")
    client.ingest([Event(trial, name, 300, id="wrong"), Event(name, name, 0)])
    client.accounts.join(trial, into=name)
    client.ingest([Event(name, name, 650), Event(trial, name, 200, NOW - HOUR / 2)])
    wait_for(lambda: not client.entitlement(name, name).left)
    span = NOW - DAY, NOW + 40 * DAY
    assert (
        sum(line.over for bill in client.bills(span, account=name) for line in bill.features) == 150
    )  # once
    client.void(trial, name, id="wrong")
    assert [client.entitlement(account, name).left for account in (name, trial)] == [150, 0]
    assert sum(line.over for bill in client.bills(span, account=name) for line in bill.features) == 0


# ---------------------------------------------------------------- backfills and levels


@pytest.mark.ci
def test_corrections_reach_a_backfill_that_has_an_erased_account(client, name, tally):
    trial, other, copy = f"{name} trial", f"{name} other", f"{name}.copy"
    create(client, name)
    client.ingest(
        [
            Event(account, name, value, at(-3, 3), id="a")
            for account, value in ((name, 60), (trial, 500), (other, 9))
        ]
    )
    client.accounts.join(trial, into=name)
    create(client, copy, source=EventSource(metric=name))
    client.backfill(copy)
    assert client.accounts.erase(trial, wait=60).is_finished
    client.corrections.apply(client.corrections.preview(name, (at(-3), at(-2)), account=other), "test")
    client.amend(name, name, id="a", value=70)
    with pytest.raises(InvalidRequestError, match="usage of an erased account"):
        client.backfill(copy)
    assert exported(tally, OLD, "-m", copy) == [(name, "570")]
    client.corrections.revert(name, "test")
    assert exported(tally, OLD, "-m", copy) == [(name, "570"), (other, "9")]


@pytest.mark.ci
def test_a_revert_reaches_a_backfill_that_came_after_the_correction(client, name, tally):
    create(client, name)
    client.ingest(Event(name, name, 9, at(-3, 3)))
    client.corrections.apply(client.corrections.preview(name, (at(-3), at(-2))), "test")
    create(client, f"{name}.copy", source=EventSource(metric=name))
    client.backfill(f"{name}.copy")
    client.corrections.revert(name, "test")
    assert exported(tally, OLD, "-m", f"{name}.copy") == [(name, "9")]


def test_a_level_stays_whatever_comes_before_it(client, name):
    create(client, name, AggType.TIME_AVERAGE)
    client.set_level(name, name, 12, timestamp=at(-2))
    client.set_level(name, name, 15, timestamp=at(-1))

    def averages():
        return [sum(line.total for line in client.bill(name, name_of(month)).usage) for month in (-3, -2, -1)]

    load = client.loads.create(name, "history")
    client.ingest(Event(name, load.code, 12, at(-3)))
    client.loads.apply(name, "history")
    assert averages() == [12, 12, 15]
    client.ingest(Event(name, name, 5, at(-3), id="late"))
    assert averages() == [17, 12, 15]
    client.void(name, name, id="late")
    assert averages() == [12, 12, 15]
    client.loads.revert(name, "history")
    assert averages() == [0, 12, 15]


def test_a_signup_leaves_no_empty_bill_before_its_first_one(client, name):
    create(client, name)
    client.features.create(Feature(name, draws=[Draw(name)]))
    client.plans.create(Plan(name, {name: Allowance(10)}, group=name))
    client.subscribe(name, name, when=at(-3, 10), billing_day=25)
    assert [one.period.start for one in client.bills(OLD, account=name)] == [at(-3, 10)]
    assert client.entitlement(name, name, period=OLD).period.start == at(-3, 10)
    client.ingest(Event(name, name, 1, at(-3, 9)))
    assert [one.period.end for one in client.bills(OLD, account=name)] == [at(-3, 10), at(-3, 25)]
