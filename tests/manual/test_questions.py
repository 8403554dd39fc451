"""Model-written stories of businesses, each a question of the form "what happens if…".

A model wrote the questions before it read the manual, answered them from the manual alone, and then tried
them on the product. The businesses are invented. Tallymark knows no prices, so the stories apply their own.
"""

import hmac
import json
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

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
    Rollover,
)
from tallymark.testing import Server

pytestmark = pytest.mark.long


def day(month, number):
    return datetime(2027, month, number, tzinfo=UTC)


MARCH = (day(3, 1), day(4, 1))


@contextmanager
def business(**settings):
    """A server on 1 March 2027, whose metric `calls` draws on the feature `api`."""
    with Server(definitions=False, start="2027-03-01", **settings) as server:
        metric = MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        server.client.metrics.create(metric)
        server.client.features.create(Feature("api", draws=[Draw("calls")]))
        yield server


@pytest.fixture
def server():
    with business() as server:
        yield server


@pytest.fixture
def client(server):
    return server.client


def left(client, account):
    return client.entitlement(account, "api").left


def april_fees(client, account, prices):
    lines = client.bill(account, "2027-04").plans
    days = [(line.period.end - line.period.start) / timedelta(days=1) for line in lines]
    return [prices[line.plan] * line.quantity * n / 30 for line, n in zip(lines, days, strict=True)]


def test_a_switch_of_plans_keeps_the_trial(server, client):
    """What happens if Acme starts a 14-day trial of Basic on 1 March, and switches to Pro on 6 March?"""
    client.plans.create(Plan("basic", {"api": Allowance(1_000)}))
    client.plans.create(Plan("pro", {"api": Allowance(5_000)}))
    first = client.subscribe("acme", "basic", trial_days=14, after_trial="continue")
    assert client.take("acme", "calls", 300)

    server.advance(to=day(3, 6))
    second = client.subscribe("acme", "pro", trial_days=14, after_trial="continue")
    assert (second.plan, second.state, second.trial_ends_at) == ("pro", "trial", first.trial_ends_at)
    assert second.trial_ends_at.date() == day(3, 15).date()
    assert left(client, "acme") == 4_700

    server.advance(to=day(3, 16))
    assert left(client, "acme") == 5_000
    lines = client.bill("acme", "2027-03").plans
    assert [(line.plan, line.is_trial) for line in lines] == [("basic", True), ("pro", True), ("pro", False)]
    assert lines[-1].period.start == first.trial_ends_at


def test_a_retried_renewal_counts_once(server, client):
    """What happens if Birch, which paid on 1 March, renews early on 30 March, and the call is retried?"""
    client.plans.create(Plan("basic", {"api": Allowance(1_000)}))
    client.subscribe("birch", "basic", anchor=day(3, 1))
    assert client.take("birch", "calls", 900)

    server.advance(to=day(3, 30))
    assert client.subscribe("birch", "basic", first_month="new", anchor=day(3, 30)).term_ends_at == day(4, 30)
    assert client.take("birch", "calls", 200).left == 800
    for days in (0, 1, 5):
        server.advance(days=days)
        retried = client.subscribe("birch", "basic", first_month="new", anchor=day(3, 30))
        assert (retried.term_ends_at, left(client, "birch")) == (day(4, 30), 800)


def test_a_retried_extension_counts_once(server, client):
    """What happens if Birch's prepaid March is extended to 1 May on 30 March, and the call is retried?"""
    client.plans.create(Plan("basic", {"api": Allowance(1_000)}))
    client.subscribe("birch", "basic", ends_at=day(4, 1))
    assert client.take("birch", "calls", 900)

    server.advance(to=day(3, 30))
    for _ in range(2):
        assert client.subscribe("birch", "basic", ends_at=day(5, 1)).ends_at == day(5, 1)
        assert left(client, "birch") == 100
    server.advance(to=day(4, 1))
    assert left(client, "birch") == 1_000
    server.advance(to=day(5, 1))
    assert not client.take("birch", "calls")


def test_an_upgrade_splits_the_fee(server, client):
    """What happens if Cedar upgrades from a plan of $30 to a plan of $90 on 16 April?"""
    client.plans.create(Plan("small", {"api": Allowance(1_000)}))
    client.plans.create(Plan("large", {"api": Allowance(5_000)}))
    client.subscribe("cedar", "small")
    server.advance(to=day(4, 16))
    client.subscribe("cedar", "large")
    server.advance(to=day(5, 1))
    assert april_fees(client, "cedar", {"small": 30, "large": 90}) == pytest.approx([15, 45], abs=0.005)


