"""The client calls for grants, entitlements and feature usage."""

from __future__ import annotations

from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Final, overload

from msgspec import UNSET, UnsetType

from tallymark.answers.bills import feature_usages_of
from tallymark.answers.customers import Customers, customers_of, position_of
from tallymark.answers.entitlements import NEEDS_RAW_EVENTS, Entitlement, GrantState, entitlement_of, granted
from tallymark.answers.feature_usage import FeatureUsage, Refusals, refusals_of
from tallymark.answers.results import PeriodLike, months_of_argument
from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.account_numbers import Account
from tallymark.connections.amounts import (
    scaled,
)
from tallymark.limits.reservation_calls import AsyncReservationCalls
from tallymark.reading.bill_pages import bill_page, bill_pages
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol.amounts import with_decimals
from tallymark_protocol.definitions.features import (
    DEFAULT_PRIORITY,
    ONLY_ONE_TIME_GRANTS_ARE_PRICED,
    change_event,
    grant_event,
    grants_metric,
)
from tallymark_protocol.definitions.payments import payment_of_arguments
from tallymark_protocol.errors import InvalidRequestError, erased_account
from tallymark_protocol.messages import (
    CustomerFilter,
    CustomerList,
    CustomersPage,
    EntitlementResult,
    QueryBills,
    QueryEvents,
    RefusalList,
    RefusalsResult,
)
from tallymark_protocol.messages import Entitlement as EntitlementCall
from tallymark_protocol.model import EventId, Every, Limit
from tallymark_protocol.periods.instants import Instant, instant_of_argument, rfc3339, to_ns
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import checked

_IS_MOVED_IN: Final = "a join has made the grant, so give the payment to the original grant"
_HAS_EXPIRED: Final = (
    "the grant ends before it starts: expires_at has passed, and without starts_at it starts now"
)


