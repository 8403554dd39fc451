"""The client calls `track` and `flush`."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallymark.events.calls import AsyncIngestCalls
from tallymark.tracking.batches import RefusedEvent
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


class AsyncTrackCalls(AsyncIngestCalls):
    """The calls of an `AsyncClient` that store events in the background."""

    _track_options: TrackOptions
    _tracker: Tracker | None  # None before the first use, and after a fork

    def track(self, event: Event) -> None:
        """Queue an event, and return at once. The client stores it in the background, and retries through any outage.

        The event gets an id and the present time, unless it has them, and counts once. With the client's `outbox`, it is in
        a file when the call returns, and survives the process. Without one, `flush` or `close` the client before the process
        ends. An event that the server refuses goes to the client's `on_refused`. The call connects the client if necessary.

        Raises:
            OutboxFullError: the queue has reached `outbox_bytes`, or the disk is full. The event doesn't count.
            InvalidRequestError: the event is invalid, or the outbox's folder can't be used.
            UnavailableError: the client is closed.
        """
        (self._tracker or self._start_tracker()).track(event)

    async def flush(self, *, timeout: float | None = None) -> None:
        """Wait until the events tracked so far are stored or refused, and also those that dead processes left in the outbox.

        Raises:
            UnavailableError: some events still wait after `timeout` seconds. The client keeps sending them.
        """
        tracker = self._tracker or self._start_tracker()
        await tracker.flush(self._deadline(timeout))

    def _start_tracker(self) -> Tracker:
        """Return the tracker, on the client's loop. An application has to be able to start during an outage."""
        if self._tracker is None:
            self._connects_itself = True
            self._ready()
            self._tracker = Tracker(self, self._track_options)
        return self._tracker
