"""The client calls for grants, takes, reservations, entitlements and feature usage."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator, Mapping
from functools import partial
from typing import overload

from msgspec import UNSET, UnsetType

from tallymark.answers.bills import feature_usage_of
from tallymark.answers.entitlements import Entitlement, GrantState, Taken, checked, entitlement_of, granted
from tallymark.answers.failures import IngestError
from tallymark.answers.feature_usage import FeatureUsage, Refusals, refusals_of
from tallymark.answers.results import PeriodLike, months_of_argument
from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.account_numbers import Account
from tallymark.events.sender import Flight, hold_chunks
from tallymark.limits.local_takes import LocalTakes
from tallymark.limits.reservations import SECONDS as RESERVED_SECONDS
from tallymark.limits.reservations import (
    Aggregations,
    AsyncReservation,
    Usage,
    amounts_of,
    check_settled,
    digest_of,
    held_or_refused,
    name_of,
    usage_events,
    usage_of,
)
from tallymark.limits.unanswered_takes import UnansweredTakes
from tallymark.reading.bill_pages import bill_page, bill_pages
from tallymark.reading.queries import AsyncQueryCalls
from tallymark.tracking.calls import AsyncTrackCalls
from tallymark_protocol.definitions.features import (
    change_event,
    end_event,
    grant_event,
    grants_metric,
    reserve_event,
    settlement_event,
)
from tallymark_protocol.errors import InvalidRequestError, OutcomeUnknownError, Reason
from tallymark_protocol.messages import Entitlement as EntitlementCall
from tallymark_protocol.messages import (
    EntitlementResult,
    QueryBills,
    RefusalList,
    RefusalsResult,
    Share,
    ShareGet,
)
from tallymark_protocol.model import DeliveryMode, Event, EventId, Every, Limit
from tallymark_protocol.periods.instants import Instant, rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS


class AsyncLimitCalls(AsyncQueryCalls, AsyncTrackCalls):
    """The calls of `AsyncClient` that grant, check and enforce usage limits."""

    _unanswered: UnansweredTakes
    _local_takes: LocalTakes | None  # None before the first local take, and after a fork
    _aggregations: Aggregations
    operations: AsyncOperations

    async def grant(
        self,
        account: Account,
        feature: str,
        amount: int | None,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        every: Every | None = None,
        starts_at: Instant | None = None,
        expires_at: Instant | None = None,
        limit: Limit = "hard",
        max_overage: int | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Grant an account an amount of a feature. Return True, or False if an earlier call already made this grant.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            amount: a stored integer, in the scale of the metrics that draw on the feature (use `scale` for decimals). None
                means unlimited.
            id: an idempotency key that never expires: the grant is made only once. With None, each call makes a new grant.
            every: "day", "month" or "year" makes the grant recurring. It resets relative to its start, or according to the
                account's billing day. None makes a one-time grant.
            starts_at: when the grant becomes active; None means now.
            expires_at: when the grant expires; None means never.
            limit: "hard" refuses a `take` when too little is left. "soft" allows it and records overage.
            max_overage: the overage cap of a soft limit between two resets; None means no cap.
            timeout: in seconds, including retries.

        Raises:
            AlreadyExistsError: the account has a grant with this id and different terms; use `change_grant`.
            NotFoundError: no feature has this code.
            InvalidRequestError: the terms are invalid.
            UnavailableError, OutcomeUnknownError: as for `ingest`. The call is safe to retry if it has an `id`.
        """
        event = grant_event(
            account,
            feature,
            amount,
            every=every,
            starts_at=starts_at,
            expires_at=expires_at,
            limit=limit,
            max_overage=max_overage,
            id=self._rng.getrandbits(128) if id is None else id,
        )
        return granted(await self.ingest(event, timeout=timeout), feature, names_limit=limit == "soft")

    async def change_grant(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - as in `grant`
        *,
        amount: int | UnsetType | None = UNSET,
        expires_at: Instant | UnsetType | None = UNSET,
        limit: Limit | None = None,
        max_overage: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the terms of the grant with this `id`, effective now.

        The arguments are as for `grant`, and omitted terms are unchanged. Usage that the grant already covered since its last
        reset stays covered. `limit` and `max_overage` are set together; `max_overage` alone implies a soft limit.

        Raises:
            NotFoundError: there is no such feature, or the account has no grant with this id.
            UnavailableError, OutcomeUnknownError: as for `ingest`; call again.
        """
        event = change_event(
            account,
            feature,
            id,
            amount=amount,
            expires_at=expires_at,
            limit=limit,
            max_overage=max_overage,
            id=self._rng.getrandbits(128),
        )
        # An unanswered change that came later would undo one that was made meanwhile.
        granted(
            await self._store_together([event], timeout, is_brief=True),
            feature,
            names_limit=(limit, max_overage) != (None, None),
        )

    async def take(
        self,
        account: Account,
        metric_code: str,
        value: int = 1,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        timestamp: dt.datetime | int | None = None,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
        otherwise: bool | None = None,
        local: bool = False,
    ) -> Taken:
        """Store an event only if the account has enough left of the feature that the metric draws on.

        Returns a `Taken`, which is truthy if the event is stored. A refusal is a result, not an exception. The check is atomic,
        so concurrent takes never exceed the limit. A soft limit also allows overage, which the result reports as `over`.
        The event also needs room in each of the account's caps.

        Args:
            account: the account's name or number.
            metric_code: a COUNT or SUM metric that draws on a feature.
            value: the event's value, as a non-negative stored integer.
            id: the event's id. A retry with the id of a stored event is allowed, and takes nothing more.
            timestamp: as in `Event`. If a queue may redeliver the job, pass the job's own time.
            properties: the event's properties.
            timeout: in seconds, including retries.
            otherwise: the result to return if the server doesn't respond in time; None raises an error instead. True fails
                open: the client stores the event later under the same id, regardless of what is left. False fails closed: if
                the server did store the event, the client withdraws it as soon as the server responds.
            local: answer from a share of what the account has left, without a round trip, and `track` the event. The client
                reserves and renews shares in the background. The server still decides near the limit, under caps, for an
                account with few takes, and with an `id` or a `timestamp`. A local answer's `left` is an estimate.

        Raises:
            UnavailableError, OutcomeUnknownError: as for `ingest`. The call is safe to retry if it has an `id`.
            NotFoundError: no metric has this code.
            InvalidRequestError: the event was rejected for a reason other than the limit.
        """
        if local:
            takes = self._local_takes or self._start_local_takes()
            if (
                id is None
                and timestamp is None
                and (taken := takes.take(account, metric_code, value, properties))
            ):
                return taken
        ask = self._take_beside_shares if local else self._take_one
        return await ask(account, metric_code, value, id, timestamp, properties, otherwise, timeout)

    def _start_local_takes(self) -> LocalTakes:
        """Return the client's local takes, on its loop."""
        if self._local_takes is None:
            tracker = self._start_tracker()
            self._local_takes = LocalTakes(self, self._share, tracker, self._track_options.monotonic_ns)
        return self._local_takes

    async def _take_beside_shares(
        self,
        account: Account,
        metric_code: str,
        value: int,
        id: EventId | None,  # noqa: A002 - as in `Event`
        timestamp: dt.datetime | int | None,
        properties: Mapping[str, str] | None,
        otherwise: bool | None,
        timeout: float | None,
    ) -> Taken:
        """Have the server decide a local take. If this client's own shares may be in the way, release them and ask again."""
        takes, deadline = self._start_local_takes(), self._deadline(timeout)
        ask = partial(self._take_one, account, metric_code, value, id, timestamp, properties)
        had_shares = takes.has_shares(account)
        taken = await ask(otherwise, timeout)
        if (
            taken.reason is Reason.LIMIT_REACHED
            and (had_shares or takes.has_shares(account))
            and await takes.give_back(account, deadline)
        ):
            # The server has refused once, so its silence is no reason to allow the take.
            left_s = max(deadline - asyncio.get_running_loop().time(), 0.0)
            return await ask(None if otherwise is None else False, left_s)
        return taken

    async def _take_one(
        self,
        account: Account,
        metric_code: str,
        value: int,
        id: EventId | None,  # noqa: A002 - as in `Event`
        timestamp: dt.datetime | int | None,
        properties: Mapping[str, str] | None,
        otherwise: bool | None,
        timeout: float | None,
    ) -> Taken:
        """Have the server decide a take."""
        event = Event(
            account,
            metric_code,
            value,
            timestamp,
            properties=dict(properties or {}),
            delivery_mode=DeliveryMode.SYNC,
            id=f"{self._rng.getrandbits(128):032x}" if id is None and otherwise else id,
        )
        if type(value) is int and value < 0:
            raise InvalidRequestError("the value of a take can't be less than 0")
        sent: list[Flight] = []
        name = (account, metric_code, event.id)
        unanswered = self._unanswered
        try:
            (answer,) = await self._take([event], timeout, sent)
        except asyncio.CancelledError:
            if id is not None:
                unanswered.doubt(name, hold_chunks(sent))
            raise
        except IngestError as error:
            if otherwise is None or not (error.retriable or isinstance(error, OutcomeUnknownError)):
                if id is not None:
                    unanswered.doubt(name, hold_chunks(sent))
                raise
            if otherwise:
                unanswered.allow(event, error)
            else:
                unanswered.refuse(name, hold_chunks(sent))
            return Taken(allowed=otherwise, left=None, resets_at=None, reason=None, is_certain=False)
        checked(answer, metric_code)  # a faulty event says nothing of earlier ones
        if answer.allowed:
            unanswered.settled(name)
        else:
            unanswered.refuse(name)
        return answer

    def reserve(
        self,
        account: Account,
        feature: str,
        amount: int,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        seconds: float = RESERVED_SECONDS,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> AsyncReservation:
        """Return a context manager that reserves an amount of a feature on entry, and settles the actual usage on exit.

        Report the usage inside the block with `AsyncReservation.use`. The errors below are raised on entering the block.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            amount: the most that the block expects to use, as a stored integer.
            id: the reservation's id; None generates an id.
            seconds: how long until the reservation expires.
            properties: those of the usage, such as its member. Caps count the reservation by them.
            timeout: in seconds, for each request, including retries.

        Raises:
            LimitReachedError: the account has less than `amount` left, after other reservations, or a cap refuses it.
            NotFoundError: no feature has this code.
            AlreadyExistsError: a reservation with this id has ended, or has different terms.
        """
        name = f"{self._rng.getrandbits(128):032x}" if id is None else id
        return AsyncReservation(
            name,
            partial(
                self.hold,
                account,
                feature,
                amount,
                id=name,
                seconds=seconds,
                properties=properties,
                timeout=timeout,
            ),
            partial(self._settle_usage, account, feature, name, timeout=timeout),
            properties,
        )

    async def hold(
        self,
        account: Account,
        feature: str,
        amount: int,
        *,
        id: EventId,  # noqa: A002 - as in `Event`
        seconds: float = RESERVED_SECONDS,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> Taken:
        """Reserve an amount without a context manager. Later, call `settle` or `release` with the same id, from any process.

        Returns a `Taken` whose `resets_at` is the reservation's expiry time. Arguments and errors are as for `reserve`.
        """
        event = reserve_event(
            account, feature, amount, seconds, id=f"{name_of(id)}/held", properties=properties or {}
        )
        (answer,) = await self.take_all([event], timeout=timeout)
        return held_or_refused(answer, feature)

    async def settle(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - of the reservation
        used: Mapping[str, int],
        *,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Atomically store a reservation's actual usage and end the reservation. The call is idempotent.

        The usage counts even if it exceeds the reserved amount, or if the reservation expired or never existed.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            id: the reservation's id.
            used: by metric code, the stored integer value for a SUM metric, or the number of events for a COUNT metric.
            properties: the properties of the usage events, such as the model that determines the rate.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: there is no such feature or metric.
            InvalidRequestError: a value is invalid for its metric.
            AlreadyExistsError: the reservation was already settled with different usage. This usage isn't stored.
            UnavailableError, OutcomeUnknownError: as for `ingest`; call again.
        """
        await self._settle_usage(account, feature, id, usage_of(used, properties), timeout=timeout)

    async def _settle_usage(
        self, account: Account, feature: str, reservation: EventId, used: Usage, *, timeout: float | None
    ) -> None:
        name = name_of(reservation)
        metrics = [metric for metric, _, _ in amounts_of(used)]
        aggregations = await self._aggregations.of(metrics, timeout) if used else {}
        events = usage_events(account, used, aggregations, f"{feature}/{name}/settled")
        settlement = settlement_event(account, feature, digest_of(used), id=f"{name}/settled")
        end = end_event(account, feature, f"{name}/held", id=self._rng.getrandbits(128))
        # One record has all of it, so the usage is stored and the reservation ends, or neither.
        receipt = await self._store_together([settlement, *events, end], timeout)
        check_settled(receipt, feature)

    async def release(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - of the reservation
        *,
        timeout: float | None = None,
    ) -> None:
        """End a reservation without storing any usage. Does nothing if the reservation already ended.

        Raises:
            NotFoundError: no feature has this code.
            UnavailableError, OutcomeUnknownError: as for `ingest`; call again.
        """
        name = name_of(id)
        event = end_event(account, feature, f"{name}/held", id=self._rng.getrandbits(128))
        granted(await self.ingest(event, timeout=timeout), feature)

    async def _share(
        self,
        account: Account,
        metric_code: str,
        name: str,
        wanted: int,
        *,
        covered: list[str] | None = None,
        timeout: float | None = None,
    ) -> Share:
        """Reserve a share under the id `name`. The server chooses its size, and `release` gives it back."""
        number = await self.account_number(account, timeout=timeout, registers=True)
        asked = ShareGet(number, metric_code, name_of(name), wanted, covered)
        found: Share = await self._call_new(asked, Share, timeout)
        return found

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
            period: "current" or "last" selects the current or the previous billing month. A month such as "2026-11", or any
                period that `query` accepts, selects the billing month whose last instant is in it.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no feature has this code.
            InvalidRequestError: no billing month ends in the period, or several do. `feature_usage` returns all of them.
            UnavailableError: no response within the timeout; call again.
        """
        if period is None:
            return entitlement_of(await self._balances(account, feature, timeout))
        months = await self.feature_usage(account, feature, period, timeout=timeout)
        if len(months) != 1:
            ends = ", ".join(rfc3339(month.period.end_ns) for month in months[:3])
            raise InvalidRequestError(
                f"{len(months)} months of the account end in the period{f' ({ends})' if ends else ''}, not one: feature_usage returns all of them"
            )
        return months[0]

    async def feature_usage(
        self, account: Account, feature: str, period: PeriodLike | str, *, timeout: float | None = None
    ) -> list[FeatureUsage]:
        """Return an account's usage of a feature for each billing month that ends in `period`, including months without usage.

        The arguments are as for `entitlement`.

        Raises:
            NotFoundError: no feature has this code.
            UnavailableError: no response within the timeout; call again.
        """
        number = await self._number_of(account, timeout)
        page = await bill_page(
            self, QueryBills(months_of_argument(period), number, [], [feature], by_line=True), timeout
        )
        return [feature_usage_of(bill, line, feature) for bill in page.bills for line in bill.features]

    async def list_feature_usage(
        self, feature: str, period: PeriodLike | str, *, timeout: float | None = None
    ) -> AsyncIterator[FeatureUsage]:
        """Iterate over one feature's lines on all bills of a period, without adjustments. Raises the same errors as `bills`."""
        asked = QueryBills(months_of_argument(period), None, [], [feature], by_line=True)
        async with self.operations._reading([grants_metric(feature)], timeout):
            async for page in bill_pages(self, asked, timeout):
                for bill in page.bills:
                    for line in bill.features:
                        yield feature_usage_of(bill, line, feature)

    async def refusals(self, account: Account, feature: str, *, timeout: float | None = None) -> Refusals:
        """Return an account's most recent refused takes and reservations of a feature, and their total count.

        The partition's leader keeps refusals in memory, so they reach back only to the result's `since`. Raises the same errors
        as `entitlement`.
        """
        asked = RefusalList(await self._number_of(account, timeout), feature)
        return refusals_of(await self._call(asked, RefusalsResult, timeout))

    async def grants(
        self, account: Account, feature: str, *, timeout: float | None = None
    ) -> list[GrantState]:
        """Return an account's grants of a feature with their balances, oldest first, including expired and future grants.

        Raises the same errors as `entitlement`.
        """
        found = await self._balances(account, feature, timeout)
        made = {
            event.offset: event
            async for event in self.list_events(
                account, 0, TIME_END_NS, metric_code=grants_metric(feature), timeout=timeout
            )
        }
        made_grants = sorted((one for one in found.grants if one.offset >= 0), key=lambda one: one.offset)
        return [GrantState.of(balance, found.now_ns, made.get(balance.offset)) for balance in made_grants]

    async def _balances(self, account: Account, feature: str, timeout: float | None) -> EntitlementResult:
        number = await self._number_of(account, timeout)
        found: EntitlementResult = await self._call(
            EntitlementCall(number, feature), EntitlementResult, timeout
        )
        return found
