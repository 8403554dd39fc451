"""A gateway's counters, which `telemetry` reads.

Outcomes (stored, duplicates, ...) are counted per receipt, so a retried chunk is counted again. The store's
counters give the number of events in the log.
"""

from __future__ import annotations

from tallymark_runtime.monitoring.instruments import Histogram


class IngestCounters:
    """A gateway's numbers since its start.

    Attributes:
        chunks: chunks from callers, without those that were refused at once.
        events: of these chunks.
        bytes: of these chunks.
        receipts: receipts that were sent.
        stored: stored events in receipts.
        outcomes: events with another outcome in receipts, by `Reason`.
        failures: events without an outcome in receipts, by `ErrorCode`.
        refusals: requests that got an error and no receipt, by `ErrorCode`.
        receipt_ns: from a chunk's arrival to its receipt.
        append_ns: from an append's sending to its leader's answer.
        append_failures: attempts without such an answer, by `ErrorCode`.
    """

    __slots__ = (
        "append_failures",
        "append_ns",
        "bytes",
        "chunks",
        "events",
        "failures",
        "outcomes",
        "receipt_ns",
        "receipts",
        "refusals",
        "stored",
    )

    def __init__(self) -> None:
        self.chunks = 0
        self.events = 0
        self.bytes = 0
        self.receipts = 0
        self.stored = 0
        self.outcomes: dict[int, int] = {}
        self.failures: dict[int, int] = {}
        self.refusals: dict[int, int] = {}
        self.receipt_ns = Histogram()
        self.append_ns = Histogram()
        self.append_failures: dict[int, int] = {}
