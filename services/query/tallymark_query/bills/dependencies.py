"""Reads the coordinator state that bills depend on: joins, operations and plans."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tallymark_protocol.rules.joins import JoinRecord, Joins
from tallymark_runtime.catalogs.joins import JoinCatalog, all_joins
from tallymark_runtime.catalogs.operations import OperationCatalog, shares_accounts
from tallymark_runtime.catalogs.plans import PlanCatalog
from tallymark_runtime.cluster.records import former_units_key
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.stores.requests import Asking
from tallymark_runtime.system.clock import Clock

_PAUSE_S: Final = 0.02


class Surroundings:
    """The parts of the cluster that a query node needs to make bills.

    Methods raise UnavailableError if the coordinator can't be reached.

    Attributes:
        asking: asks the stores.
        clock: the time.
        joins: follows the joins.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        asking: Asking,
        joins: JoinCatalog,
    ) -> None:
        self.asking = asking
        self.clock = clock
        self.joins = joins
        self._coordinator = coordinator
        self._operations = OperationCatalog(coordinator, lambda: None)
        self._is_following = False  # the operations are followed only once a bill needs them
        self._plans: PlanCatalog | None = None  # created when a plan's name is first needed

    async def close(self) -> None:
        """Stop following the operations and the plans."""
        await self._operations.close()
        if self._plans is not None:
            await self._plans.close()

    async def plan_names(self) -> Callable[[str], str]:
        """Return a function from a plan's code to its display name."""
        if self._plans is None:
            self._plans = PlanCatalog(self._coordinator)
            await self._plans.start()
        await self._plans.wait_revision(1)
        return self._plans.name_of

    async def final_joins(self) -> Joins:
        """Return the newest joins, once no change of them is under way."""
        while True:
            joins = self.joins.joins
            if await self.joins.is_final(joins):
                return joins
            await asyncio.sleep(_PAUSE_S if joins is self.joins.joins else 0)

    async def joins_with_credits(self) -> list[JoinRecord]:
        """Return all joins that have moved credits, also those that a later join has replaced."""
        return [one for one in await all_joins(self._coordinator) if one.credits]

    async def former_decimals(self, uid: int) -> int | None:
        """Return the decimals of a deleted feature's amounts; None if its deletion hasn't kept them."""
        item = await self._coordinator.get(former_units_key(uid))
        return int(item.value) if item is not None and item.value.isdigit() else None

    async def operations_revision(self) -> int:
        """Return what stands for the operations that have begun and ended so far."""
        if not self._is_following:
            self._is_following = True
            await self._operations.start()
        await self._operations.wait_revision(1)
        await self._operations.wait_current()
        return self._operations.revision

    async def busy_since(self, revision: int, joins: Joins, operation: str = "") -> Callable[[int], bool]:
        """Return a test of whether a read since a revision may have seen an account's bills half changed.

        `operation` is that of the reader. No other operation on the accounts of a closing runs beside it.
        """
        entries = self._operations.half_states(revision, await self._operations.wait_current())
        own = self._operations.records.get(operation)
        closing = own.entry if own is not None and own.entry.kind == "close" else None
        if entries is None:
            return lambda _: closing is None or bool(closing.accounts)
        others = [
            one
            for one in entries
            if one.name != operation and not (closing and shares_accounts(closing, one.accounts))
        ]
        if any(not entry.accounts for entry in others):
            return lambda _: True
        return {
            one for entry in others for account in entry.accounts for one in (account, *joins.payers(account))
        }.__contains__
