"""Plans through the SDK, HTTP and the command: soft limits, months, alerts of features, billing days,
refusals, retired thresholds.
"""

import asyncio
import csv
import datetime as dt
import io
import json
from zoneinfo import ZoneInfo

import msgspec
import pyarrow.parquet as pq
import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    Client,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Reason,
    current_billing_period,
    last_billing_period,
)
from tallymark_alerts.webhooks.message import body_of
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol import limits
from tallymark_protocol.messages import AlertsPage, FeatureList, FeaturesResult, FeatureUpdate, QueryAlerts

AUCKLAND = "Pacific/Auckland"
ALWAYS = (0, 2**63 - 1)


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def code(client, request):
    """Return the code of a SUM metric; a feature and an account can have the same name."""
    code = f"m{abs(hash(request.node.name))}"
    client.metrics.create(
        MetricSchema(code=code, agg_type=AggType.SUM, filters=[DimensionFilter(key="region")])
    )
    return code


def sell(client, code, default=None, **alerts):
    return client.features.create(Feature(code, [Draw(code)], default, **alerts))


def rows_of(result):
    return list(csv.DictReader(io.StringIO(result.stdout)))


# ---------------------------------------------------------------- overage


def test_a_soft_limit_goes_on_up_to_its_highest_overage(client, code):
    """Reservations hold of that room, and each event of a call sees those before it."""
    sell(client, code)
    client.grant(code, code, 10, id="credits")
    client.grant(code, code, 100, every="month", limit="soft", max_overage=50, id="plan")
    answers = client.take_all([Event(code, code, value) for value in (105, 25, 31, 10)])
    assert [(one.allowed, one.left, one.over) for one in answers] == [
        (True, 5, 0),
        (True, 0, 20),
        (False, 0, 20),
        (True, 0, 30),
    ]
    with client.reserve(code, code, 20):
        assert not client.take(code, code, 1)
        assert not client.entitlement(code, code)
        with pytest.raises(LimitReachedError):
            client.hold(code, code, 1, id="more")
    found = client.entitlement(code, code)
    assert (found.allowed, found.left, found.overage, found.limit, found.max_overage) == (
        True,
        0,
        30,
        "soft",
        50,
    )
    client.change_grant(code, code, "plan", limit="hard")
    assert not client.take(code, code, 1)
    client.change_grant(code, code, "plan", max_overage=31)
    assert client.take(code, code, 1).over == 31
    refusals = client.refusals(code, code)
    assert [(one.amount, one.over, one.is_reservation) for one in refusals.last] == [
        (1, 30, False),
        (1, 30, True),
        (1, 30, False),
        (31, 20, False),
    ]
    assert client.explain(code, code, ALWAYS).refusals == refusals


def test_a_void_and_an_amendment_correct_the_overage(client, code):
    sell(client, code, Allowance(10, limit="soft"))
    client.ingest([Event(code, code, 8, id="first"), Event(code, code, 7, id="second")])

    def billed():
        month = client.entitlement(code, code, period="current")
        assert client.query(code, f"tallymark.overage.{code}", month.period).sum == month.over
        return month.used, month.included, month.over

    assert billed() == (15, 10, 5)
    client.amend(code, code, id="first", value=6)
    assert billed() == (13, 10, 3)
    client.void(code, code, id="second")
    assert billed() == (6, 6, 0)


def test_an_amendment_changes_the_invoice_by_its_difference(client, code):
    """An amended event draws on the grants of its time, though the plan is smaller by now, or its window is
    long over.
    """
    sell(client, code)
    now = client.entitlement(code, code).as_of
    old = now - dt.timedelta(days=5)
    client.grant(code, code, None, every="day", starts_at=old, expires_at=now, id="trial")
    client.grant(code, code, 1_000, every="month", limit="soft", id="plan")
    client.ingest([Event(code, code, 50, old, id="old"), Event(code, code, 800, id="new")])
    client.change_grant(code, code, "trial", amount=0)
    client.change_grant(code, code, "plan", amount=100)
    client.amend(code, code, id="old", value=49)
    client.amend(code, code, id="new", value=803)
    months = list(client.list_feature_usage(code, ALWAYS))
    assert (sum(month.included for month in months), sum(month.over for month in months)) == (852, 0)


def test_a_void_takes_back_overage_that_came_between_two_terms_of_a_plan(client, code):
    sell(client, code)
    client.grant(code, code, 1_000, every="month", limit="soft", id="plan")
    client.ingest(Event(code, code, 500))
    client.change_grant(code, code, "plan", expires_at=client.entitlement(code, code).as_of)
    client.ingest(Event(code, code, 200, id="between"))
    client.change_grant(code, code, "plan", expires_at=None)
    client.void(code, code, id="between")
    month = client.entitlement(code, code, period="current")
    assert (month.included, month.over, client.entitlement(code, code).left) == (500, 0, 500)


