"""`AsyncClient`: construction, connecting, closing, forks and event loops.

It inherits its calls from the subpackages.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import weakref
from collections.abc import AsyncIterator, Callable, Sequence
from types import TracebackType
from typing import Final, Self

from tallymark import hosts
from tallymark.cluster.accounts import AsyncAccounts
from tallymark.cluster.caps import AsyncCaps
from tallymark.cluster.clock import AsyncClockCalls
from tallymark.cluster.features import AsyncFeatures
from tallymark.cluster.keys import AsyncKeys
from tallymark.cluster.loads import AsyncLoads
from tallymark.cluster.metrics import AsyncMetrics
from tallymark.cluster.operations import AsyncOperations
from tallymark.cluster.plans import AsyncPlans
from tallymark.cluster.senders import AsyncSenders
from tallymark.cluster.stripe import AsyncStripe
from tallymark.cluster.webhooks import AsyncWebhooks
from tallymark.connections.account_numbers import NameCache
from tallymark.connections.calls import TIMEOUT_SECONDS_MAX, closed
from tallymark.connections.credentials import Tls, identity_for
from tallymark.connections.deferred_names import DeferredNames
from tallymark.connections.delegation import Delegation
from tallymark.connections.gateways import Gateways
from tallymark.connections.warning_log import WarningLog
from tallymark.events.sender import Sender
from tallymark.events.unresolved import UnresolvedEvents
from tallymark.history.adjustments import AsyncAdjustments
from tallymark.history.balances import AsyncBalanceCalls
from tallymark.history.bills import AsyncBillCalls
from tallymark.history.calls import AsyncCorrectionCalls
from tallymark.history.named_corrections import AsyncCorrections
from tallymark.limits.calls import AsyncLimitCalls
from tallymark.limits.outages import LastRefusals, OutageWatch
from tallymark.limits.recharges import AsyncRecharges
from tallymark.limits.reservations import Aggregations
from tallymark.limits.signs_of_life import Connect, RunningBlocks, Send
from tallymark.limits.subscriptions import AsyncSubscriptionCalls
from tallymark.limits.unanswered_takes import UnansweredTakes
from tallymark.models.calls import MeterOptions
from tallymark.models.hook import Meter, Waiter
from tallymark.models.providers import metered
from tallymark.models.requests import Assumptions
from tallymark.models.strict_servers import StrictServers
from tallymark.reading.alerts import AsyncAlerts
from tallymark.tracking.calls import track_options
from tallymark.tracking.queues import MemoryQueue
from tallymark.tracking.refusals import RefusedEvent
from tallymark.tracking.tracker import OUTBOX_BYTES, Tracker, start_task
from tallymark_framing.identity import Identity
from tallymark_protocol.errors import TallymarkError

__all__ = ["CLOSE_SECONDS", "TIMEOUT_SECONDS", "TIMEOUT_SECONDS_MAX", "AsyncClient"]


TIMEOUT_SECONDS: Final = 30.0
CLOSE_SECONDS: Final = 10.0
_OPEN_CALLS_S: Final = 0.02  # how often `close` looks whether the model calls have ended
_REACH_S: Final = 1.0  # for which an ending client waits for a connection, if its events are safe without one
_clients: weakref.WeakSet[AsyncClient] = weakref.WeakSet()


class AsyncClient(
    AsyncLimitCalls,
    AsyncSubscriptionCalls,
    AsyncCorrectionCalls,
    AsyncBalanceCalls,
    AsyncBillCalls,
    AsyncClockCalls,
):
    """A Tallymark client for asyncio code.

    Use it as `async with AsyncClient(["localhost:7001"]) as client:`, or call `connect()` first and `close()`
    last. The client is bound to the event loop on which it connected, until that loop ends. Any number of
    tasks may share it, so one client per process is enough. After a fork, the client in the child process
    reconnects with a new producer id.

    Wherever a call takes an account, pass the account's name or its 64-bit number. Every `timeout` is in
    seconds.

    Args:
        addresses: the URL of a server, such as "https://usage.example.com", or gateway addresses as
            "host:port". Of several, the client uses any that responds.
        timeout: the default `timeout` of every call, in seconds.
        key: a key or a customer token, if the cluster requires one. None uses the environment variable
            `TALLYMARK_KEY`, if set.
        tls: True encrypts and trusts the system's certificate authorities (CAs). A path encrypts and trusts
            the CA in that file. An `ssl.SSLContext` is used as given. None uses the file named by
            `TALLYMARK_CA`, or else encrypts only for an https URL. Only False allows sending a key to another
            machine unencrypted.
        outbox: a folder on a local disk in which tracked events wait, so that they survive the process. The
            processes of one machine may share it if their keys have the same rights. None keeps tracked
            events in memory.
        outbox_bytes: the most that tracked events may fill, in the folder or in memory.
        on_refused: is called with a `RefusedEvent` for each tracked event that the server refuses. It runs on
            the client's event loop, and must not block. None logs an error.

    Raises:
        InvalidRequestError: the key would leave this machine unencrypted, or the CA file can't be used.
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
        _identity: Identity | None = None,
        _inside: Callable[[str], str] | None = None,
        _delegation: Delegation | None = None,
        _rng: random.Random | None = None,
        _how_to_connect: str = "use `async with`, or await connect()",
    ) -> None:
        self._addresses = [addresses] if isinstance(addresses, str) else list(addresses)
        self._identity = identity_for(self._addresses, key, tls) if _identity is None else _identity
        self._is_node = _identity is not None
        self._is_application = not self._is_node
        self._units = {}
        self._warning_log = WarningLog(is_silent=self._is_node)
        self._inside = _inside
        self._delegation = _delegation
        self._timeout = timeout
        self._how_to_connect = _how_to_connect
        self._rng = _rng if _rng is not None else random.SystemRandom()
        self._loop = None
        self._unresolved = UnresolvedEvents()
        self._closed = self._is_closing = False
        self._connects_itself = False
        self._inherited: list[object] = []  # the parent's objects, so that the child doesn't finalise them
        self._readers = set()
        self._unanswered = UnansweredTakes(self)
        self._track_options = track_options(outbox, outbox_bytes, on_refused)
        self._tracker = None
        self._local_takes = None
        self._memory = MemoryQueue(outbox_bytes)
        self._starting = hosts.new_lock()
        self._blocks = {}
        self._running = RunningBlocks(self._show_life, self._track_options.monotonic_ns)
        self._is_simulated = _rng is not None
        self._unanswered_attempts = {}
        self._unchecked_takes = 0
        self._watcher: asyncio.Task[None] | None = None  # waits for the end of the tracker's loop
        self._at_exit: Callable[[], None] | None = None  # of a blocking client, in place of `_finish_at_exit`
        self._waiter: Waiter | None = None  # the blocking client that runs this one
        self._strict_servers = StrictServers()
        self._names = NameCache(self._call_until)
        self.operations = AsyncOperations(self)
        self.accounts = AsyncAccounts(self, self.operations)
        self.metrics = AsyncMetrics(self)
        self._aggregations = Aggregations(self.metrics.list)
        self.features = AsyncFeatures(self, self.operations)
        self.plans = AsyncPlans(self, self.operations)
        self.caps = AsyncCaps(self)
        self.recharges = AsyncRecharges(self)
        self.loads = AsyncLoads(self)
        self.corrections = AsyncCorrections(self)
        self.adjustments = AsyncAdjustments(self)
        self.alerts = AsyncAlerts(self)
        self.stripe = AsyncStripe(self)
        self.webhooks = AsyncWebhooks(self)
        self.senders = AsyncSenders(self)
        self.keys = AsyncKeys(self)
        _clients.add(self)

    async def connect(self, *, timeout: float | None = None) -> Self:
        """Connect to a gateway and return the client. Entering the client as a context manager does the same.

        Raises:
            UnavailableError: no gateway could be reached within `timeout` seconds, or the client is closed.
            NotAllowedError: the server at a URL refuses the key.
        """
        if self._closed:
            raise closed()
        if self._loop is None and not self._connects_itself:
            self._open()
        self._ready()
        try:
            await self._gateways.wait_up(self._deadline(timeout))
        except BaseException:
            if self._gateways.topology is None and self._gateways.link is None and not self._connects_itself:
                await self._gateways.close()
                self._sender.close()
                self._loop = None
            raise
        if self._track_options.outbox is not None:
            self._start_tracker()  # it sends what earlier processes have left
        return self

    def meter[T](
        self,
        provider: T,
        feature: str,
        *,
        require_account: bool = True,
        unmeasured_tokens: int = 10_000,
        output_tokens: int = 4_096,
        seconds: float = 900.0,
        timeout: float = 5.0,
    ) -> T:
        """Return a copy of a client of OpenAI, Anthropic or Google whose calls are limited and billed.

        For example: `client.meter(OpenAI(), "ai")`.

        Each call reserves what it can cost for the account of `billed_to`, and then settles the provider's
        count. Before the model is called, it raises `LimitReachedError` if too little is left,
        `InvalidRequestError` if it has no account or no rate, and `UnavailableError` in an outage. A `Client`
        meters blocking clients, and an `AsyncClient` asynchronous ones. Neither needs `connect`.

        Args:
            provider: such as `OpenAI()`, `AsyncAnthropicBedrock()` or `genai.Client()`. It stays unmetered.
            feature: the feature's code. `tallymark rates` writes its definition.
            require_account: False lets a call without an account through, unmetered.
            unmeasured_tokens: what is reserved for each image, file, stored conversation or search.
            output_tokens: what is reserved for a call without a maximum of output.
            seconds: after which the reservation of a call expires, if its process has died.
            timeout: in seconds, for each of the two requests to the server that precede a call.

        Raises:
            InvalidRequestError: `provider` can't be metered, or an option is invalid.
        """
        assumed = Assumptions(unmeasured_tokens, output_tokens)
        options = MeterOptions(feature, require_account, assumed, seconds, timeout).checked()
        return metered(provider, Meter(self, self._waiter, options, self._strict_servers))

    def _open(self) -> None:
        """Start connecting, on the running loop."""
        loop = asyncio.get_running_loop()
        self._gateways = Gateways(
            self._addresses,
            loop,
            self._rng,
            on_up=self._link_up,
            on_refused=self._link_refused,
            on_warnings=self._warning_log.note,
            on_test_clock=self._store_tracked,
            identity=self._identity,
            is_local=self._is_node,
            inside=self._inside,
            delegation=self._delegation,
        )
        self._deferred_names = DeferredNames(self._names)
        self._sender = Sender(loop, self._rng, self._gateways)
        self._outages = OutageWatch(
            loop, self._is_overloaded, lambda: 0 if self._tracker is None else self._tracker.finished
        )
        self._last_refusals = LastRefusals()
        self._loop = loop

    def _link_up(self) -> None:
        self._names.forget()
        self._aggregations.forget()
        if self._tracker is not None and self._gateways.topology is not None:
            self._tracker.connected(self._gateways.topology.cluster)
        self._sender.link_up()

    def _link_refused(self) -> None:
        self._sender.link_refused()

    def _standby(self) -> Connect | None:
        # A blocking client's loop has a thread of its own, and a simulated one must meet no real thread.
        if self._waiter is not None or self._is_simulated or hosts.may_fork_in_c():
            return None
        return self._connect_standby

    @contextlib.asynccontextmanager
    async def _connect_standby(self) -> AsyncIterator[Send]:
        twin = AsyncClient(self._addresses, _identity=self._identity, _inside=self._inside)
        twin._is_node, twin._connects_itself = False, True
        try:
            yield twin._show_life
        finally:
            await twin.close()

    def _run_tracker(self, tracker: Tracker) -> None:
        if tracker is not self._tracker:
            return
        tracker.resume()
        if self._gateways.topology is not None:
            tracker.connected(self._gateways.topology.cluster)
        self._watcher = start_task(self._watch_loop())
        hosts.at_exit(self, self._at_exit or self._finish_at_exit)

    # ------------------------------------------------------------ ends

    async def close(self, *, timeout: float = CLOSE_SECONDS) -> int:
        """Wait up to `timeout` seconds for tracked events and calls in flight, then close the connections.

        Returns how many tracked events aren't known to be stored. They stay in the outbox; without one, they
        may be lost. The blocks of `reserve` that still run are settled with the usage that they have
        reported. Calls that are still in flight raise `UnavailableError`. Alert subscriptions raise it
        immediately. A closed client can't be reused.

        Before that, it refuses new model calls, and waits up to `timeout` seconds for open ones. It doesn't
        wait for a stream that nobody has read for two seconds.
        """
        hosts.notice_fork()
        self._is_closing, loop = True, asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while loop.time() < deadline and any(block._is_active() for block in [*self._blocks]):  # noqa: ASYNC110
            await asyncio.sleep(_OPEN_CALLS_S)
        return await self._disconnect(timeout, is_closing=True, is_last=True)

    async def _drain(self, timeout: float, *, is_patient: bool) -> float:
        """Store what is queued, and release the shares. Return the seconds that are left.

        Unless `is_patient`, the wait ends early if no gateway can be reached.
        """
        tracker, takes, loop = self._tracker, self._local_takes, asyncio.get_running_loop()
        deadline = loop.time() + timeout
        is_done = tracker is None or not (
            tracker.finished < tracker.appended or (takes and takes.has_any_share)
        )
        while tracker is not None and not is_done and tracker is self._tracker and loop.time() < deadline:
            until = deadline if is_patient else min(deadline, loop.time() + _REACH_S)
            try:
                await self._gateways.wait_up(until)
            except TallymarkError:
                return 0.0
            is_done = await tracker.wait_finished(until) and (takes is None or await takes.release_all(until))
        return max(deadline - loop.time(), 0.0)

    async def _disconnect(
        self, timeout: float = CLOSE_SECONDS, *, is_closing: bool = False, is_last: bool = False
    ) -> int:
        """Finish the client's work on its loop. Return how many queued entries aren't known to be stored.

        Args:
            timeout: in seconds.
            is_closing: False lets the next call connect again, on any loop.
            is_last: whether the process may end now, and with it the running blocks and a queue in memory.
        """
        hosts.notice_fork()
        if self._loop is not None and self._loop.is_closed():
            self._drop_loop()
        for block in [*self._blocks] if is_last and not self._closed else ():
            block._end(GeneratorExit)
        if self._memory.count and not self._closed:
            self._start_tracker()
        if self._closed or self._loop is None:
            self._closed |= is_closing
            return 0
        gateways, loop = self._gateways, self._loop
        if is_closing and self._tracker is not None:
            self._tracker.refuse_more()
        has_outbox = self._track_options.outbox is not None
        deadline = loop.time() + await self._drain(
            timeout, is_patient=(is_last and not has_outbox) or is_closing
        )
        await self._unanswered.close(max(deadline - loop.time(), 0.0))
        await self._deferred_names.finish(max(deadline - loop.time(), 0.0))
        if self._closed or self._loop is None or self._gateways is not gateways:  # another task was quicker
            self._closed |= is_closing
            return 0
        self._closed = is_closing
        tracker, tasks = self._tracker, self._end_tracker()
        left = tracker.report_left() if tracker is not None and (is_last or has_outbox) else 0
        if is_closing or not (self._memory.count or self._blocks):
            hosts.at_exit(self, None)
        readers = list(self._readers)
        for reader in readers:
            reader.stop(closed())
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
            for reader in readers:
                await reader.stopped()
            await self._sender.wait_idle(deadline)
        finally:
            self._sender.close()
            if not is_closing:
                self._forget_loop()
            await gateways.close()
        return left

    def _end_tracker(self) -> list[asyncio.Task[None]]:
        """Stop the work in the background, and return its cancelled tasks."""
        parts, watcher = (self._local_takes, self._tracker), self._watcher
        self._local_takes = self._tracker = self._watcher = None
        tasks = [task for part in parts if part is not None for task in part.end()]
        tasks += self._running.leave_loop()
        if watcher is not None and not watcher.get_loop().is_closed():
            watcher.cancel()
            tasks.append(watcher)
        return tasks

    def _forget_loop(self) -> None:
        self._end_tracker()  # a call may have started another one while the client was disconnecting
        self._loop = None
        self._readers = set()
        self._unanswered = UnansweredTakes(self)
        self._connects_itself = True

    def _drop_loop(self) -> None:
        self._gateways.abandon()
        self._sender.abandon_all()
        self._forget_loop()

    async def _watch_loop(self) -> None:
        """Disconnect when the loop ends: `asyncio.run` cancels all tasks then, and waits for them."""
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        try:
            await asyncio.get_running_loop().create_future()
        except asyncio.CancelledError:
            if self._watcher is task:
                self._watcher = None
                task.uncancel()
                await asyncio.sleep(0)  # cancelled blocks queue their settlements
                for part in (self._tracker, self._local_takes):
                    if part is not None:
                        part.resume()
                await self._disconnect()
            raise

    def _finish_at_exit(self) -> None:
        """Store what is queued, on the client's loop if that has only stopped, or else on a new one."""
        loop = self._loop
        if hosts.running_loop() is not None or (loop is not None and loop.is_running()):
            if loop is not None and loop is not hosts.running_loop():  # of a daemon thread
                with contextlib.suppress(TimeoutError):
                    asyncio.run_coroutine_threadsafe(self._disconnect(is_last=True), loop).result(
                        2 * CLOSE_SECONDS
                    )
        elif loop is not None and not loop.is_closed():
            loop.run_until_complete(self._disconnect(is_last=True))
        else:
            with contextlib.closing(hosts.new_loop()) as loop:
                loop.run_until_complete(self._disconnect(is_last=True))

    async def __aenter__(self) -> Self:
        return await self.connect()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    def _after_fork(self) -> None:
        """Drop sockets, loop and identity in the child of a fork, because they belong to the parent."""
        # With the parent's generator, parent and child would draw the same numbers.
        self._rng = random.SystemRandom()
        self._order = AsyncClient._order
        self._unresolved.rebuild()
        self._memory = MemoryQueue(self._track_options.outbox_bytes)
        self._starting = hosts.new_lock()
        self._blocks = {}
        self._inherited.append(self._running)
        self._running = RunningBlocks(self._show_life, self._track_options.monotonic_ns)
        self._unanswered_attempts = {}
        self._unchecked_takes = 0
        if self._tracker is not None:
            self._inherited += (self._tracker, self._local_takes, self._watcher)
            self._tracker.abandon()
            self._tracker = self._local_takes = self._watcher = None
        if self._loop is not None and not self._closed:
            self._inherited += (self._loop, self._gateways, self._sender, self._readers, self._outages)
            self._inherited.append(self._deferred_names)
            self._readers = set()
            self._unanswered = UnansweredTakes(self)
            self._gateways.abandon()
            self._sender.abandon_all()
            self._loop = None
            self._connects_itself = True


def _after_fork() -> None:
    for client in list(_clients):
        client._after_fork()


hosts.after_fork(_after_fork)
