"""A coordinator wrapper that records the count, duration and failures of one role's calls.

Calls, results and errors pass through unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Sequence
from typing import Final

from tallymark_protocol.errors import ErrorCode, TallymarkError
from tallymark_runtime.coordinator.port import (
    Compare,
    Coordinator,
    KeyValue,
    Operation,
    Put,
    RangeResult,
    Size,
    TxnResult,
    WatchEvent,
)
from tallymark_runtime.monitoring.instruments import Histogram, count_in
from tallymark_runtime.system.clock import Clock

WATCH: Final = "watch"
# Fewer bounds than other histograms have: there are many operations, and none is on a hot path.
BOUNDS_NS: Final = tuple(int(seconds * 1e9) for seconds in (0.001, 0.003, 0.01, 0.03, 0.1, 0.5, 2, 10))
OPERATIONS: Final = (
    "get",
    "range",
    "put",
    "delete",
    "txn",
    "lease_grant",
    "lease_keepalive",
    "lease_revoke",
    "size",
)


class CoordinatorCounters:
    """The counters of a coordinator's calls since the start.

    Attributes:
        latency_ns: durations of answered calls, by operation.
        failures: failed calls and broken watches, by operation and `ErrorCode`.
        watches: how many watches began.
        events: how many events they gave.
        written_bytes: bytes of keys and values in changes that took effect, as far as the answers told.
    """

    __slots__ = ("events", "failures", "latency_ns", "watches", "written_bytes")

    def __init__(self) -> None:
        self.latency_ns = {operation: Histogram(BOUNDS_NS) for operation in OPERATIONS}
        self.failures: dict[str, dict[int, int]] = {operation: {} for operation in (*OPERATIONS, WATCH)}
        self.watches = 0
        self.events = 0
        self.written_bytes = 0

    def failed(self, operation: str, error: BaseException) -> None:
        """Count an operation that ended with an error."""
        code = error.code if isinstance(error, TallymarkError) else int(ErrorCode.INTERNAL)
        count_in(self.failures[operation], code)


class CountedCoordinator:
    """The port with counters. The port says what the operations do.

    Args:
        inner: the coordinator that does the work. It is closed with this one.
        clock: times the calls.
        counters: an earlier coordinator's counters to go on with; None for new ones.
    """

    def __init__(self, inner: Coordinator, clock: Clock, counters: CoordinatorCounters | None = None) -> None:
        self.counters = CoordinatorCounters() if counters is None else counters
        self._inner = inner
        self._clock = clock

    @property
    def is_in_process(self) -> bool:
        """Whether the inner coordinator runs in this process."""
        return self._inner.is_in_process

    async def _counted[T](self, operation: str, call: Awaitable[T]) -> T:
        began_ns = self._clock.monotonic_ns()
        try:
            result = await call
        except asyncio.CancelledError:
            raise  # the caller's decision, not a failure of the coordinator
        except BaseException as error:
            self.counters.failed(operation, error)
            raise
        self.counters.latency_ns[operation].observe(self._clock.monotonic_ns() - began_ns)
        return result

    async def get(self, key: bytes) -> KeyValue | None:
        """Read one key."""
        return await self._counted("get", self._inner.get(key))

    async def range(self, prefix: bytes) -> RangeResult:
        """Read a prefix."""
        return await self._counted("range", self._inner.range(prefix))

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> int:
        """Set a key."""
        revision = await self._counted("put", self._inner.put(key, value, lease=lease))
        self.counters.written_bytes += len(key) + len(value)
        return revision

    async def delete(self, key: bytes) -> bool:
        """Delete a key."""
        return await self._counted("delete", self._inner.delete(key))

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute a transaction."""
        result = await self._counted("txn", self._inner.txn(compares, success, failure))
        for operation in success if result.succeeded else failure:
            if isinstance(operation, Put):
                self.counters.written_bytes += len(operation.key) + len(operation.value)
        return result

    async def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[list[WatchEvent]]:
        """Iterate over changes."""
        self.counters.watches += 1
        changes = self._inner.watch(prefix, from_revision)
        try:
            async for events in changes:
                self.counters.events += len(events)
                yield events
        except TallymarkError as error:
            self.counters.failed(WATCH, error)
            raise
        finally:
            close = getattr(changes, "aclose", None)
            if close is not None:
                await close()

    async def lease_grant(self, ttl_s: float) -> int:
        """Make a lease."""
        return await self._counted("lease_grant", self._inner.lease_grant(ttl_s))

    async def lease_keepalive(self, lease: int) -> float:
        """Renew a lease."""
        return await self._counted("lease_keepalive", self._inner.lease_keepalive(lease))

    async def lease_revoke(self, lease: int) -> None:
        """End a lease."""
        await self._counted("lease_revoke", self._inner.lease_revoke(lease))

    async def size(self) -> Size:
        """Return the size of the data."""
        return await self._counted("size", self._inner.size())

    async def close(self) -> None:
        """Close the inner coordinator."""
        await self._inner.close()
