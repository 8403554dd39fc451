"""Calls about reservations, and changes of grants and features."""

from __future__ import annotations

from typing import Any

from tallymark import AsyncClient

from .account_model import ANY, Account, is_count
from .usage_calls import DONE, ID_USED, NOT_FOUND, Call, feature_of

LIMIT_REACHED = "LimitReachedError"


class Hold(Call):
    """Reserve an amount."""

    def __init__(self, account: int | str, name: str, amount: int) -> None:
        super().__init__(account)
        self.name = name
        self.amount = amount

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        held = await client.hold(self.account, self.feature, self.amount, id=self.name, timeout=timeout)
        return held.left

    def apply(self, account: Account) -> Any:
        known = account.reserved.get(self.name)
        if known is not None:
            return account.left if known == self.amount and self.name in account.held else ID_USED
        if self.amount > account.left:
            return LIMIT_REACHED
        account.reserved[self.name] = account.held[self.name] = self.amount
        return account.left

    def repeated(self, answer: Any) -> Any:
        # The first attempt may have made the reservation, and somebody may have ended it.
        return answer if answer == LIMIT_REACHED else ANY


class Settle(Call):
    """Store what was used under a reservation, by metric, and end it."""

    has_own_attempts = True
    is_queued = True  # the repeat ends a reservation that was made after the first attempt

    def __init__(self, account: int | str, name: str, used: dict[str, int]) -> None:
        super().__init__(account)
        self.name = name
        self.used = used

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await client.settle(self.account, self.feature, self.name, self.used, timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        known = account.settled.get(self.name)
        if known is None:
            account.settled[self.name] = self.used
            for metric, value in self.used.items():
                for part in [1] * value if is_count(metric) else [value]:
                    account.store(metric, part)
        elif known != self.used:
            return ID_USED
        account.held.pop(self.name, None)
        return DONE


class Release(Call):
    """End a reservation under which nothing was used."""

    has_own_attempts = True

    def __init__(self, account: int | str, name: str) -> None:
        super().__init__(account)
        self.name = name

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await client.release(self.account, self.feature, self.name, timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        account.held.pop(self.name, None)
        return DONE


class ChangeGrant(Call):
    """Change the amount of a grant."""

    has_own_attempts = True
    is_brief = True

    def __init__(self, account: int | str, name: str, amount: int) -> None:
        super().__init__(account)
        self.name = name
        self.amount = amount

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await client.change_grant(self.account, self.feature, self.name, amount=self.amount, timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        return DONE if account.change(self.name, self.amount) else NOT_FOUND


class ChangeRates(Call):
    """Change how much the events of metrics take of the feature, which no other script uses."""

    has_own_attempts = True
    yields = True

    def __init__(self, account: int | str, rates: dict[str, int]) -> None:
        super().__init__(account)
        self.rates = rates

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        await client.features.update(feature_of(self.feature, self.rates), timeout=timeout)
        return DONE

    def apply(self, account: Account) -> Any:
        account.set_rates(self.rates)
        return DONE
