"""Grants the credit packs of a paid checkout once, from the time of the payment and with their prices."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tallymark import AlreadyExistsError, AsyncClient, InvalidRequestError, internal
from tallymark_api import limits
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.feed import Feed
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.objects import Checkout, LineItem
from tallymark_api.stripe.paid_grants import balances_of, event_with_id, store_change, was_deleted
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.records import (
    DAY_S,
    Credit,
    Mismatch,
    MismatchError,
    Purchase,
    late_start,
    purchases_prefix,
)
from tallymark_api.stripe.terms import plan_of, unknown_price
from tallymark_protocol.definitions.display_names import fit_for_display
from tallymark_protocol.definitions.features import change_event
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.messages import GrantBalance
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.money import divided, from_minor
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Get, Put, absent

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_NO_INVOICES: Final = Mismatch(
    "refused",
    "the key may not read invoices, so a refund won't take back the packs that this checkout has sold beside "
    "its subscription: give stripe_key the permission to read invoices",
)


class _Made(NamedTuple):
    """A grant that a checkout has made."""

    account_id: int
    feature: str
    price: str
    balance: GrantBalance


def grant_id(checkout: str, price: str) -> str:
    """Return the id of the grants for one price of a checkout."""
    return f"stripe/{checkout}/{price}"


class Packs:
    """Compares checkouts. The arguments are as for `Customers`. Its methods raise TallymarkError."""

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        directory: Directory,
        links: Links,
        feed: Feed,
        notices: Notices,
        coordinator: Coordinator,
        now_s: Callable[[], int],
        check_owner: Callable[[], None],
    ) -> None:
        self._client = client
        self._reader = reader
        self._directory = directory
        self._links = links
        self._feed = feed
        self._notices = notices
        self._coordinator = coordinator
        self._now_s = now_s
        self._check_owner = check_owner

    async def with_payment(self, checkout: Checkout) -> Checkout:
        """Return a checkout with its payment. Packs beside a subscription are paid with its first invoice."""
        if checkout.payment_intent or not checkout.invoice or not checkout.is_paid or not checkout.packs:
            return checkout
        payments = await self._reader.invoice_payments(checkout.invoice)
        if payments is None:
            return checkout
        # Without an invoice, the checkout says that its payment is known: a free one has none.
        name = next((one.payment.payment_intent for one in payments if one.status == "paid"), None)
        intent = None if name is None else await self._reader.payment(name)
        return msgspec.structs.replace(checkout, payment_intent=intent, invoice=None)

    async def compare(self, checkout: Checkout) -> list[Mismatch]:
        """Grant the packs of a result of `with_payment`, and return what still differs.

        Calls for one checkout must not overlap. Raises MismatchError.
        """
        if not checkout.is_paid or not checkout.packs:
            return []
        try:
            mismatches = await self._grant_once(checkout)
        except MismatchError as error:
            mismatches = [error.mismatch]
        lacks_payment = checkout.invoice is not None and checkout.payment_intent is None
        return [] if checkout.charge.is_refunded else mismatches + [_NO_INVOICES] * lacks_payment

    async def _grant_once(self, checkout: Checkout) -> list[Mismatch]:
        key, purchase = _key_of(checkout), await self._purchase(checkout)
        paid_s = (purchase.paid_s if purchase else 0) or self._feed.paid_s(
            checkout.id, checkout.payment_intent
        )
        is_repeat = purchase is not None
        credits_, mismatches = self._credits_of(checkout.packs, paid_s)
        is_recent = self._now_s() - checkout.created < limits.STRIPE_CHECKOUT_DAYS * DAY_S
        if purchase is None and not is_recent:
            if not await self.add_payments(checkout) and not checkout.charge.is_refunded:
                await self._list_late(checkout)
            return []
        if purchase is None and credits_:
            new = msgspec.msgpack.encode(Purchase(await self._links.buyer(checkout), credits_, paid_s))
            done = await self._coordinator.txn([absent(key)], [Put(key, new), Get(key)], [Get(key)])
            purchase = decode_value(Purchase, done.results[-1][0])
        if purchase is None:
            return mismatches
        if purchase.account_id in self._directory.erased:
            return []
        places = [(one.price, one.feature) for one in purchase.credits]
        payments = self._payments_of(checkout, places, paid_s)
        account, granted = purchase.account_id, []
        for credit, payment in zip(purchase.credits, payments, strict=True):
            name = grant_id(checkout.id, credit.price)
            if not (is_repeat and await was_deleted(self._client, account, credit.feature, name)):
                granted.append(await self._grant(checkout, account, credit, payment))
        if not all(granted):
            # Stores refuse the change during an upgrade. `Owner._catch_up_payments` makes it afterwards.
            with suppress(InvalidRequestError):
                await self.add_payments(checkout)
        return self._ungranted(checkout.packs, purchase) if is_recent else []

    async def add_payments(self, checkout: Checkout) -> bool:
        """Give their payment to a checkout's grants that lack it. Return whether the checkout has grants.

        An earlier release has made those, or a person after a `late_payment`.
        """
        made = await self._grants_of(checkout) if checkout.is_paid else []
        payments = self._payments_of(checkout, [(one.price, one.feature) for one in made], 0)
        paid_s = checkout.payment_intent.paid_s if checkout.payment_intent else None
        for grant, payment in zip(made, payments, strict=True):
            had = grant.balance.payment or Payment()
            new = payment._replace(paid_ns=paid_s * SECOND_NS if paid_s else None).changed_by(had)
            if new == had:
                continue
            is_unmarked = not grant.balance.is_paid and not grant.balance.label  # by release 0.1.0
            event = change_event(
                grant.account_id,
                grant.feature,
                grant_id(checkout.id, grant.price),
                label=self._label_of(checkout, grant.price) if is_unmarked else None,
                payment=Payment(*new[:4]),
                id=internal.new_event_id(self._client),
            )
            self._check_owner()
            await store_change(self._client, grant.feature, event)
        return bool(made)

    async def _grants_of(self, checkout: Checkout) -> list[_Made]:
        """Return a checkout's grants, unless their raw events are gone.

        Packs and mappings may have changed since an old checkout. Its grants are therefore looked for in all
        features of the accounts that may have bought it.
        """
        if not checkout.packs:
            return []
        if purchase := await self._purchase(checkout):
            accounts, features = {purchase.account_id}, {one.feature for one in purchase.credits}
        else:
            accounts = set(await self._links.all_accounts_of(checkout.customer) if checkout.customer else ())
            if checkout.client_reference_id:
                with suppress(InvalidRequestError):  # the reference is no account's name
                    accounts.add(await self._directory.number_of(checkout.client_reference_id))
            features = {one.code for one in await self._client.features.list()}
        found = []
        for account in sorted(one for one in accounts if one not in self._directory.erased):
            for feature in sorted(features):
                balances = await balances_of(self._client, account, feature)
                by_offset = {one.offset: one for one in balances if one.offset >= 0 and not one.every}
                for price in dict.fromkeys(map(_price_of, checkout.packs)) if by_offset else ():
                    event = await event_with_id(self._client, account, feature, grant_id(checkout.id, price))
                    if event is not None and event.offset in by_offset:
                        found.append(_Made(account, feature, price, by_offset[event.offset]))
        return found

    def _payments_of(
        self, checkout: Checkout, places: Sequence[tuple[str, str]], paid_s: int
    ) -> list[Payment]:
        """Return the payment of each of a checkout's grants, given their prices and features."""
        intent, found = checkout.payment_intent, {}
        for price in {price for price, _ in places}:
            lines = [one for one in checkout.packs if _price_of(one) == price]
            features = sorted({feature for own, feature in places if own == price})
            pack = plan_of(lines[0].price, self._directory.plans) if lines[0].price else None
            percents: Mapping[str, int] = pack.price_percent if pack else {}
            weights = [percents[one] if percents.keys() == {*features} else 1 for one in features]
            for feature, part in zip(features, divided(sum(one.net for one in lines), weights), strict=True):
                found[price, feature] = Payment(
                    part, lines[0].currency.upper(), paid_s * SECOND_NS, intent.id if intent else None
                )
        return [found[place] for place in places]

    async def _grant(self, checkout: Checkout, account: int, credit: Credit, payment: Payment) -> bool:
        """Make a grant, or repeat it. Return False if the account has it on other terms.

        The customer must not wait for the credits, so the grant does without what the server refuses: a start
        in a month that can't change any more, and during an upgrade the payment or the marks.
        """
        assert payment.price is not None and payment.currency and payment.paid_ns, "the payment is whole"  # noqa: PT018
        if (credit.expires_ns or TIME_END_NS) <= payment.paid_ns:
            return True
        name = grant_id(checkout.id, credit.price)
        grant = partial(
            self._client.grant, account, credit.feature, credit.amount, id=name, expires_at=credit.expires_ns
        )
        marked = partial(grant, paid=True, label=credit.label or self._label_of(checkout, credit.price))
        priced = partial(
            marked,
            price=from_minor(payment.price, payment.currency),
            currency=payment.currency,
            paid_at=payment.paid_ns,
            stripe_id=payment.stripe_id,
        )
        attempts = [(call, start) for call in (priced, marked, grant) for start in (payment.paid_ns, None)]
        for call, starts_ns in attempts:
            self._check_owner()
            try:
                if await call(starts_at=starts_ns) and starts_ns is None:
                    await self._notices.add(late_start(checkout.id, account, payment.paid_ns))
            except AlreadyExistsError:
                return False
            except InvalidRequestError:
                if (call, starts_ns) == attempts[-1]:
                    raise
            else:
                break
        return True

    def _label_of(self, checkout: Checkout, price: str) -> str:
        pack = next(plan_of(one, self._directory.plans) for one in checkout.prices if one.id == price)
        return "" if pack is None else fit_for_display(pack.name) or pack.code

    async def _list_late(self, checkout: Checkout) -> None:
        """List a paid checkout that is too old to be granted, and whose grants aren't found.

        Its `Purchase` may have been deleted, and its grants may be in an account that nothing leads to any
        more. A grant could therefore be the second one.
        """
        try:
            account: int | None = await self._links.buyer(checkout)
        except MismatchError as error:
            account = error.mismatch.account_id
        ids = ", ".join(grant_id(checkout.id, _price_of(one)) for one in checkout.packs)
        stripe_id = f"the stripe_id {checkout.payment_intent.id} and " if checkout.payment_intent else ""
        text = (
            f"the checkout is paid, but it is over {limits.STRIPE_CHECKOUT_DAYS} days old, so the server "
            "doesn't grant its packs: unless the buyer has got the credits, grant them by hand as paid "
            f"credits, with {stripe_id}the id by which a refund finds them ({ids})"
        )
        await self._notices.add(Mismatch("late_payment", text, checkout.id, account))

    async def _purchase(self, checkout: Checkout) -> Purchase | None:
        stored = await self._coordinator.get(_key_of(checkout))
        return None if stored is None else decode_value(Purchase, stored)

    def _credits_of(self, items: list[LineItem], paid_s: int) -> tuple[list[Credit], list[Mismatch]]:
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
        return [
            Credit(price, feature, amount, days and (paid_s + days * DAY_S) * SECOND_NS, label)
            for (price, feature, days, label), amount in amounts.items()
        ], mismatches

    def _ungranted(self, items: list[LineItem], purchase: Purchase) -> list[Mismatch]:
        prices = {*map(_price_of, items)} - {one.price for one in purchase.credits}
        text = (
            "no pack had the price {} when the checkout's other packs were granted: grant it by hand if it "
            "is one"
        )
        return [
            Mismatch("unknown_price", text.format(one), "", purchase.account_id) for one in sorted(prices)
        ]


def _price_of(item: LineItem) -> str:
    return item.price.id if item.price else ""


def _key_of(checkout: Checkout) -> bytes:
    return purchases_prefix(checkout.created // DAY_S) + checkout.id.encode()
