"""`Tracker`: queues events on the callers' threads, and stores them from the client's loop.

A caller never wakes the loop, which would cost more than the rest of its call. The loop polls the queue instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import msgspec

from tallymark.connections.calls import closed
from tallymark.connections.gateways import boot_ns
from tallymark.events.calls import AsyncIngestCalls
from tallymark.tracking.batches import Batches, RefusedEvent
from tallymark.tracking.outbox import Outbox
from tallymark.tracking.queues import BATCH_EVENTS_MAX, MemoryQueue, OutboxFullError, Queue, held_briefly
from tallymark.tracking.records import payload_of
from tallymark_protocol.errors import ErrorCode, Reason, TallymarkError, UnavailableError
from tallymark_protocol.model import Event
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.values.identifiers import text_of_event_id

_log = logging.getLogger("tallymark")

OUTBOX_BYTES: Final = 128 * 2**20
_BUSY_S: Final = 0.05  # between two polls of the queue, if the first one found events
_IDLE_S: Final = 0.25
_TIDY_S: Final = 1.0  # between two looks at the outbox's folder


class TrackOptions(msgspec.Struct, frozen=True):
    """A client's arguments about tracked events, and its clocks."""

    outbox: Path | None = None
    outbox_bytes: int = OUTBOX_BYTES
    on_refused: Callable[[RefusedEvent], object] | None = None
    wall_ns: Callable[[], int] = time.time_ns
    monotonic_ns: Callable[[], int] = boot_ns


class Signal:
    """Ends the present waits of tasks."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """End the waits."""
        event, self._event = self._event, asyncio.Event()
        event.set()

    async def wait(self, seconds: float | None = None) -> None:
        """Wait for `notify`, or for some time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()


