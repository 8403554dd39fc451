"""A gateway that loses the lease of an operation while it runs the steps."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from tallymark_ingest.operations import runner
from tallymark_ingest.operations.kinds import STEPS
from tallymark_ingest.operations.run import Outcome, Run
from tallymark_protocol.messages import AuditEntry, EraseRequest
from tallymark_protocol.values.partitions import Partitioning
from tallymark_runtime.catalogs.erasures import ErasureCatalog
from tallymark_runtime.catalogs.operations import OperationRecord, owner_key, put_record
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.stores.erased_accounts import ErasedAccounts
from tallymark_runtime.system.clock import ManualClock

NAME = "erase-1"


class Gateway:
    """A runner whose operation waits in its first attempt, and ends in its second."""

    def __init__(self) -> None:
        clock = ManualClock()
        self.coordinator = MemoryCoordinator(clock)
        self.attempts = 0
        self.is_waiting = asyncio.Event()
        self.is_interrupted = asyncio.Event()
        self.may_unwind = asyncio.Event()
        self.has_ended = asyncio.Event()
        erased = ErasedAccounts(ErasureCatalog(self.coordinator), 1, mock.AsyncMock())
        self.runner = runner.Runner(
            self.coordinator,
            clock,
            random.Random(1),
            Partitioning(1),
            erased,
            mock.AsyncMock,
            self._on_change,
        )

    def _on_change(self) -> None:
        if self.attempts and not self.runner.catalog.unfinished():
            self.has_ended.set()

    async def steps(self, _run: Run, _request: EraseRequest) -> Outcome:
        self.attempts += 1
        if self.attempts == 1:
            self.is_waiting.set()
            try:
                await asyncio.Event().wait()
            finally:
                self.is_interrupted.set()
                await self.may_unwind.wait()
        return Outcome()


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateway]:
    """Yield a gateway whose first attempt was just interrupted, because its lease has ended."""
    gateway = Gateway()
    monkeypatch.setattr(runner, "_REPORT_S", 0.01)
    monkeypatch.setattr(runner, "_CLAIM_S", 0.001)
    monkeypatch.setitem(STEPS, EraseRequest, gateway.steps)
    record = OperationRecord(AuditEntry(NAME, "erase", 1), b"", request=EraseRequest(1))
    await gateway.coordinator.txn([], [put_record(record)])
    await gateway.runner.start()
    await gateway.is_waiting.wait()
    owner = await gateway.coordinator.get(owner_key(NAME))
    assert owner is not None
    await gateway.coordinator.lease_revoke(owner.lease)
    await gateway.is_interrupted.wait()
    yield gateway
    await gateway.runner.close()
    await gateway.coordinator.close()


async def test_an_operation_is_claimed_again_after_its_lease_has_ended(gateway: Gateway) -> None:
    """No other gateway has taken it over."""
    gateway.may_unwind.set()
    await gateway.has_ended.wait()
    assert gateway.attempts == 2
    assert gateway.runner.catalog.records[NAME].entry.error is None


async def test_a_gateway_that_closes_as_a_lease_ends_claims_nothing(gateway: Gateway) -> None:
    """Otherwise the gateway would stop only at the end of the operation, which may wait for a store."""
    await gateway.runner.close()
    assert gateway.attempts == 1
