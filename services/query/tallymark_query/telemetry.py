"""The telemetry of a query node, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_query.counters import CANCELLED
from tallymark_query.service import QueryService
from tallymark_runtime.monitoring.telemetry import NS, Family, Scrape, add_codes

SECONDS = Family(
    "tallymark_query_seconds",
    "histogram",
    "Time from query to response.",
    ("kind",),
    scale=NS,
)
FAILURES = Family(
    "tallymark_query_failures_total",
    "counter",
    "Failed and cancelled queries.",
    ("kind", "code"),
)
UNDER_WAY = Family("tallymark_query_under_way", "gauge", "Queries in progress.")
CONNECTIONS = Family("tallymark_query_connections", "gauge", "Client connections.")
LEADERLESS = Family("tallymark_query_leaderless_partitions", "gauge", "Partitions without a known leader.")


class QueryTelemetry:
    """Reads a query node's telemetry. Give it to `Telemetry.add`."""

    def __init__(self, service: QueryService) -> None:
        self._service = service

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values."""
        counters = self._service.counters
        for kind, latency in counters.latency_ns.items():
            scrape.add_histogram(SECONDS, latency, kind)
        for kind, failures in counters.failures.items():
            if CANCELLED in failures:
                scrape.add(FAILURES, failures[CANCELLED], kind, "cancelled")
            others = {code: count for code, count in failures.items() if code != CANCELLED}
            add_codes(scrape, FAILURES, others, kind)
        scrape.add(UNDER_WAY, counters.under_way)
        scrape.add(CONNECTIONS, self._service.connection_count)
        scrape.add(LEADERLESS, len(self._service.leaderless()))
