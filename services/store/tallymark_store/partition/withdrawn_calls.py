"""Tracks the withdrawn calls of each event, to decide when the event has to be voided.

A client withdraws a take if it has told its caller "refused" because no response came in time. Several calls
may use the same event id, for example when another process reruns a job. The event counts as long as one of
these calls isn't withdrawn, so only the last withdrawal voids the event.

Withdrawals are kept only in this leader's memory. Their clients retry until the event is voided or can't be
voided any more, which is how a new leader learns of them.
"""

from __future__ import annotations

from typing import Final

from tallymark_store.partition.partition import Partition

EVENTS_MAX: Final = 100_000


class WithdrawnCalls:
    """For each recent event, the calls that their clients have withdrawn; the oldest events come first."""

    def __init__(self) -> None:
        self._callers: dict[tuple[int, int], set[int]] = {}

    def record_withdrawal(self, partition: Partition, event: int, caller: int) -> bool:
        """Record that a call is withdrawn. Return whether all calls that sent the event are withdrawn now.

        Args:
            partition: the event's partition.
            event: the offset of the stored event.
            caller: the offset of the withdrawn call's own event: `event` itself, or a duplicate of it.
        """
        key = partition.partition, event
        refused = self._callers.pop(key, set())
        refused.add(caller)
        self._callers[key] = refused
        if len(self._callers) > EVENTS_MAX:
            del self._callers[next(iter(self._callers))]
        return refused.issuperset([event, *partition.judged.outcomes.repeats_of(event)])
