"""Makes the subscriptions and the billing day of one customer's account equal to Stripe's."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from tallymark import AsyncClient, Billing
from tallymark_api.stripe.directory import Directory, no_account
from tallymark_api.stripe.objects import Subscription
from tallymark_api.stripe.records import Mismatch
from tallymark_api.stripe.terms import SOURCE, Changes, Cycle, Target, changes_of, target_of
from tallymark_protocol.periods.instants import SECOND_NS, from_ns

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader


class Customers:
    """Compares customers. Calls for one customer must not overlap, or an older fetch could be applied last.

    Args:
        client: calls the cluster.
        reader: calls Stripe.
        now_ns: returns the time.
        check_owner: raises UnavailableError unless this instance may write.
        keeps_past_due: whether an account keeps its plan while Stripe retries a payment.
    """

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        now_ns: Callable[[], int],
        check_owner: Callable[[], None],
        *,
        keeps_past_due: bool,
    ) -> None:
        self._client = client
        self._reader = reader
        self._now_ns = now_ns
        self._check_owner = check_owner
        self._keeps_past_due = keeps_past_due
        self._linking = asyncio.Lock()

    async def compare(
        self, directory: Directory, customer: str, listed: Sequence[Subscription] | None = None
    ) -> list[Mismatch]:
        """Make a customer's account equal, and return what still differs. Raises MismatchError and TallymarkError.

        `listed` are subscriptions from an earlier list. They may be outdated, so they only spare the fetch if nothing differs.
        """
        account = await directory.account_of(customer)
        if listed and account is not None:
            target = self._target(directory, listed)
            if not target.mismatches and not any(await self._changes(account, target)):
                return []
        fetched = await self._reader.subscriptions(customer)
        target = self._target(directory, fetched)
        if account is None:
            if not target.plans:
                return target.mismatches
            account = await directory.link(customer, await self._reference(customer), self._linking)
        changes = await self._changes(account, target)
        if changes.cancel and not fetched:
            # Stripe keeps cancelled subscriptions, so the key or the mapping is of another Stripe account.
            text = f"the account has the plan {changes.cancel[0]!r} from Stripe, but this customer never had a subscription"
            return [
                Mismatch("not_at_stripe", f"{text}: correct its customer, or cancel the plan", "", account)
            ]
        await self._apply(account, changes)
        return [msgspec.structs.replace(one, account_id=account) for one in target.mismatches]

    def _target(self, directory: Directory, subscriptions: Sequence[Subscription]) -> Target:
        now_s = self._now_ns() // SECOND_NS
        return target_of(subscriptions, directory.plans, now_s, keeps_past_due=self._keeps_past_due)

    async def _changes(self, account: int, target: Target) -> Changes:
        ours = await self._client.subscriptions(account)
        return changes_of(target, ours, target.cycle and await self._client.accounts.billing(account))

    async def _reference(self, customer: str) -> str:
        for checkout in await self._reader.checkouts({"customer": customer}):
            if checkout.client_reference_id:
                return checkout.client_reference_id
        raise no_account("no account has this customer, and none of its checkouts has a client_reference_id")

    async def _apply(self, account: int, changes: Changes) -> None:
        # A first billing day is set together with the subscription, or the first paid bill would begin on the default
        # plan. Cancellations come last: a new plan replaces the old plan of its group without a gap, which would lose the rollover.
        first_day = None
        if changes.cycle is not None:
            billing = await self._client.accounts.billing(account)
            if billing is None and changes.subscribe:
                first_day = changes.cycle.day
            else:
                await self._set_cycle(account, billing, changes.cycle)
        for plan, terms in changes.subscribe.items():
            self._check_owner()
            await self._client.subscribe(
                account,
                plan,
                quantity=terms.quantity,
                when="now",
                trial_ends_at=terms.trial_ends_at,
                after_trial="continue" if terms.trial_ends_at else "end",
                ends_at=terms.ends_at,
                billing_day=first_day,
                source=SOURCE,
            )
        for plan in changes.cancel:
            self._check_owner()
            await self._client.cancel(account, plan, when="now")

    async def _set_cycle(self, account: int, billing: Billing | None, cycle: Cycle) -> None:
        """Set the billing day. If Stripe has begun a period during the account's month, a new month begins now."""
        restarts = billing is not None and cycle.began_at >= billing.period.start.replace(microsecond=0)
        self._check_owner()
        since = from_ns(self._now_ns()).date() if restarts else None
        await self._client.accounts.set_billing(account, day=cycle.day, time_zone="UTC", since=since)
