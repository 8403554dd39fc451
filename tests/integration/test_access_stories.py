"""Stories of people who reach one server by the SDK, HTTP and the command, with values worked out by hand."""

import contextlib
import datetime as dt
import json
import os
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit
from zoneinfo import ZoneInfo

import pytest

from tallymark import (
    AggType,
    Allowance,
    Cap,
    Client,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotAllowedError,
    PeriodType,
    Plan,
)
from tallymark.testing import Server

ADMIN_KEY = "an-admin-key-for-these-stories-only"
RIGHTS = ["read", "ingest", "manage", "credit"]
pytestmark = [
    pytest.mark.long,
    pytest.mark.tallymark(definitions=False, start="2027-02-28", admin_key=ADMIN_KEY),
]


def http(server, key, path, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(server.url + path, data, {"Authorization": f"Bearer {key}"})
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def command(server, key, line):
    """Return what the command prints with `--json`: its result, or its error."""
    program = Path(sys.executable).with_name("tallymark")
    done = subprocess.run(
        [program, "--server", server.address, "--json", *line.split()],
        env=os.environ | {"TALLYMARK_KEY": key},
        capture_output=True,
        timeout=60,
        check=False,
    )
    return json.loads(done.stderr if done.returncode else done.stdout)


def define(client):
    for metric, feature in ("calls", "api"), ("sms", "texts"):
        client.metrics.create(
            MetricSchema(code=metric, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        client.features.create(Feature(feature, [Draw(metric)]))
    client.plans.create(Plan("pro", {"api": Allowance(1_000, limit="soft"), "texts": Allowance(50)}))
    client.keys.require()


@pytest.fixture
def server(tallymark_server):
    define(tallymark_server.client)
    return tallymark_server


def test_a_reseller_neither_sees_nor_changes_the_customers_of_another(server):
    client = server.client
    for account, calls in ("north", 300), ("south", 700):
        client.subscribe(account, "pro")
        client.caps.set(account, "api", Cap("daily", 1_000, "day"))
        client.ingest(Event(account, "calls", calls, id="job"))
    key = client.keys.create("reseller", RIGHTS, accounts=["north"]).secret
    log = list(client.operations.list())
    with Client(server.address, key=key) as reseller:
        for call in (
            lambda: reseller.bill("south"),
            lambda: reseller.entitlement("south", "api"),
            lambda: reseller.caps.set("south", "api", Cap("daily", 1, "day")),
            lambda: reseller.grant("south", "api", 5),
            lambda: reseller.void("south", "calls", id="job"),
            lambda: reseller.accounts.join("south", into="north"),
            lambda: reseller.accounts.join("north", into="south"),
            lambda: reseller.customers("api"),
        ):
            with pytest.raises(NotAllowedError):
                call()
        assert reseller.bill("north").usage[0].total == 300
    for path in "/v1/bills?", "/v1/caps?", "/v1/entitlements?feature=api&", "/v1/operations?":
        refused = http(server, key, path + "account=south")
        assert refused[0] == 403
        assert refused == http(server, key, path + "account=nobody")
    assert (
        http(server, key, "/v1/caps/remove", {"account": "south", "feature": "api", "code": "daily"})[0]
        == 403
    )
    assert command(server, key, "caps set south api daily=1/day")["error"]["code"] == "not_allowed"
    seen = http(server, key, "/v1/operations")[1]["operations"]
    assert [(one["kind"], one["accounts"]) for one in seen] == [
        ("cap_set", ["north"]),
        ("subscribe", ["north"]),
    ]
    assert list(client.operations.list()) == log
    assert (client.entitlement("south", "api").left, client.caps.list("south")[0].amount) == (300, 1_000)


def test_a_partner_for_one_metric_finds_no_trace_of_the_other_in_a_closed_bill(server):
    client = server.client
    client.subscribe("acme", "pro", billing_day=1)
    server.advance(to="2027-03-10")
    for feature in "api", "texts":
        client.caps.set("acme", feature, Cap("daily", 5_000, "day"))
    client.ingest([Event("acme", "calls", 1_300), Event("acme", "sms", 70, id="campaign")])
    server.advance(to="2027-04-03")
    client.close_bills("2027-03")
    client.void("acme", "sms", id="campaign")
    key = client.keys.create("partner", RIGHTS, metric_codes=["calls", "tallymark.grants.api"]).secret
    paths = "bills?period=2027-03&", "bills?period=2027-04&", "caps?", "entitlements/all?", "operations?"
    for path in paths:
        whole, part = (http(server, one, f"/v1/{path}account=acme") for one in (ADMIN_KEY, key))
        assert part[0] == 200
        assert "texts" in str(whole)
        assert not [word for word in ("sms", "texts") if word in str(part)], path
    shown = command(server, key, "entitlement acme")
    assert (list(shown["entitlements"]), shown["subscriptions"]) == (["api"], None)
    with Client(server.address, key=key) as partner:
        assert [(one.feature, one.over) for one in partner.bill("acme", "2027-03").features] == [("api", 300)]


def test_finance_reads_one_bill_three_ways_after_support_has_voided_an_event_of_it(server):
    client = server.client
    client.subscribe("acme", "pro", billing_day=1)
    server.advance(to="2027-03-10")
    client.ingest([Event("acme", "calls", value, id=f"job-{value}") for value in (1_000, 500, 250)])
    server.advance(to="2027-04-03")
    client.close_bills("2027-03")
    client.ingest(Event("acme", "calls", 600))
    closed = client.bill("acme", "2027-03")
    dana = client.keys.create("dana", ["read", "manage"], accounts=["acme"]).secret
    finance = client.keys.create("finance", ["read"]).secret
    void = {"account": "acme", "metric": "calls", "id": "job-500", "reason": "ticket 4711"}
    assert http(server, finance, "/v1/events/void", void)[0] == 403
    assert [http(server, dana, "/v1/events/void", void)[1]["is_new"] for _ in range(2)] == [True, False]
    with Client(server.address, key=dana) as support:
        assert not support.void("acme", "calls", id="job-500", reason="once more").is_new
    voids = [one for one in client.operations.list() if one.kind == "void"]
    assert [(one.key, one.accounts, one.reason) for one in voids] == [("dana", ["acme"], "ticket 4711")]
    assert client.bill("acme", "2027-03") == closed
    # The void takes 500 from March's calls, and as many from its overage.
    for month, expected in ("2027-03", (1_750, 750, [])), ("2027-04", (600, 0, [-500, -500])):
        bill = client.bill("acme", month)
        assert (
            bill.usage[0].total,
            bill.features[0].over,
            [one.total for one in bill.adjustments],
        ) == expected
        (document,) = http(server, finance, f"/v1/bills?account=acme&period={month}")[1]["bills"]
        differences = [int(one["difference"]) for one in document["adjustments"]]
        assert (
            int(document["usage"][0]["total"]),
            int(document["features"][0]["over"]),
            differences,
        ) == expected
        assert command(server, finance, f"bills show acme {month}") == document


def use_100_a_day(client, account, today):
    client.ingest([Event(account, "calls", 100, today - dt.timedelta(days=n, hours=12)) for n in range(7)])


def assert_run_out(client, expected):
    """Check each account's date to the hour in its entitlement, in the list, and in the list's filter."""
    hour = dt.timedelta(hours=1)
    rows = client.customers("api", order="runs_out").rows
    assert [row.account for row in rows] == sorted(expected, key=expected.get)
    for row in rows:
        date = expected[row.account]
        for found in row.entitlement, client.entitlement(row.account, "api"):
            assert abs(found.estimate.runs_out_at - date) < hour, row.account
        for before in date - hour, date + hour:
            listed = {one.account for one in client.customers("api", runs_out_before=before).rows}
            assert listed == {account for account in expected if expected[account] < before}


@pytest.mark.parametrize("zone", ["Pacific/Kiritimati", "Pacific/Pago_Pago"])
def test_credits_of_a_customer_billed_on_the_31st_last_through_short_months(server, zone):
    def local(month, day):
        return dt.datetime(2027, month, day, tzinfo=ZoneInfo(zone))

    client = server.client
    # On 5 April, 500 of the allowance are left. Credits then pay 2,000 until 30 April, 2,100 until 31 May,
    # 2,000 until 30 June, and 2,100 until 31 July.
    dates = {1_900: local(4, 29), 4_000: local(5, 30), 4_200: local(6, 11), 8_100: local(7, 30)}
    for amount in dates:
        client.subscribe(f"has-{amount}", "pro", billing_day=31, time_zone=zone)
    server.advance(to=local(4, 5))
    for amount in dates:
        use_100_a_day(client, f"has-{amount}", local(4, 5))
        client.grant(f"has-{amount}", "api", amount)
    assert_run_out(client, {f"has-{amount}": date for amount, date in dates.items()})


def test_a_yearly_allowance_from_the_31st_counts_the_leap_day(server):
    def local(*date):
        return dt.datetime(*date, tzinfo=ZoneInfo("Pacific/Kiritimati"))

    client = server.client
    client.plans.create(Plan("yearly", {"api": Allowance(36_000, every="year")}))
    # The allowance lasts 360 days. Credits pay 600 in the year with 29 February, and 500 in the next.
    dates = {500: local(2028, 3, 30), 700: local(2029, 3, 27), 1_200: local(2030, 3, 27)}
    server.advance(to=local(2027, 3, 31))
    for amount in dates:
        client.subscribe(f"has-{amount}", "yearly", time_zone="Pacific/Kiritimati")
    server.advance(to=local(2027, 4, 5))
    for amount in dates:
        use_100_a_day(client, f"has-{amount}", local(2027, 4, 5))
        client.grant(f"has-{amount}", "api", amount)
    assert_run_out(client, {f"has-{amount}": date for amount, date in dates.items()})


def test_a_modest_customer_is_served_between_oversized_requests_to_both_ports():
    with socket.create_server(("127.0.0.1", 0)) as free:
        telemetry = free.getsockname()
    with (
        Server(False, admin_key=ADMIN_KEY, telemetry=f"127.0.0.1:{telemetry[1]}") as server,
        contextlib.ExitStack() as held,
    ):
        define(server.client)
        modest, greedy = (server.client.keys.create(name, ["ingest"]).secret for name in ("modest", "greedy"))
        api = ("127.0.0.1", urlsplit(server.url).port)

        def status(address, line, headers=""):
            head = f"{line} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {greedy}\r\n{headers}\r\n"
            with socket.create_connection(address, 60) as connection, connection.makefile("rb") as response:
                connection.sendall(head.encode())
                found = int(response.readline().split()[1])
            assert (
                http(server, modest, "/v1/events", {"account": "modest", "metric": "calls", "value": 1})[0]
                == 200
            )
            return found

        for address in [api, telemetry] * 100:
            held.enter_context(socket.create_connection(address, 60)).sendall(b"GET / HTTP/1.1\r\nX: ")
        for address, line in (api, "POST /v1/events"), (telemetry, "GET /metrics"):
            assert status(address, line, f"X: {'a' * 66_000}\r\n") == 431
            assert status(address, line, "X: a\r\n" * 130) == 431
        assert status(api, f"POST /v1/events?{'a' * 9_000}") == 414
        assert status(api, "POST /v1/events", "Content-Length: 17000000\r\n") == 413
        assert status(telemetry, "GET /readyz") == 200
        assert server.client.query_realtime("modest", "calls").total == 7