def start_task(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task that works for all callers, so it doesn't inherit the context of the first one."""
    return asyncio.get_running_loop().create_task(work, context=contextvars.Context())


class Tracker:
    """The tracked events of one client in one process. Make it on the client's loop.

    Attributes:
        lock: guards `append`, and the client's shares.
        appended: how many events were queued.
        finished: how many of them, from the first on, are stored or refused.
    """

    def __init__(self, client: AsyncIngestCalls, options: TrackOptions) -> None:
        self.lock = threading.Lock()
        self.appended = 0
        self.finished = 0
        self._options = options
        self._wall_ns = options.wall_ns
        self._prefix = f"{client._rng.getrandbits(96):024x}"  # of ids and of files
        self._numbers = itertools.count()
        self._is_closed = False
        self._batches = Batches(client, options.wall_ns)
        self._outbox: Outbox | None = None
        if options.outbox is not None:
            self._outbox = Outbox(options.outbox, options.outbox_bytes, self._prefix, self.lock)
        self._queue: Queue = self._outbox or MemoryQueue(options.outbox_bytes)
        self._due, self._progress = Signal(), Signal()
        self._adopting = asyncio.Lock()  # held while orphans are sent
        self._tasks = [start_task(self._send())]
        if self._outbox is not None:
            self._tasks += [start_task(self._tidy(self._outbox)), start_task(self._watch(self._outbox))]

    # ------------------------------------------------------------ on any thread

    def track(self, event: Event) -> None:
        """Queue an event. Raises as `AsyncClient.track`."""
        now_ns = self._wall_ns()
        payload = payload_of(event, now_ns, now_ns, f"{self._prefix}-{next(self._numbers)}")
        with self.lock:
            self._append(payload)

    def append(self, event: Event, time_ns: int) -> None:
        """Queue an event with a time. The caller holds the lock. Raises as `track`."""
        self._append(payload_of(event, self._wall_ns(), time_ns, f"{self._prefix}-{next(self._numbers)}"))

    def _append(self, payload: bytes) -> None:
        if self._is_closed:
            raise closed()
        try:
            self._queue.append(payload)
            self.appended += 1
        except BaseException as error:
            # After an interrupt the event may be queued. The sender mends a count that is too high, but none that is too low.
            self.appended += not isinstance(error, OutboxFullError)
            raise

    # ------------------------------------------------------------ on the loop

    async def _send(self) -> None:
        try:
            pause_s = _BUSY_S
            while True:
                await self._due.wait(pause_s)
                try:
                    pause_s = _BUSY_S if await self._send_queued() else _IDLE_S
                except OSError as error:
                    self._batches.note_failure(error)
        finally:
            if not self._is_closed:  # the loop ends, and nobody has closed the client
                self._end()

    async def _send_queued(self) -> bool:
        """Send the events that are queued by now, and later ones while they fill batches. Return whether there were any."""
        first, wanted = self.finished, self.appended
        while self.finished < wanted or self.appended - self.finished >= BATCH_EVENTS_MAX:
            appended = self.appended
            if (payloads := self._queue.read()) is None:
                self.finished = (
                    appended  # the others were interrupted calls, or damage that the outbox reports
                )
            else:
                self._report(await self._batches.store(payloads))
                self._queue.finish()
                self.finished += len(payloads)
            self._progress.notify()
        return self.finished > first

    async def _tidy(self, outbox: Outbox) -> None:
        while True:
            await asyncio.sleep(_TIDY_S)
            try:
                outbox.tidy()
            except (OSError, UnavailableError) as error:
                self._batches.note_failure(error)

    async def _watch(self, outbox: Outbox) -> None:
        while True:
            await self._send_orphans(outbox)
            await asyncio.sleep(_TIDY_S)

    async def _send_orphans(self, outbox: Outbox) -> bool:
        """Send and delete what dead processes have left. Return False if some file can't be read."""
        is_done = True
        async with self._adopting:
            try:
                names = outbox.orphan_names()
            except OSError as error:
                self._batches.note_failure(error)
                return False
            for name in names:
                try:
                    if (orphan := outbox.adopt(name)) is not None:
                        with contextlib.closing(orphan):
                            while (payloads := orphan.read()) is not None:
                                self._report(await self._batches.store(payloads))
                                orphan.finish()
                            orphan.remove()
                except OSError as error:
                    self._batches.note_failure(error)
                    is_done = False
        return is_done

    def _report(self, refused: list[RefusedEvent]) -> None:
        if not refused:
            return
        if self._outbox is not None:
            try:
                self._outbox.add_refused(b"".join(map(_line_of, refused)))
            except OSError:
                _log.exception("%d refused events aren't written to the outbox", len(refused))
        if self._options.on_refused is None:
            for (metric, message), count in Counter(
                (one.event.metric_code, one.message) for one in refused
            ).items():
                _log.error("%d tracked events of %s are refused: %s", count, metric, message)
            return
        for one in refused:
            try:
                self._options.on_refused(one)
            except Exception:
                _log.exception(
                    "on_refused has failed for a refused event of %s: %s", one.event.metric_code, one.message
                )

    def hurry(self) -> None:
        """Poll the queue now."""
        self._due.notify()

    async def _wait_finished(self, count: int) -> None:
        """Wait until the first `count` events are stored or refused. Raises UnavailableError if the tracker ends before."""
        while self.finished < count:
            if not self._tasks:
                raise closed()
            self.hurry()
            await self._progress.wait(_BUSY_S)

    async def flush(self, deadline: float) -> None:
        """Wait for the events that are queued by now, and for orphans. Raises as `AsyncClient.flush`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self._wait_finished(self.appended)
                if self._outbox is None or await self._send_orphans(self._outbox):
                    return
        cause = self._batches.error or "the server hasn't answered"
        raise UnavailableError(
            f"tracked events aren't stored yet, and the client keeps trying: {cause}", code=ErrorCode.TIMEOUT
        )

    async def drain(self, deadline: float) -> None:
        """Accept no more events, and wait until a deadline for those that are queued."""
        self._is_closed = True
        with contextlib.suppress(UnavailableError), held_briefly(self.lock):
            pass  # a call that has seen the tracker open has ended
        with contextlib.suppress(TimeoutError, TallymarkError):
            async with asyncio.timeout_at(deadline):
                await self._wait_finished(self.appended)

    async def close(self) -> int:
        """Stop sending, after `drain`. Return how many events aren't known to be stored."""
        tasks = self._tasks
        if tasks:
            self._end()
            await asyncio.gather(*tasks, return_exceptions=True)
        return max(self.appended - self.finished, 0)

    def _end(self) -> None:
        self._is_closed = True
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if self._outbox is not None:
            # Otherwise an interrupted call still writes to the files, which stay locked until the process ends.
            with contextlib.suppress(UnavailableError), held_briefly(self.lock):
                self._outbox.close()
        if (left := self.appended - self.finished) <= 0:
            return
        if self._outbox is None:
            _log.error("%d tracked events may be lost: the client has ended before they were stored", left)
        else:
            _log.warning("%d tracked events stay in %s for the next client", left, self._options.outbox)

    def abandon(self) -> None:
        """Leave the events and the files to the parent, in the child of a fork."""
        self._is_closed = True
        if self._outbox is not None:
            self._outbox.abandon()


def _line_of(refused: RefusedEvent) -> bytes:
    """Return a line of the file of refused events."""
    event, reason = refused.event, refused.reason
    assert event.id is not None, "a tracked event has an id"
    assert event.timestamp is not None, "a tracked event has a time"
    document = {
        "account": event.account_id,
        "metric": event.metric_code,
        "value": event.value,
        "time": rfc3339(to_ns(event.timestamp)),
        "id": text_of_event_id(event.id),
        "properties": event.properties,
        "operation": event.operation_type.name.lower(),
        "reason": reason.name.lower() if isinstance(reason, Reason) else reason,
        "message": refused.message,
    }
    return msgspec.json.encode(document) + b"\n"
