"""Telemetry for a role's calls to the coordinator, read from `counted` at each scrape."""

from __future__ import annotations

from tallymark_runtime.coordinator.counted import CoordinatorCounters
from tallymark_runtime.monitoring.telemetry import NS, Family, Scrape, add_codes

SECONDS = Family(
    "tallymark_coordinator_seconds",
    "histogram",
    "Duration of coordinator calls that got a response.",
    ("role", "operation"),
    scale=NS,
)
# Unanswered calls, and calls answered by an error.
FAILURES = Family(
    "tallymark_coordinator_failures_total",
    "counter",
    "Failed calls and broken watches.",
    ("role", "operation", "code"),
)
WATCHES = Family("tallymark_coordinator_watches_total", "counter", "Watches begun.", ("role",))
EVENTS = Family(
    "tallymark_coordinator_events_total", "counter", "Change events delivered by watches.", ("role",)
)
# etcd keeps all written bytes until it compacts its history.
WRITTEN = Family(
    "tallymark_coordinator_written_bytes_total",
    "counter",
    "Bytes of keys and values written.",
    ("role",),
)


class CoordinatorTelemetry:
    """Reads the counters of a role's coordinator. Give it to `Telemetry.add`."""

    def __init__(self, role: str, counters: CoordinatorCounters) -> None:
        self._role = role
        self._counters = counters

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values, without operations that were never called."""
        counters = self._counters
        for operation, latency in counters.latency_ns.items():
            if latency.count:
                scrape.add_histogram(SECONDS, latency, self._role, operation)
        for operation, failures in counters.failures.items():
            add_codes(scrape, FAILURES, failures, self._role, operation)
        scrape.add(WATCHES, counters.watches, self._role)
        scrape.add(EVENTS, counters.events, self._role)
        scrape.add(WRITTEN, counters.written_bytes, self._role)
