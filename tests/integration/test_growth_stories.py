"""Stories of accounts that return after idle months, with values that were worked out by hand.

A thousand tokens cost $1 with the small model, and $10 with the large one. A member may spend $25 a month.
By June, January's bills are closed, and its members have moved to the dimension file.
"""

import asyncio
import datetime as dt
import json
import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pytest
from server import WAIT_SECONDS_MAX, wait_until

from tallymark import (
    AggType,
    Allowance,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    Unit,
)

pytestmark = [
    pytest.mark.long,
    pytest.mark.tallymark(
        definitions=False,
        start="2027-01-10",
        close_after_days=3,
        memory_bytes=16 * 1024 * 1024,
        checkpoint_interval_seconds=0.2,
    ),
]

JANUARY = dt.datetime(2027, 1, 20, tzinfo=dt.UTC)
YEAR = dt.datetime(2027, 1, 1, tzinfo=dt.UTC), dt.datetime(2028, 1, 1, tzinfo=dt.UTC)
CROWD_BYTES = 1_500_000  # of members' names: more than stay in memory


def tokens(account, member, model, count, when=None, **options):
    return Event(account, "tokens", count, when, properties={"member": member, "model": model}, **options)


def by_member(client, account, period, **options):
    spend = client.spend(account, "ai", period, group_by="member", **options).in_units
    return {row.group["member"]: row.used for row in spend.rows}


def bytes_of_values(server):
    command = [Path(sys.executable).with_name("tallymark"), "status", "--json", "--server", server.address]
    status = subprocess.run(command, capture_output=True, check=False, timeout=WAIT_SECONDS_MAX)
    return json.loads(status.stdout)["capacity"]["node-1"]["memory"]["kinds"]["dimension_values"]


def idle_until_june(server):
    """Let five months pass, in which another account's members push all values out of memory."""
    server.advance(to="2027-06-10")
    crowd = [tokens("crowd", f"{n:01000}", "small", 1) for n in range(CROWD_BYTES // 1_000)]
    assert server.client.ingest(crowd).ok
    assert server.client.query("crowd", "tokens", YEAR).total == len(crowd)
    assert asyncio.run(wait_until(lambda: bytes_of_values(server) < CROWD_BYTES)), "the values stay in memory"


@pytest.fixture
def client(tallymark_server):
    client, keys = tallymark_server.client, [DimensionFilter(key="model"), DimensionFilter(key="member")]
    client.metrics.create(
        MetricSchema(code="tokens", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=keys)
    )
    rates = {"small": Decimal("0.001"), "large": Decimal("0.01")}
    draw = Draw("tokens", by="model", rates=rates, otherwise=Decimal("0.02"))
    caps = [Cap("member", Decimal(25), "month", per="member")]
    client.features.create(Feature("ai", [draw], unit=Unit("USD", 6), carry_debt=True, caps=caps))
    client.plans.create(Plan("team", {"ai": Allowance(Decimal(50))}))
    return client


def test_a_tax_adviser_returns_to_its_credits_its_caps_and_its_members(tallymark_server, client):
    client.grant("adviser", "ai", Decimal(100), paid=True)
    usage = [tokens("adviser", "ann", "small", 3_000), tokens("adviser", "bob", "large", 2_000)]
    assert client.ingest(usage).ok
    january = client.bill("adviser", "2027-01", group_by="member")
    idle_until_june(tallymark_server)

    ann = {"member": "ann", "model": "large"}
    assert client.entitlement("adviser", "ai").in_units.left == 77
    assert client.take("adviser", "tokens", 2_501, properties=ann).cap == "member"
    assert client.take("adviser", "tokens", 2_500, properties=ann).in_units.left == 52
    assert by_member(client, "adviser", YEAR) == {"ann": 28, "bob": 20}
    assert client.query("adviser", "tokens", YEAR, filters={"member": "ann"}).total == 5_500
    assert client.bill("adviser", "2027-01", group_by="member").usage == january.usage


def test_late_usage_and_a_void_change_an_old_months_chart_but_not_its_bill(tallymark_server, client):
    client.subscribe("firm", "team", when=YEAR[0])
    usage = [tokens("firm", "ann", "small", 3_000), tokens("firm", "bob", "large", 2_000, id="mistake")]
    assert client.ingest(usage).ok
    idle_until_june(tallymark_server)

    assert by_member(client, "firm", "2027-01", top=1) == {"bob": 20, "(others)": 3}
    late = [tokens("firm", "ann", "large", 2_000, JANUARY), tokens("firm", "carl", "large", 1_000, JANUARY)]
    assert client.ingest(late).ok
    assert by_member(client, "firm", "2027-01", top=1) == {"ann": 23, "(others)": 30}
    client.void("firm", "tokens", id="mistake")
    assert by_member(client, "firm", "2027-01", top=1) == {"ann": 23, "(others)": 10}

    tallymark_server.advance()
    closed = client.bill("firm", "2027-01")
    assert (closed.state, closed.features[0].in_units.used) == ("closed", 23)
    changes = [one.change for one in client.bill("firm", "2027-06").adjustments]
    assert sum(one.after - one.before for one in changes if one.metric_code == "tokens") == 1_000
    assert client.entitlement("firm", "ai").in_units.left == 50


def test_a_join_of_idle_accounts_moves_the_credits_that_late_usage_has_left(tallymark_server, client):
    client.grant("acme", "ai", Decimal(10), paid=True)
    client.grant("branch", "ai", Decimal(30), paid=True)
    usage = [
        tokens("acme", "ann", "small", 3_000),
        tokens("branch", "ann", "small", 1_000),
        tokens("branch", "bob", "large", 2_000),
    ]
    assert client.ingest(usage).ok
    idle_until_june(tallymark_server)

    assert client.ingest(tokens("branch", "bob", "small", 1_000, JANUARY)).ok
    assert client.accounts.join("branch", into="acme").credits == {"ai": 8_000_000}
    assert client.ingest([tokens("acme", "ann", "small", 1_000), tokens("branch", "ann", "small", 2_000)]).ok
    assert client.entitlement("acme", "ai").in_units.left == 14
    assert by_member(client, "acme", "2027-06") == {"ann": 3}
    assert by_member(client, "acme", "2027-01") == {"ann": 3}
    assert by_member(client, "branch", "2027-01") == {"ann": 1, "bob": 21}
