"""Senders of a running server, made and watched by the command; Stripe is a stand-in on loopback."""

import asyncio
import datetime as dt
import http.server
import json
import sys
import threading
import time
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest

from tallymark import (
    AggType,
    AlreadyExistsError,
    Client,
    Event,
    EventSource,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    last_month,
)
from tallymark_alerts.senders import spans
from tallymark_alerts.senders.spans import DELAY_NS
from tallymark_protocol import limits
from tallymark_protocol.messages import Amendment
from tallymark_protocol.periods.boundaries import ALL_TIME

sys.path.append(str(Path(__file__).resolve().parents[3] / "alerts" / "tests" / "senders"))
from stripe_account import HOUR, KEY, METER, StripeAccount, StripeServer

pytestmark = pytest.mark.ci

SETTINGS = {"webhook_allow_private": True, "sender_interval_s": 0.05}
NOW_NS = (time.time_ns() - DELAY_NS) // HOUR * HOUR  # the end of the last hour that is reported
START = f"{time.strftime('%Y-%m-%dT%H:00:00Z', time.gmtime(NOW_NS // 10**9 - 10 * 3_600))}"


def wait_for(condition):
    """Wait for up to half a minute until `condition()` is true, and return what it returns."""
    for _ in range(3_000):
        if found := condition():
            return found
        time.sleep(0.01)
    raise AssertionError("it didn't become so")


@pytest.fixture(scope="module")
def stripe():
    """Return a `StripeAccount` and the URL of its meter."""
    account = StripeAccount(time.time_ns)
    account.fault = ""
    started, found = threading.Event(), {}

    async def serve():
        found["loop"], found["stop"] = asyncio.get_running_loop(), asyncio.Event()
        async with StripeServer(account, fault=lambda: account.fault) as server:
            found["url"] = server.url
            started.set()
            await found["stop"].wait()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    assert started.wait(10)
    yield account, found["url"]
    found["loop"].call_soon_threadsafe(found["stop"].set)
    thread.join()


@pytest.fixture(scope="module")
def client(server):
    """Return a client of the module's server."""
    with Client(server) as client:
        yield client


def test_a_sender_from_its_creation_to_its_deletion(tally, client, stripe, tmp_path):
    """Usage arrives, also that of accounts whose customer is loaded later; and a sender that is made again
    repeats nothing.
    """
    account, url = stripe
    client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM, decimals=2))
    events = [("cus_1", 150, 5), ("cus_1", 100, 5), ("acme", 25, 3), ("cus_1", 7, 20)]
    client.ingest([Event(one, "gb", value, timestamp=NOW_NS - hours * HOUR) for one, value, hours in events])
    assert "no senders yet" in tally("senders", "list").stdout
    made = ("senders", "create", "gb", "--kind", "stripe", "--url", url, "--event-name", METER)
    made += ("--secret", KEY, "--start", START)
    shown = tally(*made).stdout
    assert "one unit of gb is reported as 100" in shown
    assert KEY not in shown
    (sender,) = json.loads(tally("senders", "list", "--json").stdout)
    sender_id = sender["id"]
    wait_for(lambda: account.sums() == {("cus_1", NOW_NS - 5 * HOUR): 250})
    wait_for(lambda: client.senders.get(sender_id).behind.accounts == 1)
    assert "0.25 from 1 account" in (shown := tally("senders", "show", sender_id).stdout)
    assert "acme" in shown
    assert "1 accounts have no customer" in tally("senders", "list").stdout

    file = tmp_path / "customers.csv"
    file.write_text("account,customer\nacme,cus_acme\n12,cus_12\n")
    assert "2 accounts have a customer" in tally("senders", "customers", file).stdout
    assert client.senders.customers()[12] == "cus_12"
    wait_for(lambda: account.totals["cus_acme", NOW_NS - 3 * HOUR] == 25)
    wait_for(lambda: not client.senders.get(sender_id).behind.accounts)

    assert "paused by a person" in tally("senders", "pause", sender_id).stdout
    client.ingest(Event("cus_1", "gb", 1, timestamp=NOW_NS - HOUR))
    wait_for(lambda: client.senders.get(sender_id).behind.accounts == 1)
    assert len(account.sums()) == 2
    tally("senders", "resume", sender_id)
    wait_for(lambda: len(account.sums()) == 3)

    assert "deleted sender" in tally("senders", "delete", sender_id, "--yes").stdout
    client.ingest(Event("cus_1", "gb", 4, timestamp=NOW_NS - HOUR))
    assert sender_id in tally(*made).stdout
    wait_for(lambda: account.totals["cus_1", NOW_NS - HOUR] == 5)
    assert account.sums()["cus_1", NOW_NS - 5 * HOUR] == 250
    ledger = f"tallymark.sent.{sender_id}"
    assert client.query("cus_1", ledger, (NOW_NS - 10 * HOUR, NOW_NS)).sum == 255
    assert ledger not in tally("export", "current").stdout
    client.senders.delete(sender_id)


