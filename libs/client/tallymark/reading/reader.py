"""The read-ahead task of one subscription: it long-polls an alerts instance and fills the feed.

The task runs on the client's event loop. The consumer may run on that loop or on another thread, so both
access the feed only under `guard`. Any instance can serve any request, because the request carries the
cursor. After a retriable error, the reader tries the next instance, with backoff, indefinitely. Any other
error stops the reader.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.connections.gateways import backoff_seconds
from tallymark.reading.feed import Feed
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    ServerError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import AlertsBatch, AlertsFetch

WAIT_SECONDS: Final = 20.0  # how long an instance may wait for an alert
ANSWER_SECONDS: Final = 10.0  # how long its answer may then take
RETRY_AFTER_SECONDS_MAX: Final = 10.0  # the longest pause that an instance can ask for


class Reader:
    """The reading side of a subscription.

    Args:
        client: the client that sends the requests.
        feed: the feed to fill.
        accounts: the accounts to read alerts of; empty: all.
        metrics: the codes of the metrics to read alerts of; empty: all.
        guard: the lock that is held while the feed is touched.
        news: called on the loop, without the guard, when there may be an alert to take or the reading has
            ended.
    """

    def __init__(
        self,
        client: AsyncCalls,
        feed: Feed,
        accounts: list[Account],
        metrics: list[str],
        guard: AbstractContextManager[Any],
        news: Callable[[], None],
    ) -> None:
        self.end: TallymarkError | None = None  # why the reading has ended
        self.at_once = False  # whether alerts still in the feed are withheld, too
        self.error: TallymarkError | None = None  # why the last request failed; None while all is well
        self.loop: asyncio.AbstractEventLoop | None = None  # None until `start`
        self._client = client
        self._feed = feed
        self._wished = accounts
        self._accounts: list[int] = []  # their numbers, once it has started
        self._metrics = metrics
        self._guard = guard
        self._news = news
        self._process_id = os.getpid()
        self._task: asyncio.Task[None] | None = None
        self._has_space = asyncio.Event()  # set when the consumer has made space
        self._attempt = 0  # counts requests, to choose the instance
        self._is_early = False  # whether the last answer came long before the end of the wait

    def serve(self, guard: AbstractContextManager[Any], news: Callable[[], None]) -> None:
        """Serve another consumer. Call this before the start."""
        self._guard, self._news = guard, news

    async def start(self) -> None:
        """Find the positions to begin at, and start the task.

        Raises:
            UnavailableError: no instance gave the end of the alerts within the client's timeout, or the
                client was closed.
            InvalidRequestError: `since` names a partition that doesn't exist, or the filter breaks a rule.
        """
        loop = self._client._ready()
        if self.loop is not None or self.end is not None:
            return  # another call has started the reader, or `stop` was called
        self._accounts = [await self._number_of(item) for item in self._wished]
        if not self._feed.is_pinned:
            question = AlertsFetch(self._accounts, self._metrics, None, 1, 0)
            deadline = self._client._deadline(None)
            batch = await self._client._gateways.call(question, AlertsBatch, deadline, role="alerts")
            if not self._feed.is_pinned:
                self._feed.pin(batch.next)
        topology = self._client._gateways.topology
        if topology is not None:
            for partition in self._feed.reading:
                if partition >= topology.partition_count:
                    raise InvalidRequestError(
                        f"since: there is no partition {partition} among the cluster's "
                        f"{topology.partition_count}"
                    )
        if self.loop is None and self.end is None:
            # A client that was closed during the request has stopped its other readers, but not this one.
            self._client._ready()
            self.loop = loop
            self._client._readers.add(self)
            self._task = loop.create_task(self._run())
            self._task.add_done_callback(self._ended)

    async def _number_of(self, account: Account) -> int:
        """Return an account's number.

        A new name is registered if the client's key allows that, so that nobody else gets the number.
        """
        try:
            return await self._client.account_number(account, registers=True)
        except NotAllowedError:
            return await self._client.account_number(account)

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the process that made the reader."""
        return self._process_id != os.getpid()

    def check(self) -> None:
        """Refuse use in another process than the one that made the reader."""
        if self.is_inherited:
            raise UnavailableError(
                "the subscription belongs to the parent process: subscribe again, with its offsets() as "
                "`since`",
                code=ErrorCode.CLOSED,
                retriable=False,
            )

    def wake(self) -> None:
        """Read on, because the feed has space. Call this on the loop."""
        self._has_space.set()

    def stop(self, end: TallymarkError) -> None:
        """Stop reading, and withhold the alerts still in the feed. Call this on the loop."""
        if self.end is None or not self.at_once:
            self.end = end
            self.at_once = True
        self._client._readers.discard(self)
        if self._task is not None:
            self._task.cancel()
        self._news()

    async def stopped(self) -> None:
        """Wait until the reader's task has ended."""
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Report a defect in the task to whoever waits for an alert."""
        if not task.cancelled() and (error := task.exception()) is not None and self.end is None:
            self.end = ServerError(f"the subscription failed: {error!r:.200}")
            self.end.__cause__ = error
            self._client._readers.discard(self)
            self._news()

    async def _run(self) -> None:
        failures = 0  # in a row
        while True:
            with self._guard:
                wanted = self._feed.wanted()
                since = self._feed.reading
            if not wanted:
                self._has_space.clear()
                await self._has_space.wait()
                continue
            try:
                batch = await self._ask(since, wanted)
            except TallymarkError as error:
                if not (error.retriable or isinstance(error, UnavailableError | BackpressureError)):
                    self.end = self.error = error
                    self._client._readers.discard(self)
                    self._news()
                    return
                self.error = error
                failures += 1
                self._attempt += 1
                if self._client._gateways.is_round(failures, "alerts"):
                    self._client._gateways.refresh()
                await asyncio.sleep(self._pause(failures, error))
                continue
            if not batch.alerts and batch.next == since and self._is_early:
                # An instance that is shutting down answers at once, and may still take further requests.
                failures += 1
                self._attempt += 1
                await asyncio.sleep(self._pause(failures, None))
            else:
                failures = 0
            self.error = None
            with self._guard:
                self._feed.add(batch, wanted)
            self._news()

    async def _ask(self, since: dict[int, int], wanted: int) -> AlertsBatch:
        # After a failure the reader asks for an answer at once, to know that the service works again.
        wait = WAIT_SECONDS if self.error is None else 0.0
        question = AlertsFetch(self._accounts, self._metrics, since, wanted, int(wait * 1_000))
        assert self.loop is not None, "a reader that runs has a loop"
        began = self.loop.time()
        batch = await self._client._gateways.call_once(
            question, AlertsBatch, began + wait + ANSWER_SECONDS, role="alerts", attempt=self._attempt
        )
        self._is_early = self.loop.time() - began < wait / 2
        return batch

    def _pause(self, failures: int, error: TallymarkError | None) -> float:
        pause = backoff_seconds(failures, self._client._rng)
        asked = error.retry_after_ms if isinstance(error, BackpressureError) else None
        return pause if asked is None else max(pause, min(asked / 1_000, RETRY_AFTER_SECONDS_MAX))
