"""Keeps the mismatches that no later comparison would find: late changes, late payments and refills."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import msgspec

from tallymark_api import limits
from tallymark_api.stripe.records import DAY_S, NOTICES, Mismatch, Notice
from tallymark_runtime.coordinator import Coordinator

_log = logging.getLogger(__name__)


class Notices:
    """The notices of one owner. `open` it first. Its methods raise UnavailableError."""

    def __init__(self, coordinator: Coordinator, now_s: Callable[[], int]) -> None:
        self._coordinator = coordinator
        self._now_s = now_s
        self._notices: list[Notice] = []  # the oldest first
        self._turn = asyncio.Lock()

    async def open(self) -> None:
        """Read the stored notices."""
        if stored := await self._coordinator.get(NOTICES):
            self._notices = msgspec.msgpack.decode(stored.value, type=list[Notice])

    def listed(self) -> list[Mismatch]:
        """Return the mismatches whose time isn't over."""
        return [one.mismatch for one in self._current()]

    async def add(self, mismatch: Mismatch) -> None:
        """List a mismatch. The log has it too, because the list drops its oldest entries."""
        async with self._turn:
            if mismatch not in self.listed():
                _log.warning("Stripe's %s: %s", mismatch.stripe_id, mismatch.detail)
                notice = Notice(mismatch, self._now_s() + limits.STRIPE_NOTICE_DAYS * DAY_S)
                await self._store([*self._current(), notice][-limits.STRIPE_MISMATCHES_MAX :])

    async def prune(self) -> None:
        """Delete the notices whose time is over."""
        async with self._turn:
            if (current := self._current()) != self._notices:
                await self._store(current)

    def _current(self) -> list[Notice]:
        now_s = self._now_s()
        return [one for one in self._notices if one.until_s > now_s]

    async def _store(self, notices: list[Notice]) -> None:
        await self._coordinator.put(NOTICES, msgspec.msgpack.encode(notices))
        self._notices = notices
