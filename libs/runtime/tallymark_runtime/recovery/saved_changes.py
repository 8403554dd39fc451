"""Holds back the answer to a change of the coordinator until stores have the change in their copies."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.records import SAVED, Node, decode_value, node_key
from tallymark_runtime.coordinator import Compare, Delete, Get, Operation, Put, TxnResult
from tallymark_runtime.coordinator.proxy import ForwardingCoordinator
from tallymark_runtime.recovery.kinds import AWAITED, kind_of
from tallymark_runtime.recovery.records import Saved, saved_key

WAIT_S: Final = 10.0
_POLL_FIRST_S: Final = 0.004  # about as long as a store takes
_POLL_S_MAX: Final = 0.2


class SavedCoordinator(ForwardingCoordinator):
    """The port, but a change of an awaited kind returns once half of the running stores have copied it.

    While no store runs, such a change raises UnavailableError, and isn't made.
    """

    def _intercepts(self, operation: Operation) -> bool:
        if isinstance(operation, Get) or (isinstance(operation, Put) and operation.lease):
            return False
        return kind_of(operation.key) in AWAITED

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute a transaction."""
        if not any(map(self._intercepts, success)):
            return await self._inner.txn(compares, success, failure)
        if not await self._is_saved(0):
            raise UnavailableError("no store is running that could save the change: start the stores")
        result = await self._inner.txn(compares, success, failure)
        if result.succeeded and any(
            self._intercepts(operation)
            and (not isinstance(operation, Delete) or any(not item.lease for item in deleted))
            for operation, deleted in zip(success, result.results, strict=True)
        ):
            await self._wait_saved(result.revision)
        return result

    async def _wait_saved(self, revision: int) -> None:
        loop = asyncio.get_running_loop()
        deadline, pause_s = loop.time() + WAIT_S, _POLL_FIRST_S
        while loop.time() < deadline:
            await asyncio.sleep(pause_s)
            if await self._is_saved(revision):
                return
            pause_s = min(1.5 * pause_s, _POLL_S_MAX)
        raise UnavailableError("the change was made, but the stores haven't saved it yet: see their logs")

    async def _is_saved(self, revision: int) -> bool:
        reads = [Get(SAVED, is_prefix=True), Get(node_key("store", ""), is_prefix=True)]
        records, stores = (await self._inner.txn([], reads)).results
        if not stores:
            return not records  # no store has ever made a copy
        saved = {item.key: decode_value(Saved, item).revision for item in records}
        nodes = [decode_value(Node, item) for item in stores]
        revisions = [saved.get(saved_key(node.node_id), 0) for node in nodes if node.copies_coordinator]
        return 2 * sum(one >= revision for one in revisions) >= len(revisions)
