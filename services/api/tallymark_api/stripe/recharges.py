"""Grants the recharges whose PaymentIntent has succeeded, and reports those that have failed (ADR 81)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from tallymark import AsyncClient, InvalidRequestError, NotFoundError, internal
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.feed import Feed
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.objects import PaymentIntent
from tallymark_api.stripe.paid_grants import balances_of, was_deleted
from tallymark_api.stripe.records import Mismatch, MismatchError, late_start
from tallymark_protocol.definitions.payments import Payment, hashed
from tallymark_protocol.definitions.recharges import recharge_in
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.values.money import from_minor


class Recharges:
    """Compares the payments of recharges. Its methods raise MismatchError and TallymarkError.

    Calls for one payment must not overlap. The arguments are as for `Customers`.
    """

    def __init__(
        self,
        client: AsyncClient,
        directory: Directory,
        feed: Feed,
        notices: Notices,
        check_owner: Callable[[], None],
    ) -> None:
        self._client = client
        self._directory = directory
        self._feed = feed
        self._notices = notices
        self._check_owner = check_owner

    async def are_in_use(self) -> bool:
        """Return whether any account has a rule or an open recharge."""
        start = None
        with suppress(InvalidRequestError):  # a node of an earlier release, which has no rules
            while True:
                rows, start = await internal.page_of_recharges(
                    self._client.recharges, None, None, start, stuck=False, timeout=None
                )
                if rows or start is None:
                    return bool(rows)
        return False

    async def compare(self, intent: PaymentIntent) -> list[Mismatch]:
        """Grant a payment once, or report its failure. A pending payment changes nothing."""
        if intent.recharge and intent.status == "succeeded":
            try:
                await self._grant(intent)
            except InvalidRequestError, MismatchError:  # the id is wrong, or the account is erased
                if not intent.charge.is_refunded:
                    raise
        elif intent.recharge and intent.has_failed:
            self._check_owner()
            await self._client.recharges.failed(intent.recharge)
        return []

    async def _is_open(self, name: str, account: int, feature: str) -> bool:
        """Return whether a recharge is open. Its payment then needs no search among all grants."""
        with suppress(NotFoundError):  # the feature was deleted
            states = await self._client.recharges.list(account, feature)
            return any(one.open and one.open.id == name for one in states)
        return False

    async def _grant(self, intent: PaymentIntent) -> None:
        (feature, recharge), currency = recharge_in(intent.recharge), intent.currency.upper()
        account, names = recharge.account_id, {intent.id, hashed(intent.id)}
        payments = (one.payment for one in await balances_of(self._client, account, feature) if one.payment)
        if any(one.stripe_id in names and one.recharge_ns for one in payments):
            return
        self._directory.unerased(account)
        is_open = await self._is_open(intent.recharge, account, feature)
        if not is_open and await was_deleted(self._client, account, feature, intent.id):
            return
        # What a payment has beyond the price is tax, which never doubles it.
        is_wrong = (
            currency != recharge.currency or not recharge.price <= intent.charge.amount < 2 * recharge.price
        )
        if is_wrong:
            paid, due = (
                from_minor(intent.charge.amount, currency),
                from_minor(recharge.price, recharge.currency),
            )
            text = (
                f"the payment is {paid} {currency}, and its recharge costs {due} {recharge.currency}: the "
                "account gets all its credits, so check the amount that your application charges"
            )
            await self._notices.add(Mismatch("recharge_price", text, intent.id, account))
        paid_ns = self._feed.paid_s(intent.id, intent) * SECOND_NS
        known = Payment(intent.charge.amount if is_wrong else recharge.price, currency, paid_ns, intent.id)
        pay = partial(internal.pay_recharge, self._client.recharges, intent.recharge, intent.id, known)
        self._check_owner()
        try:
            await pay(paid_ns, None)
        except InvalidRequestError:
            await pay(None, None)
            await self._notices.add(late_start(intent.id, account, paid_ns))
