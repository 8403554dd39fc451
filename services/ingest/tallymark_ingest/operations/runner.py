"""Claims operations and runs them to completion.

Every gateway watches the operation records. Under a lease, it claims an operation that has no owner and isn't
blocked. The gateway that received the submission, or ran the blocking operation, claims at once, and the
others a moment later. Operations on the same metric and account run in submission order.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import random
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from tallymark import AsyncClient
from tallymark_ingest.operations.kinds import STEPS
from tallymark_ingest.operations.run import Outcome, Run, TakenOverError, is_transient
from tallymark_protocol.errors import NotFoundError, TallymarkError, WireError, to_wire
from tallymark_protocol.messages import AuditEntry, EraseRequest, SettleRequest
from tallymark_protocol.rules import audit
from tallymark_protocol.values.partitions import Partitioning
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.catalogs.operations import (
    VERSION,
    OperationCatalog,
    OperationRecord,
    concerns,
    owner_key,
    permissions_in,
    record_key,
    shares_accounts,
    without_erased,
)
from tallymark_runtime.cluster.lease import abandon, grant_held
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Delete, Get, Put, absent
from tallymark_runtime.stores.erased_accounts import ErasedAccounts
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

LEASE_S: Final = 4.0
_REPORT_S: Final = 1.0  # between two renewals of the lease, and two reports of progress
# The delay after which a gateway claims an operation that was submitted elsewhere, and up to twice that.
_CLAIM_S: Final = 0.5
# The bounds of the pause between two attempts, which is a tenth of the time that the operation has waited.
_PAUSE_MIN_S, _PAUSE_MAX_S = (0.02, 10.0)
_DETAILED_S: Final = 60.0  # for which a detailed result waits for its callers
_DETAILED_MAX: Final = 32
_CLOSE_S: Final = 1.0


def blockers(unfinished: list[OperationRecord]) -> dict[str, str]:
    """Return by operation an earlier one that has to end first."""
    found: dict[str, str] = {}
    earlier: list[OperationRecord] = []
    erasure = ""
    for record in unfinished:
        entry = record.entry
        # Stores clear all erased accounts at once, so one operation polls them.
        if isinstance(record.request, EraseRequest):
            if erasure:
                found[entry.name] = erasure
            erasure = erasure or entry.name
        elif not isinstance(record.request, SettleRequest):
            before = [one.entry.name for one in earlier if _conflicts(one.entry, entry)]
            if before:
                found[entry.name] = before[-1]
            earlier.append(record)
    return found


def _conflicts(one: AuditEntry, other: AuditEntry) -> bool:
    if "close" in {one.kind, other.kind}:  # a closing concerns all metrics
        return shares_accounts(one, other.accounts)
    return concerns(one, other.metrics, other.accounts)


class Runner:
    """Runs operations at one gateway. `start` it, `close` it.

    Args:
        coordinator: has the records.
        clock: stamps the ends of operations.
        rng: for jitter, and for the tokens of owners.
        partitioning: of the cluster.
        erased: says which accounts are erased.
        new_client: returns a client of this cluster, not yet connected.
        on_change: called after each change of the records.

    Attributes:
        catalog: the records.
        detailed: the encoded results that only this gateway has, by operation.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        partitioning: Partitioning,
        erased: ErasedAccounts,
        new_client: Callable[[], AsyncClient],
        on_change: Callable[[], None],
    ) -> None:
        self.catalog = OperationCatalog(coordinator, self._on_change)
        self.detailed: OrderedDict[str, bytes] = OrderedDict()
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self._partitioning = partitioning
        self._erased = erased
        self._new_client = new_client
        self._notify = on_change
        self._client: AsyncClient | None = None  # made for the first operation
        self._submitted: set[str] = set()  # here, and not yet claimed
        self._following: set[str] = set()  # blocked by an operation of this gateway, now or earlier
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._is_closed = False

    async def start(self) -> None:
        """Follow the records, and run the operations that have no owner.

        Raises UnavailableError, and goes on trying.
        """
        await self.catalog.start()

    async def close(self) -> None:
        """Stop, and leave unfinished operations to other gateways, or to the next start."""
        self._is_closed = True
        await self.catalog.close()
        await stop_tasks(*self._tasks.values())
        if self._client is not None:
            await self._client.close(timeout=0)

    def expect(self, name: str) -> None:
        """Claim an operation without delay: its caller waits at this gateway."""
        self._submitted &= self.catalog.records.keys()
        self._submitted.add(name)

    def _on_change(self) -> None:
        if self._is_closed:
            return
        unfinished = self.catalog.unfinished()
        blocked = blockers(unfinished)
        names = [record.entry.name for record in unfinished]
        self._following = {one for one in names if one in self._following or blocked.get(one) in self._tasks}
        for name in names:
            if name not in self._tasks and name not in blocked and self.catalog.item(owner_key(name)) is None:
                # The context may be that of a call, with its deadline.
                task = asyncio.get_running_loop().create_task(self._own(name), context=contextvars.Context())
                self._tasks[name] = task
        self._notify()

    # ------------------------------------------------------------ one operation

    async def _own(self, name: str) -> None:
        """Claim an operation and run it, for as long as it needs an owner."""
        try:
            is_first = name in self._submitted or name in self._following
            while (record := self.catalog.records.get(name)) is not None and record.request is not None:
                if self._is_closed:
                    return  # a task group drops a cancellation that coincides with a TakenOverError
                if not is_first:
                    await asyncio.sleep(_CLAIM_S * (1 + self._rng.random()))
                    if self.catalog.item(owner_key(name)) is not None:
                        return  # another gateway owns it; when its owner key goes, the records change again
                is_first = False
                try:
                    if await self._claim_and_run(name):
                        return
                except TallymarkError as error:
                    _log.warning("the operation %s can't be run at present: %s", name, error.message)
        finally:
            del self._tasks[name]

    async def _claim_and_run(self, name: str) -> bool:
        """Claim an operation and run it. Return whether the operation has ended."""
        client, token = await self.connected(), b"%016x" % self._rng.getrandbits(64)
        lease = await grant_held(self._coordinator, LEASE_S)
        has_ended = False
        try:
            claim: list[Put | Get] = [Put(owner_key(name), token, lease), Get(record_key(name))]
            claimed = await self._coordinator.txn([absent(owner_key(name))], claim)
            if not claimed.succeeded:
                return False
            for item in claimed.results[1]:
                record = decode_value(OperationRecord, item)
                if record.request is not None:
                    has_ended = await self._run(
                        Run(self._coordinator, item, record, token, client, self._partitioning), lease
                    )
                    return has_ended
            return True
        finally:
            if has_ended:  # no key is attached to the lease any more, so it may run out
                await abandon(self._coordinator, lease)
            else:
                with contextlib.suppress(TallymarkError, TimeoutError):
                    async with asyncio.timeout(_CLOSE_S):
                        await self._coordinator.lease_revoke(lease)

    async def connected(self) -> AsyncClient:
        """Return the client that makes the steps. Raises UnavailableError."""
        self._client = self._client or self._new_client()
        return await self._client.connect()

    async def _run(self, run: Run, lease: int) -> bool:
        """Run the steps beside the reports of progress.

        Return False if another gateway may have taken over.
        """
        has_ended = False
        try:
            async with asyncio.TaskGroup() as group:
                reporting = group.create_task(self._report(run, lease))
                await self._end(run, *await self._repeat_steps(run))
                has_ended = True
                reporting.cancel()
        except* TakenOverError:
            _log.info("the operation %s is left to another gateway", run.record.entry.name)
        return has_ended

    async def _report(self, run: Run, lease: int) -> None:
        while True:
            await asyncio.sleep(_REPORT_S)
            try:
                await self._coordinator.lease_keepalive(lease)
                if run.record.request is not None:  # `_end` writes the last record
                    await run.write()
            except NotFoundError:
                raise TakenOverError from None
            except TallymarkError as error:
                _log.info("the progress of an operation can't be stored: %s", error.message)

    async def _repeat_steps(self, run: Run) -> tuple[Outcome, WireError | None]:
        """Run an operation's steps, with retries. Return its outcome, and any permanent error."""
        request, loop = run.record.request, asyncio.get_running_loop()
        assert request is not None, "the operation is unfinished"
        began_s, heartbeats = loop.time(), run.record.entry.heartbeats
        while True:
            try:
                with on_behalf_of(permissions_in(run.record.rights)):
                    return await STEPS[type(request)](run, request), None
            except TakenOverError:
                raise
            except Exception as error:
                if not isinstance(error, TallymarkError):
                    _log.error("the operation %s has failed", run.record.entry.name, exc_info=error)
                if not isinstance(error, TallymarkError) or not is_transient(error, request):
                    return Outcome(), to_wire(error)
                run.wait_for(to_wire(error).message.removeprefix("no answer within the timeout: "))
            if run.record.entry.heartbeats != heartbeats:
                began_s, heartbeats = loop.time(), run.record.entry.heartbeats
            await asyncio.sleep(min(_PAUSE_MIN_S + (loop.time() - began_s) / 10, _PAUSE_MAX_S))

    async def _end(self, run: Run, outcome: Outcome, error: WireError | None) -> None:
        """Store the end of an operation, however long the coordinator is away."""
        entry = audit.finished(run.record.entry, self._clock.now_ns(), error)
        result = b"" if outcome.result is None else encode(outcome.result)
        record = OperationRecord(entry, run.record.digest, result=result, is_repeat=not outcome.is_new)
        if outcome.detailed is not None:
            self._keep_detailed(entry.name, encode(outcome.detailed))
        while True:
            try:
                run.record = without_erased(record, await self._erased.among(entry.accounts))
                await run.write(Delete(owner_key(entry.name)), Put(VERSION, b""))
            except TallymarkError as failure:
                _log.warning(
                    "the end of the operation %s can't be stored yet: %s", entry.name, failure.message
                )
                await asyncio.sleep(_CLAIM_S)
            else:
                return

    def _keep_detailed(self, name: str, result: bytes) -> None:
        self.detailed[name] = result
        if len(self.detailed) > _DETAILED_MAX:
            self.detailed.popitem(last=False)
        asyncio.get_running_loop().call_later(_DETAILED_S, self.detailed.pop, name, None)