class AsyncLimitCalls(AsyncQueryCalls, AsyncReservationCalls):
    """The calls of `AsyncClient` that grant, check and enforce usage limits."""

    operations: AsyncOperations

    async def grant(
        self,
        account: Account,
        feature: str,
        amount: int | Decimal | None,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        every: Every | None = None,
        starts_at: Instant | None = None,
        expires_at: Instant | None = None,
        limit: Limit = "hard",
        max_overage: int | Decimal | None = None,
        paid: bool | None = None,
        label: str = "",
        price: int | Decimal | None = None,
        currency: str | None = None,
        paid_at: Instant | None = None,
        stripe_id: str | None = None,
        priority: int = DEFAULT_PRIORITY,
        timeout: float | None = None,
    ) -> bool:
        """Grant an account an amount of a feature.

        Return True, or False if an earlier call already made this grant.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            amount: a `Decimal` in the feature's unit: five dollars are `Decimal("5")`. An integer is scaled
                by the decimals of the feature's metrics and its unit. None means unlimited.
            id: an idempotency key that never expires: the grant is made only once. With None, each call makes
                a new grant.
            every: "day", "month" or "year" makes the grant recurring. It resets relative to its start, or
                according to the account's billing day. None makes a one-time grant.
            starts_at: when the grant becomes active; None means now.
            expires_at: when the grant expires; None means never.
            limit: "hard" refuses a `take` when too little is left. "soft" allows it and records overage.
            max_overage: the overage cap of a soft limit between two resets; None means no cap.
            paid: whether the customer has bought the amount. A balance's history shows paid credits apart.
            label: what the customer sees, such as "Top-up": one line of up to 100 characters.
            price: the money that was paid for a one-time grant, without tax: `Decimal("9.90")`, or 10 for ten
                dollars. With this or one of the next arguments, the grant is `paid`.
            currency: the price's currency, such as "USD".
            paid_at: when the customer has paid; None means now, or the grant's start if that is earlier.
            stripe_id: the id of the PaymentIntent. A server that follows Stripe then follows its refunds and
                disputes.
            priority: 0 to 100. Of grants that expire together, the one with the lowest number is used first:
                10 puts a gift before bought credits. It can't be changed later.
            timeout: in seconds, including retries.

        Raises:
            AlreadyExistsError: the account has a grant with this id and different terms; use `change_grant`.
            NotFoundError: no feature has this code.
            InvalidRequestError: the terms are invalid.
            UnavailableError, OutcomeUnknownError: as for `ingest`. The call is safe to retry if it has an
                `id`.
        """
        advice = (
            ". The grant is made as written, and its id can't be granted again: correct it with "
            "change_grant(account, feature, id, amount=Decimal(...))"
        )
        (whole, most), timeout = await scaled(
            self, feature, (amount, max_overage), timeout, advice="" if id is None else advice
        )
        payment = payment_of_arguments(price, currency, paid_at, stripe_id)
        event = grant_event(
            account,
            feature,
            whole,
            every=every,
            starts_at=starts_at,
            expires_at=expires_at,
            limit=limit,
            max_overage=most,
            paid=paid,
            label=label,
            payment=payment,
            priority=priority,
            id=self._rng.getrandbits(128) if id is None else id,
        )
        if paid or payment is not None:
            await self._payer_number(account, timeout)
        receipt = await self.ingest(event, timeout=timeout)
        if (
            starts_at is None
            and expires_at is not None
            and instant_of_argument(expires_at) <= self._server_ns()
        ):
            return granted(receipt, feature, causes=[_HAS_EXPIRED])
        return granted(
            receipt,
            feature,
            causes=[] if starts_at is None else [NEEDS_RAW_EVENTS],
            names_limit=limit == "soft",
            is_marked=bool(paid or label),
            payment=payment,
            has_priority=priority != DEFAULT_PRIORITY,
        )

    async def change_grant(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - as in `grant`
        *,
        amount: int | Decimal | UnsetType | None = UNSET,
        expires_at: Instant | UnsetType | None = UNSET,
        limit: Limit | None = None,
        max_overage: int | Decimal | None = None,
        paid: bool | None = None,
        label: str | None = None,
        price: int | Decimal | None = None,
        currency: str | None = None,
        paid_at: Instant | None = None,
        stripe_id: str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the terms of the grant with this `id`, effective now.

        The arguments are as for `grant`, and omitted terms are unchanged. Usage that the grant already
        covered since its last reset stays covered. `limit` and `max_overage` are set together; `max_overage`
        alone implies a soft limit. An empty `label` removes the label. A new amount, expiry, `paid` or
        `label` follows the credits that a join has moved. `price` is that of the amount with which the grant
        was made.

        Raises:
            NotFoundError: there is no such feature, or the account has no grant with this id.
            UnavailableError, OutcomeUnknownError: as for `ingest`; call again.
        """
        (whole, most), timeout = await scaled(self, feature, (amount, max_overage), timeout)
        payment = payment_of_arguments(price, currency, paid_at, stripe_id)
        event = change_event(
            account,
            feature,
            id,
            amount=whole,
            expires_at=expires_at,
            limit=limit,
            max_overage=most,
            paid=paid,
            label=label,
            payment=payment,
            id=self._rng.getrandbits(128),
        )
        # An unanswered change that came later would undo one that was made meanwhile.
        granted(
            await self._store_together([event], timeout, is_brief=True),
            feature,
            causes=[] if payment is None else [ONLY_ONE_TIME_GRANTS_ARE_PRICED, _IS_MOVED_IN],
            names_limit=(limit, max_overage) != (None, None),
            is_marked=(paid, label) != (None, None),
            payment=payment,
        )

    @overload
    async def entitlement(
        self, account: Account, feature: str, *, period: None = None, timeout: float | None = None
    ) -> Entitlement: ...
    @overload
    async def entitlement(
        self, account: Account, feature: str, *, period: PeriodLike | str, timeout: float | None = None
    ) -> FeatureUsage: ...
    async def entitlement(
        self,
        account: Account,
        feature: str,
        *,
        period: PeriodLike | str | None = None,
        timeout: float | None = None,
    ) -> Entitlement | FeatureUsage:
        """Return an `Entitlement`: whether an account may use a feature now, and how much it has left.

        With `period`, return the account's `FeatureUsage` for one billing month instead.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            period: "current" or "last" selects the current or the previous billing month. A month such as
                "2026-11", or any period that `query` accepts, selects the billing month as for `bill`.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no feature has this code.
            InvalidRequestError: no billing month ends in the period, or several do. `feature_usage` returns
                all of them.
            UnavailableError: no response within the timeout; call again.
        """
        if period is None:
            return entitlement_of(await self._balances(account, feature, timeout))
        months = await self.feature_usage(account, feature, period, timeout=timeout)
        if len(months) != 1:
            ends = ", ".join(rfc3339(month.period.end_ns) for month in months[:3])
            raise InvalidRequestError(
                f"{len(months)} months of the account end in the period{f' ({ends})' if ends else ''}, not "
                "one: feature_usage returns all of them"
            )
        return months[0]

    async def feature_usage(
        self, account: Account, feature: str, period: PeriodLike | str, *, timeout: float | None = None
    ) -> list[FeatureUsage]:
        """Return an account's usage of a feature for each billing month that ends in `period`.

        Months without usage are included.

        The arguments are as for `entitlement`.

        Raises:
            NotFoundError: no feature has this code.
            UnavailableError: no response within the timeout; call again.
        """
        number = await self._number_of(account, timeout)
        page = await bill_page(
            self, QueryBills(months_of_argument(period), number, [], [feature], by_line=True), timeout
        )
        return feature_usages_of(page)

    async def list_feature_usage(
        self, feature: str, period: PeriodLike | str, *, timeout: float | None = None
    ) -> AsyncIterator[FeatureUsage]:
        """Iterate over one feature's lines on all bills of a period, without adjustments.

        Raises the same errors as `bills`.
        """
        asked = QueryBills(months_of_argument(period), None, [], [feature], by_line=True)
        async with self.operations._reading([grants_metric(feature)], timeout):
            async for page in bill_pages(self, asked, timeout):
                for month in feature_usages_of(page):
                    yield month

    async def customers(
        self,
        feature: str,
        *,
        order: str = "-share",
        search: str = "",
        plan: str | None = None,
        min_share: float | None = None,
        has_overage: bool | None = None,
        was_refused: bool | None = None,
        runs_out_before: Instant | None = None,
        allowed: bool | None = None,
        used_since: Instant | None = None,
        outgrown: bool | None = None,
        limit: int = 100,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Customers:
        """Return a page of the accounts that have, or have used, a feature.

        Each listed account meets all filters.

        Args:
            feature: the feature's code.
            order: "account", "plan", "share", "used", "amount", "left", "overage", "refusals" or "runs_out".
                "share", "used" and "amount" sort by the figures of the running period. With a "-" before the
                order, the largest comes first.
            search: words that the account's name contains, ignoring case and accents.
            plan: the code of a base plan.
            min_share: the least fraction that the account has used in the running period, such as 0.8.
            has_overage: whether the account has overage in its current windows.
            was_refused: whether a take or a reservation was refused in the last 30 days.
            runs_out_before: the account has run out, or is on course to run out before this instant.
            allowed: as in an `Entitlement`.
            used_since: the account has usage in a billing month that ends after this instant. An instant
                more than 35 days ago may be refused.
            outgrown: whether the account runs out within 30 days, or was refused or had overage in the last
                30.
            limit: the most rows of the page, up to 10,000. With 0, the result only has `total`.
            cursor: the `cursor` of the previous page.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: there is no such feature or plan.
            InvalidRequestError: an argument is invalid.
            UnavailableError: no response within the timeout; call again.
        """
        before_ns, since_ns = (None if one is None else to_ns(one) for one in (runs_out_before, used_since))
        where = CustomerFilter(
            search, plan or "", min_share, has_overage, was_refused, before_ns, allowed, since_ns, outgrown
        )
        after = None if cursor is None else position_of(cursor, order)
        asked = checked(CustomerList(feature, order, where, limit, after), "an argument")
        return customers_of(asked, await self._call(asked, CustomersPage, timeout))

    async def refusals(self, account: Account, feature: str, *, timeout: float | None = None) -> Refusals:
        """Return an account's most recent refused takes and reservations of a feature, and their total count.

        The partition's leader keeps refusals in memory, so they reach back only to the result's `since`.
        Raises the same errors as `entitlement`.
        """
        asked = RefusalList(await self._number_to_read(account, timeout), feature)
        return refusals_of(await self._call(asked, RefusalsResult, timeout))

    async def grants(
        self, account: Account, feature: str, *, timeout: float | None = None
    ) -> list[GrantState]:
        """Return an account's grants of a feature with their balances, oldest first.

        Expired and future grants are included.

        Raises the same errors as `entitlement`.
        """
        found = await self._balances(account, feature, timeout)
        made_grants = sorted((one for one in found.grants if one.offset >= 0), key=lambda one: one.offset)
        # Only the events have the grants' ids. Archive files outside the grants' offsets aren't read.
        asked = QueryEvents(
            await self._number_to_read(account, timeout),
            0,
            TIME_END_NS,
            grants_metric(feature),
            first_offset=made_grants[0].offset if made_grants else 0,
            end_offset=made_grants[-1].offset + 1 if made_grants else 0,
        )
        try:
            made = {event.offset: event async for event in self._events(asked, timeout)}
        except InvalidRequestError as error:
            if erased_account(error) is None:
                raise
            made = {}  # an erasure removes the ids, and keeps the grants
        result = [GrantState.of(balance, found.now_ns, made.get(balance.offset)) for balance in made_grants]
        return with_decimals(result, found.decimals)

    async def _balances(self, account: Account, feature: str, timeout: float | None) -> EntitlementResult:
        number = await self._number_to_read(account, timeout)
        return await self._call(EntitlementCall(number, feature), EntitlementResult, timeout)
