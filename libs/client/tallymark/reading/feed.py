"""A subscription's read-ahead buffer and cursors, as a pure object without an event loop.

Each partition has two cursors. The **reading** cursor is the position from which the next request continues.
The **covered** cursor is what `offsets()` returns: the consumer has finished with every alert below it,
because it requested the next alert. A bounded buffer lies between the two cursors. It holds alerts in arrival
order and, after each response's alerts, a marker with the positions that the response reached. The markers
move the covered cursor past alerts that don't match the filter.

The reader keeps one request in flight even while the buffer is full, because the consumer may free space
before the response arrives. An alert that doesn't fit is dropped, with all later alerts of its partition in
that response, and the reading cursor stays before it. The feed is then **behind**: the reader requests
nothing until half the buffer is free, and then requests only as many alerts as fit. The feed has caught up
once a response holds fewer alerts than requested.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Final

from tallymark_protocol.messages import AlertRecord, AlertsBatch

ASK_MAX: Final = 1_000  # alerts to ask for at once, however large the buffer is


class Feed:
    """The buffer and the cursors of one subscription."""

    def __init__(self, size: int, since: Mapping[int, int] | None) -> None:
        """Begin at `since`, or (None) at the positions that `pin` gets."""
        assert size >= 1, "a buffer holds at least one alert"
        self.dropped = 0  # how often an alert was dropped, to be read again
        self._size = size
        self._items: deque[AlertRecord | dict[int, int]] = deque()  # alerts, and markers of covered positions
        self._held = 0  # alerts among them, at most `size`
        self._reading: dict[int, int] | None = None if since is None else dict(since)
        self._covered: dict[int, int] | None = None if since is None else dict(since)
        self._handed: AlertRecord | None = None  # the alert handed out last, until it is covered
        self._is_behind = False

    @property
    def is_pinned(self) -> bool:
        """Whether the feed knows where to begin."""
        return self._reading is not None

    @property
    def reading(self) -> dict[int, int]:
        """The position from which the next answer goes on, by partition."""
        assert self._reading is not None, "a feed is pinned before it is read"
        return dict(self._reading)

    @property
    def covered(self) -> dict[int, int]:
        """The position from which a successor of this feed would go on, by partition."""
        assert self._covered is not None, "a feed is pinned before it is read"
        self._cover()
        return dict(self._covered)

    def pin(self, positions: Mapping[int, int]) -> None:
        """Begin at these positions."""
        assert self._reading is None, "a feed begins once"
        self._reading = dict(positions)
        self._covered = dict(positions)

    def wanted(self) -> int:
        """Return how many alerts to ask for now; 0 means none until the consumer takes more."""
        if not self._is_behind:
            return min(self._size, ASK_MAX)
        free = self._size - self._held
        return min(free, ASK_MAX) if 2 * free >= self._size else 0

    def add(self, batch: AlertsBatch, wanted: int) -> None:
        """Add the answer to a request for `wanted` alerts from the reading cursor on."""
        assert self._reading is not None, "a feed is pinned before it is read"
        reached = dict(self._reading)
        cut: set[int] = set()  # partitions of which an alert was dropped
        for alert in batch.alerts:
            partition = alert.partition
            if alert.position < reached.get(partition, 0):
                continue  # a faulty answer: the same alert again would break the order
            if partition in cut or self._held >= self._size:
                if partition not in cut:
                    cut.add(partition)
                    reached[partition] = alert.position
                self.dropped += 1
                continue
            self._items.append(alert)
            self._held += 1
            reached[partition] = alert.position + 1
        for partition, position in batch.next.items():
            if partition not in cut and position > reached.get(partition, 0):
                reached[partition] = position
            else:
                reached.setdefault(partition, 0)
        if cut:
            self._is_behind = True
        elif len(batch.alerts) < wanted:
            self._is_behind = False
        if reached != self._reading:
            self._reading = reached
            if self._items and isinstance(self._items[-1], dict):
                self._items.pop()  # no alert lies between the two markers, and the new one is further on
            self._items.append(reached)

    def take(self) -> AlertRecord | None:
        """Cover the alert handed out last and return the next alert, or None if there is none yet."""
        handed = self._handed
        if handed is not None:
            assert self._covered is not None, "a feed is pinned before it is read"
            self._covered[handed.partition] = handed.position + 1
            self._handed = None
        self._cover()
        if not self._items:
            return None
        alert = self._items.popleft()
        assert isinstance(alert, AlertRecord), "marks at the front have been passed"
        self._held -= 1
        self._handed = alert
        return alert

    def _cover(self) -> None:
        """Pass the marker at the front, once every alert before it is covered."""
        if self._handed is None:
            while self._items and isinstance(marker := self._items[0], dict):
                self._covered = dict(marker)
                self._items.popleft()
