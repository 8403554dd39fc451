"""What a business expects when time passes, on servers of `tallymark.testing`."""

import datetime as dt
import json
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from standardwebhooks import Webhook

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    Cap,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    Plan,
    Rollover,
)

pytestmark = [
    pytest.mark.ci,
    pytest.mark.tallymark(definitions=False, start="2027-01-01", close_after_days=3),
]


def at(*parts):
    return dt.datetime(*parts, tzinfo=dt.UTC)


@pytest.fixture
def client(tallymark_server):
    client = tallymark_server.client
    client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR))
    client.features.create(Feature("api", [Draw("calls")], alert_at_percent=[100]))
    client.plans.create(Plan("free", {"api": Allowance(100)}, default=True))
    client.plans.create(Plan("pro", {"api": Allowance(1_000, rollover=Rollover(max=2_000, months=3))}))
    return client


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.posts.append((dict(self.headers), body))
        self.send_response(self.server.statuses.pop(0) if self.server.statuses else 200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def endpoint():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.posts, server.statuses, server.url = [], [], f"http://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_fourteen_months_of_a_plan_with_rollover_give_fourteen_closed_bills(tallymark_server, client):
    client.subscribe("acme", "pro")
    left = []
    for month in range(14):
        client.track(Event("acme", "calls", 600 + month))
        tallymark_server.advance(months=1)
        left.append(client.entitlement("acme", "api").left)
    assert left[:4] == [1_400, 1_799, 2_197, 2_594]
    assert left[-1] == 3_000
    assert client.bill("acme", "2028-02").state == "ended"
    tallymark_server.advance(days=3)
    for month in range(14):
        bill = client.bill("acme", f"{2027 + month // 12}-{month % 12 + 1:02}")
        assert (bill.state, bill.usage[0].total) == ("closed", 600 + month)


@pytest.mark.tallymark(partition_count=4)
def test_one_long_move_closes_each_bill_on_its_own_day(tallymark_server, client):
    client.ingest(Event("calendar", "calls", 5))
    tallymark_server.advance(to="2027-01-17T09:00:00Z")
    client.subscribe("acme", "pro")
    tallymark_server.advance(months=6)
    assert client.bill("calendar", "2027-01").closed_at.date() == dt.date(2027, 2, 4)
    closed = [client.bill("acme", f"2027-{month:02}").closed_at for month in range(2, 8)]
    assert [one and one.date() for one in closed] == [
        *(dt.date(2027, month, 20) for month in range(2, 7)),
        None,
    ]


def test_a_late_event_for_a_closed_bill_becomes_an_adjustment(tallymark_server, client):
    client.ingest(Event("acme", "calls", 5))
    january = tallymark_server.now()
    tallymark_server.advance(to="2027-02-10")
    client.track(Event("acme", "calls", 7, january))
    tallymark_server.advance()
    assert client.bill("acme", "2027-01").usage[0].total == 5
    assert len(client.bill("acme", "2027-02").adjustments) >= 1
    assert client.query_realtime("acme", "calls").total == 0


def test_trials_grants_reservations_and_caps_end_on_time(tallymark_server, client):
    client.plans.create(Plan("capped", {"api": Allowance(1_000, caps=[Cap("hourly", 10, "hour")])}))
    client.subscribe("trial", "pro", trial_days=14)
    client.subscribe("capped", "capped")
    client.grant("granted", "api", 50, expires_at=at(2027, 1, 10))
    client.hold("holding", "api", 40, id="job", seconds=600)
    assert client.take("capped", "calls", 10).allowed
    assert not client.take("capped", "calls").allowed

    def left():
        return [client.entitlement(name, "api").left for name in ("trial", "granted", "holding")]

    assert left() == [1_000, 150, 60]
    tallymark_server.advance(hours=1)
    assert client.take("capped", "calls").allowed
    assert left() == [1_000, 150, 100]
    tallymark_server.advance(days=9)
    assert left() == [1_000, 100, 100]
    tallymark_server.advance(days=5)
    assert left() == [100, 100, 100]


def test_local_takes_and_levels_go_by_the_test_clock(tallymark_server, client):
    client.metrics.create(
        MetricSchema(
            code="disk", agg_type=AggType.TIME_SUM, time_unit="hour", period_type=PeriodType.CALENDAR
        )
    )
    client.subscribe("acme", "pro")
    for count in (30, 20):
        assert all(client.take("acme", "calls", local=True).allowed for _ in range(count))
        client.set_level("acme", "disk", count)
        tallymark_server.advance(months=1)
    totals = [
        {line.metric_code: round(line.total) for line in client.bill("acme", month).usage}
        for month in ("2027-01", "2027-02")
    ]
    assert totals == [
        {"calls": 30, "disk": pytest.approx(30 * 744, abs=1)},
        {"calls": 20, "disk": pytest.approx(20 * 672, abs=1)},
    ]


def test_an_alert_that_time_causes_has_its_own_date_and_a_signature_that_verifies(
    tallymark_server, client, endpoint
):
    threshold = AlertThreshold(code="large", value=2_500)
    client.metrics.create(
        MetricSchema(
            code="disk",
            agg_type=AggType.TIME_SUM,
            time_unit="hour",
            period_type=PeriodType.CALENDAR,
            thresholds=[threshold],
        )
    )
    secret = client.webhooks.create(endpoint.url, metric_codes="disk").secret
    client.set_level("acme", "disk", 10)
    tallymark_server.advance(months=3)
    messages = [Webhook(secret).verify(body, headers) for headers, body in endpoint.posts]
    # 10 GB reach 2,500 GB-hours after 250 hours of each month.
    assert [one["timestamp"][:15] for one in messages] == [f"2027-{month:02}-11T10:0" for month in (1, 2, 3)]


def test_a_move_by_nothing_waits_for_webhooks_and_a_longer_one_for_their_retries(
    tallymark_server, client, endpoint
):
    endpoint.statuses += [500] * 6
    webhook = client.webhooks.create(endpoint.url)
    client.take("acme", "calls", 100)
    tallymark_server.advance()
    assert endpoint.posts
    tallymark_server.advance(days=1)
    assert len(endpoint.posts) == 7
    assert len({headers["webhook-id"] for headers, _ in endpoint.posts}) == 1
    assert [one.id for one in client.webhooks.list()] == [webhook.id]


def test_a_sender_reports_everything_though_the_move_is_longer_than_it_looks_back(
    tallymark_server, client, endpoint
):
    client.senders.create("calls", url=endpoint.url)
    client.track(Event("acme", "calls", 70))
    tallymark_server.advance(days=40)
    client.track(Event("acme", "calls", 5))
    tallymark_server.advance(minutes=63)
    reports = [json.loads(body)["data"] for _, body in endpoint.posts]
    assert [(one["from"], one["value"]) for one in reports] == [
        ("2027-01-01T00:00:00Z", "70"),
        ("2027-02-10T00:00:00Z", "5"),
    ]


def test_a_sender_with_a_live_key_is_refused(client, endpoint):
    for key in ("sk_live_1234", "rk_live_1234"):
        with pytest.raises(InvalidRequestError, match="takes no live Stripe key"):
            client.senders.create("calls", secret=key, kind="stripe", url=endpoint.url)
    assert (client.senders.list(), endpoint.posts) == ([], [])


def test_a_long_move_retries_a_sender_whose_endpoint_fails_for_a_while(tallymark_server, client, endpoint):
    endpoint.statuses += [503] * 6
    sender = client.senders.create("calls", url=endpoint.url)
    client.ingest(Event("acme", "calls", 70))
    tallymark_server.advance(days=3)
    assert [json.loads(body)["data"]["value"] for _, body in endpoint.posts] == ["70"] * 7
    state = client.senders.get(sender.id)
    assert (state.checked_at.date(), state.unclear_count, state.last_error) == (dt.date(2027, 1, 4), 0, "")


@pytest.mark.parametrize("billing_day", [None, 17])
def test_a_threshold_soon_after_a_months_start_is_reached_on_time(tallymark_server, client, billing_day):
    threshold = AlertThreshold(code="large", value=30)
    client.metrics.create(
        MetricSchema(
            code="disk",
            agg_type=AggType.TIME_SUM,
            time_unit="hour",
            period_type=PeriodType.CALENDAR,
            thresholds=[threshold],
        )
    )
    tallymark_server.advance(to="2027-01-17T20:00:00Z")
    if billing_day:
        client.subscribe("acme", "pro")
    client.set_level("acme", "disk", 10)
    tallymark_server.advance(months=2)
    day = billing_day or 1
    times = [one.triggered_at.strftime("%m-%d %H") for one in client.latest_alerts()]
    assert sorted(times) == ["01-17 23", f"02-{day:02} 03", f"03-{day:02} 03"]


@pytest.mark.long
def test_calls_during_a_move_succeed_and_count_once(tallymark_server, client):
    is_over = threading.Event()

    def send(number):
        count = 0
        while not is_over.is_set():
            if number:
                count += client.ingest(Event("acme", "calls", 1)).n_stored
            else:
                event = b'{"account": "acme", "metric": "calls", "value": 1}'
                with urllib.request.urlopen(f"{tallymark_server.url}/v1/events", event) as response:
                    count += json.load(response)["stored"]
        return count

    with ThreadPoolExecutor() as threads:
        counts = threads.map(send, range(3))
        try:
            for _ in range(40):
                tallymark_server.advance(hours=5)
        finally:
            is_over.set()
        assert sum(counts) == client.query_realtime("acme", "calls").total > 0
