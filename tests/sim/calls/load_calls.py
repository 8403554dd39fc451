"""Calls about the load of a script's account: replaced by whole files, reverted and discarded."""

from __future__ import annotations

from typing import Any

from tallymark import AsyncClient, Event, Load, Receipt
from tallymark_protocol.periods.boundaries import DAY_NS

from ..world.clock import EPOCH_NS
from .account_model import ANY, Account
from .orders import NOTHING
from .usage_calls import DONE, INVALID, NOT_FOUND, Call

LOADED_NS = EPOCH_NS - DAY_NS  # the time of the loads' events: before the features, and before any call


class LoadCall(Call):
    """A call about a load.

    Each attempt is a call of its own. An abandoned attempt undoes nothing newer, however late it arrives.
    """

    has_own_attempts = True
    excuses = frozenset(
        {NOT_FOUND, INVALID}
    )  # others have applied a later version meanwhile, or discarded this one
    yields = True

    def __init__(self, account: int | str, metric: str) -> None:
        super().__init__(account)
        self.metric = metric

    @property
    def load(self) -> str:
        """The name of the load."""
        return f"file {self.account}"


class ReplaceLoad(LoadCall):
    """Load a file in place of the one before: begin a version, fill it, apply it."""

    def __init__(self, account: int | str, metric: str, values: list[int]) -> None:
        super().__init__(account, metric)
        self.values = values

    async def fill(self, client: AsyncClient, timeout: float) -> tuple[Load, Receipt]:
        """Begin a version, and store the file's events in it."""
        load = await client.loads.create(self.metric, self.load, replace=True, timeout=timeout)
        events = [Event(self.account, load.code, value, LOADED_NS) for value in self.values]
        return load, await client.ingest(events, timeout=timeout)

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        load, receipt = await self.fill(client, timeout)
        if not receipt.ok:
            return NOTHING  # the version has ended meanwhile
        await client.loads.apply(self.metric, self.load, load, timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        account.loads[self.metric] = tuple(self.values)
        account.recount()
        return DONE


class StageLoad(ReplaceLoad):
    """Fill a version that waits for somebody to look at it, and that nobody applies."""

    yields = False

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await self.fill(client, timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        return ANY


class RevertLoad(LoadCall):
    """Have the load count no more."""

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await client.loads.revert(self.metric, self.load, timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        # The load may not be there, or have no version that was ever applied.
        if account.loads.pop(self.metric, None) is None:
            return ANY
        account.recount()
        return DONE


class DiscardLoad(LoadCall):
    """Forget versions that don't count. Whoever still fills one of them finds it gone."""

    yields = False

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await client.loads.discard(self.metric, self.load, timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        return ANY
