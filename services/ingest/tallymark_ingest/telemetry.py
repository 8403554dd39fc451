"""A gateway's telemetry, read from its counters and its core at each scrape.

The counters are based on the responses to callers, so a retried chunk is counted again.
"""

from __future__ import annotations

from tallymark_ingest.server import GatewayServer
from tallymark_runtime.monitoring.telemetry import NS, Family, Scrape, add_codes, add_outcomes

CHUNKS = Family("tallymark_ingest_chunks_total", "counter", "Chunks received.")
EVENTS = Family("tallymark_ingest_events_total", "counter", "Events received.")
BYTES = Family("tallymark_ingest_bytes_total", "counter", "Bytes of received chunks.")
RECEIPTS = Family("tallymark_ingest_receipts_total", "counter", "Receipts sent.")
# `outcome` is "stored", or the reason why an event was not stored.
OUTCOMES = Family(
    "tallymark_ingest_outcomes_total",
    "counter",
    "Events by outcome in receipts.",
    ("outcome",),
)
UNRESOLVED = Family(
    "tallymark_ingest_unresolved_events_total",
    "counter",
    "Events without an outcome in receipts.",
    ("code",),
)
REFUSALS = Family(
    "tallymark_ingest_refusals_total",
    "counter",
    "Requests answered by an error.",
    ("code",),
)
RECEIPT_SECONDS = Family(
    "tallymark_ingest_receipt_seconds", "histogram", "Time from chunk to receipt.", scale=NS
)
APPEND_SECONDS = Family(
    "tallymark_ingest_append_seconds",
    "histogram",
    "Time from append to the leader's response.",
    scale=NS,
)
APPEND_FAILURES = Family(
    "tallymark_ingest_append_failures_total",
    "counter",
    "Failed appends, mostly retried.",
    ("code",),
)
PENDING_BYTES = Family(
    "tallymark_ingest_pending_bytes", "gauge", "Memory of unfinished requests and appends."
)
OPEN_REQUESTS = Family("tallymark_ingest_open_requests", "gauge", "Unanswered requests.")
FULL = Family("tallymark_ingest_full", "gauge", "1 while requests wait for memory.")
CONNECTIONS = Family("tallymark_ingest_connections", "gauge", "Client connections.")
LEADERLESS = Family("tallymark_ingest_leaderless_partitions", "gauge", "Partitions without a known leader.")


class IngestTelemetry:
    """Reads a gateway's telemetry. Give it to `Telemetry.add`."""

    def __init__(self, server: GatewayServer) -> None:
        self._server = server

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values."""
        core = self._server.core
        counters = core.counters
        scrape.add(CHUNKS, counters.chunks)
        scrape.add(EVENTS, counters.events)
        scrape.add(BYTES, counters.bytes)
        scrape.add(RECEIPTS, counters.receipts)
        add_outcomes(scrape, OUTCOMES, counters.stored, counters.outcomes)
        add_codes(scrape, UNRESOLVED, counters.failures)
        add_codes(scrape, REFUSALS, counters.refusals)
        scrape.add_histogram(RECEIPT_SECONDS, counters.receipt_ns)
        scrape.add_histogram(APPEND_SECONDS, counters.append_ns)
        add_codes(scrape, APPEND_FAILURES, counters.append_failures)
        scrape.add(PENDING_BYTES, core.pending_bytes)
        scrape.add(OPEN_REQUESTS, core.open_requests)
        scrape.add(FULL, core.is_full)
        scrape.add(CONNECTIONS, self._server.connection_count)
        scrape.add(LEADERLESS, len(self._server.leaderless()))