def test_usage_is_reported_again_where_a_correction_moves_it(client, stripe):
    """From one hour to another, while the account's sum stays: by an amended event, and by a file's next
    version.
    """
    account, url = stripe
    client.metrics.create(MetricSchema(code="moved", agg_type=AggType.SUM))
    first, second, third = (NOW_NS - hours * HOUR for hours in (60, 58, 55))
    client.ingest([Event("cus_moved", "moved", 5, timestamp=first, id="a")])
    sender = client.senders.create("moved", kind="stripe", url=url, secret=KEY, event_name=METER, start=first)

    def sums():
        return {
            hour: amount for (customer, hour), amount in account.sums().items() if customer == "cus_moved"
        }

    wait_for(lambda: sums() == {first: 5})
    client.amend("cus_moved", "moved", id="a", timestamp=second)
    wait_for(lambda: sums() == {second: 5})
    for before, hour in ((None, first), (first, third)):
        load = client.loads.create("moved", "file", replace=before is not None)
        client.ingest([Event("cus_moved", load.code, 7, timestamp=hour)])
        client.loads.apply("moved", "file")
        wait_for(lambda hour=hour: sums() == {second: 5, hour: 7})
    client.senders.delete(sender.id)


def test_an_amount_is_reported_hour_by_hour_without_losing_fractions(client, stripe):
    """Two units make a twelfth of a unit-day in an hour. A late change corrects every later hour."""
    account, url = stripe
    client.metrics.create(MetricSchema(code="held", agg_type=AggType.TIME_SUM, time_unit="day", decimals=1))
    first = NOW_NS - 36 * HOUR
    client.ingest(Event("cus_held", "held", 20, timestamp=first))
    sender = client.senders.create("held", kind="stripe", url=url, secret=KEY, event_name=METER, start=first)

    def sums():
        return [account.totals["cus_held", first + hour * HOUR] for hour in range(36)]

    wait_for(lambda: sums() == [0, 1, 1, 1, 1, 1] * 6)
    client.ingest(Event("cus_held", "held", -20, timestamp=first + 12 * HOUR))
    wait_for(lambda: sums() == [0, 1, 1, 1, 1, 1] * 2 + [0] * 24)
    # The same usage moves by twelve hours.
    client.ingest(
        [
            Event("cus_held", "held", value, timestamp=first + hour * HOUR)
            for hour, value in ((0, -20), (12, 40), (24, -20))
        ]
    )
    wait_for(lambda: sums() == [0] * 12 + [0, 1, 1, 1, 1, 1] * 2 + [0] * 12)
    client.senders.delete(sender.id)


def test_reports_are_settled_by_hand(client, stripe, monkeypatch):
    """Not while the sender asks for their answers.

    A report that the address has taken may be missing all the same, and is made anew.
    """
    account, url = stripe
    client.metrics.create(MetricSchema(code="calls"))
    client.ingest([Event("cus_9", "calls", timestamp=NOW_NS - HOUR) for _ in range(3)])
    terms = {"kind": "stripe", "url": url, "secret": KEY, "event_name": METER, "start": NOW_NS - HOUR}
    account.fault = "after"  # the answers are lost
    made = client.senders.create("calls", **terms)
    wait_for(lambda: account.totals["cus_9", NOW_NS - HOUR] == 3)
    identifier = next(one for one in account.identifiers if one.startswith(made.id))
    with pytest.raises(InvalidRequestError, match="by itself"):
        client.senders.settle(made.id, identifier, taken=False)
    monkeypatch.setattr(limits, "SENDER_RESEND_NS", -DELAY_NS)  # as if the report were old
    assert client.senders.settle(made.id, identifier, taken=True).id == made.id
    monkeypatch.undo()
    account.fault = ""
    client.senders.settle(made.id, identifier, taken=False)
    wait_for(lambda: account.totals["cus_9", NOW_NS - HOUR] == 6)
    with pytest.raises(AlreadyExistsError):
        client.senders.settle(made.id, identifier, taken=True)
    with pytest.raises(NotFoundError, match="no report"):
        client.senders.settle(made.id, identifier[:-1] + "7", taken=True)
    with pytest.raises(InvalidRequestError, match="no report"):
        client.senders.settle(made.id, "x", taken=True)


