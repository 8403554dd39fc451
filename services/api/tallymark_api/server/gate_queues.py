"""Bounds the takes of each account that the gate has the cluster decide at once.

Without the bound, an account with thousands of connections would delay every take by more than the gate's
timeout. The gate would take that for an outage, and allow them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

from tallymark import Taken
from tallymark_api import limits

_REFUSAL_SECONDS_MAX: Final = 3_600  # for which a refusal holds in an outage

Ask = Callable[[bool, float], Awaitable[Taken]]
"""Makes a take with an `otherwise` and a timeout."""


class _Queue:
    """The equal takes that are being decided, or wait for that. Times are on the loop's clock."""

    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(limits.GATE_TAKES_AT_ONCE)
        self.takes = 0
        self.refusals = 0  # by the cluster
        self.timeouts = 0
        self.silent_since: float | None = (
            None  # when the first take began that got no answer, unless a later one got an answer
        )


class GateQueues:
    """The queues of all accounts."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _Queue] = {}
        # The last answer if that was a refusal, and until when it holds; the oldest first.
        self._refusals: dict[Hashable, tuple[Taken, float]] = {}

    async def decide(self, subject: Hashable, ask: Ask, *, otherwise: bool) -> Taken:
        """Make a take when its turn comes.

        Takes with an equal subject are interchangeable. Raises as `ask`.
        """
        if (queue := self._queues.get(subject)) is None:
            queue = self._queues[subject] = _Queue()
        queue.takes += 1
        refusals, timeouts = queue.refusals, queue.timeouts
        try:
            async with queue.slots:
                if queue.refusals > refusals and (known := self._refusals.get(subject)):
                    # In the slot, so that each pass of the loop answers few of a long queue.
                    await asyncio.sleep(0)
                    return known[0]
                return await self._ask(
                    subject, queue, ask, otherwise=otherwise, has_waited=queue.timeouts > timeouts
                )
        finally:
            queue.takes -= 1
            if not queue.takes:
                del self._queues[subject]

    async def _ask(
        self, subject: Hashable, queue: _Queue, ask: Ask, *, otherwise: bool, has_waited: bool
    ) -> Taken:
        began = asyncio.get_running_loop().time()
        refusal, until = self._refusals.get(subject, (None, 0.0))
        refusal = refusal if began < until else None
        # One timeout may come from a burst that has stalled this process. After a second one, the queue stops
        # waiting.
        is_outage = queue.silent_since is not None and began - queue.silent_since >= 2 * limits.GATE_SECONDS
        timeout = 0.0 if is_outage and has_waited else limits.GATE_SECONDS
        taken = await ask(otherwise and refusal is None, timeout)
        if not taken.is_certain:
            queue.timeouts += timeout > 0
            queue.silent_since = began if queue.silent_since is None else queue.silent_since
            return taken if refusal is None else refusal
        queue.silent_since = None
        self._refusals.pop(subject, None)
        if not taken.allowed:
            queue.refusals += 1
            seconds = min(taken.retry_after or _REFUSAL_SECONDS_MAX, _REFUSAL_SECONDS_MAX)
            self._refusals[subject] = taken, began + seconds
            if len(self._refusals) > limits.GATE_REMEMBERED_MAX:
                del self._refusals[next(iter(self._refusals))]
        return taken
