"""Appends that are set aside while a thread waits for the disk, and the later appends of the same producers.

The thread reads the blocks of their event ids, or prepares the log's next segment. A parked append isn't
judged yet, and has changed nothing. Appends of other producers pass it: they have no order with it, and their
callers shouldn't wait for its disk.

Each iteration of the event loop resumes one append. The parts of a resent batch are ready at the same time,
and take milliseconds each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Final, NamedTuple

from tallymark_framing.endpoint import AppendRequest
from tallymark_protocol.errors import BackpressureError
from tallymark_store.engine.ports import Offload
from tallymark_store.wal.errors import WouldWaitError

# Of all partitions. A gateway has few appends in flight, but sends them again while a disk hangs.
PARKED_MAX: Final = 1_024
PARKED_BYTES_MAX: Final = 64 * 1024 * 1024


class _Parked(NamedTuple):
    producers: frozenset[int]
    ended: asyncio.Event


class ParkedAppends:
    """The parked appends of a store.

    Args:
        offload: runs what waits for the disk.
        run: runs a coroutine until the store stops.

    Attributes:
        by_partition: the appends in the order of their arrival; only partitions that have some. Only to be
            read.
    """

    def __init__(self, offload: Offload, run: Callable[[Coroutine[None, None, None]], None]) -> None:
        self.by_partition: dict[int, list[_Parked]] = {}
        self._offload = offload
        self._run = run
        self._count = self._bytes = 0
        self._resuming = asyncio.Lock()

    def has_any(self, number: int, producers: frozenset[int]) -> bool:
        """Return whether an append of one of the producers is parked at a partition."""
        return any(not producers.isdisjoint(one.producers) for one in self.by_partition.get(number, ()))

    def park(
        self,
        request: AppendRequest,
        producers: frozenset[int],
        wait: Callable[[], None] | None,
        resume: Callable[[bool], None],
    ) -> None:
        """Resume an append after the earlier appends of its producers, and after its wait for the disk.

        Args:
            request: the append.
            producers: of its chunks.
            wait: for a thread; None if it isn't known yet whether the append needs the disk.
            resume: judges or refuses the append, and is told whether a thread has waited. If not, it may
                raise `WouldWaitError`.

        Raises:
            BackpressureError: too many appends are parked.
        """
        size = len(request.payload)
        if self._count >= PARKED_MAX or (self._count and self._bytes + size > PARKED_BYTES_MAX):
            raise BackpressureError("too many appends are waiting for the disk")
        parked = self.by_partition.setdefault(request.header.partition, [])
        earlier = [one.ended for one in parked if not producers.isdisjoint(one.producers)]
        parked.append(_Parked(producers, asyncio.Event()))
        self._count += 1
        self._bytes += size
        self._run(self._resume_later(request, parked[-1], earlier, wait, resume))

    async def _resume_later(
        self,
        request: AppendRequest,
        own: _Parked,
        earlier: list[asyncio.Event],
        wait: Callable[[], None] | None,
        resume: Callable[[bool], None],
    ) -> None:
        number, size = request.header.partition, len(request.payload)
        try:
            for ended in earlier:
                await ended.wait()
            if wait is None:
                await self._wait_for_iteration()
                try:
                    resume(False)
                except WouldWaitError as error:
                    wait = error.wait
            if wait is not None:
                await self._offload(wait)
                await self._wait_for_iteration()
                resume(True)
        except Exception as error:  # no thread could be had
            request.refused(error)
        finally:
            self._count -= 1
            self._bytes -= size
            self.by_partition[number].remove(own)
            if not self.by_partition[number]:
                del self.by_partition[number]
            own.ended.set()

    async def _wait_for_iteration(self) -> None:
        """Return in an iteration of the loop in which no other append is resumed."""
        async with self._resuming:
            await asyncio.sleep(0)
