"""The counters of an instance's deliveries to webhooks; `telemetry` reads them."""

from __future__ import annotations

from tallymark_alerts.webhooks.retry_schedule import OutcomeKind
from tallymark_runtime.monitoring.instruments import Histogram


class WebhookCounters:
    """An instance's counters since its start.

    Attributes:
        attempts: finished attempts, by outcome.
        letters: deliveries that became dead letters.
        attempt_ns: durations of attempts.
        delivered_ns: times from an alert's raising to its delivery, by the servers' clocks.
        writes: writes of progress.
        write_failures: failed attempts to write progress.
        lost: how often a write showed that another instance had become the owner.
    """

    __slots__ = (
        "attempt_ns",
        "attempts",
        "delivered_ns",
        "letters",
        "lost",
        "write_failures",
        "writes",
    )

    def __init__(self) -> None:
        self.attempts: dict[OutcomeKind, int] = dict.fromkeys(OutcomeKind, 0)
        self.letters = 0
        self.attempt_ns = Histogram()
        self.delivered_ns = Histogram()
        self.writes = 0
        self.write_failures = 0
        self.lost = 0
