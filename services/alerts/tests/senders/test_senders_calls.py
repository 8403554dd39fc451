"""Calls about senders that come late: they change only what nobody else has changed since their callers gave
up.
"""

from __future__ import annotations

from typing import get_args

import msgspec
import pytest

from tallymark_alerts.senders.calls import SenderCalls
from tallymark_alerts.senders.records import sender_key
from tallymark_protocol.errors import ErrorCode, NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    CustomersResult,
    SenderCall,
    SenderCustomers,
    SenderDelete,
    SenderList,
    SenderPause,
    SendersResult,
)
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.server.handlers import Handlers
from tallymark_runtime.system.clock import ManualClock

from .senders_fakes import SENDER_ID, sender_from


class Scene:
    """A stored sender, and the calls about it."""

    def __init__(self) -> None:
        self.coordinator = MemoryCoordinator(ManualClock())
        self.calls = Handlers(SenderCalls(self.coordinator, None, ManualClock(), allow_private=True))

    async def store(self) -> None:
        """Store the sender as a call does that resumes it, or creates it."""
        await self.coordinator.put(sender_key(SENDER_ID), msgspec.msgpack.encode(sender_from(0)))

    async def revision(self) -> int:
        """Return what a caller reads first."""
        found = await self.calls.answer(SenderList())
        assert isinstance(found, SendersResult)
        return found.revision

    async def refused(self, call: SenderCall) -> None:
        """Check that a call is refused as one that comes late."""
        with pytest.raises(UnavailableError) as caught:
            await self.calls.answer(call)
        assert (caught.value.code, caught.value.retriable) == (ErrorCode.CHANGED, False)


async def test_a_late_pause_stops_no_sender_that_was_resumed() -> None:
    """A pause of an early client names no revision, and pauses whatever there is."""
    scene = Scene()
    await scene.store()
    known = await scene.revision()
    await scene.store()
    await scene.refused(SenderPause(SENDER_ID, known))
    await scene.calls.answer(SenderPause(SENDER_ID))
    found = await scene.calls.answer(SenderList())
    assert isinstance(found, SendersResult)
    assert found.senders[0].paused


async def test_a_late_deletion_leaves_a_sender_that_was_created_anew() -> None:
    """The sender of the same metric and address has the same id. A change in between is no hindrance."""
    scene = Scene()
    await scene.store()
    known = await scene.revision()
    await scene.store()
    await scene.calls.answer(SenderDelete(SENDER_ID, known))
    await scene.store()
    with pytest.raises(NotFoundError, match="recreated"):
        await scene.calls.answer(SenderDelete(SENDER_ID, known))


async def test_late_customers_take_no_newer_ones_place() -> None:
    """Usage of an account would be billed to another one's customer."""
    scene = Scene()
    known = await scene.revision()
    await scene.calls.answer(SenderCustomers({7: "cus_right"}, known))
    await scene.refused(SenderCustomers({7: "cus_late"}, known))
    assert await scene.calls.answer(SenderCustomers()) == CustomersResult(1, {7: "cus_right"})


def test_every_sender_call_has_a_handler() -> None:
    assert set(Scene().calls.calls) == set(get_args(SenderCall))