def test_usage_that_stripe_rejects_later_is_sent_to_the_right_customer(tally, client, stripe):
    """The command says why it is behind."""
    account, url = stripe
    account.looks_later, account.customers = True, {"cus_typo"}
    client.metrics.create(MetricSchema(code="units"))
    client.senders.set_customers({"typed": "cus_tpyo"})
    client.ingest([Event("typed", "units", timestamp=NOW_NS - hours * HOUR) for hours in (2, 2, 3)])
    terms = {"kind": "stripe", "url": url, "secret": KEY, "event_name": METER, "start": NOW_NS - 3 * HOUR}
    made = client.senders.create("units", **terms)
    wait_for(lambda: client.senders.get(made.id).refused.amount == 3)
    shown = tally("senders", "show", made.id).stdout
    assert "typed: Stripe rejected it later: it is wrong" in shown
    client.senders.set_customers({"typed": "cus_typo"})
    wait_for(lambda: not client.senders.get(made.id).behind.accounts)
    sent = {hour: amount for (customer, hour), amount in account.sums().items() if customer == "cus_typo"}
    assert sent == {NOW_NS - 2 * HOUR: 2, NOW_NS - 3 * HOUR: 1}
    account.customers = None


def test_an_hour_in_which_a_billing_period_ends_is_reported_in_two_parts(client, stripe):
    """Each part has a time within its period. People may choose the first second instead of the last."""
    account, url = stripe
    half_ns = NOW_NS - HOUR // 2
    account.end_period("cus_renewed", half_ns)
    client.metrics.create(MetricSchema(code="halves", agg_type=AggType.SUM))
    client.ingest(
        [Event("cus_renewed", "halves", value, timestamp=half_ns + value) for value in (-3, -1, 0, 5, 7)]
    )
    terms = {"kind": "stripe", "url": url, "secret": KEY, "event_name": METER, "start": NOW_NS - HOUR}
    made = client.senders.create("halves", **terms, report_time="start")
    assert made.report_time == "start"
    wait_for(lambda: len(account.times["cus_renewed"]) == 2)
    assert account.times["cus_renewed"] == [((NOW_NS - HOUR) // 10**9, -4), (half_ns // 10**9, 12)]
    assert client.senders.create("halves", **terms).report_time == "start"
    assert client.senders.create("halves", **terms, report_time="end").report_time == "end"
    with pytest.raises(InvalidRequestError, match="the end or the start"):
        client.senders.create("halves", **terms, report_time="noon")
    client.metrics.create(MetricSchema(code="halves.fine", agg_type=AggType.SUM, decimals=2))
    with pytest.raises(InvalidRequestError, match=r"as 1 from another sender.*'halves.fine' as 100: give"):
        client.senders.create("halves.fine", **terms)


def test_a_sender_reports_decimal_values_if_it_is_asked_to(client, stripe):
    """The meter's price fits one kind of value, so the choice stays, also for the sender's successor."""
    account, url = stripe
    terms = {"kind": "stripe", "url": url, "secret": KEY, "event_name": METER, "start": NOW_NS - 2 * HOUR}
    for other in client.senders.list():
        client.senders.delete(other.id)
    client.metrics.create(MetricSchema(code="fine", agg_type=AggType.SUM, decimals=2))
    client.ingest(Event("cus_fine", "fine", 125, timestamp=NOW_NS - 2 * HOUR))
    made = client.senders.create("fine", **terms, in_units=True)
    assert (made.in_units, made.notes) == (True, [])
    wait_for(lambda: account.totals["cus_fine", NOW_NS - 2 * HOUR] == Decimal("1.25"))
    client.senders.delete(made.id)
    with pytest.raises(InvalidRequestError, match="has received values in units"):
        client.senders.create("fine", **terms)


def test_cloud_events_carry_totals_to_another_server(client, api):
    """Here the other server is the same one, and another metric counts what arrives."""
    client.metrics.create(MetricSchema(code="hours", agg_type=AggType.SUM, decimals=1))
    source = EventSource(type="hours", value="$.value")
    client.metrics.create(MetricSchema(code="copy", agg_type=AggType.SUM, decimals=1, source=source))
    client.ingest([Event("zoé", "hours", 15, timestamp=NOW_NS - HOUR), Event("ben", "hours", 1, timestamp=1)])
    client.senders.create("hours", url=f"http://{api.address}/v1/events", start=NOW_NS - HOUR)
    period = NOW_NS - HOUR, NOW_NS
    assert str(wait_for(lambda: client.query("zoé", "copy", period).total)) == "1.5"


def test_a_refused_key_pauses_a_sender(client, stripe):
    """The list says why. The same sender with a right key goes on."""
    client.metrics.create(MetricSchema(code="jobs"))
    client.ingest(Event("cus_1", "jobs", timestamp=NOW_NS - HOUR))
    terms = {"kind": "stripe", "url": stripe[1], "event_name": METER, "start": NOW_NS - HOUR}
    made = client.senders.create("jobs", secret="sk_test_wrong", **terms)
    paused = wait_for(lambda: client.senders.get(made.id).paused)
    assert "401: Invalid API Key provided" in paused
    assert client.senders.create("jobs", secret=KEY, **terms).id == made.id
    wait_for(lambda: any(one.startswith(made.id) for one in stripe[0].identifiers))
    assert client.senders.create("jobs", secret="sk_live_1", **terms).id != made.id
    with pytest.raises(AlreadyExistsError, match="same address and meter"):
        client.senders.create("jobs", secret=KEY, account_ids="acme", **terms)


def test_a_metric_that_is_made_anew_pauses_its_sender(client, stripe):
    """Otherwise everything reported would be taken back."""
    client.metrics.create(MetricSchema(code="brief"))
    made = client.senders.create("brief", kind="stripe", url=stripe[1], secret=KEY, event_name=METER)
    client.metrics.delete("brief")
    client.metrics.create(MetricSchema(code="brief"))
    assert "was deleted" in wait_for(lambda: client.senders.get(made.id).paused)
    with pytest.raises(InvalidRequestError, match="create another one"):
        client.senders.resume(made.id)
    client.senders.delete(made.id)
    again = client.senders.create("brief", kind="stripe", url=stripe[1], secret=KEY, event_name=METER)
    assert again.ledger_code != made.ledger_code


def test_a_metric_that_changes_pauses_its_sender(client, stripe):
    """Where late usage couldn't be found any more, or values would mean something else."""
    schema = MetricSchema(code="changing", agg_type=AggType.SUM)
    client.metrics.create(schema)
    terms = {"kind": "stripe", "url": stripe[1], "secret": KEY, "event_name": METER}
    made = client.senders.create("changing", **terms, start=NOW_NS - HOUR)
    client.metrics.update(msgspec.structs.replace(schema, retain_raw_days=1))
    assert "keeps its events for 1 days" in wait_for(lambda: client.senders.get(made.id).paused)
    with pytest.raises(InvalidRequestError, match="keeps its events"):
        client.senders.resume(made.id)
    client.metrics.update(schema)
    client.senders.resume(made.id)
    client.metrics.update(msgspec.structs.replace(schema, decimals=2))
    assert "changed to 2 decimals" in wait_for(lambda: client.senders.get(made.id).paused)
    client.ingest([Event("cus_2", "changing", 1_250, timestamp=NOW_NS - 3 * HOUR)])
    client.senders.resume(made.id)
    again = client.senders.create("changing", **terms, start=NOW_NS - 4 * HOUR)
    assert again.id == made.id
    wait_for(lambda: stripe[0].totals["cus_2", NOW_NS - 3 * HOUR] == 1_250)
    assert str(client.query("cus_2", made.ledger_code, (NOW_NS - 4 * HOUR, NOW_NS)).total) == "12.5"


def test_a_start_is_a_reading_of_the_metrics_clocks(client, stripe, tally):
    """As every date without a zone."""
    schema = MetricSchema(code="tokyo", period_type=PeriodType.CALENDAR, time_zone="Asia/Tokyo")
    client.metrics.create(schema)
    day = time.strftime("%Y-%m-%d", time.gmtime(NOW_NS // 10**9 - 3 * 86_400))
    made = ("senders", "create", "tokyo", "--kind", "stripe", "--url", stripe[1], "--secret", KEY)
    sender = json.loads(tally(*made, "--start", day, "--json").stdout)
    assert sender["start"] == (dt.datetime.fromisoformat(f"{day}T00:00:00+09:00")).astimezone(
        dt.UTC
    ).strftime("%Y-%m-%dT%H:%M:%SZ")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("top", "--secret", KEY), "only COUNT, SUM and TIME_SUM"),
        (("gone", "--secret", KEY), "no metric"),
        (("few", "--secret", KEY), "keeps its events for 7 days"),
        (("good",), "needs a secret key"),
        (("good", "--secret", "a b"), "without spaces"),
        (("good", "--secret", KEY, "--start", "2020-01-01T00:00Z"), "34 days back"),
        (("good", "--secret", KEY, "--start", "2100-01-01T00:00Z"), "future"),
        (("good", "--url", "ftp://127.0.0.1"), "https://"),
        (("good", "--kind", "cloudevents"), "needs a URL"),
    ],
)
def test_senders_that_can_not_work_are_refused(tally, client, stripe, arguments, words):
    """None of them is made, and none has a ledger."""
    for schema in (
        MetricSchema(code="good"),
        MetricSchema(code="top", agg_type=AggType.MAX),
        MetricSchema(code="few", retain_raw_days=7),
    ):
        if schema.code not in {one.code for one in client.metrics.list()}:
            client.metrics.create(schema)
    before = len(client.metrics.list())
    given = (
        ("--url", stripe[1], "--kind", "stripe")
        if "--url" not in arguments and "--kind" not in arguments
        else ()
    )
    result = tally("senders", "create", *arguments, *given, status=1 if "gone" in arguments else 2)
    assert words in result.stderr
    assert len(client.metrics.list()) == before


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("account,name\na,b\n", "the columns account and customer"),
        ("account,customer\n", "no lines"),
        ("account,customer\na,cus_1\na,cus_2\n", "two customers"),
        ("account,customer\n,cus_1\n", "line 2"),
        ("account,customer\na,é\n", "not a customer id"),
    ],
)
def test_bad_files_of_customers_are_refused(tally, tmp_path, text, words):
    """The error names the line."""
    file = tmp_path / "customers.csv"
    file.write_text(text)
    assert words in tally("senders", "customers", file, status=2).stderr


