"""Grants the credit packs of a paid checkout once, and takes refunded credits back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from tallymark import AlreadyExistsError, AsyncClient, InvalidRequestError
from tallymark_api import limits
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.objects import Checkout, LineItem
from tallymark_api.stripe.pack_grants import find_grants, grant_id
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.records import (
    DAY_S,
    Credit,
    Mismatch,
    MismatchError,
    PackGrant,
    Purchase,
    purchases_prefix,
)
from tallymark_api.stripe.terms import plan_of, unknown_price
from tallymark_protocol.definitions.display_names import fit_for_display
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Get, Put, absent

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader


class Packs:
    """Compares checkouts. Calls for one checkout must not overlap. The arguments are as for `Customers`."""

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        directory: Directory,
        links: Links,
        notices: Notices,
        coordinator: Coordinator,
        now_ns: Callable[[], int],
        check_owner: Callable[[], None],
    ) -> None:
        self._client = client
        self._reader = reader
        self._directory = directory
        self._links = links
        self._notices = notices
        self._coordinator = coordinator
        self._now_ns = now_ns
        self._check_owner = check_owner

    async def compare(
        self, checkout: Checkout, *, may_grant: bool = True, is_listed: bool = False
    ) -> list[Mismatch]:
        """Grant and take back what is due, and return what still differs.

        Raises MismatchError and TallymarkError. A checkout that `is_listed` may have been refunded since, so
        it is fetched again before its first grant.
        """
        listed = checkout.line_items.data if checkout.line_items else []
        items = [one for one in listed if one.price and not one.price.recurring and one.quantity]
        if not checkout.is_paid or not items:
            return []
        key, purchase = _key_of(checkout), await self._purchase(checkout)
        credits_, mismatches = self._credits_of(items)
        is_recent = self._now_ns() // SECOND_NS - checkout.created < limits.STRIPE_CHECKOUT_DAYS * DAY_S
        if purchase is None and may_grant and not is_recent and not checkout.is_refunded:
            await self._list_late(checkout, items)
        may_grant = may_grant and is_recent
        if purchase is None and credits_ and may_grant:
            if is_listed:
                return await self.compare(await self._reader.checkout(checkout.id))
            new = msgspec.msgpack.encode(Purchase(await self._links.buyer(checkout), credits_))
            done = await self._coordinator.txn([absent(key)], [Put(key, new), Get(key)], [Get(key)])
            purchase = decode_value(Purchase, done.results[-1][0])
        if purchase is not None:
            if purchase.account_id in self._directory.erased:
                return []
            await self._grant(checkout, purchase, {one.price: one.label for one in credits_})
            mismatches = self._ungranted(items, purchase)
        if checkout.charge.amount_refunded:
            grants = await self.grants_of(checkout)
            if credits_ and not grants and purchase is None:
                await self._links.buyer(checkout)  # which raises if the account is unknown
            for grant in grants:
                if grant.amount > (paid := checkout.charge.paid_part(grant.bought)):
                    await self.set_amount(grant, paid)
        return mismatches if may_grant and not checkout.is_refunded else []

    async def grants_of(self, checkout: Checkout, known: Sequence[PackGrant] = ()) -> list[PackGrant]:
        """Return a checkout's grants, given those that were found earlier. Raises TallymarkError.

        Packs and mappings may have changed since an old checkout. Its grants are therefore looked for in all
        features of the accounts that may have bought it.
        """
        if purchase := await self._purchase(checkout):
            accounts, features = {purchase.account_id}, {one.feature for one in purchase.credits}
        elif known:
            accounts, features = {one.account_id for one in known}, {one.feature for one in known}
        else:
            accounts = set(await self._links.all_accounts_of(checkout.customer) if checkout.customer else ())
            if checkout.client_reference_id:
                with suppress(InvalidRequestError):  # the reference is no account's name
                    accounts.add(await self._directory.number_of(checkout.client_reference_id))
            features = {one.code for one in await self._client.features.list()}
        return [
            grant
            for account in sorted(accounts)
            if account not in self._directory.erased
            for feature in sorted(features)
            for grant in await find_grants(self._client, account, feature, checkout.id)
        ]

    async def set_amount(self, grant: PackGrant, amount: int) -> None:
        """Change a grant's amount. Used credits stay covered. Raises TallymarkError."""
        self._check_owner()
        await self._client.change_grant(grant.account_id, grant.feature, grant.id, amount=amount)

    async def _list_late(self, checkout: Checkout, items: list[LineItem]) -> None:
        """List a paid checkout that is too old to be granted, unless its grants are found.

        Its `Purchase` may have been deleted, and its grants may be in an account that nothing leads to any
        more. A grant could therefore be the second one.
        """
        if await self.grants_of(checkout):
            return
        try:
            account: int | None = await self._links.buyer(checkout)
        except MismatchError as error:
            account = error.mismatch.account_id
        ids = ", ".join(grant_id(checkout.id, one.price.id) for one in items if one.price)
        text = (
            f"the checkout is paid, but it is over {limits.STRIPE_CHECKOUT_DAYS} days old, so the server "
            "doesn't grant its packs: unless the buyer has got the credits, grant them by hand as paid "
            f"credits, with the id by which a refund finds them ({ids})"
        )
        await self._notices.add(Mismatch("late_payment", text, checkout.id, account))

    async def _purchase(self, checkout: Checkout) -> Purchase | None:
        stored = await self._coordinator.get(_key_of(checkout))
        return None if stored is None else decode_value(Purchase, stored)

    def _credits_of(self, items: list[LineItem]) -> tuple[list[Credit], list[Mismatch]]:
        amounts, mismatches = Counter[tuple[str, str, int | None, str]](), []
        for item in items:
            assert item.price is not None, "the caller has chosen items with a price"
            pack = plan_of(item.price, self._directory.plans)
            if pack is None or pack.kind != "pack":
                mismatches.append(unknown_price(item.price, "pack"))
                continue
            label = fit_for_display(pack.name) or pack.code
            for feature, allowance in pack.features.items():
                amounts[item.price.id, feature, pack.valid_days, label] += (allowance.amount or 0) * (
                    item.quantity or 0
                )
        now_ns = self._now_ns() // SECOND_NS * SECOND_NS
        return [
            Credit(price, feature, amount, days and now_ns + days * DAY_S * SECOND_NS, label)
            for (price, feature, days, label), amount in amounts.items()
        ], mismatches

    def _ungranted(self, items: list[LineItem], purchase: Purchase) -> list[Mismatch]:
        prices = {item.price.id for item in items if item.price} - {one.price for one in purchase.credits}
        text = (
            "no pack had the price {} when the checkout's other packs were granted: grant it by hand if it "
            "is one"
        )
        return [
            Mismatch("unknown_price", text.format(one), "", purchase.account_id) for one in sorted(prices)
        ]

    async def _grant(self, checkout: Checkout, purchase: Purchase, labels: dict[str, str | None]) -> None:
        """Make a purchase's grants. `labels` has the packs' present names, by price."""
        for credit in purchase.credits:
            if not checkout.is_refunded and self._now_ns() < (credit.expires_ns or TIME_END_NS):
                self._check_owner()
                label = credit.label or labels.get(credit.price) or ""
                await self._grant_paid(
                    purchase.account_id, credit, grant_id(checkout.id, credit.price), label
                )

    async def _grant_paid(self, account: int, credit: Credit, name: str, label: str) -> None:
        """Make a grant, or repeat it. A grant that was made without marks gets them by a change.

        Release 0.1.0 made such grants. During a rolling upgrade, stores refuse marks, and the customer must
        not wait for the credits.
        """
        client = self._client
        grant = partial(
            client.grant, account, credit.feature, credit.amount, id=name, expires_at=credit.expires_ns
        )
        if credit.label is not None:
            with suppress(AlreadyExistsError, InvalidRequestError):
                await grant(paid=True, label=label)
                return
        await grant()
        grants = await client.grants(account, credit.feature)
        if any(one.id == name and not one.paid and not one.label for one in grants):
            with suppress(InvalidRequestError):  # the owner's next start tries again
                await client.change_grant(account, credit.feature, name, paid=True, label=label)


def _key_of(checkout: Checkout) -> bytes:
    return purchases_prefix(checkout.created // DAY_S) + checkout.id.encode()
