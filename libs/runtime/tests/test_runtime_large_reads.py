"""A role answers a few calls with many rows at once, fairly, and only while it has memory for them."""

import asyncio
import gc

import pytest

from tallymark_protocol.errors import BackpressureError
from tallymark_protocol.messages import SpendResult
from tallymark_runtime.admission import large_reads
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.admission.large_reads import LargeReads
from tallymark_runtime.system.clock import ManualClock
from tallymark_runtime.system.memory import MIB
from tallymark_runtime.system.memory_guard import MemoryGuard

SHOP, ACME = CallerId(CallerKind.KEY, b"shop"), CallerId(CallerKind.TOKEN, 1)


async def test_a_token_leaves_a_slot_to_others_and_who_waits_too_long_is_told(monkeypatch):
    guard, begun, go_on = LargeReads(2), [], asyncio.Event()

    async def ask(caller):
        async with guard.turn(caller):
            begun.append(caller)
            await go_on.wait()

    async with asyncio.TaskGroup() as group:
        for caller in (ACME, ACME, ACME, SHOP):
            group.create_task(ask(caller))
        await asyncio.sleep(0)
        assert begun == [ACME, SHOP]
        monkeypatch.setattr(large_reads, "WAIT_SECONDS", 0.0)
        with pytest.raises(BackpressureError, match="too many calls with many rows"):
            await ask(SHOP)
        go_on.set()
    assert begun == [ACME, SHOP, ACME, ACME]


async def test_a_call_needs_free_memory_and_so_do_the_rows_that_a_store_passes_on(monkeypatch):
    monkeypatch.setattr(gc, "collect", lambda: 0)
    monkeypatch.setattr(large_reads, "MEMORY_WAIT_SECONDS", 0.0)
    used = [110 * MIB]
    guard = LargeReads(1, MemoryGuard(100 * MIB, lambda: used[0], ManualClock()))
    with pytest.raises(BackpressureError, match="too little free memory"):
        async with guard.turn(SHOP):
            pass
    used[0] = 50 * MIB
    async with guard.turn(SHOP):  # the refused call has left its slot
        await guard.check_passed_on(SpendResult([None] * 40_000))
        with pytest.raises(BackpressureError, match="too little free memory"):
            await guard.check_passed_on(SpendResult([None] * 50_000))


async def test_a_call_waits_for_memory_that_is_short_for_a_moment(monkeypatch):
    """An export of many pages would otherwise fail whenever it meets a checkpoint."""
    monkeypatch.setattr(gc, "collect", lambda: 0)
    monkeypatch.setattr(large_reads, "_MEMORY_POLL_SECONDS", 0.0)
    used = [110 * MIB] * 5 + [50 * MIB]
    async with LargeReads(1, MemoryGuard(100 * MIB, lambda: used.pop(0), ManualClock())).turn(SHOP):
        assert not used


async def test_calls_take_turns_while_memory_is_short(monkeypatch):
    monkeypatch.setattr(gc, "collect", lambda: 0)
    monkeypatch.setattr(large_reads, "_MEMORY_POLL_SECONDS", 0.0)
    guard, steps = LargeReads(2, MemoryGuard(100 * MIB, lambda: 90 * MIB, ManualClock())), []

    async def call():
        async with guard.turn(SHOP):
            steps.append("begins")
            await asyncio.sleep(0)
            steps.append("ends")

    await asyncio.gather(call(), call())
    assert steps == ["begins", "ends"] * 2


async def test_a_call_that_waits_too_long_for_memory_beside_another_is_refused(monkeypatch):
    monkeypatch.setattr(gc, "collect", lambda: 0)
    guard = LargeReads(2, MemoryGuard(100 * MIB, lambda: 90 * MIB, ManualClock()))
    monkeypatch.setattr(large_reads, "WAIT_SECONDS", 0.0)
    async with guard.turn(SHOP):
        with pytest.raises(BackpressureError, match="too little free memory"):
            async with guard.turn(ACME):
                pass
    async with guard.turn(ACME):  # it has left its slot, and alone it needs no free memory
        pass
