"""Alert subscriptions of the blocking client.

The client's background thread reads alerts ahead, and the caller's thread waits for them and takes them from
the buffer. An interrupted wait therefore loses no alert, and `close` from another thread ends the wait.
"""

from __future__ import annotations

import contextlib
import threading
from types import TracebackType
from typing import Any, Self

from tallymark.answers.results import Alert, alert_of
from tallymark.blocking.wrappers import BlockingCalls, Namespace, like
from tallymark.reading.alerts import AlertSubscription, AsyncAlerts, again, check_timeout, closed, offsets_of
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.messages import AlertRecord


class BlockingAlertSubscription:
    """The blocking version of `AlertSubscription`.

    Only one thread may iterate over it, but any thread may close it.
    """

    def __init__(self, client: BlockingCalls, asked: AlertSubscription) -> None:
        self._client = client
        self._feed = asked._feed
        # Guards the feed and the fields below. Taken by itself, because entering a condition runs Python
        # code, in which an interrupt could leave the lock held.
        self._lock = threading.RLock()
        self._news = threading.Condition(self._lock)
        self._reader = asked._reader
        self._reader.serve(self._lock, self._wake)
        self._closed = False
        self._is_taking = False
        self._found: AlertRecord | None = None  # the alert taken from the feed, until the caller has it

    def __enter__(self) -> Self:
        self._start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _start(self) -> None:
        if self._reader.loop is None:
            self._client._wait(self._reader.start())

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Alert:
        alert = self._take(None)
        if alert is None:
            raise StopIteration
        return alert

    @like(AlertSubscription.next)
    def next(self, *, timeout: float | None = None) -> Alert | None:
        check_timeout(timeout)
        alert = self._take(timeout)
        if alert is None and self._closed:
            raise closed()
        return alert

    def _take(self, timeout: float | None) -> Alert | None:
        """Wait for the next alert. Return None after the timeout, or if the subscription was closed."""
        # Before any lock: a fork may have copied a lock that another thread held, and the child doesn't have
        # that thread.
        reader = self._reader
        reader.check()
        if not self._closed:
            self._start()
        with self._lock:
            if self._is_taking:
                raise InvalidRequestError("another thread waits for this subscription's next alert")
            self._is_taking = True
            try:
                # `_poll` takes the alert under the lock that is still held here, so no interrupt comes
                # between.
                self._news.wait_for(self._poll, timeout)
                record, self._found = self._found, None
            finally:
                self._is_taking = False
            if record is None and not self._closed and reader.end is not None:
                raise again(reader.end)
        return None if record is None else alert_of(record)

    def _poll(self) -> bool:
        """Take the next alert if there is one. Return True if there is nothing left to wait for."""
        if self._closed or (self._reader.end is not None and self._reader.at_once):
            return True
        if self._found is not None:
            return True  # an interrupt kept the last alert from the caller
        was_full = not self._feed.wanted()
        self._found = self._feed.take()
        if was_full and self._feed.wanted():
            self._read_on()
        return self._found is not None or self._reader.end is not None

    def _read_on(self) -> None:
        loop = self._reader.loop
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(self._reader.wake)

    def _wake(self) -> None:
        with self._lock:
            self._news.notify_all()

    @like(AlertSubscription.offsets)
    def offsets(self) -> dict[str, int]:
        self._reader.check()
        with self._lock:
            return offsets_of(self._feed)

    @like(AlertSubscription.dropped)
    def dropped(self) -> int:
        return self._feed.dropped

    @property
    def error(self) -> TallymarkError | None:
        """The error that currently prevents reading alerts; None if the subscription is healthy."""
        return self._reader.end or self._reader.error

    @like(AlertSubscription.close)
    def close(self) -> None:
        if self._reader.is_inherited:
            return  # the subscription belongs to the parent process
        with self._lock:
            self._closed = True
            self._news.notify_all()
        if not self._client._is_running() or self._reader.end is not None:
            return  # the client was never connected, or was closed
        with contextlib.suppress(UnavailableError):  # the client was closed meanwhile
            self._client._wait(self._stop())

    async def _stop(self) -> None:
        self._reader.stop(closed())
        await self._reader.stopped()


class BlockingAlerts(Namespace):
    """Alert subscriptions: `client.alerts` of a `Client`. The blocking version of `AsyncAlerts`."""

    @like(AsyncAlerts.subscribe)
    def subscribe(self, *args: Any, **options: Any) -> BlockingAlertSubscription:
        return BlockingAlertSubscription(self._client, self._begin(AsyncAlerts.subscribe, *args, **options))
