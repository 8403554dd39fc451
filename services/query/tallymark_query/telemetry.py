"""The telemetry of a query node, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_query.counters import CANCELLED
from tallymark_query.service import QueryService
from tallymark_runtime.monitoring.telemetry import Scrape, add_codes, counter, gauge, histogram

SECONDS = histogram("tallymark_query_seconds", "Time from query to response.", "kind")
FAILURES = counter("tallymark_query_failures_total", "Failed and cancelled queries.", "kind", "code")
UNDER_WAY = gauge("tallymark_query_under_way", "Queries in progress.")
CONNECTIONS = gauge("tallymark_query_connections", "Client connections.")
LEADERLESS = gauge("tallymark_query_leaderless_partitions", "Partitions without a known leader.")


def add_query(service: QueryService, scrape: Scrape) -> None:
    """Add the present values to a scrape."""
    counters = service.counters
    for kind, latency in counters.latency_ns.items():
        scrape.add_histogram(SECONDS, latency, kind)
    for kind, failures in counters.failures.items():
        if CANCELLED in failures:
            scrape.add(FAILURES, failures[CANCELLED], kind, "cancelled")
        others = {code: count for code, count in failures.items() if code != CANCELLED}
        add_codes(scrape, FAILURES, others, kind)
    scrape.add(UNDER_WAY, counters.under_way)
    scrape.add(CONNECTIONS, service.connection_count)
    scrape.add(LEADERLESS, len(service.leaderless()))
