"""Grants, reservations and entitlements of the asynchronous client: what accounts may use."""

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
from tallymark_protocol.definitions.features import (
    change_event,
    end_event,
    grant_event,
    grants_metric,
    reserve_event,
    settlement_event,
)
from tallymark_protocol.errors import InvalidRequestError, OutcomeUnknownError
from tallymark_protocol.messages import Entitlement as EntitlementCall
from tallymark_protocol.messages import EntitlementResult, QueryBills, RefusalList, RefusalsResult
from tallymark_protocol.model import DeliveryMode, Event, EventId, Every, Limit
from tallymark_protocol.periods.instants import Instant, rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS


class AsyncLimitCalls(AsyncQueryCalls):
    """The calls of an `AsyncClient` about what accounts may use."""

    _unanswered: UnansweredTakes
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
        """Let an account use an amount of a feature. Return False if an earlier call has made this very grant.

        Args:
            account: its number or its name.
            feature: the feature's code.
            amount: in the stored values of the metrics that draw on the feature (use `scale` for decimals); None: as much
                as the account likes.
            id: a grant with this id is made once, however often and however late the call is repeated. None: each call
                makes a grant.
            every: "day", "month" or "year": the amount is there anew in each, counted from the grant's start, or
                by the account's billing day. None: once.
            starts_at: None: now.
            expires_at: None: never.
            limit: "soft": once nothing is left, `take` goes on as overage.
            max_overage: up to which a soft limit does so in each window; None: without an end.
            timeout: seconds, retries included.

        Raises:
            AlreadyExistsError: the account has a grant with this id on other terms; `change_grant` changes those.
            NotFoundError: there is no such feature.
            UnavailableError, OutcomeUnknownError: as `ingest`; with an `id` the call can be repeated.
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
        """Change a grant from now on. A term that isn't given stays as it is, and usage in the present window stays granted.

        `limit` and `max_overage` are one term, as in `grant`; `max_overage` alone means a soft limit.

        Raises:
            NotFoundError: there is no such feature, or the account has no grant with this id.
            UnavailableError, OutcomeUnknownError: as `ingest`; call again.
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
    ) -> Taken:
        """Store an event if its account has enough left of the feature that the metric draws on.

        The answer is true where the event is stored. Of calls at the same time no more are told yes than there is room for.
        Under a soft limit the room goes on as overage, which the answer has as `over`.

        Args:
            account: its number or its name.
            metric_code: a COUNT or a SUM metric that draws on a feature.
            value: of the event; of a SUM metric not below 0.
            id: the event's id. A repeated call with the id of a stored event is told yes, and takes nothing.
            timestamp: as in `Event`. Give the job's own time if a queue may deliver the job again.
            properties: of the event.
            timeout: seconds, retries included.
            otherwise: the answer where none comes within the timeout; None: raise. After a True the client stores the event
                later, under the same id, whatever is left then. After a False the event doesn't count: where the service has stored
                it after all, the client takes it back as soon as the service answers.

        Raises:
            UnavailableError, OutcomeUnknownError: as `ingest`; with an `id` the call can be repeated.
            NotFoundError: there is no such metric.
            InvalidRequestError: the event is refused for another fault than a lack of room.
        """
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
            raise InvalidRequestError("nobody can take less than 0")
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
        timeout: float | None = None,
    ) -> AsyncReservation:
        """Reserve an amount of a feature for the block that enters the answer, and settle at its end: see `AsyncReservation`.

        Args:
            account: its number or its name.
            feature: the feature's code.
            amount: the most that the block may use.
            id: of the reservation; None: the client makes one.
            seconds: after which the reservation ends by itself.
            timeout: seconds for each of the calls that the block makes, retries included.

        Raises (at the beginning of the block):
            LimitReachedError: the account has less than that left, which others may have reserved.
            NotFoundError: there is no such feature.
            AlreadyExistsError: a reservation with this id has ended, or was made on other terms.
        """
        name = f"{self._rng.getrandbits(128):032x}" if id is None else id
        return AsyncReservation(
            name,
            partial(self.hold, account, feature, amount, id=name, seconds=seconds, timeout=timeout),
            partial(self._settle_usage, account, feature, name, timeout=timeout),
        )

    async def hold(
        self,
        account: Account,
        feature: str,
        amount: int,
        *,
        id: EventId,  # noqa: A002 - as in `Event`
        seconds: float = RESERVED_SECONDS,
        timeout: float | None = None,
    ) -> Taken:
        """Reserve an amount without a block: call `settle` or `release` with the same id later, from any process.

        The answer's `resets_at` is when the reservation ends by itself. Raises as `reserve`.
        """
        event = reserve_event(account, feature, amount, seconds, id=f"{name_of(id)}/held")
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
        """Store what was used under a reservation, by metric, and end it. A repeated call stores nothing again.

        The usage counts also where it is more than was reserved, or where the reservation has expired or never was.

        Args:
            account: its number or its name.
            feature: the feature's code.
            id: of the reservation.
            used: for a SUM metric the value, for a COUNT metric the number of events.
            properties: of the events that store the usage, such as the model on which its rate depends.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: there is no such feature or metric.
            InvalidRequestError: a metric can't have this value.
            AlreadyExistsError: the reservation was settled with other usage, and this one isn't stored.
            UnavailableError, OutcomeUnknownError: as `ingest`; call again.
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
        """End a reservation under which nothing was used. Nothing happens if the reservation has ended.

        Raises:
            NotFoundError: there is no such feature.
            UnavailableError, OutcomeUnknownError: as `ingest`; call again.
        """
        name = name_of(id)
        event = end_event(account, feature, f"{name}/held", id=self._rng.getrandbits(128))
        granted(await self.ingest(event, timeout=timeout), feature)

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
        """Return whether an account may use a feature now, and how much is left; with a period, what it has used in one month.

        Args:
            account: its number or its name.
            feature: the feature's code.
            period: "current" or "last": the account's running month, or the one before. A month such as "2026-11", or any period
                of `query`, stands for the account's month whose last instant lies in it.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: there is no such feature.
            InvalidRequestError: no month of the account ends in the period, or several do: `feature_usage` returns all of them.
            UnavailableError: no answer within the timeout; call again.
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
        """Return a feature's lines on the account's bills that a period stands for, as in `entitlement`; also those without usage."""
        number = await self._number_of(account, timeout)
        page = await bill_page(
            self, QueryBills(months_of_argument(period), number, [], [feature], by_line=True), timeout
        )
        return [feature_usage_of(bill, line, feature) for bill in page.bills for line in bill.features]

    async def list_feature_usage(
        self, feature: str, period: PeriodLike | str, *, timeout: float | None = None
    ) -> AsyncIterator[FeatureUsage]:
        """Iterate over one feature's lines on the bills of a period, without adjustments. Raises as `bills`."""
        asked = QueryBills(months_of_argument(period), None, [], [feature], by_line=True)
        async with self.operations._reading([grants_metric(feature)], timeout):
            async for page in bill_pages(self, asked, timeout):
                for bill in page.bills:
                    for line in bill.features:
                        yield feature_usage_of(bill, line, feature)

    async def refusals(self, account: Account, feature: str, *, timeout: float | None = None) -> Refusals:
        """Return an account's last takes and reservations for which too little was left, and the count of all.

        The partition's leader has them in memory, so they reach back to `since`. Raises as `entitlement`.
        """
        asked = RefusalList(await self._number_of(account, timeout), feature)
        return refusals_of(await self._call(asked, RefusalsResult, timeout))

    async def grants(
        self, account: Account, feature: str, *, timeout: float | None = None
    ) -> list[GrantState]:
        """Return an account's grants of a feature, the oldest first, expired and future ones included. Raises as `entitlement`."""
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