def test_a_rollover_stops_at_its_maximum(server, client):
    """What happens if Dune has 1,000 a month, may carry 500, and uses 200 in March?"""
    client.plans.create(Plan("rolling", {"api": Allowance(1_000, rollover=Rollover(max=500))}))
    client.subscribe("dune", "rolling")
    assert client.take("dune", "calls", 200)
    server.advance(to=day(4, 1))
    assert left(client, "dune") == 1_500


def test_added_seats_are_billed_for_half_a_month(server, client):
    """What happens if Elm has 5 seats at $10, and goes up to 8 on 16 April?"""
    client.plans.create(Plan("team", {"api": Allowance(100, per_seat=True)}))
    client.subscribe("elm", "team", quantity=5)
    server.advance(to=day(4, 16))
    client.change_subscription("elm", "team", quantity=8)
    server.advance(to=day(5, 1))
    assert april_fees(client, "elm", {"team": 10}) == pytest.approx([25, 40], abs=0.005)


def test_a_cancellation_waits_for_the_end_of_the_term(server, client):
    """What happens if Fir, a subscriber since 1 March, cancels on 10 March?"""
    client.plans.create(Plan("basic", {"api": Allowance(1_000)}))
    client.subscribe("fir", "basic")
    server.advance(to=day(3, 10))
    client.cancel("fir")
    server.advance(to=day(3, 31))
    assert client.take("fir", "calls")
    server.advance(to=day(4, 1))
    assert not client.take("fir", "calls")
    assert client.bill("fir", "2027-04").plans == []


def test_a_refusal_beside_a_reservation_costs_nothing(client):
    """What happens if Gale reserves 80 of 100 credits, is refused 30 more, and then settles with 50?"""
    client.grant("gale", "api", 100)
    assert client.hold("gale", "api", 80, id="job")
    refused = client.take("gale", "calls", 30, id="second")
    assert (refused.allowed, refused.left) == (False, 20)
    assert refused.retry_after == pytest.approx(600, abs=60)

    client.settle("gale", "api", "job", {"calls": 50})
    assert left(client, "gale") == 50
    again = client.take("gale", "calls", 30, id="second")
    assert (again.allowed, again.left) == (True, 20)


def test_a_crashed_workers_reservation_expires(server, client):
    """What happens if Heath's worker reserves 60 of 100 credits for 5 minutes, and crashes?"""
    client.grant("heath", "api", 100)
    assert client.hold("heath", "api", 60, id="job", seconds=300)
    assert left(client, "heath") == 40
    server.advance(minutes=6)
    assert left(client, "heath") == 100


def test_expiring_credits_are_used_first(server, client):
    """What happens if Iris has 500 bought credits and 100 that expire on 15 March, and uses 60 before?"""
    client.grant("iris", "api", 500, paid=True)
    client.grant("iris", "api", 100, expires_at=day(3, 15))
    server.advance(to=day(3, 10))
    assert client.take("iris", "calls", 60).left == 540
    server.advance(to=day(3, 16))
    assert left(client, "iris") == 500


def test_a_greedy_caller_gets_only_its_credits(server, client):
    """What happens if Jade sends 200 takes in parallel, over 10 connections, against 50 credits?"""
    client.grant("jade", "api", 50)
    with ExitStack() as stack:
        callers = [stack.enter_context(Client(server.address)) for _ in range(10)]
        with ThreadPoolExecutor(50) as pool:
            taken = list(pool.map(lambda n: callers[n % 10].take("jade", "calls").allowed, range(200)))
    assert (sum(taken), left(client, "jade")) == (50, 0)
    line = client.bill("jade").features[0]
    assert (line.used, line.over) == (50, 0)


def test_a_bill_has_the_quantity_for_graduated_prices(server, client):
    """What happens if Kite makes 15,000 calls in March, the first 10,000 at 1 cent and the rest at half?"""
    client.plans.create(Plan("metered", {"api": Allowance(0, limit="soft")}))
    client.subscribe("kite", "metered")
    client.ingest([Event("kite", "calls", 5_000) for _ in range(3)])
    server.advance(to=day(4, 1))
    line = client.bill("kite", "2027-03").features[0]
    assert (line.over, line.over_hard_limit) == (15_000, 0)  # $100 + $25


def test_a_correction_of_a_closed_month_is_a_credit(server, client):
    """What happens if Lark's March is closed with 1,000 calls, and 400 of them are removed on 5 April?"""
    client.plans.create(Plan("metered", {"api": Allowance(0, limit="soft")}))
    client.subscribe("lark", "metered")
    client.ingest([Event("lark", "calls", 600, id="good"), Event("lark", "calls", 400, id="wrong")])
    server.advance(to=day(4, 5))
    client.close_bills("2027-03")
    preview = client.corrections.preview("calls", MARCH, account="lark", id_prefix="wrong")
    client.corrections.apply(preview, "wrong calls")

    march = client.bill("lark", "2027-03")
    assert (march.state, march.features[0].over) == ("closed", 1_000)
    changes = [line.change for line in client.bill("lark", "2027-04").adjustments]
    assert {change.metric_code: change.difference for change in changes} == {
        "calls": -400,
        "tallymark.overage.api": -400,
    }


