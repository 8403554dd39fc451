"""`AsyncClient`: construction, connecting, closing and fork handling. It inherits its calls from the subpackages."""

from __future__ import annotations

import asyncio
import os
import random
import weakref
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Final, Self

from tallymark.cluster.accounts import AsyncAccounts
from tallymark.cluster.caps import AsyncCaps
from tallymark.cluster.features import AsyncFeatures
from tallymark.cluster.keys import AsyncKeys
from tallymark.cluster.loads import AsyncLoads
from tallymark.cluster.metrics import AsyncMetrics
from tallymark.cluster.operations import AsyncOperations
from tallymark.cluster.plans import AsyncPlans
from tallymark.cluster.senders import AsyncSenders
from tallymark.cluster.webhooks import AsyncWebhooks
from tallymark.connections.account_numbers import NameCache
from tallymark.connections.calls import TIMEOUT_SECONDS_MAX, closed
from tallymark.connections.credentials import Tls, identity_for
from tallymark.connections.delegation import Delegation
from tallymark.connections.gateways import Gateways
from tallymark.events.sender import Sender
from tallymark.events.unresolved import UnresolvedEvents
from tallymark.history.adjustments import AsyncAdjustments
from tallymark.history.bills import AsyncBillCalls
from tallymark.history.calls import AsyncCorrectionCalls
from tallymark.history.named_corrections import AsyncCorrections
from tallymark.limits.calls import AsyncLimitCalls
from tallymark.limits.reservations import Aggregations
from tallymark.limits.subscriptions import AsyncSubscriptionCalls
from tallymark.limits.unanswered_takes import UnansweredTakes
from tallymark.reading.alerts import AsyncAlerts
from tallymark.tracking.batches import RefusedEvent
from tallymark.tracking.calls import track_options
from tallymark.tracking.tracker import OUTBOX_BYTES
from tallymark_framing.identity import Identity

__all__ = ["CLOSE_SECONDS", "TIMEOUT_SECONDS", "TIMEOUT_SECONDS_MAX", "AsyncClient"]

TIMEOUT_SECONDS: Final = 30.0
CLOSE_SECONDS: Final = 10.0
_clients: weakref.WeakSet[AsyncClient] = weakref.WeakSet()


