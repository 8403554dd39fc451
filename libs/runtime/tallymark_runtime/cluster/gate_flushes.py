"""Has the gates store what they have served to an account, before an erasure refuses its events (ADR 55).

    gates/<gate>                     a running gate that has an outbox; under its lease
    flushes/<lease>/<account>        an account's number; under that lease, which is a gateway's
    flushed/<lease>/<gate>           the gate has stored what it has served; under the same lease

While a **flush** stands, the gates have the cluster decide each request of its account. The flushes of one
lease are written together, and a gate confirms them together.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec

from tallymark_framing.shields import shield
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.cluster.catalog import RETRY_S, RecordCatalog, keep_key
from tallymark_runtime.coordinator import Coordinator, Put
from tallymark_runtime.system.loops import shared_task
from tallymark_runtime.system.tasks import stop_tasks

GATES: Final = b"gates/"
_FLUSHES: Final = b"flushes/"
_FLUSHED: Final = b"flushed/%d/"
_GATE_TTL_S: Final = 10.0  # for so long, a dead gate holds erasures up
_FLUSH_TTL_S: Final = 60.0
_WAIT_S: Final = 5.0  # for the gates, in one attempt
_POLL_S: Final = 0.02
_ACCOUNTS_MAX: Final = 100  # under one lease

_log = logging.getLogger(__name__)


class Flush(msgspec.Struct, frozen=True):
    """A gateway's request to the gates."""

    account_id: int


class _SharedFlush:
    """The flushes under one lease."""

    def __init__(self, run: Callable[[_SharedFlush], Coroutine[Any, Any, int]]) -> None:
        self.accounts: list[int] = []
        self.done_count = 0  # of the blocks that have ended without an error
        self.lease = shared_task(run(self))  # done once the gates have confirmed


class FlushRequests:
    """One gateway's part. Close it at the end."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._next: _SharedFlush | None = None  # not written yet, so further accounts may join it
        self._writing = asyncio.Lock()
        self._tasks: dict[asyncio.Task[int], None] = {}

    async def close(self) -> None:
        """Stop waiting for gates."""
        await stop_tasks(*self._tasks)

    @contextlib.asynccontextmanager
    async def flushed(self, account_id: int) -> AsyncIterator[None]:
        """Run a block while no running gate has requests of an account that are served and not stored.

        After an error, the flush stands until its lease expires, because the erasure may go on by itself.

        Raises:
            UnavailableError: a gate hasn't stored its requests in time.
        """
        if not await self._names(GATES):
            yield
            return
        if self._next is None or len(self._next.accounts) == _ACCOUNTS_MAX:
            self._next = _SharedFlush(self._flush)
            self._tasks[self._next.lease] = None
            self._next.lease.add_done_callback(self._tasks.pop)
        flush = self._next
        flush.accounts.append(account_id)
        lease = await shield(flush.lease)
        yield
        flush.done_count += 1
        if flush.done_count == len(flush.accounts):
            with contextlib.suppress(TallymarkError):  # the lease expires by itself
                await self._coordinator.lease_revoke(lease)

    async def _flush(self, flush: _SharedFlush) -> int:
        async with self._writing:
            if self._next is flush:
                self._next = None
            lease = await self._coordinator.lease_grant(_FLUSH_TTL_S)
            puts = [
                Put(_FLUSHES + b"%d/%d" % (lease, account), msgspec.msgpack.encode(Flush(account)), lease)
                for account in sorted(set(flush.accounts))
            ]
            await self._coordinator.txn([], puts)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _WAIT_S
        while await self._names(GATES) - await self._names(_FLUSHED % lease):
            if loop.time() >= deadline:
                raise UnavailableError("a gate has yet to store the requests that it has served: try again")
            await asyncio.sleep(_POLL_S)
        return lease

    async def _names(self, prefix: bytes) -> set[bytes]:
        return {item.key.removeprefix(prefix) for item in (await self._coordinator.range(prefix)).items}


class GateFlushes:
    """One gate's part."""

    def __init__(self, coordinator: Coordinator, name: str) -> None:
        self._accounts: set[int] | None = None  # None: the flushes have changed
        self._coordinator = coordinator
        self._name = name.encode()
        self._catalog = RecordCatalog(coordinator, _FLUSHES, Flush, self._on_change)
        self._changed = asyncio.Event()

    def _on_change(self) -> None:
        self._accounts = None
        self._changed.set()

    @property
    def accounts(self) -> set[int]:
        """The numbers of the accounts whose flushes stand."""
        if self._accounts is None:
            self._accounts = {flush.account_id for flush in self._catalog.records.values()}
        return self._accounts

    async def run(self, store: Callable[[], Awaitable[None]]) -> None:
        """Register the gate, and confirm each flush after a call of `store`, until the task is cancelled."""
        coordinator, registration, confirmed = self._coordinator, None, set[int]()
        try:
            with contextlib.suppress(UnavailableError):  # the catalog keeps trying
                await self._catalog.start()
            while True:
                self._changed.clear()
                leases = {item.lease for item in self._catalog.items()}
                try:
                    registration = registration or await keep_key(
                        coordinator, GATES + self._name, b"", _GATE_TTL_S
                    )
                    if leases - confirmed:
                        await store()
                    await asyncio.gather(
                        *(
                            coordinator.put(_FLUSHED % lease + self._name, b"", lease=lease)
                            for lease in sorted(leases - confirmed)
                        )
                    )
                except TallymarkError as error:
                    _log.debug("the gate can't confirm flushes yet: %s", error)
                    await asyncio.sleep(RETRY_S)
                else:
                    confirmed = leases
                    await self._changed.wait()
        finally:
            await stop_tasks(registration)
            await self._catalog.close()