def test_the_metrics_of_usage_tracking_are_the_services_own(client, code):
    """They go with their feature, and a new feature with the same code begins with nothing."""
    sell(client, code)
    overage = f"tallymark.overage.{code}"
    client.ingest(Event(code, code, 5))
    assert client.ingest(Event(code, overage, -5)).rejected[0].reason == Reason.LEDGER_METRIC
    schema = client.metrics.get(overage)
    for refused in (
        lambda: client.metrics.create(MetricSchema(code="tallymark.alerts.mine")),
        lambda: client.metrics.create(
            MetricSchema(code="copy", agg_type=AggType.SUM, source=EventSource(metric=overage))
        ),
        lambda: client.metrics.update(msgspec.structs.replace(schema, retain_raw_days=1)),
        lambda: client.metrics.delete(overage),
        lambda: client.loads.create(overage, "less"),
        lambda: client.features.create(Feature("more", [Draw(overage)])),
    ):
        with pytest.raises(InvalidRequestError, match=r"feature|is an internal metric"):
            refused()
    client.metrics.update(msgspec.structs.replace(schema, thresholds=[AlertThreshold(code="much", value=6)]))
    client.ingest(Event(code, code, 1))
    assert [alert.value_at_cross for alert in client.list_alerts(code)] == [6]
    client.features.delete(code)
    with pytest.raises(NotFoundError):
        client.metrics.get(overage)
    sell(client, code)
    assert (
        client.entitlement(code, code, period="current").used,
        client.query(code, overage, ALWAYS).count,
    ) == (0, 0)


@pytest.mark.parametrize(
    ("terms", "cause"),
    [
        ({"default": Allowance(1, max_overage=5)}, "a hard limit has no overage"),
        ({"default": Allowance(1, limit="weak")}, "wrong type"),
        ({"alert_at_percent": [0]}, "must be 1 to"),
        ({"alert_at_percent": [80.5]}, "wrong type"),
        ({"alert_below": [5, 5]}, "without duplicates"),
        ({"alert_below": list(range(1, 10))}, "at most 8"),
        ({"alert_below": [5], "draws": []}, "no metric draws"),
    ],
)
def test_wrong_terms_are_refused(client, code, terms, cause):
    with pytest.raises(InvalidRequestError, match=cause):
        client.features.create(Feature(code, **{"draws": [Draw(code)]} | terms))


async def test_an_older_client_reads_a_feature_and_drops_nothing_of_it(client, code, server):
    sell(client, code, Allowance(5, limit="soft"), alert_below=[2])
    async with AsyncClient([server]) as older:
        listed = await older._call(FeatureList(), FeaturesResult, None)
        (seen,) = (feature for feature in listed.features if feature.code == code)
        assert msgspec.to_builtins(seen) == {
            "code": code,
            "draws": [{"metric": code, "rate": 1}],
            "default": {"amount": 5, "every": "month"},
        }
        with pytest.raises(InvalidRequestError, match="update the client"):
            await older._call(FeatureUpdate(seen), FeaturesResult, None)


async def test_an_explanation_has_refusals_only_for_keys_that_cover_the_feature(tmp_path):
    admin = "an administrator's key for tests"
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=admin)) as node,
        AsyncClient(node.address, key=admin) as client,
    ):
        await client.metrics.create(MetricSchema(code="calls"))
        await client.features.create(Feature("api", [Draw("calls")]))
        assert not await client.take("acme", "calls")
        found = []
        for metrics in (["calls"], ["calls", "tallymark.grants.api"]):
            key = await client.keys.create(f"of {len(metrics)}", ["read"], metric_codes=metrics)
            async with AsyncClient(node.address, key=key.secret) as bound:
                found.append((await bound.explain("acme", "calls", ALWAYS)).refusals)
        assert (found[0], found[1].count) == (None, 1)


# ---------------------------------------------------------------- alerts


