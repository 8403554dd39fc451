"""Tracks which callers of an event were given a refusal, to tell whether any caller was told that the event is stored.

Several calls may use the same event id, for example when another process reruns a job. The event counts as
long as one of these calls was told that it is stored. Calls that got no response are withdrawn individually,
each by its own client, so the last withdrawal voids the event.

Refused callers are kept only in this leader's memory. Their clients retry until the event is voided or can't
be voided any more, which is how a new leader learns of them.
"""

from __future__ import annotations

from typing import Final

from tallymark_store.partition.partition import Partition

EVENTS_MAX: Final = 100_000


class RefusedCallers:
    """The refused callers of recent events, the oldest events first."""

    def __init__(self) -> None:
        self._callers: dict[tuple[int, int], set[int]] = {}

    def covers(self, partition: Partition, event: int, caller: int) -> bool:
        """Remember that a caller was told no; return whether every caller of the event was.

        Args:
            partition: of the event.
            event: the offset of the stored event.
            caller: the offset of the refused caller's event: the same, or that of a repeat.
        """
        key = partition.partition, event
        refused = self._callers.pop(key, set())
        refused.add(caller)
        self._callers[key] = refused
        if len(self._callers) > EVENTS_MAX:
            del self._callers[next(iter(self._callers))]
        return refused.issuperset([event, *partition.judged.outcomes.repeats_of(event)])
