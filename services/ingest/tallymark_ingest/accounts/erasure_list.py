"""Keeps the list of the setting `erasure_list` complete."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial

from tallymark_framing.shields import shield
from tallymark_protocol import limits
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.separate_copy import copy_id, own_erasure_list
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.object_stores.erasure_list import add_to_list, is_listed
from tallymark_runtime.object_stores.targets import Target, without_secrets
from tallymark_runtime.object_stores.urls import open_target
from tallymark_runtime.stores.erased_accounts import ErasedAccounts, Position
from tallymark_runtime.system.loops import shared_task
from tallymark_runtime.system.tasks import stop_tasks


class KeptErasureList:
    """The list at `url`; "" keeps none. Close it at the end. Its methods raise TallymarkError."""

    def __init__(self, url: str, erased: ErasedAccounts, coordinator: Coordinator) -> None:
        self._url = url
        self._coordinator = coordinator
        self._erased = erased
        self._completing: asyncio.Task[None] | None = None
        self._witness: int | None = None  # an account that was added to the complete list

    async def close(self) -> None:
        """Stop completing the list."""
        await stop_tasks(self._completing)

    async def add_with_earlier(self, account: int) -> None:
        """Add an account, and the earlier erasures that the list lacks.

        These are only looked for at a gateway's first call, and if the list has lost an account.
        """
        if not self._url:
            return
        witness = self._witness
        if witness is None or not await self._use(partial(is_listed, account_id=witness)):
            self._witness = None  # so that concurrent calls wait too
            # The work may outlast a call, whose retry then waits for the same work.
            self._completing = completing = self._completing or shared_task(self._complete())
            try:
                await shield(completing)
            finally:
                if completing.done() and self._completing is completing:
                    self._completing = None
        await self.add([account])
        self._witness = account

    async def add(self, accounts: Collection[int]) -> None:
        """Add accounts."""
        if self._url and accounts:
            await self._use(lambda target: add_to_list(target, accounts))

    async def _complete(self) -> None:
        after: Position | None = None
        while True:
            page, after = await self._erased.page(after, limits.ERASURES_PAGE_MAX)
            await self.add([one.account_id for one in page])
            if after is None:
                return

    async def _use[T](self, work: Callable[[Target], T]) -> T:
        copy = await copy_id(self._coordinator)
        url = own_erasure_list(self._url, copy) if copy else self._url
        try:
            return await asyncio.to_thread(lambda: work(open_target(url)))
        except OSError as error:
            raise UnavailableError(
                f"the list of erasures at {without_secrets(self._url)} can't be written: {error}"
            ) from error
