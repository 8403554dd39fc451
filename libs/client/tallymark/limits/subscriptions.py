"""The client calls that subscribe accounts to plans, and read what the accounts may use."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from tallymark.answers.entitlements import Entitlement, entitlement_of
from tallymark.answers.subscriptions import Subscription, subscription_of
from tallymark.cluster.conditional_updates import Ask, change
from tallymark.connections.account_numbers import Account
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol import messages
from tallymark_protocol.definitions.plans import check_allowances
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.messages import AfterTrial, EntitlementsResult, FirstMonth, SubscriptionsResult
from tallymark_protocol.model import Allowance
from tallymark_protocol.periods.instants import Instant, instant_of_argument
from tallymark_protocol.rules.subscriptions import check_change
from tallymark_protocol.wire.codec import checked

When = Literal["now", "month_end"] | Instant


class AsyncSubscriptionCalls(AsyncQueryCalls):
    """The calls of `AsyncClient` about subscriptions."""

    async def subscribe(
        self,
        account: Account,
        plan: str,
        *,
        quantity: int | None = None,
        overrides: Mapping[str, Allowance] | None = None,
        when: When | None = None,
        first_month: FirstMonth = "whole",
        trial_days: int | None = None,
        trial_ends_at: Instant | None = None,
        after_trial: AfterTrial = "end",
        ends_at: Instant | None = None,
        version: int | None = None,
        billing_day: int | None = None,
        time_zone: str | None = None,
        source: str | None = None,
        timeout: float | None = None,
    ) -> Subscription:
        """Put an account on a plan, in place of any other plan of the same group, and return the subscription.

        An upgrade takes effect immediately, and keeps the month's usage. A downgrade waits for the end of the account's month: the
        result then has the current plan, with the change in `next`. The call replaces changes that were scheduled, and is
        idempotent. If the account has no billing day, its months start with the subscription.

        Args:
            account: the account's name or number.
            plan: the plan's code.
            quantity: the number of seats, or of add-ons. None keeps the account's quantity, or means 1.
            overrides: by feature, allowances that replace the plan's for this account. None keeps them if the plan stays.
            when: "now", "month_end", or an instant in the past or the future. None lets only a downgrade wait.
            first_month: the allowance for the month of the change. "whole" is the new plan's full amount, "prorated" adds the
                difference in proportion to the time left, and "new" starts a new billing month now.
            trial_days: makes the subscription a trial of this length.
            trial_ends_at: makes the subscription a trial until this instant.
            after_trial: "end" returns the account to its former plan. "continue" keeps it on this plan.
            ends_at: when the subscription ends; None means never.
            version: the plan's version. None keeps a subscriber's version, and gives others the current one.
            billing_day: the billing day that a first subscription or `first_month="new"` sets; None means the day on which it starts.
            time_zone: the IANA time zone of the billing months of an account that has no billing day; None means UTC.
            source: a label for the system that manages the subscription. None keeps it if the plan stays.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: there is no such plan, version or feature.
            InvalidRequestError: the arguments are invalid, or the change would reach into a closed bill.
            UnavailableError: no response within the timeout; call again.
        """
        check_allowances(overrides or {})
        call = messages.Subscribe(
            0,
            plan,
            version,
            quantity,
            None if overrides is None else dict(overrides),
            _when_of(when),
            first_month,
            trial_days,
            None if trial_ends_at is None else instant_of_argument(trial_ends_at),
            after_trial,
            None if ends_at is None else instant_of_argument(ends_at),
            time_zone,
            source,
            billing_day,
        )
        found = await self._change_subscription(account, call, timeout)
        if found.subject is None:
            raise RemoteProtocolError("the response lacks the subscription")
        return subscription_of(found.subject)

    async def cancel(
        self,
        account: Account,
        plan: str | None = None,
        *,
        when: When | None = None,
        timeout: float | None = None,
    ) -> list[Subscription]:
        """End an account's subscription to a plan, or all its subscriptions. Return the account's subscriptions.

        The default plan holds afterwards, and the account's other grants stay. The call is idempotent.

        Args:
            account: the account's name or number.
            plan: the plan's code; None means all plans, including add-ons.
            when: as in `subscribe`. None means the end of the account's month, or of its trial.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: there is no such plan, or no account has this name.
        """
        call = messages.SubscriptionCancel(0, _plan_of(plan), _when_of(when))
        return [
            *map(subscription_of, (await self._change_subscription(account, call, timeout)).subscriptions)
        ]

    async def withdraw_change(
        self, account: Account, plan: str | None = None, *, timeout: float | None = None
    ) -> list[Subscription]:
        """Withdraw a scheduled downgrade or cancellation, for one plan or for all. Otherwise the same as `cancel`.

        Trials still end, and scheduled migrations still happen.
        """
        call = messages.SubscriptionWithdraw(0, _plan_of(plan))
        return [
            *map(subscription_of, (await self._change_subscription(account, call, timeout)).subscriptions)
        ]

    async def _change_subscription(
        self, account: Account, call: messages.SubscriptionChange, timeout: float | None
    ) -> SubscriptionsResult:
        check_change(checked(call, "a subscription"))
        if isinstance(call, messages.Subscribe):
            number = await self.account_number(account, timeout=timeout, registers=True)
        else:
            number = await self._registered_number(account, timeout)

        async def attempt(_: Ask) -> SubscriptionsResult:
            asked = msgspec.structs.replace(call, account_id=number, order=self._next_order())
            found: SubscriptionsResult = await self._call_new(asked, SubscriptionsResult, timeout)
            return found

        return await change(self, attempt, timeout)

    async def subscriptions(self, account: Account, *, timeout: float | None = None) -> list[Subscription]:
        """Return an account's current and scheduled subscriptions, base plans first, including the default plan if it holds."""
        asked = messages.SubscriptionList(await self._number_of(account, timeout))
        found: SubscriptionsResult = await self._call_new(asked, SubscriptionsResult, timeout)
        return [*map(subscription_of, found.subscriptions)]

    async def entitlements(self, account: Account, *, timeout: float | None = None) -> dict[str, Entitlement]:
        """Return an account's `Entitlement` for every feature that the key covers, by the feature's code."""
        asked = messages.EntitlementList(await self._number_of(account, timeout))
        found: EntitlementsResult = await self._call_new(asked, EntitlementsResult, timeout)
        return {code: entitlement_of(one) for code, one in found.features.items()}


def _when_of(when: When | None) -> messages.When:
    if when is None or when == "now" or when == "month_end":
        return when  # type: ignore[return-value]
    try:
        return instant_of_argument(when)
    except InvalidRequestError as error:
        raise InvalidRequestError(
            f"`when` must be 'now', 'month_end' or an instant: {error.message}"
        ) from None


def _plan_of(plan: str | None) -> str:
    if plan == "":
        raise InvalidRequestError("the plan code is empty: omit it to mean all plans")
    return "" if plan is None else plan
