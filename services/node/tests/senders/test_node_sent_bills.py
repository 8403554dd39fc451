"""What a sender's endpoint gets adds up to the bills."""

import datetime as dt
import http.server
import json
import threading
import time
from collections import Counter

import pytest
from tests.months import DAY, HOUR, NOW, at, name_of

from tallymark import AggType, Client, Event, MetricSchema, PeriodType

pytestmark = pytest.mark.ci

SETTINGS = {"webhook_allow_private": True, "sender_interval_s": 0.05}
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def code(client, request):
    """Return the code of a SUM metric; an account can have the same name."""
    code = f"m{abs(hash(request.node.name)):x}"
    client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR))
    return code


class Endpoint(http.server.ThreadingHTTPServer):
    """Takes a sender's reports."""

    def __init__(self):
        reports = self.reports = {}
        refused = self.refused = {}  # by account, how many of its reports were refused

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                report = json.loads(self.rfile.read(int(self.headers["content-length"])))
                if report["subject"] in refused:
                    refused[report["subject"]] += 1
                else:
                    reports[report["id"]] = report
                self.send_response(422 if report["subject"] in refused else 204)
                self.end_headers()

        super().__init__(("127.0.0.1", 0), Handler)

    def wait_for(self, expected, key=lambda report: report["subject"]):
        """Wait until the reports add up to some sums."""
        for _ in range(1_500):
            sums = Counter()
            for report in list(self.reports.values()):
                sums[key(report)] += int(report["data"]["value"])
            if sums == Counter(expected):
                return
            time.sleep(0.02)
        raise AssertionError(sums)


@pytest.fixture
def send(client, code):
    """Return a function that starts a sender, and returns its endpoint."""
    with Endpoint() as endpoint:
        threading.Thread(target=endpoint.serve_forever, args=(0.01,)).start()

        def start(since):
            client.senders.create(code, url=f"http://127.0.0.1:{endpoint.server_port}/", start=since)
            return endpoint

        yield start
        for sender in client.senders.list():
            client.senders.delete(sender.id)
        endpoint.shutdown()


def test_an_hour_is_cut_where_the_accounts_month_ends(client, code, send):
    """Also for an event that comes after the hour was reported."""
    edge = client.accounts.set_billing(
        code, day=(NOW - 3 * DAY).day, time_zone="Asia/Kolkata", since=f"{name_of(-3)}-01"
    ).period.start
    client.ingest([Event(code, code, 500, edge - 10 * MINUTE), Event(code, code, 7, edge + 10 * MINUTE)])
    endpoint = send(NOW - 6 * DAY)

    def is_earlier(report):
        return dt.datetime.fromisoformat(report["time"]) < edge

    endpoint.wait_for({True: 500, False: 7}, is_earlier)
    client.ingest([Event(code, code, 20, edge - MINUTE), Event(code, code, 1, edge)])
    endpoint.wait_for({True: 520, False: 8}, is_earlier)


def test_a_correction_goes_to_the_account_that_got_the_usage(client, code, send):
    when = NOW - 5 * HOUR
    client.ingest([Event("acme", code, 40, when), Event("trial", code, 300, when, id="wrong")])
    endpoint = send(NOW - DAY)
    endpoint.wait_for({"acme": 40, "trial": 300})
    client.accounts.join("trial", into="acme")
    client.ingest(Event("trial", code, 7, when))
    endpoint.wait_for({"acme": 47, "trial": 300})
    client.void("trial", code, id="wrong")
    endpoint.wait_for({"acme": 47})


def test_a_sender_settles_the_difference_that_it_reports(client, code, send):
    """Usage that wasn't reported at the closing is reported as usage."""
    month = client.accounts.set_billing(
        code, day=(NOW - 2 * DAY).day, time_zone="UTC", since=f"{name_of(-3)}-01"
    ).period
    client.ingest(Event(code, code, 40, month.start - HOUR))
    client.close_bills(client.bill(code, "last").month, account=code)
    endpoint = send(NOW - 6 * DAY)
    endpoint.wait_for({code: 40})
    client.ingest(Event(code, code, 2, month.start - HOUR))
    endpoint.wait_for({code: 42})
    assert [
        (one.change.difference, one.settled_by) for one in client.adjustments.list(code, settled=True)
    ] == [(2, "sender")]
    assert client.bill(code).adjustments == []


def test_a_sender_that_began_within_a_closed_month_settles_only_its_part(client, code, send):
    month = client.accounts.set_billing(
        code, day=(NOW - 2 * DAY).day, time_zone="UTC", since=f"{name_of(-3)}-01"
    ).period
    client.ingest([Event(code, code, 100, month.start - days * DAY, id=str(days)) for days in (1, 20)])
    endpoint = send(month.start - 3 * DAY)
    client.close_bills(client.bill(code, "last").month, account=code)
    client.ingest([Event(code, code, 30, month.start - DAY), Event(code, code, 7, month.start - 20 * DAY)])
    endpoint.wait_for({code: 130})
    assert [one.total for one in client.bill(code).adjustments] == [7]
    client.corrections.apply(client.corrections.preview(code, (at(-3), month.start), account=code), "all")
    endpoint.wait_for({code: 0})
    assert [one.total for one in client.bill(code).adjustments] == [7, -107]
    client.corrections.revert(code, "all")
    endpoint.wait_for({code: 130})
    assert [one.total for one in client.bill(code).adjustments] == [7, -107, 107]


def wait_until(condition):
    for _ in range(1_500):
        if condition():
            return
        time.sleep(0.02)
    raise AssertionError("the condition never held")


def test_an_adjustment_that_an_address_refuses_stays_open(client, code, send):
    month = client.accounts.set_billing(
        code, day=(NOW - 2 * DAY).day, time_zone="UTC", since=f"{name_of(-3)}-01"
    ).period
    client.ingest(Event(code, code, 40, month.start - HOUR))
    client.close_bills(client.bill(code, "last").month, account=code)
    endpoint = send(NOW - 6 * DAY)
    endpoint.wait_for({code: 40})
    endpoint.refused[code] = 0
    client.ingest(Event(code, code, 2, month.start - HOUR))
    wait_until(lambda: endpoint.refused[code] and client.adjustments.list(code))
    assert [one.total for one in client.bill(code).adjustments] == [2]


def test_usage_that_moves_to_after_a_senders_start_is_credited_on_the_bill(client, code, send):
    month = client.accounts.set_billing(
        code, day=(NOW - 2 * DAY).day, time_zone="UTC", since=f"{name_of(-3)}-01"
    ).period
    client.ingest(Event(code, code, 100, month.start - 20 * DAY, id="early"))
    client.close_bills(client.bill(code, "last").month, account=code)
    client.void(code, code, id="early")
    client.ingest(Event(code, code, 100, month.start - DAY))
    send(month.start - 3 * DAY).wait_for({code: 100})
    assert sum(one.total for one in client.bill(code).adjustments) == -100