def test_senders_over_http(api, client, stripe):
    """The API has what the command has, and never takes Stripe's address for granted."""
    for other in client.senders.list():
        client.senders.delete(other.id)
    client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM, decimals=1))
    client.ingest([Event("paper", "pages", 5, timestamp=NOW_NS - HOUR)])
    wanted = {"metric": "pages", "kind": "stripe", "secret": KEY, "event_name": METER, "start": START}
    assert api("POST", "/v1/senders", {**wanted, "url": ""})[0] == 400
    assert api("POST", "/v1/senders", wanted)[0] == 400
    status, made, _ = api("POST", "/v1/senders", {**wanted, "url": stripe[1]})
    assert (status, made["start"], "secret" in made) == (201, START, False)
    path = f"/v1/senders/{made['id']}"
    wait_for(lambda: api("GET", path)[1]["without_customer"]["amount"] == "0.5")
    assert api("POST", f"{path}/pause")[1]["paused"] == "paused by a person"
    assert api("PUT", "/v1/customers", {"paper": "cus_paper"})[0] == 200
    assert api("POST", f"{path}/resume", {})[1]["paused"] == ""
    wait_for(lambda: stripe[0].totals["cus_paper", NOW_NS - HOUR] == 5)
    assert api("POST", f"{path}/settle", {"identifier": "x", "taken": True})[0] == 400
    assert made["id"] in {one["id"] for one in api("GET", "/v1/senders")[1]["senders"]}
    assert (api("DELETE", path)[0], api("GET", path)[0]) == (204, 404)


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_join_moves_nothing_that_was_reported(client, stripe, is_stored):
    """Later reports name the customer of the account that stays: its name, or the one that is stored for
    it.
    """
    account, url = stripe
    code, old, customer = f"joined{is_stored}", f"cus_old{is_stored}", f"cus_new{is_stored}"
    new, at = "stays" if is_stored else customer, NOW_NS - 2 * HOUR

    def reported():
        return account.totals[old, at], account.totals[customer, at]

    client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    client.ingest([Event(old, code, 1, at), Event(new, code, 20, at)])
    if is_stored:
        client.senders.set_customers({new: customer})
    sender = client.senders.create(code, kind="stripe", url=url, secret=KEY, event_name=METER, start=at)
    wait_for(lambda: reported() == (1, 20))
    client.accounts.join(old, into=new)
    client.ingest(Event(old, code, 300, at))
    wait_for(lambda: sum(reported()) >= 321)
    assert reported() == (1, 320)
    client.accounts.separate(old)
    client.ingest(Event(old, code, 4_000, at))
    wait_for(lambda: sum(reported()) >= 4_321)
    assert reported() == (4_001, 320)
    client.senders.delete(sender.id)


