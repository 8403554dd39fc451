"""The base class of wrappers that intercept mutations and forward calls to another coordinator."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from tallymark_runtime.coordinator.port import (
    Compare,
    Coordinator,
    Delete,
    KeyValue,
    Operation,
    Put,
    RangeResult,
    Size,
    TxnResult,
    WatchEvent,
)


class ForwardingCoordinator:
    """The port over another coordinator. Each change for which `_intercepts` holds goes through `txn`."""

    def __init__(self, inner: Coordinator) -> None:
        self._inner = inner

    @property
    def is_in_process(self) -> bool:
        """Whether the inner coordinator runs in this process."""
        return self._inner.is_in_process

    def _intercepts(self, operation: Operation) -> bool:
        raise NotImplementedError

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute a transaction."""
        raise NotImplementedError

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> int:
        """Set a key."""
        change = Put(key, value, lease)
        if not self._intercepts(change):
            return await self._inner.put(key, value, lease=lease)
        return (await self.txn([], [change])).revision

    async def delete(self, key: bytes) -> bool:
        """Delete a key."""
        change = Delete(key)
        if not self._intercepts(change):
            return await self._inner.delete(key)
        return bool((await self.txn([], [change])).results[0])

    async def get(self, key: bytes) -> KeyValue | None:
        """Read one key."""
        return await self._inner.get(key)

    async def range(self, prefix: bytes) -> RangeResult:
        """Read a prefix."""
        return await self._inner.range(prefix)

    def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[list[WatchEvent]]:
        """Iterate over changes."""
        return self._inner.watch(prefix, from_revision)

    async def lease_grant(self, ttl_s: float) -> int:
        """Make a lease."""
        return await self._inner.lease_grant(ttl_s)

    async def lease_keepalive(self, lease: int) -> float:
        """Renew a lease."""
        return await self._inner.lease_keepalive(lease)

    async def lease_revoke(self, lease: int) -> None:
        """End a lease."""
        await self._inner.lease_revoke(lease)

    async def size(self) -> Size:
        """Return the size of the data."""
        return await self._inner.size()

    async def close(self) -> None:
        """Close the inner coordinator."""
        await self._inner.close()
