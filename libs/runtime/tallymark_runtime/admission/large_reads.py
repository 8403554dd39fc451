"""The guard for memory that every call with many rows passes, whichever port it came through (ADR 76).

Each role has its own slots. A call holds one while it waits for the role behind it, so shared slots could all
be held by calls that wait for another.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sized
from typing import Final

from tallymark_protocol.errors import BackpressureError
from tallymark_protocol.limits import FEW_ROWS
from tallymark_protocol.messages import Message
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.admission.fair_semaphore import FairSemaphore
from tallymark_runtime.system.memory import MIB, TOTAL_BYTES
from tallymark_runtime.system.memory_guard import GUARD, MemoryGuard

BYTES_PER_SLOT: Final = 256 * MIB  # of the machine's memory
AT_ONCE: Final = max(2, TOTAL_BYTES // BYTES_PER_SLOT)
WAIT_SECONDS: Final = 20.0  # for a slot
MEMORY_WAIT_SECONDS: Final = 5.0  # a checkpoint or a merge takes much memory, but only for a moment
_MEMORY_POLL_SECONDS: Final = 0.1
_READ_BYTES: Final = 32 * MIB  # that must be free before a call begins beside another
_ROW_BYTES: Final = 1_200  # that a query node and the API, which may be in this process, need for a row


class LargeReads:
    """Lets a role answer a few calls with many rows at once, while there is memory for them.

    While memory is short, one call runs at a time, so that a full store still exports its bills.

    A free slot goes to the caller that has the fewest. A token's account has an eighth of them, or one.
    """

    def __init__(self, slots: int = AT_ONCE, memory: MemoryGuard = GUARD) -> None:
        self._memory = memory
        self._running = 0
        self._slots: FairSemaphore[CallerId] = FairSemaphore(
            slots, lambda caller, held: caller.kind is not CallerKind.TOKEN or held < max(slots // 8, 1)
        )

    @contextlib.asynccontextmanager
    async def turn(self, caller: CallerId) -> AsyncIterator[None]:
        """Wait until a call may be answered, which the block does.

        Raises:
            BackpressureError: other calls take too long, or memory is short.
        """
        arrived = _now()
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await self._slots.acquire(caller)
        except TimeoutError:
            raise BackpressureError("too many calls with many rows are being answered") from None
        try:
            beside, alone = (_READ_BYTES, arrived + WAIT_SECONDS), (0, arrived + MEMORY_WAIT_SECONDS)
            await self._wait_for_memory(lambda: beside if self._running else alone)
            self._running += 1
            try:
                yield
            finally:
                self._running -= 1
        finally:
            self._slots.release(caller)

    async def check_passed_on(self, answer: Message) -> None:
        """Refuse a store's rows if the roles before it would lack memory. Raises BackpressureError."""
        rows: Sized = getattr(answer, "rows", ())
        if len(rows) > FEW_ROWS:
            wanted = _ROW_BYTES * len(rows), _now() + MEMORY_WAIT_SECONDS
            await self._wait_for_memory(lambda: wanted)

    async def _wait_for_memory(self, wanted: Callable[[], tuple[int, float]]) -> None:
        """Wait for free memory. `wanted` returns the bytes that are needed now, and until when to wait."""
        while True:
            needed_bytes, until = wanted()
            try:
                return self._memory.check(needed_bytes)
            except BackpressureError:
                if _now() >= until:
                    raise
            await asyncio.sleep(_MEMORY_POLL_SECONDS)


def _now() -> float:
    return asyncio.get_running_loop().time()