def test_cloud_events_of_a_joined_account_name_the_account_that_stays(client):
    """By its name and by its number."""
    reports = []

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            reports.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(200)
            self.send_header("content-length", "0")
            self.end_headers()

    client.metrics.create(MetricSchema(code="named"))
    client.ingest(Event("leaves", "named", timestamp=NOW_NS - HOUR))
    number = client.account_number("remains", registers=True)
    client.accounts.join("leaves", into="remains")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever).start()
        try:
            url = f"http://127.0.0.1:{receiver.server_port}/usage"
            sender = client.senders.create("named", kind="cloudevents", url=url, start=START)
            wait_for(lambda: reports)
            client.senders.delete(sender.id)
        finally:
            receiver.shutdown()
    assert (reports[0]["subject"], reports[0]["data"]["account_id"]) == ("remains", str(number))


def _report(client, stripe, code, **options):
    return client.senders.create(
        code, kind="stripe", url=stripe[1], event_name=METER, secret=KEY, start=START, **options
    )


def test_a_correction_moves_usage_below_an_equal_sum(client, stripe):
    """The account's sum and number of events stay, and only its hours change."""
    client.metrics.create(MetricSchema(code="shifted", agg_type=AggType.SUM, decimals=2))
    client.ingest(Event("cus_shifted", "shifted", 5, timestamp=NOW_NS - 4 * HOUR))
    sender = _report(client, stripe, "shifted")
    wait_for(lambda: stripe[0].totals["cus_shifted", NOW_NS - 4 * HOUR] == 5)
    (event,) = client.list_events("cus_shifted", 0, NOW_NS, metric_code="shifted")
    terms = client.corrections.preview("shifted", event, value=5).terms
    client.corrections.apply(
        msgspec.structs.replace(terms, amendment=Amendment(time_ns=NOW_NS - 3 * HOUR), may_adjust=False),
        "later",
    )
    wait_for(lambda: [stripe[0].totals["cus_shifted", NOW_NS - hours * HOUR] for hours in (4, 3)] == [0, 5])
    client.senders.delete(sender.id)


