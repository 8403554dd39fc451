"""Finds the plans of Stripe's prices, and the accounts of its customers in the senders' mapping."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import msgspec

from tallymark import AsyncClient, NotFoundError, internal
from tallymark_api import limits
from tallymark_api.stripe.erased import ErasedNumbers
from tallymark_api.stripe.objects import Subscription
from tallymark_api.stripe.records import LOOKUP_KEYS, Mismatch, MismatchError
from tallymark_protocol.model import Plan
from tallymark_runtime.catalogs.reloaded_customers import all_reloaded
from tallymark_runtime.coordinator import Coordinator


def no_account(reason: str) -> Mismatch:
    """Return the mismatch of a customer or a checkout whose account is unknown."""
    return Mismatch("no_account", f"{reason}: map the customer with `tallymark senders customers`")


class Directory:
    """The plans, customers and erased accounts as they were last read. Its methods raise UnavailableError.

    Attributes:
        plans: by the ids and lookup keys of their prices, and by the ids of prices that have lost their
            lookup key.
        by_code: all plans.
        customers: by account.
        erased: the numbers of the erased accounts.
        turn: held while the mapping is read or changed.
    """

    def __init__(self, client: AsyncClient, coordinator: Coordinator) -> None:
        self.plans: dict[str, Plan] = {}
        self.by_code: dict[str, Plan] = {}
        self.customers: dict[int, str] = {}
        self.erased = ErasedNumbers(client, coordinator)
        self.turn = asyncio.Lock()
        self._client = client
        self._coordinator = coordinator
        self._accounts: dict[str, list[int]] = {}  # by customer
        self._named: dict[str, Plan] = {}  # by their `stripe_prices`
        self._lookup_keys: dict[str, str] = {}  # by price, the oldest first

    async def open(self) -> None:
        """Read the lookup keys that earlier owners have seen."""
        if stored := await self._coordinator.get(LOOKUP_KEYS):
            self._lookup_keys = msgspec.msgpack.decode(stored.value, type=dict[str, str])

    async def refresh(self) -> None:
        """Read the directory again."""
        async with self.turn:
            await self.erased.refresh()
            self.by_code = {plan.code: plan for plan in await self._client.plans.list()}
            self._named = {price: plan for plan in self.by_code.values() for price in plan.stripe_prices}
            self._index_plans()
            await self.refresh_customers()

    async def refresh_customers(self) -> None:
        """Read the mapping again. The caller holds `turn`."""
        if (customers := await self._client.senders.customers()) != self.customers:
            self.customers, self._accounts = customers, {}
            for account, customer in customers.items():
                self._accounts.setdefault(customer, []).append(account)

    def prices(self) -> dict[str, str]:
        """Return the codes of the plans, by their `stripe_prices`."""
        return {price: plan.code for price, plan in self._named.items()}

    async def remember_lookup_keys(self, subscriptions: Iterable[Subscription]) -> None:
        """Remember by which lookup keys prices have plans.

        `transfer_lookup_key` leaves subscribers on a price without one.
        """
        seen = {
            item.price.id: item.price.lookup_key
            for one in subscriptions
            for item in one.items.data
            if item.price.lookup_key and item.price.lookup_key in self._named
        }
        if seen.items() <= self._lookup_keys.items():
            return
        async with self.turn:
            known = dict(list((self._lookup_keys | seen).items())[-limits.STRIPE_LOOKUP_KEYS_MAX :])
            await self._coordinator.put(LOOKUP_KEYS, msgspec.msgpack.encode(known))
            self._lookup_keys = known
            self._index_plans()

    def _index_plans(self) -> None:
        former = {price: self._named[key] for price, key in self._lookup_keys.items() if key in self._named}
        self.plans = former | self._named

    async def accounts_of(self, customer: str) -> list[int]:
        """Return the accounts that are mapped to a customer, or else the account named by its id."""
        if mapped := self._accounts.get(customer):
            return list(mapped)
        try:
            number = await internal.registered_number(self._client, customer, None)
        except NotFoundError:
            return []
        return [] if number in self.customers else [number]

    async def is_reloaded(self, customer: str) -> bool:
        """Return whether somebody has loaded a customer's mapping although it was there already."""
        reloaded = await all_reloaded(self._coordinator)
        return any(reloaded.get(account) == customer for account in self._accounts.get(customer, ()))

    async def number_of(self, reference: str) -> int:
        """Return the number of the account that a reference would name."""
        return await self._client.account_number(reference)

    async def account_named(self, reference: str) -> int:
        """Return the account that a checkout names, and register its name.

        Raises MismatchError if the account is erased.
        """
        self.unerased(await self.number_of(reference))
        return await internal.payer_number(self._client, reference, None)

    async def map(self, account: int, customer: str) -> None:
        """Give an account a customer. The caller holds `turn`."""
        await internal.set_customers(self._client.senders, {account: customer}, None, is_followed=True)
        if former := self.customers.get(account):
            self._accounts[former].remove(account)
        self.customers[account] = customer
        self._accounts.setdefault(customer, []).append(account)

    def unerased(self, account: int) -> int:
        """Return an account. Raises MismatchError if it is erased."""
        if account in self.erased:
            text = "the account was erased: cancel or refund at Stripe"
            raise MismatchError(Mismatch("erased", text, account_id=account))
        return account
