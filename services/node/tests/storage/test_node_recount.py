"""`tallymark recount` compares a total with a count of its events."""

import datetime as dt
import json

import pytest

from tallymark import AggType, Client, Event, MetricSchema, OperationType, Refused, UniqueType
from tallymark_node.cli.checking import recount as module

DAY = 86_400 * 10**9


@pytest.fixture(scope="module", autouse=True)
def events(server):
    """Store events of every aggregation, with duplicates, removals, and late and negative values."""
    with Client([server]) as client:
        for agg in AggType:
            unique = {"unique_type": UniqueType.STRING} if agg is AggType.COUNT_UNIQUE else {}
            unit = {"time_unit": "hour"} if agg is AggType.TIME_SUM else {}
            client.metrics.create(MetricSchema(code=agg.name.lower(), agg_type=agg, **unique, **unit))
        batch = []
        for agg in AggType:
            for i in range(60):
                is_unique = agg is AggType.COUNT_UNIQUE
                batch.append(
                    Event(
                        account_id=7,
                        metric_code=agg.name.lower(),
                        value=f"user-{i % 9}" if is_unique else (i % 13 - 6) * 10**15,
                        timestamp=1_750_000_000 * 10**9 - (i * 7 % 60) * DAY // 4,
                        id=f"{i % 50}" if agg is AggType.SUM else None,
                        operation_type=OperationType.REMOVE
                        if is_unique and i % 5 == 0
                        else OperationType.NONE,
                    )
                )
        client.ingest(batch)


@pytest.mark.ci
@pytest.mark.parametrize("agg", list(AggType))
@pytest.mark.parametrize(
    "choice", [["--period", "all"], ["--from", "2025-06-03", "--to", "2025-06-12T05:00"]]
)
def test_a_recount_equals_the_total(tally, agg, choice):
    """It does for every aggregation, over all time and over a range that ends within a day.

    Another account has no events.
    """
    result = tally("recount", 7, agg.name.lower(), *choice, "--json", "--events")
    found = json.loads(result.stdout)
    assert found["differs"] == []
    assert found["running"] == found["recounted"]
    in_range = [event for event in found["events"] if event["time"] >= found["start"]]
    assert 0 < found["recounted"]["count"] == len(in_range) <= 60
    assert in_range == found["events"] or agg.name.startswith(
        "TIME_"
    )  # earlier changes bring the amount along
    empty = json.loads(tally("recount", 8, agg.name.lower(), *choice, "--json").stdout)
    assert empty["recounted"]["count"] == 0
    shown = tally("recount", 7, agg.name.lower(), *choice).stdout
    assert "they are the same" in shown


def test_a_removal_frees_a_seat_that_a_fast_host_added(tally, server):
    """The host's clock is 25 seconds ahead, and the server gives the removal its time.

    LATEST takes the later event, too.
    """
    with Client([server]) as client:
        client.ingest(Event(21, "latest", 1))
        fast = client.query_realtime(21, "latest").value.last_event_at + dt.timedelta(seconds=25)
        client.ingest([Event(21, "count_unique", "ada", fast), Event(21, "latest", 9, fast)])
        client.ingest(
            [
                Event(21, "count_unique", "ada", operation_type=OperationType.REMOVE),
                Event(21, "latest", 4),
            ]
        )
        assert client.query_realtime(21, "count_unique").value.unique == 0
        latest = client.query_realtime(21, "latest").value
        assert latest.last_value == 4
        assert latest.last_event_at < fast
    for code, count in (("count_unique", 2), ("latest", 3)):
        found = json.loads(tally("recount", 21, code, "--period", "all", "--json").stdout)
        assert (found["recounted"]["count"], found["differs"]) == (count, [])


def test_a_recount_counts_refused_events(tally, server):
    """It counts duplicates, and rejected events by reason, of the given account, metric and range only."""
    event = Event(account_id=11, metric_code="sum", value=5, timestamp=1_750_000_000 * 10**9, id="once")
    wrong = Event(
        account_id=11,
        metric_code="sum",
        timestamp=1_750_000_000 * 10**9,
        operation_type=OperationType.REMOVE,
    )
    other = Event(account_id=12, metric_code="sum", value=5, timestamp=1_750_000_000 * 10**9, id="once")
    for _ in range(3):
        with Client([server]) as client:
            client.ingest([event, wrong, other])
    found = json.loads(tally("recount", 11, "sum", "--period", "all", "--json").stdout)
    assert found["recounted"]["count"] == 1
    assert found["refused"] == {"duplicates": 2, "rejected": {"BAD_OPERATION": 3}, "since": None}
    shown = tally("recount", 11, "sum", "--period", "all").stdout
    assert "not stored, and not counted: duplicates: 2, BAD_OPERATION: 3" in shown
    later = tally("recount", 11, "sum", "--from", "2025-06-16", "--to", "2025-06-17", "--json")
    assert json.loads(later.stdout)["refused"] == {"duplicates": 0, "rejected": {}, "since": None}


def test_a_recount_says_since_when_it_counts_refused_events():
    """Refused events are only in the log, and the beginning of the log may be dropped."""
    since = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC)
    told = module._told(Refused(duplicates=1, rejected={}, since=since))
    assert told.startswith(
        "not stored, and not counted, since 2026-01-02 03:04:05 UTC: duplicates: 1, rejected: 0"
    )
    assert "is gone" in told


def test_a_recount_that_differs_from_the_total_exits_with_1(tally, monkeypatch):
    """The command says that the two numbers differ."""
    monkeypatch.setattr(module.Recount, "facts", lambda self: {"count": self.count, "sum": self.sum + 1})
    result = tally("recount", 7, "sum", "--period", "all", status=1)
    assert "they differ" in result.stdout
