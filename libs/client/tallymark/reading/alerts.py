"""Alert subscriptions of the asynchronous client, and the checks of their arguments.

A subscription gives every matching alert from its position on, in order within each partition, **at least once**:
`offsets()` covers an alert only after the next one was asked for, so a consumer that dies while it handles an alert
gets it again. `reader` and `feed` read ahead.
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
    """Subscriptions to new alerts: `client.alerts`. For earlier alerts see `client.list_alerts`."""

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
        """Subscribe to alerts: enter the subscription by `with`, and iterate over it by `for alert in sub:`.

        With an `AsyncClient` these are `async with` and `async for`.

        Args:
            account_ids: only alerts of these accounts, by number or by name; None or empty: of all.
            metric_codes: only alerts of these metrics; None or empty: of all.
            since: None: alerts raised from now on; `{}`: all alerts from the first one on; `offsets()` of an earlier
                subscription: the alerts after it.
            buffer: how many alerts to read ahead.

        Raises:
            InvalidRequestError: an argument is invalid.
        """
        feed = Feed(buffer_of(buffer), positions_of(since))
        return AlertSubscription(self._client, feed, accounts_of(account_ids), metrics_of(metric_codes))


class AlertSubscription:
    """A standing request for alerts, made by `client.alerts.subscribe`. One task may iterate over it.

    It begins when it is entered (`async with`), or else when the first alert is asked for. With `since=None` its
    position is fixed at that moment, and every later alert is delivered. It survives the loss of a connection or an
    instance, however long that takes; `error` tells why it waits. A repeated alert has the same `id`.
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
        """Return the next alert, or None if there was none within `timeout` seconds (None: wait for one).

        Asking for the next alert says that the one before has been dealt with, as it does in an iteration.

        Raises:
            UnavailableError: the subscription or its client was closed, or no instance gave the position to begin at.
            InvalidRequestError, NotFoundError, ServerError: the service refused the subscription; asking again can't
            help.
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
        """Return by partition the position after this subscription, for `since=`. It can be written as JSON.

        An alert is covered after the next one was asked for.

        Raises:
            InvalidRequestError: the subscription hasn't begun, and has no position yet.
        """
        return offsets_of(self._feed)

    def dropped(self) -> int:
        """Return how often an alert came while the buffer was full and was dropped, to be read again later."""
        return self._feed.dropped

    @property
    def error(self) -> TallymarkError | None:
        """Why no alerts can be read at present; None while all is well."""
        return self._reader.end or self._reader.error

    async def close(self) -> None:
        """End the subscription and iterations over it. `offsets()` doesn't cover alerts that were not taken."""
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
    """Check a filter by accounts. Return numbers, then names, sorted and without repeats; empty for all accounts."""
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
            f"account_ids names {len(accounts)} accounts: at most {limits.SUBSCRIPTION_ACCOUNTS_MAX}, or none for all"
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
                f"metric_codes: {code!r:.80} is no metric code: 1 to 64 characters of a-z A-Z 0-9 _ . : -"
            )
    metrics = sorted(set(listed))
    if len(metrics) > limits.SUBSCRIPTION_METRICS_MAX:
        raise InvalidRequestError(
            f"metric_codes names {len(metrics)} metrics: at most {limits.SUBSCRIPTION_METRICS_MAX}, or none for all"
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
                f"since: the position in partition {partition} must be a whole number from 0, not {_shown(position)}"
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