def test_a_sender_settles_adjustments_and_reports_them(client, stripe, monkeypatch):
    """An adjustment that a credit note has is left alone."""
    monkeypatch.setattr(spans, "DELAY_NS", -HOUR)  # the present hour is reported
    schema = MetricSchema(code="peak", agg_type=AggType.MAX, decimals=2, period_type=PeriodType.CALENDAR)
    client.metrics.create(schema)
    at = client.query("cus_peak", "peak", last_month()).period.start_ns
    client.ingest([Event("cus_peak", "peak", value, at, id=str(value)) for value in (7, 80, 900)])
    client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
    for value in ("900", "80"):
        client.corrections.apply(client.corrections.preview("peak", ALL_TIME, id_prefix=value), value)
    client.adjustments.settle("peak", client.adjustments.list("peak")[0].id, credit_note="CN-1")
    sender = _report(client, stripe, "tallymark.adjustments.peak", report_time="start")
    wait_for(
        lambda: (
            [amount for (customer, _), amount in stripe[0].sums().items() if customer == "cus_peak"] == [-73]
        )
    )
    assert [one.reference for one in client.adjustments.list("peak", settled=True)] == ["CN-1", sender.id]
    client.senders.delete(sender.id)


def test_only_a_sender_to_stripe_gets_the_setting_late(client, stripe, tally):
    _, url = stripe
    client.metrics.create(MetricSchema(code="nightly"))
    terms = {"kind": "stripe", "url": url, "secret": KEY, "event_name": METER}
    made = client.senders.create("nightly", **terms)
    assert made.late is None
    tally("senders", "update", made.id, "--late", "next_invoice")
    assert client.senders.create("nightly", **terms).late == "next_invoice"
    assert "goes on the next invoice" in tally("senders", "show", made.id).stdout
    with pytest.raises(InvalidRequestError, match="list or next_invoice"):
        client.senders.update(made.id, late="never")
    with pytest.raises(InvalidRequestError, match="knows no invoices"):
        client.senders.create("nightly", url=url, late="next_invoice")
    client.senders.delete(made.id)
