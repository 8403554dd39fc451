"""Grants the credit packs of a paid checkout once, and takes refunded credits back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.objects import Checkout, LineItem
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.records import DAY_S, Credit, Mismatch, Purchase, purchases_prefix
from tallymark_api.stripe.terms import plan_of, unknown_price
from tallymark_protocol.definitions.features import grants_metric, is_of_join, terms_of
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.identifiers import encode_event_id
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
        coordinator: Coordinator,
        now_ns: Callable[[], int],
        check_owner: Callable[[], None],
    ) -> None:
        self._client = client
        self._reader = reader
        self._directory = directory
        self._links = links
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
        key = purchases_prefix(checkout.created // DAY_S) + checkout.id.encode()
        stored = await self._coordinator.get(key)
        purchase = None if stored is None else decode_value(Purchase, stored)
        credits_, mismatches = self._credits_of(items)
        is_recent = self._now_ns() // SECOND_NS - checkout.created < limits.STRIPE_CHECKOUT_DAYS * DAY_S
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
            await self._grant(checkout, purchase)
            mismatches = self._ungranted(items, purchase)
        if checkout.refunded and (purchase or credits_):
            account = purchase.account_id if purchase else await self._links.buyer(checkout)
            for feature in sorted({one.feature for one in (purchase.credits if purchase else credits_)}):
                await self._take_back(checkout, account, feature)
        return mismatches if may_grant and not checkout.is_refunded else []

    def _credits_of(self, items: list[LineItem]) -> tuple[list[Credit], list[Mismatch]]:
        amounts, mismatches = Counter[tuple[str, str, int | None]](), []
        for item in items:
            assert item.price is not None, "the caller has chosen items with a price"
            pack = plan_of(item.price, self._directory.plans)
            if pack is None or pack.kind != "pack":
                mismatches.append(unknown_price(item.price, "pack"))
                continue
            for feature, allowance in pack.features.items():
                amounts[item.price.id, feature, pack.valid_days] += (allowance.amount or 0) * (
                    item.quantity or 0
                )
        now_ns = self._now_ns() // SECOND_NS * SECOND_NS
        return [
            Credit(price, feature, amount, days and now_ns + days * DAY_S * SECOND_NS)
            for (price, feature, days), amount in amounts.items()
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

    async def _grant(self, checkout: Checkout, purchase: Purchase) -> None:
        for credit in purchase.credits:
            if not checkout.is_refunded and self._now_ns() < (credit.expires_ns or TIME_END_NS):
                self._check_owner()
                await self._client.grant(
                    purchase.account_id,
                    credit.feature,
                    credit.amount,
                    id=f"stripe/{checkout.id}/{credit.price}",
                    expires_at=credit.expires_ns,
                )

    async def _take_back(self, checkout: Checkout, account: int, feature: str) -> None:
        """Lower a checkout's grants to the fraction that is still paid for. Used credits stay covered."""
        bought: dict[bytes, tuple[str, int]] = {}  # by its typed id, a grant's id and its first amount
        amounts: dict[bytes, int] = {}  # by the typed id, the amount that the grant was last given
        events = self._client.list_events(account, 0, TIME_END_NS, metric_code=grants_metric(feature))
        async for event in events:
            terms = terms_of(int(event.value), event.properties)
            if terms is None or terms.amount is None or event.id is None:
                continue
            event_id = encode_event_id(event.id)
            if not terms.changes and str(event.id).startswith(f"stripe/{checkout.id}/"):
                bought[event_id] = str(event.id), terms.amount
            if not is_of_join(event_id):
                amounts[terms.changes or event_id] = terms.amount
        for typed_id, (grant_id, first_amount) in bought.items():
            if amounts[typed_id] > (paid := checkout.unrefunded(first_amount)):
                self._check_owner()
                await self._client.change_grant(account, feature, grant_id, amount=paid)
