"""`--json` output is complete or says that there is more, and has text beside numbers that readers may
round.
"""

import datetime as dt
import json

import pytest

from tallymark import AggType, AlertThreshold, Client, Event, MetricSchema, PeriodType
from tallymark_node import output

ACCOUNT = 1_843_001_234_567_890_123
AMOUNT = 2**53 + 1
DAYS = 1_100  # more than a page of events or alerts


@pytest.fixture(scope="module", autouse=True)
def usage(server):
    """Store an event and an alert a day for one account, and numbers beyond 2^53 for another."""
    with Client([server]) as client:
        each = AlertThreshold(code="each", value=1)
        client.metrics.create(MetricSchema(code="days", period_type=PeriodType.DAY, thresholds=[each]))
        first = int(dt.datetime(2022, 1, 1, tzinfo=dt.UTC).timestamp()) * 10**9
        times = [first + day * 86_400 * 10**9 for day in range(DAYS)]
        assert client.ingest_columns("days", account_ids=1, timestamps_ns=times).n_stored == DAYS
        much = AlertThreshold(code="much", value=AMOUNT)
        client.metrics.create(
            MetricSchema(
                code="bytes", agg_type=AggType.SUM, period_type=PeriodType.LIFETIME, thresholds=[much]
            )
        )
        assert client.ingest([Event(ACCOUNT, "bytes", AMOUNT, id=AMOUNT), Event(2, "bytes")]).ok


def doubles(text):
    """Read JSON as JavaScript and jq do."""
    return json.loads(text, parse_int=float)


@pytest.mark.ci
def test_events_with_json_has_no_default_limit(tally):
    """The table ends after 100 events, and says so."""
    result = tally("events", 1, "--json")
    assert len({json.loads(line)["offset"] for line in result.stdout.splitlines()}) == DAYS
    assert result.stderr == ""
    assert "there are more than 100 events" in tally("events", 1).stdout


def test_alerts_with_json_has_no_default_limit(tally):
    """The alerts are one document on one line."""
    result = tally("alerts", 1, "--json")
    assert len({alert["id"] for alert in json.loads(result.stdout)}) == DAYS
    assert (result.stdout.count("\n"), result.stderr) == (1, "")
    assert json.loads(tally("alerts", 77, "--json").stdout) == []


@pytest.mark.ci
@pytest.mark.parametrize(
    ("command", "limit"),
    [
        (("events", 1), 7),
        (("alerts", 1), 7),
        (("alerts", 1), 1_000),
        (("top", "bytes", "--period", "all"), 1),
    ],
)
def test_json_output_that_reaches_its_limit_says_so(tally, command, limit):
    """A document on standard error says that there is more."""
    result = tally(*command, "--limit", limit, "--json")
    printed = result.stdout.splitlines() if command[0] == "events" else json.loads(result.stdout)
    assert len(printed) == limit
    told = json.loads(result.stderr)
    assert told["more"] is True
    assert f"{limit:,}" in told["message"]
    assert tally(*command, "--limit", 5_000, "--json").stderr == ""


def test_large_numbers_have_their_text_beside_them(tally):
    """JavaScript and jq round accounts, values and totals beyond 2^53."""
    account, amount = str(ACCOUNT), str(AMOUNT)
    (top, _) = doubles(tally("top", "bytes", "--period", "all", "--json").stdout)
    assert top["total"] != AMOUNT  # a double rounds the total
    names = ("account_id_text", "total_text", "sum_text", "min_text", "max_text", "last_value_text")
    assert [top[name] for name in names] == [account, *[amount] * 5]
    total = doubles(tally("usage", ACCOUNT, "bytes", "--json").stdout)
    assert (total["account_id_text"], total["total_text"]) == (account, amount)
    event = doubles(tally("events", ACCOUNT, "--json").stdout)
    assert (event["account_id_text"], event["value_text"], event["id_text"]) == (account, amount, amount)
    (alert,) = doubles(tally("alerts", ACCOUNT, "--json").stdout)
    names = ("account_id_text", "threshold_value_text", "value_at_cross_text", "last_multiple_text")
    assert [alert[name] for name in names] == [account, amount, amount, "1"]
    recounted = doubles(tally("recount", ACCOUNT, "bytes", "--events", "--json").stdout)
    assert (recounted["account_id_text"], recounted["recounted"]["sum_text"]) == (account, amount)
    assert recounted["events"] == [event]
    metrics = doubles(tally("metrics", "list", "--json").stdout)
    assert [item["value_text"] for metric in metrics for item in metric["thresholds"]] == [amount, "1"]
    made = doubles(tally("webhooks", "create", "https://example.com", "--account", ACCOUNT, "--json").stdout)
    assert made["account_ids_text"] == [account]


def test_a_scaled_total_is_text_in_both_fields(tally):
    """A missing maximum is null in both."""
    found = json.loads(tally("usage", 2, "bytes", "--scaled", "--json").stdout)
    assert (found["total"], found["total_text"]) == ("0.000001", "0.000001")
    empty = json.loads(tally("usage", 3, "bytes", "--json").stdout)
    assert (empty["total_text"], empty["max"], empty["max_text"]) == ("0", None, None)


def test_a_long_list_is_written_item_by_item(capsys):
    """The command keeps no item in memory. A list that breaks off is no valid JSON."""
    listed = output.LongList("rows")
    listed.add({"a": 1})
    assert capsys.readouterr().out == '{"rows": [{"a": 1}'
    listed.add("ü")
    listed.end({"b": [2]})
    assert json.loads('{"rows": [{"a": 1}' + capsys.readouterr().out) == {"rows": [{"a": 1}, "ü"], "b": [2]}
    output.LongList("rows").end({})
    output.LongList().end()
    assert capsys.readouterr().out == '{"rows": []}\n[]\n'
