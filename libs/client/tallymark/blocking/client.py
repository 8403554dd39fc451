"""`Client`, which offers the methods of `AsyncClient` to code without an event loop.

The client owns a background thread with an event loop, and submits each call to it. Any number of threads may
share a client; each thread blocks on its own call. After a fork, the client in the child process starts a new
thread on its first call. In the uWSGI process that forks the workers, the thread ends with each call.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

from tallymark import hosts
from tallymark.answers.entitlements import Entitlement, Taken
from tallymark.answers.failures import IngestError
from tallymark.answers.feature_usage import FeatureUsage
from tallymark.answers.receipt import Receipt
from tallymark.answers.results import PeriodLike
from tallymark.blocking import namespaces
from tallymark.blocking.alerts import BlockingAlerts
from tallymark.blocking.thread import LoopThread
from tallymark.blocking.wrappers import BlockingCalls, blocking, iterating, like
from tallymark.client import CLOSE_SECONDS, TIMEOUT_SECONDS, AsyncClient
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import closed
from tallymark.connections.credentials import Tls
from tallymark.history.corrections import Voided
from tallymark.limits.local_takes import LocalTakes
from tallymark.limits.reservations import AsyncReservation, usage_of
from tallymark.limits.take_calls import TakeRequest
from tallymark.tracking.refusals import RefusedEvent
from tallymark.tracking.tracker import OUTBOX_BYTES
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import Event, EventId

_HOW_TO_CONNECT = "use `with`, or call connect()"
_clients: weakref.WeakSet[Client] = weakref.WeakSet()


class Client(BlockingCalls):
    """A blocking, thread-safe Tallymark client, for code without an event loop.

    Use it as `with Client(["localhost:7001"]) as client:`, or call `connect()` first and `close()` last.
    Every method has the same arguments, results and errors as in `AsyncClient`, and blocks until it is done.

    Wherever a call takes an account, pass the account's name or its 64-bit number. Every `timeout` is in
    seconds.

    Args:
        addresses: gateway addresses, as "host:port". The client uses any gateway that responds.
        timeout: the default `timeout` of every call, in seconds.
        key: a key or a customer token, if the cluster requires one. None uses the environment variable
            `TALLYMARK_KEY`, if set.
        tls: how to encrypt connections, as for `AsyncClient`.
        outbox: a folder in which tracked events wait, as for `AsyncClient`.
        outbox_bytes: the most that tracked events may fill, in the folder or in memory.
        on_refused: is called for each tracked event that the server refuses, on the client's own thread.
    """

    def __init__(
        self,
        addresses: Sequence[str] | str,
        *,
        timeout: float = TIMEOUT_SECONDS,
        key: str | None = None,
        tls: Tls | None = None,
        outbox: str | os.PathLike[str] | None = None,
        outbox_bytes: int = OUTBOX_BYTES,
        on_refused: Callable[[RefusedEvent], object] | None = None,
    ) -> None:
        self._async: AsyncClient = AsyncClient(
            addresses,
            timeout=timeout,
            key=key,
            tls=tls,
            outbox=outbox,
            outbox_bytes=outbox_bytes,
            on_refused=on_refused,
            _how_to_connect=_HOW_TO_CONNECT,
        )
        self._async._at_exit = self._disconnect_at_exit
        self._async._waiter = self
        self._lock = hosts.new_lock()  # guards the fields below
        self._thread: LoopThread | None = None  # None before connect, after close, and after a fork
        self._closed = False
        self._restarts = False  # whether a call starts a new thread: after a fork, or a rest
        self._rests = hosts.may_fork_in_c()  # whether the thread ends when no call is running
        self._calls = 0  # that are running, while the client rests between them
        # The parent's threads, referred to so that the child doesn't finalise them.
        self._inherited: list[LoopThread] = []
        _clients.add(self)
        self.accounts = namespaces.Accounts(self, self._async.accounts)
        self.metrics = namespaces.Metrics(self, self._async.metrics)
        self.features = namespaces.Features(self, self._async.features)
        self.plans = namespaces.Plans(self, self._async.plans)
        self.caps = namespaces.Caps(self, self._async.caps)
        self.recharges = namespaces.Recharges(self, self._async.recharges)
        self.loads = namespaces.BlockingLoads(self, self._async.loads)
        self.corrections = namespaces.Corrections(self, self._async.corrections)
        self.adjustments = namespaces.Adjustments(self, self._async.adjustments)
        self.operations = namespaces.Operations(self, self._async.operations)
        self.alerts = BlockingAlerts(self, self._async.alerts)
        self.stripe = namespaces.Stripe(self, self._async.stripe)
        self.webhooks = namespaces.Webhooks(self, self._async.webhooks)
        self.senders = namespaces.Senders(self, self._async.senders)
        self.keys = namespaces.BlockingKeys(self, self._async.keys)

    # ------------------------------------------------------------ life

    @like(AsyncClient.connect)
    def connect(self, *, timeout: float | None = None) -> Self:
        self._wait(self._async.connect(timeout=timeout), start=True)
        return self

    @like(AsyncClient.close)
    def close(self, *, timeout: float = CLOSE_SECONDS) -> int:
        hosts.notice_fork()
        with self._lock:
            thread, self._thread = self._thread, None
            self._closed = True
        if thread is None:
            return 0
        try:
            return thread.run(self._async.close(timeout=timeout))
        finally:
            thread.stop()

    def __enter__(self) -> Self:
        return self.connect()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _started(self, *, start: bool = False) -> LoopThread:
        thread = self._thread
        if thread is not None:
            return thread
        with self._lock:
            if self._closed:
                raise closed()
            if self._thread is None:
                if not start and not self._restarts:
                    raise InvalidRequestError(f"the client isn't connected: {_HOW_TO_CONNECT}")
                self._thread = LoopThread()
            return self._thread

    def _after_fork(self) -> None:
        """Replace the thread and the lock in the child of a fork, because both belong to the parent."""
        self._lock = hosts.new_lock()
        self._rests, self._calls = False, 0
        if self._thread is not None:
            self._inherited.append(self._thread)
            self._thread = None
            self._restarts = True

    def _disconnect_at_exit(self) -> None:
        """Store what the program has left in the queue. Later exit handlers can still use the client."""
        if (thread := self._thread) is not None:
            thread.run(self._async._disconnect(is_last=True))
        else:
            self._async._finish_at_exit()

    def _wait[T](self, work: Coroutine[Any, Any, T], *, start: bool = False) -> T:
        hosts.notice_fork()
        if self._rests:
            with self._awake():
                return self._run(work, start=start)
        return self._run(work, start=start)

    def _run[T](self, work: Coroutine[Any, Any, T], *, start: bool) -> T:
        try:
            thread = self._started(start=start)
        except BaseException:
            work.close()
            raise
        try:
            return thread.run(work, unheard=self._keep)
        except IngestError as error:
            resume = error._retry
            error._retry = lambda timeout: self._wait(resume(timeout))
            raise

    @contextlib.contextmanager
    def _awake(self) -> Iterator[None]:
        """Keep the thread for the duration of a block.

        A resting client ends it afterwards, unless a subscription needs it.
        """
        self._rests = self._rests and hosts.may_fork_in_c()  # without a master, that process becomes a worker
        if not self._rests:
            yield
            return
        with self._lock:
            self._calls += 1
        try:
            yield
        finally:
            with self._lock:
                self._calls -= 1
                if not self._calls and not self._async._readers and (thread := self._thread) is not None:
                    self._thread, self._restarts = None, True
                    thread.run(self._async._disconnect())
                    thread.stop()
            if self._async._track_options.outbox is not None:
                hosts.in_uwsgi_workers(self._watch_outbox)

    def _watch_outbox(self) -> None:
        """Begin to send what dead processes leave in the outbox, if the client has one."""
        if self._async._track_options.outbox is not None and not self._closed:
            self._on_thread(self._async._start_tracker)

    def _is_running(self) -> bool:
        return self._thread is not None

    def _keep(self, answer: object) -> None:
        """Deal with the result of a call whose caller was interrupted before it got that result."""
        if isinstance(answer, Receipt):
            self._async.keep(answer)
        elif isinstance(answer, AsyncReservation):  # its block has never begun
            answer._end(GeneratorExit)

    # ------------------------------------------------------------ calls

    # These calls stay on the caller's thread if they can: a switch of threads takes many times as long as
    # they do.

    @like(AsyncClient.track)
    def track(self, event: Event) -> None:
        tracker = self._async._tracker
        if tracker is None or not tracker.is_own[0] or self._rests:
            self._on_thread(lambda: self._async.track(event))
        else:
            tracker.track(event)

    @property
    def unchecked_takes(self) -> int:
        """How many takes this client has allowed by `otherwise=True`, without the server's answer."""
        return self._async.unchecked_takes

    @like(AsyncClient.take)
    def take(
        self,
        account: Account,
        metric_code: str,
        value: int = 1,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        timestamp: dt.datetime | int | None = None,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
        otherwise: bool | None = None,
        local: bool = False,
    ) -> Taken:
        client = self._async
        if local:
            takes = client._local_takes
            if takes is None or not takes.tracker.is_own[0]:
                takes = self._start_local_takes()
            if (
                id is None
                and timestamp is None
                and (taken := takes.take(account, metric_code, value, properties))
            ):
                return taken
        ask = client._take_beside_shares if local else client._take_one
        return self._wait(
            ask(TakeRequest(account, metric_code, value, id, timestamp, properties), otherwise, timeout)
        )

    def _start_local_takes(self) -> LocalTakes:
        takes = self._async._local_takes
        return (
            takes
            if takes is not None and takes.tracker.is_own[0]
            else self._on_thread(self._async._start_local_takes)
        )

    @like(AsyncClient.flush)
    def flush(self, *, timeout: float | None = None) -> None:
        self._wait(self._async.flush(timeout=timeout), start=True)

    def _on_thread[T](self, call: Callable[[], T]) -> T:
        """Call a function on the client's own thread, which needs no `connect` before."""

        async def run() -> T:
            return call()

        return self._wait(run(), start=True)

    def _queue(self, queue: Callable[[], Coroutine[Any, Any, None] | None]) -> None:
        """Queue an errand, and wait for the attempt that `queue` returns.

        The errand is queued on the caller's thread, so no interrupt can come before that.
        """
        hosts.notice_fork()
        with self._awake():
            if self._async._loop is None:
                self._started()
                self._on_thread(self._async._ready)
            if self._async._tracker is None and hosts.running_loop() is not None:
                self._on_thread(self._async._start_tracker)  # the caller's loop isn't the client's
            if (attempt := queue()) is not None:
                self._wait(attempt)

    # An iterable of events may refer to objects that belong to the caller's thread, so that thread reads it.

    @like(AsyncClient.ingest)
    def ingest(self, events: Event | Iterable[Event], **options: Any) -> Receipt:
        listed = events if isinstance(events, Event) else list(events)
        return self._wait(self._begin(AsyncClient.ingest, listed, **options))

    @like(AsyncClient.take_all)
    def take_all(self, events: Iterable[Event], **options: Any) -> list[Taken]:
        return self._wait(self._begin(AsyncClient.take_all, list(events), **options))

    ingest_columns = blocking(AsyncClient.ingest_columns)
    check_columns = blocking(AsyncClient.check_columns)
    account_number = blocking(AsyncClient.account_number)

    query = blocking(AsyncClient.query)
    query_realtime = blocking(AsyncClient.query_realtime)
    breakdown = blocking(AsyncClient.breakdown)
    series = blocking(AsyncClient.series)
    top_accounts = blocking(AsyncClient.top_accounts)
    list_totals = iterating(AsyncClient.list_totals)
    list_events = iterating(AsyncClient.list_events)
    page_of_events = blocking(AsyncClient.page_of_events)
    refused = blocking(AsyncClient.refused)
    list_alerts = blocking(AsyncClient.list_alerts)

    subscribe = blocking(AsyncClient.subscribe)
    cancel = blocking(AsyncClient.cancel)
    change_subscription = blocking(AsyncClient.change_subscription)
    pause = blocking(AsyncClient.pause)
    resume = blocking(AsyncClient.resume)
    withdraw_change = blocking(AsyncClient.withdraw_change)
    subscriptions = blocking(AsyncClient.subscriptions)
    entitlements = blocking(AsyncClient.entitlements)
    grant = blocking(AsyncClient.grant)
    change_grant = blocking(AsyncClient.change_grant)
    grants = blocking(AsyncClient.grants)
    if TYPE_CHECKING:  # a derived method keeps only one of several signatures

        @overload
        def entitlement(
            self, account: Account, feature: str, *, period: None = None, timeout: float | None = None
        ) -> Entitlement: ...
        @overload
        def entitlement(
            self, account: Account, feature: str, *, period: PeriodLike | str, timeout: float | None = None
        ) -> FeatureUsage: ...
        def entitlement(self, *arguments: Any, **named: Any) -> Any:
            """See `AsyncClient.entitlement`."""
    else:
        entitlement = blocking(AsyncClient.entitlement)
    feature_usage = blocking(AsyncClient.feature_usage)
    list_feature_usage = iterating(AsyncClient.list_feature_usage)
    customers = blocking(AsyncClient.customers)
    refusals = blocking(AsyncClient.refusals)
    balance_histories = iterating(AsyncClient.balance_histories)
    balance_history = blocking(AsyncClient.balance_history)
    paid_credits = blocking(AsyncClient.paid_credits)
    roll_forward = blocking(AsyncClient.roll_forward)
    bill = blocking(AsyncClient.bill)
    bills = iterating(AsyncClient.bills)
    spend = blocking(AsyncClient.spend)
    close_bills = blocking(AsyncClient.close_bills)
    advance_clock = blocking(AsyncClient.advance_clock)
    list_billed = iterating(AsyncClient.list_billed)
    hold = blocking(AsyncClient.hold)

    @like(AsyncClient.settle)
    def settle(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - of the reservation
        used: Mapping[str, int],
        *,
        properties: Mapping[str, str] | None = None,
        timestamp: dt.datetime | int | None = None,
        timeout: float | None = None,
    ) -> None:
        settlement = self._async._settlement_of(account, feature, id, usage_of(used, properties), timestamp)
        self._queue(lambda: self._async._queue(settlement, timeout))

    @like(AsyncClient.release)
    def release(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002
        *,
        timeout: float | None = None,
    ) -> None:
        self._queue(lambda: self._async._queue(self._async._release_of(account, feature, id), timeout))

    @like(AsyncClient.reserve)
    @contextlib.contextmanager
    def reserve(self, *args: Any, **options: Any) -> Iterator[AsyncReservation]:
        reservation = self._begin(AsyncClient.reserve, *args, **options)
        # The thread sends the signs of life of a block with an id.
        with contextlib.nullcontext() if options.get("id") is None else self._awake():
            self._wait(reservation._enter())
            kind = None
            try:
                reservation._follow_caller()
                yield reservation
            except BaseException as error:
                kind = type(error)
                raise
            finally:
                if not reservation._is_settled:  # by the end of the client or of the process
                    self._queue(lambda: reservation._end(kind))

    if TYPE_CHECKING:  # a derived method loses its type variable

        def meter[T](
            self,
            provider: T,
            feature: str,
            *,
            require_account: bool = ...,
            unmeasured_tokens: int = ...,
            output_tokens: int = ...,
            seconds: float = ...,
            timeout: float = ...,
        ) -> T:
            """See `AsyncClient.meter`."""
    else:

        @like(AsyncClient.meter)
        def meter[T](self, *args: Any, **options: Any) -> T:
            return self._begin(AsyncClient.meter, *args, **options)

    latest_events = blocking(AsyncClient.latest_events)
    latest_alerts = blocking(AsyncClient.latest_alerts)
    set_level = blocking(AsyncClient.set_level)
    void = blocking(AsyncClient.void)
    amend = blocking(AsyncClient.amend)
    explain = blocking(AsyncClient.explain)
    backfill = blocking(AsyncClient.backfill)
    statement = blocking(AsyncClient.statement)
    verify_statement = blocking(AsyncClient.verify_statement)

    @like(AsyncClient.list_voided)
    def list_voided(self, *args: Any, **options: Any) -> list[Voided]:
        return list(self._iterate(self._begin(AsyncClient.list_voided, *args, **options)))


def _after_fork() -> None:
    for client in list(_clients):
        client._after_fork()


hosts.after_fork(_after_fork)
