"""The telemetry of the API, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_api.instance import ApiInstance
from tallymark_runtime.monitoring.telemetry import Scrape, counter, gauge, histogram

SECONDS = histogram("tallymark_api_seconds", "Time from HTTP request to response.", "route")
ANSWERS = counter("tallymark_api_answers_total", "HTTP responses by status.", "status")
UNDER_WAY = gauge("tallymark_api_under_way", "HTTP requests in progress.")
PENDING = gauge("tallymark_api_pending_bytes", "Bytes of the requests in progress whose bodies have arrived.")
CONNECTIONS = gauge("tallymark_api_connections", "HTTP connections.")


def add_api(service: ApiInstance, scrape: Scrape) -> None:
    """Add the present values to a scrape."""
    counters = service.counters
    for route, latency in counters.latency_ns.items():
        scrape.add_histogram(SECONDS, latency, route or "none")
    for status, count in counters.answers.items():
        scrape.add(ANSWERS, count, str(status))
    scrape.add(UNDER_WAY, counters.under_way)
    scrape.add(PENDING, service.pending_bytes)
    scrape.add(CONNECTIONS, service.connection_count)
