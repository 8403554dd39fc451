"""Calls that correct an event, and that say what a total is made of."""

from __future__ import annotations

from typing import Any

from tallymark import AsyncClient, Explanation
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS

from .account_model import ANY, Account, is_count
from .usage_calls import INVALID, Call

USAGE = "usage"  # the id of the event that a script's account has from the start
ALWAYS = Period(0, TIME_END_NS)


class Void(Call):
    """Take the account's first event out of the totals."""

    def __init__(self, account: int | str, metric: str) -> None:
        super().__init__(account)
        self.metric = metric

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        return (await client.void(self.account, self.metric, id=USAGE, timeout=timeout)).is_new

    def apply(self, account: Account) -> Any:
        place = account.known[self.metric, USAGE]
        while not account.events[place].counts:
            place = account.events[place].amended
            if place < 0:
                return False
        account.void(place)
        return True

    def repeated(self, answer: Any) -> Any:
        return answer if isinstance(answer, str) else ANY


class Amend(Call):
    """Store another value in place of the account's first event."""

    def __init__(self, account: int | str, metric: str, value: int) -> None:
        super().__init__(account)
        self.metric = metric
        self.value = value

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        amended = await client.amend(self.account, self.metric, id=USAGE, value=self.value, timeout=timeout)
        return amended.is_new

    def apply(self, account: Account) -> Any:
        place = account.known[self.metric, USAGE]
        event = account.events[place]
        if event.counts:
            account.amend(place, self.value)
            return True
        right = account.events[event.amended] if event.amended >= 0 else None
        return False if right is not None and right.counts and right.value == self.value else INVALID

    def repeated(self, answer: Any) -> Any:
        # The refusal of another value may be about what an earlier attempt has done.
        return answer if isinstance(answer, str) and answer != INVALID else ANY


class ListVoided(Call):
    """List the events that were voided."""

    is_read = True

    def __init__(self, account: int | str, metric: str) -> None:
        super().__init__(account)
        self.metric = metric

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        found = client.list_voided(self.account, self.metric, timeout=timeout)
        return tuple(sorted([one.event.value async for one in found]))

    def apply(self, account: Account) -> Any:
        voided = [event for event in account.events if event.metric == self.metric and not event.counts]
        return tuple(sorted(event.value for event in voided))


class Explain(Call):
    """Say what a total is made of."""

    is_read = True

    def __init__(self, account: int | str, metric: str) -> None:
        super().__init__(account)
        self.metric = metric

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        found = await client.explain(self.account, self.metric, ALWAYS, timeout=timeout)
        _check(found)
        return tuple((line.kind, line.value.count, line.value.sum) for line in found.lines)

    def apply(self, account: Account) -> Any:
        events = [event for event in account.events if event.metric == self.metric]
        lines = {
            "events": [event.value for event in events],
            "voided": [event.value for event in events if not event.counts],
            "load": account.loads.get(self.metric, ()),
        }
        return tuple(
            (kind, len(values), 0 if is_count(self.metric) else sum(values))
            for kind, values in lines.items()
            if values or kind == "events"
        )


def _check(found: Explanation) -> None:
    """Check that the lines add up to the total."""
    signs = [(line.value, -1 if line.kind == "voided" else 1) for line in found.lines]
    total = sum(value.count * sign for value, sign in signs), sum(value.sum * sign for value, sign in signs)
    assert (found.value.count, found.value.sum) == total, f"WHY-1: {found}"