def test_a_daily_cap_refuses_until_midnight(server, client):
    """What happens if Moss has 1,000 credits and a cap of 100 a day, and asks for a 101st on 3 March?"""
    client.grant("moss", "api", 1_000)
    client.caps.set("moss", "api", Cap("daily", 100, "day"))
    server.advance(to=day(3, 3) + timedelta(hours=12))
    assert client.take("moss", "calls", 100)
    refused = client.take("moss", "calls")
    assert (refused.allowed, refused.cap, refused.left) == (False, "daily", 900)
    assert refused.retry_after == pytest.approx(12 * 3_600, abs=60)
    server.advance(to=day(3, 4))
    assert client.take("moss", "calls").left == 899


def test_a_budget_limits_the_bill(server, client):
    """What happens if Nook has 100 calls included and a budget of $50 at 10 cents, and wants a 601st?"""
    client.plans.create(Plan("soft", {"api": Allowance(100, limit="soft")}))
    client.subscribe("nook", "soft")
    client.caps.set("nook", "api", Cap("budget", 500, "month", counts="overage"))
    assert client.take("nook", "calls", 600)
    refused = client.take("nook", "calls")
    assert (refused.allowed, refused.cap) == (False, "budget")
    server.advance(to=day(4, 1))
    line = client.bill("nook", "2027-03").features[0]
    assert (line.included, line.over, line.over_hard_limit) == (100, 500, 0)


class Stripe(BaseHTTPRequestHandler):
    """A mock of Stripe with one subscription. The stand-in can't fail a payment or delay a webhook."""

    def do_GET(self):
        path, subscription = urlsplit(self.path).path, self.server.subscription
        lists = {"/v1/subscriptions": [subscription] if subscription else []}
        found = {"object": "list", "has_more": False, "data": lists.get(path, [])}
        body = json.dumps(subscription if path.startswith("/v1/subscriptions/") else found).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args):
        pass


@pytest.fixture
def stripe():
    with ThreadingHTTPServer(("127.0.0.1", 0), Stripe) as mock:
        mock.subscription = None
        threading.Thread(target=mock.serve_forever, daemon=True).start()
        yield mock
        mock.shutdown()


@pytest.fixture
def follower(stripe):
    url = f"http://127.0.0.1:{stripe.server_port}"
    with business(stripe_url=url, stripe_key="sk_test_mock", stripe_webhook_secret="whsec_mock") as server:
        server.client.plans.create(Plan("basic", {"api": Allowance(1_000)}, stripe_prices=["price_basic"]))
        yield server


def change_at_stripe(stripe, server, kind, status):
    """Change the subscription now, and return Stripe's event."""
    now, before = server.now(), stripe.subscription
    start, seconds = int(day(3, 1).timestamp()), int(now.timestamp())
    item = {
        "id": "si_1",
        "quantity": 1,
        "price": {
            "id": "price_basic",
            "lookup_key": None,
            "recurring": {"interval": "month", "interval_count": 1, "usage_type": "licensed"},
        },
        "current_period_start": int(day(now.month, 1).timestamp()),
        "current_period_end": int(day(now.month + 1, 1).timestamp()),
    }
    stripe.subscription = {
        "id": "sub_1",
        "object": "subscription",
        "customer": "cus_1",
        "status": status,
        "created": start,
        "start_date": start,
        "billing_cycle_anchor": start,
        "ended_at": seconds if status == "canceled" else None,
        "cancel_at_period_end": False,
        **dict.fromkeys(
            ["cancel_at", "canceled_at", "trial_start", "trial_end", "pause_collection", "schedule"]
        ),
        "items": {"object": "list", "has_more": False, "data": [item]},
    }
    data = {"object": stripe.subscription}
    if before and kind == "updated":
        data["previous_attributes"] = {"status": before["status"]}
    kind = f"customer.subscription.{kind}"
    return {
        "id": f"evt_{seconds}_{status}",
        "type": kind,
        "created": seconds,
        "livemode": False,
        "data": data,
    }


def deliver(server, event):
    body, now = json.dumps(event), int(time.time())  # noqa: TID251 (signatures go by the machine's clock)
    signature = hmac.new(b"whsec_mock", f"{now}.{body}".encode(), "sha256").hexdigest()
    headers = {"Stripe-Signature": f"t={now},v1={signature}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{server.url}/v1/stripe/webhook", body.encode(), headers)
    urllib.request.urlopen(request, timeout=30).close()
    server.advance(minutes=1)


