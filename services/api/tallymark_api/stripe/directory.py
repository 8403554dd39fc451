"""Finds the plans of Stripe's prices, and the accounts of its customers. Customers are those of the senders' mapping."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Self

from tallymark import AsyncClient, NotFoundError
from tallymark_api.stripe.records import Mismatch
from tallymark_protocol.model import Plan


class MismatchError(Exception):
    """A subject can't be made equal."""

    def __init__(self, mismatch: Mismatch) -> None:
        super().__init__(mismatch.detail)
        self.mismatch = mismatch


def no_account(reason: str) -> MismatchError:
    """Return the error for a customer or a checkout whose account is unknown."""
    return MismatchError(
        Mismatch("no_account", f"{reason}: map the customer with `tallymark senders customers`")
    )


class Directory:
    """The plans, customers and erased accounts as they were read for one round of work.

    Attributes:
        plans: by the ids and lookup keys of their prices.
        customers: by account.
        erased: the numbers of the erased accounts.
    """

    def __init__(
        self, client: AsyncClient, plans: list[Plan], customers: dict[int, str], erased: frozenset[int]
    ) -> None:
        self.plans = {price: plan for plan in plans for price in plan.stripe_prices}
        self.customers = customers
        self.erased = erased
        self._client = client
        self._accounts: defaultdict[str, list[int]] = defaultdict(list)
        for account, customer in customers.items():
            self._accounts[customer].append(account)

    @classmethod
    async def read(cls, client: AsyncClient) -> Self:
        """Read the directory. Raises UnavailableError."""
        erased = frozenset(one.account_id for one in await client.accounts.erasures())
        return cls(client, await client.plans.list(), await client.senders.customers(), erased)

    async def account_of(self, customer: str) -> int | None:
        """Return a customer's account; None if it has none. Raises MismatchError if that is erased, or if there are several."""
        mapped = self._accounts.get(customer, [])
        if len(mapped) > 1:
            text = f"{len(mapped)} accounts have this customer: keep one with `tallymark senders customers`"
            raise MismatchError(Mismatch("no_account", text))
        if mapped:
            return self._unerased(mapped[0])
        try:
            number = await self._client._registered_number(customer, None)
        except NotFoundError:
            return None
        return None if number in self.customers else self._unerased(number)

    async def account_named(self, reference: str) -> int:
        """Return the account that a checkout names, and register its name. Raises MismatchError if the account is erased."""
        self._unerased(await self._client.account_number(reference))
        return await self._client.account_number(reference, registers=True)

    async def link(self, customer: str, reference: str, turn: asyncio.Lock) -> int:
        """Give a customer to the account that its checkout names, and return the account.

        Raises:
            MismatchError: the account has another customer. It is never replaced: a buyer can edit a payment link's reference.
        """
        account = await self.account_named(reference)
        async with turn:
            known = (await self._client.senders.customers()).get(account)
            known = known or (reference if reference.startswith("cus_") else None)
            if known not in {None, customer}:
                raise no_account(f"its checkout names account {account}, which has the customer {known:.100}")
            await self._client.senders.set_customers({account: customer})
        self.customers[account], self._accounts[customer] = customer, [account]
        return account

    def _unerased(self, account: int) -> int:
        if account in self.erased:
            text = "the account was erased: cancel or refund at Stripe"
            raise MismatchError(Mismatch("erased", text, account_id=account))
        return account
