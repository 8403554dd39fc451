"""Telemetry for a role's calls to the coordinator, read from `counted` at each scrape."""

from __future__ import annotations

from tallymark_runtime.coordinator.counted import CoordinatorCounters
from tallymark_runtime.monitoring.telemetry import Scrape, add_codes, counter, histogram

SECONDS = histogram(
    "tallymark_coordinator_seconds", "Duration of coordinator calls that got a response.", "role", "operation"
)
# Unanswered calls, and calls answered by an error.
FAILURES = counter(
    "tallymark_coordinator_failures_total", "Failed calls and broken watches.", "role", "operation", "code"
)
WATCHES = counter("tallymark_coordinator_watches_total", "Watches begun.", "role")
EVENTS = counter("tallymark_coordinator_events_total", "Change events delivered by watches.", "role")
# etcd keeps all written bytes until it compacts its history.
WRITTEN = counter("tallymark_coordinator_written_bytes_total", "Bytes of keys and values written.", "role")


def add_coordinator(role: str, counters: CoordinatorCounters, scrape: Scrape) -> None:
    """Add the present values to a scrape, without operations that were never called."""
    for operation, latency in counters.latency_ns.items():
        if latency.count:
            scrape.add_histogram(SECONDS, latency, role, operation)
    for operation, failures in counters.failures.items():
        add_codes(scrape, FAILURES, failures, role, operation)
    scrape.add(WATCHES, counters.watches, role)
    scrape.add(EVENTS, counters.events, role)
    scrape.add(WRITTEN, counters.written_bytes, role)