def test_a_stale_webhook_revives_no_subscription(stripe, follower):
    """What happens if Oak's subscription is deleted on 10 March, and an older "active" webhook follows?"""
    client = follower.client
    assert client.ingest(Event("cus_1", "calls", 0))  # an existing account with the customer's id is mapped
    deliver(follower, change_at_stripe(stripe, follower, "created", "active"))
    assert left(client, "cus_1") == 1_000

    follower.advance(to=day(3, 9))
    stale = change_at_stripe(stripe, follower, "updated", "active")
    follower.advance(to=day(3, 10))
    deliver(follower, change_at_stripe(stripe, follower, "deleted", "canceled"))
    assert not client.take("cus_1", "calls")
    deliver(follower, stale)
    assert not client.take("cus_1", "calls")
    [line] = client.bill("cus_1", "2027-03").plans
    assert line.period.end.date() == day(3, 10).date()


def test_a_failed_payment_keeps_access_until_stripe_gives_up(stripe, follower):
    """What happens if Pine's payment fails on 1 April, and Stripe marks it unpaid on 15 April?"""
    client = follower.client
    assert client.ingest(Event("cus_1", "calls", 0))
    deliver(follower, change_at_stripe(stripe, follower, "created", "active"))
    follower.advance(to=day(4, 1))
    deliver(follower, change_at_stripe(stripe, follower, "updated", "past_due"))
    assert client.take("cus_1", "calls", 300).left == 700

    follower.advance(to=day(4, 15))
    deliver(follower, change_at_stripe(stripe, follower, "updated", "unpaid"))
    assert not client.take("cus_1", "calls")
    assert [found.state for found in client.subscriptions("cus_1", include_paused=True)] == ["paused"]


def test_removing_duplicates_spares_a_batch_of_equal_events(server, client):
    """What happens if Quill sends 5 equal events without times and a timed one twice, and voids repeats?"""
    server.advance(to=day(3, 3) + timedelta(hours=12))
    client.ingest([Event("quill", "calls", 1) for _ in range(5)])
    for _ in range(2):
        client.ingest(Event("quill", "calls", 1, day(3, 3)))
    assert client.query("quill", "calls", MARCH).sum == 7

    server.advance(to=day(3, 4))
    preview = client.corrections.preview("calls", MARCH, account="quill", repeats=True)
    assert preview.events == 1
    client.corrections.apply(preview, "duplicates")
    assert client.query("quill", "calls", MARCH).sum == 6


def test_steady_usage_gives_a_run_out_date(server, client):
    """What happens if Reed has 1,000 credits on 1 March, and uses 50 a day for 10 days?"""
    client.grant("reed", "api", 1_000)
    for _ in range(10):
        assert client.take("reed", "calls", 50)
        server.advance(days=1)
    estimate = client.entitlement("reed", "api").estimate
    assert estimate.per_day == pytest.approx(50)
    assert abs(estimate.runs_out_at - day(3, 21)) < timedelta(hours=1)


@pytest.fixture
def guarded():
    with business(admin_key="tm_" + "story" * 8) as server:
        server.client.keys.require()
        yield server


def test_a_gateways_key_gives_itself_nothing(guarded):
    """What happens if Sage's gateway, whose key may only ingest, grants credits and changes the plan?"""
    client = guarded.client
    client.plans.create(Plan("pro", {"api": Allowance(5_000)}))
    client.grant("sage", "api", 100)
    with Client(guarded.address, key=client.keys.create("gateway", "ingest").secret) as gateway:
        assert gateway.take("sage", "calls", 10).left == 90
        with pytest.raises(NotAllowedError):
            gateway.grant("sage", "api", 1_000)
        with pytest.raises(NotAllowedError):
            gateway.subscribe("sage", "pro")
    assert left(client, "sage") == 90


def test_a_support_key_removes_no_events(guarded):
    """What happens if Teal's support, whose key may only read, reads a bill and removes 400 calls?"""
    client = guarded.client
    client.ingest(Event("teal", "calls", 400, id="disputed"))
    preview = client.corrections.preview("calls", MARCH, account="teal")
    with Client(guarded.address, key=client.keys.create("support", "read").secret) as support:
        assert support.bill("teal").features[0].used == 400
        with pytest.raises(NotAllowedError):
            support.corrections.apply(preview, "goodwill")
        with pytest.raises(NotAllowedError):
            support.void("teal", "calls", id="disputed")
    assert client.query("teal", "calls", MARCH).sum == 400
