"""Queues the appends that need the disk or many renewals, and the later appends of the same producers.

While an append is **parked**, a thread reads the file blocks with its event ids or prepares the log's next
segment, or the leader renews the windows of its accounts. A parked append isn't judged yet, and none of its
events is stored. Appends of other producers overtake it, because no order is promised between producers.

Each event loop iteration resumes at most one append, because the payloads of a resent batch become ready
together and take milliseconds each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Final, NamedTuple

from tallymark_framing.endpoint import AppendRequest
from tallymark_framing.turns import Turns
from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.engine.ports import Offload
from tallymark_store.wal.errors import WouldWaitError

# The limits are for all partitions together. A gateway has few appends in flight, but resends them while a
# disk hangs.
PARKED_MAX: Final = 1_024
PARKED_BYTES_MAX: Final = by_memory(16 * MIB, 64 * MIB)


class _ParkedAppend(NamedTuple):
    producers: frozenset[int]
    ended: asyncio.Event


class ParkedAppends:
    """The parked appends of a store.

    Args:
        offload: runs a blocking disk operation in a thread.
        run: runs a coroutine until the store stops.
        renew: renews the windows that an append needs, if they are many.

    Attributes:
        by_partition: the parked appends in order of arrival, for each partition that has any. Other classes
            only read it.
    """

    def __init__(
        self,
        offload: Offload,
        run: Callable[[Coroutine[None, None, None]], None],
        renew: Callable[[AppendRequest], Awaitable[None]],
    ) -> None:
        self.by_partition: dict[int, list[_ParkedAppend]] = {}
        self._offload = offload
        self._run = run
        self._renew = renew
        self._count = self._bytes = 0
        self._resuming = asyncio.Lock()

    def has_producer(self, number: int, producers: frozenset[int]) -> bool:
        """Return whether an append of one of the producers is parked at a partition."""
        return any(not producers.isdisjoint(one.producers) for one in self.by_partition.get(number, ()))

    def park(
        self,
        request: AppendRequest,
        producers: frozenset[int],
        wait: Callable[[], None] | None,
        resume: Callable[[bool], None],
    ) -> None:
        """Park an append. It resumes after the earlier appends of its producers and its own disk operation.

        Args:
            request: the append.
            producers: the producer ids of its chunks.
            wait: the blocking disk operation; None if it isn't known yet whether the append needs the disk.
            resume: judges or refuses the append. Its argument says whether the disk operation has run. If
                not, it may raise `WouldWaitError`.

        Raises:
            BackpressureError: too many appends are parked.
        """
        size = len(request.payload)
        if self._count >= PARKED_MAX or (self._count and self._bytes + size > PARKED_BYTES_MAX):
            raise BackpressureError("too many appends are waiting for the disk")
        parked = self.by_partition.setdefault(request.header.partition, [])
        earlier = [one.ended for one in parked if not producers.isdisjoint(one.producers)]
        parked.append(_ParkedAppend(producers, asyncio.Event()))
        self._count += 1
        self._bytes += size
        self._run(self._resume_later(request, parked[-1], earlier, wait, resume))

    async def _resume_later(
        self,
        request: AppendRequest,
        own: _ParkedAppend,
        earlier: list[asyncio.Event],
        wait: Callable[[], None] | None,
        resume: Callable[[bool], None],
    ) -> None:
        number, size = request.header.partition, len(request.payload)
        try:
            for ended in earlier:
                await ended.wait()
            await self._renew(request)
            if wait is None:
                await self._wait_for_own_iteration()
                try:
                    resume(False)
                except WouldWaitError as error:
                    wait = error.wait
            if wait is not None:
                await self._offload(wait)
                await self._wait_for_own_iteration()
                resume(True)
        except Exception as error:  # for example, no thread could be started
            request.refused(error)
        finally:
            self._count -= 1
            self._bytes -= size
            self.by_partition[number].remove(own)
            if not self.by_partition[number]:
                del self.by_partition[number]
            own.ended.set()

    async def _wait_for_own_iteration(self) -> None:
        """Wait for an event loop iteration in which no other append is resumed."""
        async with self._resuming:
            await Turns().pause()