class AsyncClient(AsyncLimitCalls, AsyncSubscriptionCalls, AsyncCorrectionCalls, AsyncBillCalls):
    """A Tallymark client for asyncio code.

    Use it as `async with AsyncClient(["localhost:7001"]) as client:`, or call `connect()` first and `close()` last.
    The client is bound to the event loop on which it connected. Any number of tasks may share it, so one client per
    process is enough. After a fork, the client in the child process reconnects with a new producer id.

    Wherever a call takes an account, pass the account's name or its 64-bit number. Every `timeout` is in seconds.

    Args:
        addresses: gateway addresses, as "host:port". The client uses any gateway that responds.
        timeout: the default `timeout` of every call, in seconds.
        key: a key or a customer token, if the cluster requires one. None uses the environment variable `TALLYMARK_KEY`, if set.
        tls: True encrypts and trusts the system's certificate authorities (CAs). A path encrypts and trusts the CA in
            that file. An `ssl.SSLContext` is used as given. None uses the file named by `TALLYMARK_CA`, or else no
            encryption. Only False allows sending a key to another machine unencrypted.
        outbox: a folder on a local disk in which tracked events wait, so that they survive the process. The processes of one
            machine may share it if they use the same server and key. None keeps tracked events in memory.
        outbox_bytes: the most that tracked events may fill, in the folder or in memory.
        on_refused: is called with a `RefusedEvent` for each tracked event that the server refuses. It runs on the client's
            event loop, and must not block. None logs an error.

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
        self._inside = _inside
        self._delegation = _delegation
        self._timeout = timeout
        self._how_to_connect = _how_to_connect
        self._rng = _rng if _rng is not None else random.SystemRandom()
        self._loop = None
        self._unresolved = UnresolvedEvents()
        self._closed = False
        self._connects_itself = False
        self._inherited: list[
            object
        ] = []  # the parent's objects, kept so that the child doesn't finalise them
        self._readers = set()
        self._unanswered = UnansweredTakes(self)
        self._track_options = track_options(outbox, outbox_bytes, on_refused)
        self._tracker = None
        self._local_takes = None
        self._names = NameCache(self._call_until)
        self.operations = AsyncOperations(self)
        self.accounts = AsyncAccounts(self, self.operations)
        self.metrics = AsyncMetrics(self)
        self._aggregations = Aggregations(self.metrics.list)
        self.features = AsyncFeatures(self)
        self.plans = AsyncPlans(self, self.operations)
        self.caps = AsyncCaps(self)
        self.loads = AsyncLoads(self)
        self.corrections = AsyncCorrections(self)
        self.adjustments = AsyncAdjustments(self)
        self.alerts = AsyncAlerts(self)
        self.webhooks = AsyncWebhooks(self)
        self.senders = AsyncSenders(self)
        self.keys = AsyncKeys(self)
        _clients.add(self)

    async def connect(self, *, timeout: float | None = None) -> Self:
        """Connect to a gateway and return the client. Entering the client as a context manager does the same.

        Raises:
            UnavailableError: no gateway could be reached within `timeout` seconds, or the client is closed.
        """
        if self._closed:
            raise closed()
        if self._loop is None:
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

    def _open(self) -> None:
        """Start connecting, on the running loop."""
        loop = asyncio.get_running_loop()
        self._gateways = Gateways(
            self._addresses,
            loop,
            self._rng,
            on_up=self._link_up,
            identity=self._identity,
            is_local=self._is_node,
            inside=self._inside,
            delegation=self._delegation,
        )
        self._sender = Sender(loop, self._rng, self._gateways)
        self._loop = loop

    def _link_up(self) -> None:
        self._names.forget()
        self._sender.link_up()

    async def close(self, *, timeout: float = CLOSE_SECONDS) -> int:
        """Wait up to `timeout` seconds for tracked events and calls in flight, then close the connections.

        Returns how many tracked events aren't known to be stored. They stay in the outbox; without one, they may be lost.
        Calls that are still in flight raise `UnavailableError`. Alert subscriptions raise it immediately. A closed client
        can't be reused.
        """
        left = 0
        if self._tracker is not None and not self._closed:
            loop = asyncio.get_running_loop()
            deadline = loop.time() + timeout
            await self._tracker.drain(deadline)
            if self._local_takes is not None:
                await self._local_takes.close(deadline)
            left = await self._tracker.close()
            timeout = max(deadline - loop.time(), 0.0)
        await self._close_calls(timeout)
        return left

    async def _close_calls(self, timeout: float) -> None:
        if self._closed:
            return
        if self._loop is not None:
            await self._unanswered.close(timeout)
        if self._closed or self._loop is None:  # it may have been closed meanwhile
            self._closed = True
            return
        self._closed = True
        readers = list(self._readers)
        for reader in readers:
            reader.stop(closed())
        try:
            for reader in readers:
                await reader.stopped()
            await self._sender.wait_idle(self._loop.time() + timeout)
        finally:
            self._sender.close()
            await self._gateways.close()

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
        if self._tracker is not None:
            self._inherited += (self._tracker, self._local_takes)
            self._tracker.abandon()
            self._tracker = self._local_takes = None
        if self._loop is not None and not self._closed:
            self._inherited += (self._loop, self._gateways, self._sender, self._readers)
            self._readers = set()
            self._unanswered = UnansweredTakes(self)
            self._gateways.abandon()
            self._sender.abandon_all()
            self._loop = None
            self._connects_itself = True


def _after_fork() -> None:
    for client in list(_clients):
        client._after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
