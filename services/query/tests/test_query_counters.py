"""The counters behind a query node's telemetry."""

from tallymark_protocol.messages import QueryEvents, QueryLatest
from tallymark_query.counters import QueryCounters


def test_both_queries_for_events_count_in_their_histogram():
    counters = QueryCounters()
    counters.answered(QueryEvents(1, 0, 9), 5)
    counters.answered(QueryLatest(), 7)
    assert counters.latency_ns["events"].total == 12
