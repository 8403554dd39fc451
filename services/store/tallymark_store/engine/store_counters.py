"""A store's counters, and the log message for each change of leadership.

`telemetry` reads the counters. They count the events that this process judged as leader. Figures about a
partition's content are read from the partition itself.
"""

from __future__ import annotations

import logging

from tallymark_runtime.system.logs import LeadershipChange, leadership_changed

_log = logging.getLogger(__name__)


class StoreCounters:
    """A store's counters since its start.

    Attributes:
        appends: payloads that were judged.
        stored: events that were accepted into the log.
        outcomes: the events that were not stored, by `Reason`. REPEAT counts the events of retried chunks,
            which are not judged again.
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
        """Count and log a change of leadership. The arguments are those of `logs.leadership_changed`."""
        key = partition, change
        self.leadership[key] = self.leadership.get(key, 0) + 1
        leadership_changed(_log, partition=partition, change=change, epoch=epoch, reason=reason, **fields)
