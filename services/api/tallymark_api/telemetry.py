"""The telemetry of the API, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_api.instance import ApiInstance
from tallymark_runtime.monitoring.telemetry import NS, Family, Scrape

SECONDS = Family(
    "tallymark_api_seconds", "histogram", "Time from HTTP request to response.", ("route",), scale=NS
)
ANSWERS = Family("tallymark_api_answers_total", "counter", "HTTP responses by status.", ("status",))
UNDER_WAY = Family("tallymark_api_under_way", "gauge", "HTTP requests in progress.")
PENDING = Family(
    "tallymark_api_pending_bytes", "gauge", "Bytes of the requests in progress whose bodies have arrived."
)
CONNECTIONS = Family("tallymark_api_connections", "gauge", "HTTP connections.")


class ApiTelemetry:
    """Reads an instance's telemetry. Give it to `Telemetry.add`."""

    def __init__(self, service: ApiInstance) -> None:
        self._service = service

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values."""
        counters = self._service.counters
        for route, latency in counters.latency_ns.items():
            scrape.add_histogram(SECONDS, latency, route or "none")
        for status, count in counters.answers.items():
            scrape.add(ANSWERS, count, str(status))
        scrape.add(UNDER_WAY, counters.under_way)
        scrape.add(PENDING, self._service.pending_bytes)
        scrape.add(CONNECTIONS, self._service.connection_count)
