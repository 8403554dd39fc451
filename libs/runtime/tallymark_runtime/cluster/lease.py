"""Renews a node's lease at the coordinator, and tracks until when the node may rely on the lease's keys.

The deadline is nine tenths of the TTL after the last successful renewal was *sent*, measured in boot time.
The lease therefore expires on the node before it expires at the coordinator, even if a response is lost.
`LeaseKeeper` renews from a task on the event loop. `LeaseThread` renews from a thread with its own event loop
and connection, so a busy node keeps its leaderships. The thread stops renewing if the main loop stalls for
half the TTL, so a hung node loses its leaderships.

A lease tells the coordinator that its holder has died. A coordinator in the holder's own process dies too, so
there the lease has no deadline, and outlasts any pause (ADR 67).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import threading
from collections.abc import Callable

from tallymark_protocol.errors import NotFoundError, TallymarkError
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.coordinator.state import ENDLESS_NS
from tallymark_runtime.system.clock import Clock

_log = logging.getLogger(__name__)

_RENEWALS = 4  # attempts within one lease time, answers included
_JOIN_S = 1.0


class LeaseKeeper:
    """Renews one lease after another. Use it on the event loop.

    Attributes:
        lease: the present lease's id, 0 while there is none.
        deadline_ns: on the clock's monotonic time; the node sends no answer that relies on the lease after
            it.
    """

    def __init__(self, coordinator: Coordinator, clock: Clock, ttl_s: float) -> None:
        self.lease = 0
        self.deadline_ns = 0
        self._coordinator = coordinator
        self._clock = clock
        self._ttl_s = ttl_s

    @property
    def is_valid(self) -> bool:
        """Whether the deadline has not passed."""
        return self.lease != 0 and self._clock.monotonic_ns() < self.deadline_ns

    async def grant(self) -> None:
        """Get a lease.

        Raises:
            UnavailableError: the coordinator cannot be reached.
        """
        if self.lease:  # its holder has failed before it called `keep`
            await abandon(self._coordinator, self.lease)
        sent_ns = self._clock.monotonic_ns()
        lease = await grant_held(self._coordinator, self._ttl_s)
        self.deadline_ns = (
            ENDLESS_NS if self._coordinator.is_in_process else deadline_of(sent_ns, self._ttl_s)
        )
        self.lease = lease
        self._begin(lease)

    async def keep(self) -> str:
        """Renew the lease until it is lost; return the reason. `lease` is 0 then."""
        lease = self.lease
        try:
            return await self._keep(lease)
        finally:
            self.lease = 0
            self._end()

    async def _keep(self, lease: int) -> str:
        while True:
            await asyncio.sleep(self._ttl_s / _RENEWALS)
            found = await renew(self._coordinator, self._clock, lease, self._ttl_s)
            if found is None:
                return "it expired at the coordinator"
            self.deadline_ns = max(self.deadline_ns, found)
            if self._clock.monotonic_ns() >= self.deadline_ns:
                return "it could not be renewed in time"

    def _begin(self, lease: int) -> None:
        """Take notice that a lease was granted; for subclasses."""

    def _end(self) -> None:
        """Take notice that the lease is over; for subclasses."""

    def close(self) -> None:
        """Stop renewing."""


class LeaseThread(LeaseKeeper):
    """Renews leases in a thread of its own.

    Args:
        coordinator: used on the loop, for grants.
        connect: makes the coordinator for renewals; called in the thread, inside its loop.
        clock: of the deadlines.
        ttl_s: how long a lease lasts.
    """

    def __init__(
        self, coordinator: Coordinator, connect: Callable[[], Coordinator], clock: Clock, ttl_s: float
    ) -> None:
        super().__init__(coordinator, clock, ttl_s)
        self._connect = connect
        self._renewing = 0  # the lease that the thread renews; 0: none
        self._lost = 0  # the lease that the coordinator doesn't have any more
        self._ticked_ns = clock.monotonic_ns()  # when the main loop last ran
        self._ended = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None  # the thread's, while it runs
        self._task: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)
        self._thread.start()

    async def _keep(self, lease: int) -> str:
        while True:
            self._ticked_ns = self._clock.monotonic_ns()
            await asyncio.sleep(self._ttl_s / (4 * _RENEWALS))
            if self._lost == lease:
                return "it expired at the coordinator"
            if self._clock.monotonic_ns() >= self.deadline_ns:
                return "it could not be renewed in time"

    def _begin(self, lease: int) -> None:
        self._ticked_ns = self._clock.monotonic_ns()
        self._renewing = lease

    def _end(self) -> None:
        self._renewing = 0

    def _run(self) -> None:
        while not self._ended.is_set():
            try:
                asyncio.run(self._renew_all())
            except asyncio.CancelledError:
                return  # closed
            except Exception:
                # Only this thread renews: without it every lease would be lost, one after the other.
                _log.exception("the lease renewal thread failed, and is restarting")
                self._ended.wait(self._ttl_s / _RENEWALS)

    async def _renew_all(self) -> None:
        self._task = asyncio.current_task()
        self._loop = asyncio.get_running_loop()
        coordinator = self._connect()
        try:
            while not self._ended.is_set():
                await asyncio.sleep(self._ttl_s / _RENEWALS)
                lease = self._renewing
                silent_ns = self._clock.monotonic_ns() - self._ticked_ns
                if not lease or silent_ns > self._ttl_s * 1e9 / 2:
                    continue
                found = await renew(coordinator, self._clock, lease, self._ttl_s)
                if self._renewing != lease:
                    continue
                if found is None:
                    self._lost = lease
                else:
                    self.deadline_ns = max(self.deadline_ns, found)
        finally:
            await coordinator.close()

    def close(self) -> None:
        """End the thread."""
        self._ended.set()
        if self._loop is not None and self._task is not None:
            with contextlib.suppress(RuntimeError):  # the thread's loop has ended by itself
                self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join(_JOIN_S)


async def grant_held(coordinator: Coordinator, ttl_s: float) -> int:
    """Make a lease that should last as long as its holder lives. Renew it, then revoke or `abandon` it."""
    return await coordinator.lease_grant(math.inf if coordinator.is_in_process else ttl_s)


async def abandon(coordinator: Coordinator, lease: int) -> None:
    """Let a lease of `grant_held` run out, or revoke it if it never would."""
    if coordinator.is_in_process:
        with contextlib.suppress(TallymarkError):  # the lease has ended all the same
            await coordinator.lease_revoke(lease)


def deadline_of(sent_ns: int, ttl_s: float) -> int:
    """Return the deadline of a lease whose renewal was sent at `sent_ns`: a tenth before the lease ends."""
    return sent_ns + int(ttl_s * 0.9e9)


async def renew(coordinator: Coordinator, clock: Clock, lease: int, ttl_s: float) -> int | None:
    """Renew a lease. Return its new deadline; 0 after a failure or timeout; None if the lease is gone."""
    sent_ns = clock.monotonic_ns()
    try:
        async with asyncio.timeout(ttl_s / _RENEWALS):
            granted_s = await coordinator.lease_keepalive(lease)
    except NotFoundError:
        return None
    except (TallymarkError, TimeoutError) as error:
        _log.warning("the lease could not be renewed: %s", str(error) or "no answer in time")
        return 0
    return deadline_of(sent_ns, min(ttl_s, granted_s))
