"""A store's counters, and the log message for each change of leadership.

`telemetry` reads the counters. They count the events that this process judged as leader. Figures about a
partition's content are read from the partition itself.
"""

from __future__ import annotations

import logging

from tallymark_runtime.system.logs import LeadershipChange, leadership_changed

_log = logging.getLogger(__name__)


class StoreCounters:
    """A store's numbers since its start.

    Attributes:
        appends: payloads that were judged.
        stored: events that were accepted into the log.
        outcomes: other events, by `Reason`; REPEAT counts the events of repeated chunks, which are not judged
            again.
        leadership: changes of leadership at this node, by partition and change.
    """

    __slots__ = ("appends", "leadership", "outcomes", "stored")

    def __init__(self) -> None:
        self.appends = 0
        self.stored = 0
        self.outcomes: dict[int, int] = {}
        self.leadership: dict[tuple[int, LeadershipChange], int] = {}

    def leadership_changed(
        self, partition: int, change: LeadershipChange, *, epoch: int, reason: str, **fields: str | int
    ) -> None:
        """Count a change of leadership at this node, and log it; the arguments are those of `logs`."""
        key = partition, change
        self.leadership[key] = self.leadership.get(key, 0) + 1
        leadership_changed(_log, partition=partition, change=change, epoch=epoch, reason=reason, **fields)
