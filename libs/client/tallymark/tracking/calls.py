"""The client calls `track` and `flush`."""

from __future__ import annotations

import inspect
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallymark import hosts
from tallymark.connections.calls import closed
from tallymark.tracking.batches import AsyncErrandCalls
from tallymark.tracking.queues import MemoryQueue
from tallymark.tracking.refusals import RefusedEvent
from tallymark.tracking.tracker import Tracker, TrackOptions
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import Event

_OUTBOX_BYTES_MIN: Final = 2**16


def track_options(
    outbox: str | os.PathLike[str] | None,
    outbox_bytes: int,
    on_refused: Callable[[RefusedEvent], object] | None,
) -> TrackOptions:
    """Check a client's arguments about tracked events. Raises InvalidRequestError."""
    if outbox is not None and (not isinstance(outbox, str | os.PathLike) or not os.fspath(outbox)):
        raise InvalidRequestError(f"outbox must be the path of a folder, not {outbox!r:.80}")
    if type(outbox_bytes) is not int or outbox_bytes < _OUTBOX_BYTES_MIN:
        raise InvalidRequestError(
            f"outbox_bytes must be a whole number from {_OUTBOX_BYTES_MIN}, not {outbox_bytes!r:.40}"
        )
    if on_refused is not None and (not callable(on_refused) or inspect.iscoroutinefunction(on_refused)):
        raise InvalidRequestError("on_refused must be a plain function that takes a RefusedEvent")
    return TrackOptions(None if outbox is None else Path(outbox).absolute(), outbox_bytes, on_refused)


class AsyncTrackCalls(AsyncErrandCalls):
    """The calls of an `AsyncClient` that store events in the background."""

    _addresses: list[str]
    _track_options: TrackOptions
    _tracker: Tracker | None  # None before the first use, after a fork, and between two event loops
    _memory: MemoryQueue  # outlasts an event loop
    _starting: threading.Lock  # is held while the tracker is made

    def track(self, event: Event) -> None:
        """Queue an event, and return at once.

        The client stores it in the background, and retries through any outage. The event gets an id and the
        present time, unless it has them, and counts once. With the client's `outbox`, it is in a file when
        the call returns, and survives the process. Without one, it is lost if the process is killed before it
        is sent. An event that the server refuses goes to the client's `on_refused`. The call connects the
        client if necessary.

        Raises:
            OutboxFullError: the queue has reached `outbox_bytes`, or the disk is full. The event doesn't
                count.
            InvalidRequestError: the event is invalid, or the outbox's folder can't be used.
            UnavailableError: the client is closed.
        """
        tracker = self._tracker
        if tracker is None or not tracker.is_own[0] or tracker.loop.is_closed():
            tracker = self._start_tracker()
        tracker.track(event)

    async def flush(self, *, timeout: float | None = None) -> None:
        """Wait until the events tracked so far are stored or refused.

        The events that dead processes left in the outbox are awaited too.

        Raises:
            UnavailableError: some events still wait after `timeout` seconds. The client keeps sending them.
        """
        await self._start_tracker().flush(self._deadline(timeout))

    def _start_tracker(self) -> Tracker:
        """Return the tracker.

        An application has to be able to start during an outage, and to call from its worker threads.
        """
        hosts.notice_fork()
        loop = self._loop
        if (tracker := self._tracker) is not None and not tracker.loop.is_closed():
            return tracker
        is_on_loop = hosts.running_loop() is not None
        if is_on_loop:
            self._connects_itself = True
            loop = self._ready()
        elif self._closed:
            raise closed()
        elif loop is None or loop.is_closed():
            raise InvalidRequestError(
                "an AsyncClient needs an event loop: connect it on the loop first, or use a Client"
            )
        with self._starting:
            if self._tracker is not None:
                return self._tracker
            self._tracker = tracker = Tracker(self, self._track_options, loop, self._addresses, self._memory)
        if is_on_loop:
            self._run_tracker(tracker)
        else:
            loop.call_soon_threadsafe(self._run_tracker, tracker)
        return tracker

    def _run_tracker(self, tracker: Tracker) -> None:
        """Start a new tracker's work, on the client's loop."""
        raise NotImplementedError
