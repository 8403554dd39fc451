"""A gateway's counters, which `telemetry` reads.

Outcomes (stored, duplicates, ...) are counted per receipt, so a retried chunk is counted again. The store's
counters give the number of events in the log.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tallymark_runtime.monitoring.instruments import Histogram


@dataclass(slots=True)
class IngestCounters:
    """A gateway's numbers since its start."""

    chunks: int = 0  # from callers, without those that were refused at once
    events: int = 0  # of these chunks
    bytes: int = 0  # of these chunks
    receipts: int = 0  # that were sent
    stored: int = 0  # stored events in receipts
    outcomes: dict[int, int] = field(default_factory=dict)  # events with another outcome, by `Reason`
    failures: dict[int, int] = field(default_factory=dict)  # events without an outcome, by `ErrorCode`
    # Requests that got an error and no receipt, by `ErrorCode`.
    refusals: dict[int, int] = field(default_factory=dict)
    receipt_ns: Histogram = field(default_factory=Histogram)  # from a chunk's arrival to its receipt
    append_ns: Histogram = field(default_factory=Histogram)  # from an append's sending to its leader's answer
    # Attempts without such an answer, by `ErrorCode`.
    append_failures: dict[int, int] = field(default_factory=dict)
