"""Queries of the asynchronous client: totals, rankings, raw events, alerts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

import msgspec

from tallymark.answers.results import (
    AccountTotal,
    Alert,
    Alerts,
    BreakdownRow,
    ConsistencyLike,
    Filters,
    LatestEvent,
    PeriodLike,
    Refused,
    Rows,
    StoredEvent,
    StoredEvents,
    Totals,
    Usage,
    alerts_of,
    breakdown_of,
    check_period_known,
    consistency_of,
    filters_of,
    period_of_argument,
    ranking_of,
    refused_of,
    rows_of,
    series_of,
    stored_event_of,
    usage_of,
)
from tallymark.connections.account_numbers import Account
from tallymark.events.calls import AsyncIngestCalls
from tallymark.reading.alerts import Positions, positions_of
from tallymark_framing.turns import listed
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AlertsPage,
    EventsPage,
    Message,
    QueryAccounts,
    QueryAlerts,
    QueryEvents,
    QueryLatest,
    QueryRealtime,
    QueryResult,
    QuerySums,
    QueryTop,
    QueryTotals,
)
from tallymark_protocol.model import EventId
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import instant_of_argument
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.identifiers import check_account_id, event_ids_named


class TotalsPage(NamedTuple):
    """A page of `list_totals`."""

    totals: list[AccountTotal]
    counting: int  # stands for the loads that count in the page; 0: for none
    joins: int  # differs after each join and separation; 0: no account was ever joined


class AsyncQueryCalls(AsyncIngestCalls):
    """The calls of an `AsyncClient` that ask for usage, events and alerts."""

    async def _query(self, message: Message, kind: type[Any], timeout: float | None) -> Any:
        deadline = self._deadline(timeout)
        try:
            return await self._gateways.call(message, kind, deadline, role="query")
        except InvalidRequestError as error:
            if error.code == ErrorCode.MALFORMED and isinstance(
                message, QueryTotals | QueryTop | QuerySums | QueryAccounts
            ):
                check_period_known(message.period, error)
            raise

    async def _totals_message(
        self,
        account: Account | None,
        metric_code: str,
        period: PeriodLike,
        filters: Filters | None,
        *,
        group_by: Sequence[str] = (),
        unit: str | None = None,
        time_zone: str | None = None,
        alone: bool = False,
        consistency: ConsistencyLike,
        timeout: float | None,
    ) -> QueryTotals | QuerySums:
        """Return the question for the totals of an account, or for those of all accounts together."""
        zone = time_zone or ""
        asked = metric_code, period_of_argument(period), filters_of(filters), list(group_by), unit
        if account is None:
            if alone:
                raise InvalidRequestError("alone is about the events of one account: name the account")
            return QuerySums(*asked, consistency_of(consistency), zone=zone)
        number = await self._number_of(account, timeout)
        return QueryTotals(number, *asked, consistency_of(consistency), zone=zone, alone=bool(alone))

    async def _series_result(self, message: QueryTotals | QuerySums, timeout: float | None) -> QueryResult:
        result: QueryResult = await self._query(message, QueryResult, timeout)
        if result.buckets and message.unit is not None and result.zone != message.zone:
            raise UnavailableError(
                "a query node runs an older release, which knows no `time_zone` of a series"
            )
        return result

    async def query(
        self,
        account_id: Account | None,
        metric_code: str,
        period: PeriodLike,
        *,
        filters: Filters | None = None,
        alone: bool = False,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> Usage:
        """Return an account's usage of a metric: exactly the events timed in the period.

        The answer counts every event that a receipt confirmed before the call, unless `consistency` is "stale".

        Args:
            account_id: the account, by number or by name. None: all accounts. Then `total` is the sum of their totals, also
                of greatest, least and latest values and of distinct ones; an AVERAGE is that of all events. `value.accounts` is the
                number of accounts with usage, and the other figures are those of all events, without a last one.
            metric_code: the metric.
            period: `current_month()`, `current_billing_period(15)` and the like, a `Period`, or (start, end).
            filters: by dimension the value, or values, to count; an event must match all of them.
            alone: count the events that were sent to the account, whichever accounts are joined (`accounts.join`).
            consistency: "leader": the partition's leader answers while its lease lasts. "quorum": the leader first
                has a majority confirm that it still leads. "stale": any copy may answer, even while there is no
                leader. Then confirmed events may be missing, an answer may be older than the one before, and `lag`
                and `silence_ms` say how far the copy is behind.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: no metric has this code.
            InvalidRequestError: a filter names no dimension of the metric, or the period is impossible.
            UnavailableError: no answer within the timeout; call again.
        """
        message = await self._totals_message(
            account_id, metric_code, period, filters, alone=alone, consistency=consistency, timeout=timeout
        )
        return usage_of(await self._query(message, QueryResult, timeout))

    async def query_realtime(
        self,
        account_id: Account,
        metric_code: str,
        *,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> Usage:
        """Return an account's running total in the metric's current billing period. This is the cheapest query.

        For an account with a billing day, the period of a metric with months or with 30 days is the account's own month.

        The answer has the attributes `count`, `sum`, `min`, `max`, `last_value`, `last_event_at`, `unique`, and
        `alert_flags`, whose bit i says that threshold i was crossed. Raises as `query` does.
        """
        if isinstance(account_id, str):
            account_id = await self._number_of(account_id, timeout)
        message = QueryRealtime(check_account_id(account_id), metric_code, consistency_of(consistency))
        deadline = self._deadline(timeout)
        return usage_of(await self._gateways.call(message, QueryResult, deadline, role="query"))

    async def breakdown(
        self,
        account_id: Account | None,
        metric_code: str,
        period: PeriodLike,
        *,
        group_by: Sequence[str] | str,
        unit: str | None = None,
        time_zone: str | None = None,
        filters: Filters | None = None,
        alone: bool = False,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> Rows[BreakdownRow]:
        """Return the usage of an account, or of all (None), by dimension values. Counts and sums add up to the total.

        A row's `group` has None for events without the property, and `OTHER` for undeclared values. With `unit`, as in `series`,
        and `time_zone`, there is a row for each group of each minute, hour, day or month with events, and `period` says which. Raises
        as `query` does.
        """
        keys = [group_by] if isinstance(group_by, str) else list(group_by)
        message = await self._totals_message(
            account_id,
            metric_code,
            period,
            filters,
            group_by=keys,
            unit=unit,
            time_zone=time_zone,
            alone=alone,
            consistency=consistency,
            timeout=timeout,
        )
        result = await self._series_result(message, timeout)
        return await rows_of(result, breakdown_of(result, keys, has_periods=unit is not None))

    async def series(
        self,
        account_id: Account | None,
        metric_code: str,
        period: PeriodLike,
        *,
        unit: str = "day",
        time_zone: str | None = None,
        filters: Filters | None = None,
        alone: bool = False,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> Rows[tuple[Period, Totals]]:
        """Return the usage of an account, or of all (None), in each minute, hour, day or month (`unit`) of a period.

        They are those of `time_zone`, or else of the metric's zone, whose days are answered faster. The first and last buckets are cut to the period. Buckets without events are included. Raises as `query` does.
        """
        message = await self._totals_message(
            account_id,
            metric_code,
            period,
            filters,
            unit=unit,
            time_zone=time_zone,
            alone=alone,
            consistency=consistency,
            timeout=timeout,
        )
        result = await self._series_result(message, timeout)
        return await rows_of(result, series_of(result))

    async def top_accounts(
        self,
        metric_code: str,
        period: PeriodLike,
        *,
        limit: int = 10,
        filters: Filters | None = None,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> Rows[AccountTotal]:
        """Return the accounts with the highest usage of a metric, the highest first. Raises as `query` does."""
        message = QueryTop(
            metric_code, period_of_argument(period), limit, filters_of(filters), consistency_of(consistency)
        )
        result: QueryResult = await self._query(message, QueryResult, timeout)
        return await rows_of(result, ranking_of(result))

    async def list_totals(
        self,
        metric_code: str,
        period: PeriodLike,
        *,
        group_by: Sequence[str] | str = (),
        filters: Filters | None = None,
        alone: bool = False,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> AsyncIterator[AccountTotal]:
        """Iterate over the usage of every account with events in a period, for invoices and exports.

        With `group_by` there is an `AccountTotal` for each group of an account, whose `group` is that of `breakdown`. Accounts
        come in an order of their own; each counts as of the moment when its page is read, and all of them with the same loads
        and joins. With `alone` each account has the events that were sent to it, as in `query`.

        Raises:
            UnavailableError: with the code `CHANGED`: a load was applied or reverted meanwhile, or accounts were joined or separated, so
                begin again.
            (Otherwise as `query` does.)
        """
        counting, joins = 0, None
        async for page in self._pages_of_totals(
            metric_code, period, group_by, filters, consistency, timeout, alone=alone
        ):
            if counting and page.counting not in {0, counting}:
                raise loads_changed(metric_code)
            if not alone and joins not in {None, page.joins}:
                raise joins_changed()
            counting, joins = counting or page.counting, page.joins
            for row in page.totals:
                yield row

    async def _pages_of_totals(
        self,
        metric_code: str,
        period: PeriodLike,
        group_by: Sequence[str] | str = (),
        filters: Filters | None = None,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
        *,
        alone: bool = True,
    ) -> AsyncIterator[TotalsPage]:
        """Iterate over the pages of `list_totals`; by default each account has the events that were sent to it."""
        keys = [group_by] if isinstance(group_by, str) else list(group_by)
        partition = 0
        while True:
            after = -1
            while True:
                message = QueryAccounts(
                    metric_code,
                    period_of_argument(period),
                    partition,
                    after,
                    filters=filters_of(filters),
                    group_by=keys,
                    consistency=consistency_of(consistency),
                    alone=bool(alone),
                )
                result: QueryResult = await self._query(message, QueryResult, timeout)
                page = await rows_of(result, ranking_of(result, keys))
                yield TotalsPage(page, result.counting, result.joins)
                if not page:
                    break
                after = page[-1].account_id
            partition += 1
            topology = self._gateways.topology
            assert topology is not None, "the cluster has answered"
            if partition >= topology.partition_count:
                return

    async def list_events(
        self,
        account_id: Account,
        start: Any,
        end: Any,
        *,
        metric_code: str | None = None,
        page_size: int = 1_000,
        corrected: bool = False,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> AsyncIterator[StoredEvent]:
        """Iterate over an account's stored events timed in `[start, end)`, page by page, in log order.

        Args:
            account_id: the account, by number or by name.
            start: inclusive; an aware datetime, nanoseconds, or RFC 3339 text.
            end: exclusive.
            metric_code: None for all metrics.
            page_size: events to fetch per request, 1 to 10,000.
            corrected: also the events that corrections have taken out; each names its `correction`.
            consistency: as with `query`. With "stale" the last events may be missing.
            timeout: seconds for each page.

        Raises as `query` does, also between pages.
        """
        asked = await self._events_message(
            account_id, start, end, metric_code, "", page_size, consistency, timeout
        )
        async for event in self._events(msgspec.structs.replace(asked, corrected=corrected), timeout):
            yield event

    async def page_of_events(
        self,
        account_id: Account,
        start: Any,
        end: Any,
        *,
        metric_code: str | None = None,
        cursor: str = "",
        limit: int = 1_000,
        corrected: bool = False,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> StoredEvents:
        """Return one page of what `list_events` iterates over; pass its `next` as `cursor` to go on."""
        asked = await self._events_message(
            account_id, start, end, metric_code, cursor, limit, consistency, timeout
        )
        return await self._events_page(msgspec.structs.replace(asked, corrected=corrected), timeout)

    async def latest_events(
        self,
        account_id: Account | None = None,
        *,
        metric_code: str | None = None,
        only_refused: bool = False,
        id: EventId | None = None,  # noqa: A002  # the name that events have for it
        limit: int = 100,
        timeout: float | None = None,
    ) -> list[LatestEvent]:
        """Return the events that have reached the log last, the newest first, with duplicates and refused events among them.

        The list is chosen from the last 262,144 events of each partition, and is for people who look whether events arrive. It lacks
        the events that an SDK has refused before it sent them.

        Args:
            account_id: only events that were sent to this account.
            metric_code: only events that were sent with this code, which need not be a metric's.
            only_refused: leave out the stored events.
            id: only events with this id, or with one that lists of events show as this text.
            limit: 1 to 200.
            timeout: seconds.
        """
        number = None if account_id is None else await self._number_of(account_id, timeout)
        ids = [] if id is None else event_ids_named(id)
        if id is not None and not ids:
            raise InvalidRequestError(f"no event can have the id {id!r:.80}")
        page: EventsPage = await self._query(
            QueryLatest(number, metric_code, limit, only_refused, ids), EventsPage, timeout
        )
        found = [LatestEvent(stored_event_of(record), record.verdict) for record in page.events]
        if ids and any(id not in (one.event.id, one.event.id_text) for one in found):
            raise UnavailableError("a server's release can't search the latest events by id", retriable=False)
        return found

    async def _events_message(
        self,
        account_id: Account,
        start: Any,
        end: Any,
        metric_code: str | None,
        cursor: str,
        limit: int,
        consistency: ConsistencyLike,
        timeout: float | None,
    ) -> QueryEvents:
        check_page_size(limit)
        return QueryEvents(
            await self._number_of(account_id, timeout),
            instant_of_argument(start),
            instant_of_argument(end),
            metric_code,
            cursor,
            limit,
            consistency_of(consistency),
        )

    async def _events_page(self, asked: QueryEvents, timeout: float | None) -> StoredEvents:
        page: EventsPage = await self._query(asked, EventsPage, timeout)
        events = StoredEvents(await listed(map(stored_event_of, page.events)))
        events.next = page.cursor
        return events

    async def _events(self, asked: QueryEvents, timeout: float | None) -> AsyncIterator[StoredEvent]:
        """Iterate over the events of all pages of a question."""
        while True:
            page = await self._events_page(asked, timeout)
            for event in page:
                yield event
            if not page.next:
                return
            asked = msgspec.structs.replace(asked, cursor=page.next)

    async def refused(
        self, account_id: Account, metric_code: str, start: Any, end: Any, *, timeout: float | None = None
    ) -> Refused:
        """Count an account's events timed in `[start, end)` that the store refused, duplicates among them.

        The counts come from the log, and reach back as far as the log does: see `Refused.since`. Events that the SDK
        or a gateway refused are in no log. The call takes as long as reading the log, and raises as `query` does.
        """
        message = QueryEvents(
            await self._number_of(account_id, timeout),
            instant_of_argument(start),
            instant_of_argument(end),
            metric_code,
            refused=True,
        )
        return refused_of(await self._query(message, EventsPage, timeout), self._gateways.now_ns())

    async def list_alerts(
        self,
        account_id: Account | None = None,
        *,
        since: Positions | None = None,
        metric_code: str | None = None,
        start: Any = None,
        end: Any = None,
        limit: int = 1_000,
        consistency: ConsistencyLike = "leader",
        timeout: float | None = None,
    ) -> Alerts:
        """Return a page of alerts, by default of all accounts and metrics.

        Args:
            account_id: only alerts of this account.
            since: by partition the position to start from (a missing partition starts at its first alert): an earlier
                page's `next`, or a subscription's `offsets()`. Positions stay valid over restarts and failovers.
            metric_code: only alerts of this metric.
            start: only alerts raised from then on, inclusive: the time when the crossing event was stored. Takes the
                same kinds of value as `list_events`.
            end: only alerts raised before then.
            limit: the largest number of alerts to return, 1 to 10,000.
            consistency: as with `query`.
            timeout: seconds, retries included.

        To go on where the page ended, pass its `next` as `since`. Raises as `query` does.
        """
        account = None if account_id is None else await self._number_of(account_id, timeout)
        start_ns = 0 if start is None else instant_of_argument(start)
        end_ns = TIME_END_NS if end is None else instant_of_argument(end)
        message = QueryAlerts(
            account,
            metric_code,
            positions_of(since) or {},
            limit,
            consistency_of(consistency),
            start_ns,
            end_ns,
        )
        return alerts_of(await self._query(message, AlertsPage, timeout))

    async def latest_alerts(self, *, limit: int = 100, timeout: float | None = None) -> list[Alert]:
        """Return the alerts that were raised last, of all accounts, the newest first. Raises as `query` does."""
        page = alerts_of(await self._query(QueryAlerts(limit=limit, newest=True), AlertsPage, timeout))
        if page.more:
            raise InvalidRequestError(
                "a server of an older release can't list the newest alerts: use list_alerts"
            )
        return page[::-1]


def loads_changed(metric_code: str) -> UnavailableError:
    """Return the error for a list of accounts of which some would have a load, and others not."""
    return UnavailableError(
        f"a load of {metric_code!r} was applied or reverted, or the cluster has moved, while its accounts were listed: begin again",
        code=ErrorCode.CHANGED,
    )


def joins_changed() -> UnavailableError:
    """Return the error for a list of accounts in which usage could be twice, or missing."""
    return UnavailableError(
        "accounts were joined or separated while accounts were listed: begin again", code=ErrorCode.CHANGED
    )


def check_page_size(page_size: int) -> None:
    """Refuse a page size outside the limits."""
    if not 1 <= page_size <= limits.PAGE_EVENTS_MAX:
        raise InvalidRequestError(f"page_size must be 1 to {limits.PAGE_EVENTS_MAX}, not {page_size}")
