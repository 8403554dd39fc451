"""The client calls that query totals, rankings, raw events and alerts."""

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
from tallymark_protocol.input_warnings import SeenWarning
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
    """The calls of `AsyncClient` that query usage, events and alerts."""

    async def _query[Result: Message](
        self, message: Message, kind: type[Result], timeout: float | None
    ) -> Result:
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
        alone: bool,
        consistency: str,
        timeout: float | None,
    ) -> QueryTotals | QuerySums:
        """Return the question for the totals of an account, or for those of all accounts together."""
        asked = metric_code, period_of_argument(period), filters_of(filters)
        if account is None:
            if alone:
                raise InvalidRequestError("`alone` applies to one account: name the account")
            return QuerySums(*asked, consistency=consistency_of(consistency))
        number = await self._number_to_read(account, timeout)
        return QueryTotals(number, *asked, consistency=consistency_of(consistency), alone=bool(alone))

    async def _grouped_result(
        self,
        message: QueryTotals | QuerySums,
        keys: list[str],
        unit: str | None,
        time_zone: str | None,
        timeout: float | None,
    ) -> QueryResult:
        """Ask for totals by the dimensions `keys`, and with a `unit` by time."""
        message = msgspec.structs.replace(message, group_by=keys, unit=unit, zone=time_zone or "")
        result = await self._query(message, QueryResult, timeout)
        if result.buckets and unit is not None and result.zone != message.zone:
            raise UnavailableError(
                "a query node runs an older release, which doesn't support `time_zone` in a series"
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
        """Return an account's exact `Usage` of a metric, over the events whose event time is in the period.

        The result includes every event that a receipt confirmed before the call, unless `consistency` is
        "stale".

        Args:
            account_id: the account's name or number, or None for all accounts. With None, `total` is the sum
                of the accounts' totals, even for MAX, MIN, LATEST and COUNT_UNIQUE; an AVERAGE is taken over
                all events. `value.accounts` is then the number of accounts with usage, and the other
                statistics cover all events, with no latest event.
            metric_code: the metric's code.
            period: a named period such as `current_month()` or `current_billing_period(15)`, a `Period`, or
                (start, end).
            filters: for each dimension, the value or values to count. An event must match every dimension.
            alone: ignore joins (`accounts.join`), and count exactly the events that were sent to this
                account.
            consistency: "leader" reads from the partition's leader while its lease is valid. "quorum" also
                has a majority confirm the leadership first. "stale" reads from any replica, even if there is
                no leader. A stale result may miss confirmed events or be older than the previous result;
                `lag` and `silence_ms` say how far it is behind.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no metric has this code.
            InvalidRequestError: a filter key isn't a dimension of the metric, or the period is invalid.
            UnavailableError: no response within the timeout; call again.
        """
        message = await self._totals_message(
            account_id, metric_code, period, filters, alone, consistency, timeout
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
        """Return an account's running `Usage` in the metric's current billing period.

        This is the cheapest query. If the account has a billing day and the metric's period is a month or 30
        days, the period is the account's billing month. Arguments and errors are as for `query`.
        """
        if isinstance(account_id, str):
            account_id = await self._number_to_read(account_id, timeout)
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
        """Return usage grouped by the dimensions in `group_by`, one row per group.

        Counts and sums add up to the total. In a row's `group`, None stands for events without the property,
        and `OTHER` for undeclared values. With `unit` and optionally `time_zone`, as in `series`, there is
        one row per group and time bucket that has events; the row's `period` is the bucket. The other
        arguments and the errors are as for `query`.
        """
        keys = [group_by] if isinstance(group_by, str) else list(group_by)
        message = await self._totals_message(
            account_id, metric_code, period, filters, alone, consistency, timeout
        )
        result = await self._grouped_result(message, keys, unit, time_zone, timeout)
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
        """Return usage as a time series: a (period, totals) pair for each `unit`.

        The unit is "minute", "hour", "day" or "month".

        Buckets follow `time_zone`, by default the metric's time zone, whose days are faster to query. The
        first and last buckets are clipped to the period, and empty buckets are included. The other arguments
        and the errors are as for `query`.
        """
        message = await self._totals_message(
            account_id, metric_code, period, filters, alone, consistency, timeout
        )
        result = await self._grouped_result(message, [], unit, time_zone, timeout)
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
        """Return up to `limit` accounts with the highest usage of a metric, highest first.

        The other arguments and the errors are as for `query`.
        """
        message = QueryTop(
            metric_code, period_of_argument(period), limit, filters_of(filters), consistency_of(consistency)
        )
        result = await self._query(message, QueryResult, timeout)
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
        """Iterate over the totals of every account with events in a period, for invoices and exports.

        With `group_by`, there is one `AccountTotal` per account and group, with `group` as in `breakdown`.
        The order of accounts is unspecified. Each total is as of the moment its page is read, but all totals
        reflect the same loads and joins. `timeout` applies per page. The other arguments and errors are as
        for `query`.

        Raises:
            UnavailableError: with the code `CHANGED`, if a load was applied or reverted, or accounts were
                joined or separated, during the iteration. Start again.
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
        """Iterate over the pages of `list_totals`. By default each account has the events sent to it."""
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
                result = await self._query(message, QueryResult, timeout)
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
        """Iterate over an account's stored events with event times in `[start, end)`, in log order.

        Events are fetched page by page. Any page can raise the errors of `query`.

        Args:
            account_id: the account's name or number.
            start: inclusive; a timezone-aware datetime, nanoseconds since the Unix epoch, or RFC 3339 text.
            end: exclusive; the same types as `start`.
            metric_code: only events of this metric; None selects all metrics.
            page_size: the number of events per request, 1 to 10,000.
            corrected: also include events that corrections removed; their `correction` field is set.
            consistency: as for `query`. With "stale", the newest events may be missing.
            timeout: in seconds, for each page.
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
        """Return one page of up to `limit` stored events. Pass the page's `next` as `cursor` to continue.

        The other arguments and the errors are as for `list_events`.
        """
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
        """Return the events that most recently reached the log, newest first.

        Duplicates and rejected events are included.

        Use this to check that events arrive. It searches only the last 262,144 events of each partition.
        Events that an SDK rejected before sending are not listed.

        Args:
            account_id: only events sent to this account.
            metric_code: only events sent with this code, even if no metric has the code.
            only_refused: omit the events that were stored.
            id: only events with this id, or whose `id_text` is this text or this number.
            limit: the maximum number of events, 1 to 200.
            timeout: in seconds.

        Raises:
            InvalidRequestError: `id` isn't a valid event id.
            UnavailableError: no response within the timeout; call again.
        """
        return (await self._latest(account_id, metric_code, only_refused, id, limit, timeout))[0]

    async def _latest(
        self,
        account_id: Account | None,
        metric_code: str | None,
        only_refused: bool,
        id: EventId | None,  # noqa: A002
        limit: int,
        timeout: float | None = None,
    ) -> tuple[list[LatestEvent], Sequence[SeenWarning]]:
        """Do as `latest_events` does, and also return the recent warnings."""
        number = None if account_id is None else await self._number_to_read(account_id, timeout)
        ids = [] if id is None else event_ids_named(id)
        if id is not None and not ids:
            raise InvalidRequestError(f"no event can have the id {id!r:.80}")
        page = await self._query(
            QueryLatest(number, metric_code, limit, only_refused, ids), EventsPage, timeout
        )
        found = [LatestEvent(stored_event_of(record), record.verdict) for record in page.events]
        if ids and any(record.event_id not in ids for record in page.events):
            raise UnavailableError("a server's release can't search the latest events by id", retriable=False)
        return found, page.seen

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
            await self._number_to_read(account_id, timeout),
            instant_of_argument(start),
            instant_of_argument(end),
            metric_code,
            cursor,
            limit,
            consistency_of(consistency),
        )

    async def _events_page(self, asked: QueryEvents, timeout: float | None) -> StoredEvents:
        page = await self._query(asked, EventsPage, timeout)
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
        """Count an account's duplicate and rejected events with event times in `[start, end)`.

        The counts come from the log, so they reach back only to `Refused.since`, and omit events that the SDK
        or a gateway rejected. The call scans the log, which can be slow. Raises the same errors as `query`.
        """
        message = QueryEvents(
            await self._number_to_read(account_id, timeout),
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
        """Return a page of alerts, by default for all accounts and metrics.

        To continue after the page, pass its `next` as `since`. Raises the same errors as `query`.

        Args:
            account_id: only alerts of this account.
            since: the start position in each partition: an earlier page's `next`, or a subscription's
                `offsets()`. A missing partition starts at its first alert. Positions stay valid across
                restarts and failovers.
            metric_code: only alerts of this metric.
            start: only alerts whose triggering event was stored at or after this time. The types are as for
                `list_events`.
            end: only alerts raised before this time.
            limit: the maximum number of alerts, 1 to 10,000.
            consistency: as for `query`.
            timeout: in seconds, including retries.
        """
        account = None if account_id is None else await self._number_to_read(account_id, timeout)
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
        """Return up to `limit` of the most recent alerts of all accounts, newest first.

        Raises the same errors as `query`.
        """
        page = alerts_of(await self._query(QueryAlerts(limit=limit, newest=True), AlertsPage, timeout))
        if page.more:
            raise InvalidRequestError(
                "a server of an older release can't list the newest alerts: use list_alerts"
            )
        return page[::-1]


def loads_changed(metric_code: str) -> UnavailableError:
    """Return the error for a list of accounts of which some would have a load, and others not."""
    return UnavailableError(
        f"a load of {metric_code!r} was applied or reverted, or the cluster has moved, while its accounts "
        "were listed: begin again",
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
