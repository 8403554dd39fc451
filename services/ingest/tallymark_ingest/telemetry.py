"""A gateway's telemetry, read from its counters and its core at each scrape.

The counters are based on the responses to callers, so a retried chunk is counted again.
"""

from __future__ import annotations

from tallymark_ingest.server import GatewayServer
from tallymark_runtime.monitoring.telemetry import (
    Scrape,
    add_codes,
    add_outcomes,
    counter,
    gauge,
    histogram,
)

CHUNKS = counter("tallymark_ingest_chunks_total", "Chunks received.")
EVENTS = counter("tallymark_ingest_events_total", "Events received.")
BYTES = counter("tallymark_ingest_bytes_total", "Bytes of received chunks.")
RECEIPTS = counter("tallymark_ingest_receipts_total", "Receipts sent.")
# `outcome` is "stored", or the reason why an event was not stored.
OUTCOMES = counter("tallymark_ingest_outcomes_total", "Events by outcome in receipts.", "outcome")
UNRESOLVED = counter(
    "tallymark_ingest_unresolved_events_total", "Events without an outcome in receipts.", "code"
)
REFUSALS = counter("tallymark_ingest_refusals_total", "Requests answered by an error.", "code")
RECEIPT_SECONDS = histogram("tallymark_ingest_receipt_seconds", "Time from chunk to receipt.")
APPEND_SECONDS = histogram("tallymark_ingest_append_seconds", "Time from append to the leader's response.")
APPEND_FAILURES = counter("tallymark_ingest_append_failures_total", "Failed appends, mostly retried.", "code")
PENDING_BYTES = gauge("tallymark_ingest_pending_bytes", "Memory of unfinished requests and appends.")
OPEN_REQUESTS = gauge("tallymark_ingest_open_requests", "Unanswered requests.")
FULL = gauge("tallymark_ingest_full", "1 while requests wait for memory.")
CONNECTIONS = gauge("tallymark_ingest_connections", "Client connections.")
LEADERLESS = gauge("tallymark_ingest_leaderless_partitions", "Partitions without a known leader.")


def add_ingest(server: GatewayServer, scrape: Scrape) -> None:
    """Add the present values to a scrape."""
    core = server.core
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
    scrape.add(CONNECTIONS, server.connection_count)
    scrape.add(LEADERLESS, len(server.leaderless()))
