"""The counters of an instance's deliveries to webhooks; `telemetry` reads them."""

from __future__ import annotations

import msgspec

from tallymark_alerts.webhooks.retry_schedule import OutcomeKind
from tallymark_runtime.monitoring.instruments import Histogram


class WebhookCounters(msgspec.Struct):
    """An instance's counters since its start."""

    # Finished attempts, by outcome.
    attempts: dict[OutcomeKind, int] = msgspec.field(default_factory=lambda: dict.fromkeys(OutcomeKind, 0))
    letters: int = 0  # deliveries that became dead letters
    attempt_ns: Histogram = msgspec.field(default_factory=Histogram)  # durations of attempts
    # Times from an alert's raising to its delivery, by the servers' clocks.
    delivered_ns: Histogram = msgspec.field(default_factory=Histogram)
    writes: int = 0  # writes of progress
    write_failures: int = 0  # failed attempts to write progress
    lost: int = 0  # how often a write showed that another instance had become the owner
