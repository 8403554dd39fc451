"""Rebalances the credits that moved with a join when the usage of their original account is recounted.

It also forwards the changes of a moved grant to the grant that has received the credits.

Every gateway polls for differences. Each step is a single idempotent event, so gateways don't need to
coordinate.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final

from tallymark import AsyncClient
from tallymark_ingest.accounts.joins import JoinAdmin
from tallymark_ingest.operations import changed_grants, join_credits
from tallymark_ingest.operations.account_grants import Grants
from tallymark_ingest.operations.changed_grants import ChangedGrant
from tallymark_ingest.operations.shared_runs import SharedRuns
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.rules.joins import JoinRecord
from tallymark_runtime.system.tasks import stop_tasks, wait_event

_log = logging.getLogger(__name__)

_POLL_S: Final = 2.0
_IDLE_S: Final = 60.0  # between two polls while no credits have moved
_POLLED_MAX: Final = 100  # joins at a time
_CALL_S: Final = 5.0

_Step = Callable[[Grants, ChangedGrant, list[JoinRecord]], Awaitable[bool]]


class MovedCredits:
    """Keeps moved credits up to date. Call `start` first, and `close` at the end.

    `connected` returns a client of this cluster.
    """

    def __init__(self, joins: JoinAdmin, connected: Callable[[], Awaitable[AsyncClient]]) -> None:
        self._joins = joins
        self._connected = connected
        self._seen: join_credits.Seen = {}
        # One comparison runs at a time, because a comparison can invalidate the result of another.
        self._comparing = asyncio.Lock()
        self._shared = SharedRuns()
        self._is_due = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to poll."""
        self._task = asyncio.get_running_loop().create_task(self._poll(), context=contextvars.Context())

    async def close(self) -> None:
        """Stop polling."""
        await stop_tasks(self._task)

    def wake(self) -> None:
        """Poll now: accounts have been joined, or a grant of theirs has changed."""
        self._is_due.set()

    async def follow(self, account: int) -> None:
        """Rebalance the moved credits of an account whose usage has just been corrected.

        If this fails, the next poll tries again.
        """

        async def compare_reached() -> bool:
            # The accounts whose joins are compared. A separation may have moved credits on to a further
            # account.
            reached = {account}
            for join in await self._joins.with_credits():
                if not reached.isdisjoint((join.account_id, join.into_id)):
                    if not join.is_joined:
                        reached.add(join.account_id)
                    await self._compare(join)
            return True

        with contextlib.suppress(TallymarkError):
            await self._shared.run(account, compare_reached)

    @contextlib.asynccontextmanager
    async def changing(self, changes: list[ChangedGrant]) -> AsyncIterator[None]:
        """Forward the changes that the `with` block stores to moved credits. Raises TallymarkError."""
        joins = await self._joins.with_credits()
        accounts = {account for join in joins for account in (join.account_id, join.into_id)}
        concerned = [one for one in changes if one.account in accounts]
        await self._run_for_each(changed_grants.prepare, concerned)
        yield
        if concerned:
            self.wake()
        await self._run_for_each(changed_grants.finish, concerned)
        for account in dict.fromkeys(change.account for change in concerned):
            await self.follow(account)  # a joined account's grant moves when it is raised or extended

    async def catch_up(self) -> None:
        """Rebalance the credits of all joins at once, for a test clock. Raises TallymarkError."""
        for join in await self._joins.with_credits():
            await self._compare(join)

    async def _run_for_each(self, step: _Step, changes: list[ChangedGrant]) -> None:
        """Run a step for each changed grant.

        A step reads all changes of its grant, so concurrent changes of one grant share a run.
        """

        async def run(change: ChangedGrant) -> bool:
            grants = Grants(await self._connected(), change.account, change.feature, _CALL_S)
            return await step(grants, change, await self._joins.with_credits())

        done = set()
        for change in changes:
            key = step, change.account, change.feature, change.grant_id
            if key not in done and await self._shared.run(key, partial(run, change)):
                done.add(key)

    async def _poll(self) -> None:
        pause_s, done = _POLL_S, 0  # differences may have been waiting while no gateway ran
        while True:
            await wait_event(self._is_due, pause_s)
            self._is_due.clear()
            try:
                joins = await self._joins.with_credits()
                pause_s = _POLL_S if joins else _IDLE_S
                done = done if done < len(joins) else 0
                for join in joins[done : done + _POLLED_MAX]:
                    done += 1
                    await self._compare(join)
            except TallymarkError as error:
                _log.info("moved credits can't be compared at present: %s", error.message)

    async def _compare(self, join: JoinRecord) -> None:
        if join.moved is None:
            return  # the join's operation is still moving the credits
        async with self._comparing:
            joins = await self._joins.with_credits()
            await join_credits.rebalance(await self._connected(), join, joins, self._seen, _CALL_S)