@pytest.mark.ci
async def test_credits_that_expire_raise_an_alert_on_every_way(client, code, server, api, tally):
    sell(client, code, alert_below=[5])
    async with AsyncClient([server]) as other, other.alerts.subscribe(account_ids=[code]) as alerts:
        await other.grant(code, code, 3, id="stays")
        await other.grant(code, code, 100, id="trial")
        await other.change_grant(
            code,
            code,
            "trial",
            expires_at=(await other.entitlement(code, code)).as_of + dt.timedelta(milliseconds=300),
        )
        alert = await alerts.next(timeout=60)
        (record,) = (await other._query(QueryAlerts(alert.account_id), AlertsPage, None)).alerts
    assert (alert.feature, alert.threshold_code, alert.threshold_value, alert.left) == (code, "below", 5, 3)
    assert alert.period.start <= alert.triggered_at < alert.period.end
    wanted = {"feature": code, "used": "0", "included": "0", "left": "3"}
    assert json.loads(body_of(record))["data"].items() >= wanted.items()
    assert api("GET", f"/v1/alerts?account={code}")[1]["alerts"][0].items() >= wanted.items()
    assert "below (5), 3 left" in (await asyncio.to_thread(tally, "alerts", code)).stdout


def test_a_retired_threshold_makes_room_and_keeps_its_position(client, code, tally):
    def with_thresholds(count, retired):
        thresholds = [
            AlertThreshold(code=f"t{number}", value=number + 1, retired=number < retired)
            for number in range(count)
        ]
        return client.metrics.edit(
            code, lambda schema: msgspec.structs.replace(schema, thresholds=thresholds)
        )

    with_thresholds(8, 0)
    client.ingest(Event(code, code, 1))
    with pytest.raises(InvalidRequestError, match="retire some"):
        with_thresholds(9, 0)
    assert (
        "t1: 2 (retired)"
        in tally("metrics", "update", code, "--retire", "t0", "--retire", "t1").stdout
        + tally("metrics", "list").stdout
    )
    with pytest.raises(InvalidRequestError, match="can't change"):
        with_thresholds(8, 1)
    most = limits.THRESHOLD_POSITIONS_MAX
    with_thresholds(most, most - 8)
    with pytest.raises(InvalidRequestError, match="with the retired ones"):
        with_thresholds(most + 1, most)
    client.ingest(Event(code, code, 100))
    assert [alert.threshold_code for alert in client.list_alerts(code)] == [
        f"t{number}" for number in (0, *range(most - 8, most))
    ]
    assert client.query_realtime(code, code).alert_flags == 1 | 0xFF << most - 8


# ---------------------------------------------------------------- an account's own month


def test_periods_and_exports_go_by_the_accounts_month(client, code, tally):
    """Each event is in one export.

    An account without a billing day keeps the metric's 30-day windows, and a metric with days its days.
    """
    zone = ZoneInfo(AUCKLAND)
    billing = client.accounts.set_billing(code, day=31, time_zone=AUCKLAND, since="2025-01-15")
    assert (
        client.accounts.set_billing(code, day=31, time_zone=AUCKLAND, since="2025-01-15")
        == billing
        == client.accounts.billing(code)
    )
    starts = [
        dt.datetime(2025, month, day, tzinfo=zone) for month, day in ((1, 15), (1, 31), (2, 28), (3, 31))
    ]
    times = [time for start in starts for time in (start - dt.timedelta(microseconds=1), start)]
    for account in (code, "plain"):
        client.ingest(
            [Event(account, code, 1 << bit, time, {"region": "nz"}) for bit, time in enumerate(times)]
        )
    exports = [
        rows_of(tally("export", f"2025-0{month}", "-m", code, "--by", "region")) for month in (1, 2, 3, 4)
    ]
    totals = {
        account: [[int(row["total"]) for row in rows if row["account"] == account] for rows in exports]
        for account in (code, "plain")
    }
    assert totals == {code: [[1, 2 + 4], [8 + 16], [32 + 64], [128]], "plain": [[], [15], [48], [192]]}
    assert [(row["from"], row["to"]) for row in exports[1] if row["account"] == "plain"] == [
        ("2025-01-12T00:00:00Z", "2025-02-11T00:00:00Z")
    ]
    assert [(row["from"], row["to"], row["region"]) for row in exports[1] if row["account"] == code] == [
        ("2025-01-30T11:00:00Z", "2025-02-27T11:00:00Z", "nz")
    ]

    start = billing.period.start
    client.ingest([Event(code, code, 5, start), Event(code, code, 7, start - dt.timedelta(microseconds=1))])
    for usage in (client.query_realtime(code, code), client.query(code, code, current_billing_period())):
        assert (usage.period, usage.total) == (billing.period, 5)
    assert client.explain(code, code, last_billing_period()).value.total == 7
    assert all(
        period.start.astimezone(zone).hour == 0
        for period, _ in client.series(code, code, current_billing_period())
    )
    client.metrics.create(MetricSchema(code=f"{code}.daily", period_type=PeriodType.DAY))
    assert (
        client.query_realtime(code, f"{code}.daily").period
        == client.query_realtime("plain", f"{code}.daily").period
    )
    assert client.accounts.billing("plain") is None


