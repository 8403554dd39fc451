"""Alert subscriptions of the asynchronous client, and validation of their arguments.

A subscription delivers every matching alert from its start position, in order within each partition, **at
least once**. `offsets()` moves past an alert only when the consumer requests the next alert, so a consumer
that dies while handling an alert receives it again. The `reader` and `feed` modules implement the read-ahead.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import Any, Final, Self

from tallymark.answers.results import Alert, alert_of
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.feed import Feed
from tallymark.reading.reader import Reader
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.identifiers import check_account_id

Positions = Mapping[int, int] | Mapping[str, int]
"""By partition the position of the next alert, as `offsets()` and `Alerts.next` return it."""

BUFFER: Final = 64
BUFFER_MAX: Final = 100_000
POSITION_MAX: Final = 2**63 - 1
_CODE: Final = re.compile(limits.METRIC_CODE_PATTERN)


class AsyncAlerts:
    """Alert subscriptions: `client.alerts`. To read past alerts page by page, use `client.list_alerts`."""

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client

    def subscribe(
        self,
        account_ids: Iterable[Account] | Account | None = None,
        metric_codes: Iterable[str] | str | None = None,
        *,
        since: Positions | None = None,
        buffer: int = BUFFER,
    ) -> AlertSubscription:
        """Return a subscription to alerts.

        Enter it using `with`, and iterate over it using `for alert in sub:`. With an `AsyncClient`, use
        `async with` and `async for`. Each alert is delivered at least once, in order within its partition.

        Args:
            account_ids: only alerts of these accounts, by name or number; None or empty selects all.
            metric_codes: only alerts of these metrics; None or empty selects all.
            since: where to start. None delivers only new alerts, `{}` starts at the first alert, and the
                `offsets()` of an earlier subscription resumes from there.
            buffer: how many alerts to read ahead, 1 to 100,000.

        Raises:
            InvalidRequestError: an argument is invalid.
        """
        feed = Feed(buffer_of(buffer), positions_of(since))
        return AlertSubscription(self._client, feed, accounts_of(account_ids), metrics_of(metric_codes))


class AlertSubscription:
    """A stream of alerts, returned by `client.alerts.subscribe`. Only one task may iterate over it.

    The subscription starts when it is entered (`async with`), or else when the first alert is requested. With
    `since=None`, it delivers every alert raised after that moment. It reconnects indefinitely after losing a
    connection or an alerts instance; meanwhile `error` has the cause. A redelivered alert has the same `id`.
    """

    def __init__(self, client: AsyncCalls, feed: Feed, accounts: list[Account], metrics: list[str]) -> None:
        self._feed = feed
        self._reader = Reader(client, feed, accounts, metrics, contextlib.nullcontext(), self._wake)
        self._client = client
        self._starting: asyncio.Task[None] | None = None  # the start, if `next` began it
        self._waiter: asyncio.Future[None] | None = None  # the future of the task that waits for an alert
        self._closed = False
        self._is_taking = False

    async def __aenter__(self) -> Self:
        if self._reader.loop is None:
            await self._reader.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Alert:
        alert = await self._take()
        if alert is None:
            raise StopAsyncIteration
        return alert

    async def next(self, *, timeout: float | None = None) -> Alert | None:
        """Return the next alert, or None if none arrives within `timeout` seconds.

        A timeout of None waits indefinitely. As in iteration, requesting the next alert acknowledges the
        previous alert.

        Raises:
            UnavailableError: the subscription or its client is closed, or no alerts instance returned the
                start position.
            InvalidRequestError, NotFoundError, ServerError: the service refused the subscription; retrying
                won't help.
        """
        check_timeout(timeout)
        try:
            async with asyncio.timeout(timeout) as limit:
                alert = await self._take()
        except TimeoutError:
            if limit.expired():
                return None
            raise
        if alert is None:
            raise closed()
        return alert

    async def _take(self) -> Alert | None:
        """Wait for the next alert; None once the subscription was closed."""
        if self._is_taking:
            raise InvalidRequestError("another task waits for this subscription's next alert")
        self._is_taking = True
        try:
            return await self._take_alone()
        finally:
            self._is_taking = False

    async def _take_alone(self) -> Alert | None:
        reader = self._reader
        reader.check()
        if reader.loop is None and not self._closed:
            await self._begin()
        loop = asyncio.get_running_loop()
        if reader.loop is not None and loop is not reader.loop:
            raise InvalidRequestError("the subscription belongs to another event loop")
        while True:
            if self._closed:
                return None
            if reader.end is not None and reader.at_once:
                raise again(reader.end)
            was_full = not self._feed.wanted()
            record = self._feed.take()
            if was_full and self._feed.wanted():
                reader.wake()
            if record is not None:
                # There is no await from here on, so that a cancelled task never loses an alert.
                return alert_of(record)
            if reader.end is not None:
                raise again(reader.end)
            await self._woken(loop)

    async def _begin(self) -> None:
        """Start the reader. A cancelled or timed-out caller leaves the start running for the next one."""
        loop = self._client._ready()
        if self._starting is None:
            self._starting = loop.create_task(self._reader.start())
            self._starting.add_done_callback(self._started)
        while not self._closed:
            if self._starting.done():
                starting, self._starting = self._starting, None
                starting.result()
                return
            await self._woken(loop)

    def _started(self, starting: asyncio.Task[None]) -> None:
        if not starting.cancelled():
            starting.exception()  # read the error, so that asyncio doesn't log it if nobody asks again
        self._wake()

    async def _woken(self, loop: asyncio.AbstractEventLoop) -> None:
        self._waiter = loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def offsets(self) -> dict[str, int]:
        """Return the cursor to pass as `since` to resume later: the next position in each partition.

        It is JSON-serialisable. The cursor moves past an alert only when the next alert is requested.

        Raises:
            InvalidRequestError: the subscription has not started, so it has no position yet.
        """
        return offsets_of(self._feed)

    def dropped(self) -> int:
        """Return how many times an alert didn't fit in the buffer.

        Such alerts are fetched again later, not lost.
        """
        return self._feed.dropped

    @property
    def error(self) -> TallymarkError | None:
        """The error that currently prevents reading alerts; None if the subscription is healthy."""
        return self._reader.end or self._reader.error

    async def close(self) -> None:
        """Close the subscription and end any iteration over it.

        Resuming from `offsets()` delivers the unread alerts.
        """
        if self._reader.is_inherited:
            return  # the subscription belongs to the parent process
        self._closed = True
        self._reader.stop(closed())
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.gather(self._starting, return_exceptions=True)
        await self._reader.stopped()


# ---------------------------------------------------------------- arguments


def accounts_of(given: Iterable[Account] | Account | None) -> list[Account]:
    """Check a filter by accounts.

    Return numbers, then names, sorted and without repeats; empty for all accounts.
    """
    if given is None:
        return []
    try:
        listed: list[Account] = [given] if isinstance(given, int | str) else list(given)
    except TypeError:
        raise InvalidRequestError(f"account_ids must be account ids, not {type(given).__name__}") from None
    read = {account_of(item) if isinstance(item, str) else check_account_id(item) for item in listed}
    accounts = sorted(read, key=lambda account: (isinstance(account, str), account))
    if len(accounts) > limits.SUBSCRIPTION_ACCOUNTS_MAX:
        raise InvalidRequestError(
            f"account_ids names {len(accounts)} accounts: at most {limits.SUBSCRIPTION_ACCOUNTS_MAX}, or "
            "none for all"
        )
    return accounts


def metrics_of(given: Iterable[str] | str | None) -> list[str]:
    """Check a filter by metrics. Return it sorted and without repeats; empty for all metrics."""
    if given is None:
        return []
    try:
        listed: list[Any] = [given] if isinstance(given, str) else list(given)
    except TypeError:
        raise InvalidRequestError(f"metric_codes must be metric codes, not {type(given).__name__}") from None
    for code in listed:
        if not isinstance(code, str) or not _CODE.fullmatch(code):
            raise InvalidRequestError(
                f"metric_codes: {code!r:.80} is not a metric code: 1 to 64 characters of a-z A-Z 0-9 _ . : -"
            )
    metrics = sorted(set(listed))
    if len(metrics) > limits.SUBSCRIPTION_METRICS_MAX:
        raise InvalidRequestError(
            f"metric_codes names {len(metrics)} metrics: at most {limits.SUBSCRIPTION_METRICS_MAX}, or none "
            "for all"
        )
    return metrics


def positions_of(since: Positions | None) -> dict[int, int] | None:
    """Check positions by partition. Partitions are ints, or strings as JSON writes them."""
    if since is None:
        return None
    if not isinstance(since, Mapping):
        raise InvalidRequestError(
            f"since must be offsets: positions by partition, not {type(since).__name__}"
        )
    positions: dict[int, int] = {}
    for key, position in since.items():
        partition = _partition(key)
        if not 0 <= partition < limits.PARTITIONS_MAX:
            raise InvalidRequestError(f"since: {_shown(key)} is not a partition")
        if partition in positions:
            raise InvalidRequestError(f"since: partition {partition} is given twice")
        if type(position) is not int or not 0 <= position <= POSITION_MAX:
            raise InvalidRequestError(
                f"since: the position in partition {partition} must be a whole number from 0, not "
                f"{_shown(position)}"
            )
        positions[partition] = position
    return positions


def _partition(key: Any) -> int:
    if type(key) is int:
        return key
    if isinstance(key, str) and key.isascii() and key.isdigit() and len(key) <= 4:
        return int(key)
    return -1


def _shown(value: Any) -> str:
    # Python refuses to print an int of very many digits.
    wide = isinstance(value, int) and value.bit_length() > 128
    return "a larger int" if wide else f"{value!r:.40}"


def buffer_of(size: int) -> int:
    """Check a buffer's size."""
    if type(size) is not int or not 1 <= size <= BUFFER_MAX:
        raise InvalidRequestError(f"buffer must be a whole number from 1 to {BUFFER_MAX}, not {_shown(size)}")
    return size


def check_timeout(timeout: float | None) -> None:
    """Refuse a timeout that is no number of seconds."""
    if timeout is not None and not timeout >= 0:  # nor is NaN
        raise InvalidRequestError(f"timeout must be a number of seconds from 0, not {timeout!r:.40}")


def offsets_of(feed: Feed) -> dict[str, int]:
    """Return what a subscription's `offsets()` returns."""
    if not feed.is_pinned:
        raise InvalidRequestError("the subscription hasn't begun: enter it first, with `with`")
    return {str(partition): position for partition, position in sorted(feed.covered.items())}


def closed() -> UnavailableError:
    """Return the error for a closed subscription."""
    return UnavailableError("the subscription is closed", code=ErrorCode.CLOSED, retriable=False)


def again(error: TallymarkError) -> TallymarkError:
    """Return a fresh copy of an error, so that its traceback doesn't grow each time it is raised."""
    return type(error)(error.message, code=error.code, retriable=error.retriable, details=error.details)