def test_a_statement_is_of_the_accounts_month(client, code):
    client.metrics.create(
        MetricSchema(code=f"{code}.sealed", period_type=PeriodType.CALENDAR, grace_seconds=0)
    )
    client.accounts.set_billing(code, day=1, time_zone="Asia/Kolkata", since="2025-01-01")
    month = client.accounts.billing(code, at="2025-06-15T00:00:00Z").period
    document = client.statement(code, f"{code}.sealed", month).document
    assert (document["from"], document["to"]) == ("2025-05-31T18:30:00Z", "2025-06-30T18:30:00Z")


def test_a_billing_day_moves_no_month_that_has_usage(client, code, tally, api):
    sell(client, code)
    client.ingest(Event(code, code, 1))
    for terms, cause in (
        ({"day": 32, "time_zone": "UTC"}, "1 to 31"),
        ({"day": 1, "time_zone": "Mars/Olympus"}, "not an IANA time zone"),
        ({"day": 1, "time_zone": "UTC", "since": "2200-01-01"}, "in the future"),
        ({"day": 1, "time_zone": "UTC", "since": "2025-01-01"}, "has used the feature"),
    ):
        with pytest.raises(InvalidRequestError, match=cause):
            client.accounts.set_billing(code, **terms)
    first = client.accounts.set_billing(code, day=17, time_zone=AUCKLAND)
    status, changed, _ = api("PUT", "/v1/billing", {"account": code, "day": 3, "time_zone": "UTC"})
    assert (status, changed["day"], changed["next_day"]) == (200, 17, 3)
    assert client.accounts.billing(code).period == first.period
    assert client.accounts.billing(code, at=first.period.end_ns).period.end.day == 3
    assert f"-16 ({AUCKLAND})" in tally("accounts", "billing", code).stdout
    assert [client.entitlement(code, code, period=name).used for name in ("last", "current")] == [1, 0]
    with pytest.raises(InvalidRequestError, match="months of the account end in the period"):
        client.entitlement(code, code, period=ALWAYS)


# ---------------------------------------------------------------- HTTP and the command


def test_http_and_the_command_have_amounts_in_units(client, code, api, tally, tmp_path):
    client.metrics.edit(code, lambda schema: msgspec.structs.replace(schema, decimals=2))
    default = {"amount": "1.5", "every": "month", "limit": "soft", "max_overage": "2"}
    document = {
        "code": code,
        "draws": [{"metric": code, "rate": 1}],
        "default": default,
        "alert_at_percent": [80],
        "alert_below": ["0.25"],
    }
    assert api("POST", "/v1/features", document)[1] == document | {"time_zone": "UTC", "description": ""}
    again = tally(
        "features",
        "create",
        code,
        f"--draw={code}",
        "--default=1.5/month",
        "--overage=2",
        "--alert=80%",
        "--alert=0.25",
    )
    assert "already exists with the same definition" in again.stdout
    answers = [
        api("POST", "/v1/take", {"account": code, "metric": code, "value": "2.25"})[1] for _ in range(2)
    ]
    assert [(one["allowed"], one["over"]) for one in answers] == [(True, "0.75"), (False, "0.75")]
    asked = f"account={code}&feature={code}"
    month = {"used": "2.25", "included": "1.5", "over": "0.75"}
    assert api("GET", f"/v1/feature-usage?{asked}")[1]["months"][0].items() >= month.items()
    assert api("GET", f"/v1/entitlements?{asked}")[1].items() >= {"limit": "soft", "max_overage": "2"}.items()
    refusals = api("GET", f"/v1/refusals?{asked}")[1]
    assert (refusals["count"], refusals["last"][0]["amount"]) == (1, "2.25")
    assert api("GET", f"/v1/explain?account={code}&metric={code}")[1]["refusals"] == refusals
    for command in (("explain", code, code), ("entitlement", code, code)):
        assert f"refusals of {code}" in tally(*command).stdout
    assert "0.75" in tally("entitlement", code, code, "--period", "current").stdout
    (row,) = rows_of(tally("export", "current", "--feature", code))
    assert [row[name] for name in ("account", *month)] == [code, "2.25", "1.5", "0.75"]
    tally("export", "all", "--feature", code, "--output", tmp_path / "over.parquet")
    assert str(pq.read_table(tmp_path / "over.parquet")["over"][0].as_py().normalize()) == "0.75"
