"""Query planning: which store gets which request, and how the responses are merged. Pure.

An account lives in one partition, so a query about one account is one request; only queries over all accounts
go to every partition and are merged. Named periods are resolved here, from the metric's time zone and the
given time; the store then counts exactly the events whose event time is in the resolved range.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Generator, Sequence

import msgspec

from tallymark_framing.turns import ordered
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError, verdict_for_clients
from tallymark_protocol.input_warnings import SeenWarning, newest_of
from tallymark_protocol.messages import (
    AlertRecord,
    AlertsPage,
    AlertsResult,
    Consistency,
    EventsPage,
    EventsResult,
    QueryAccounts,
    QueryAlerts,
    QueryEvents,
    QueryLatest,
    QueryRealtime,
    QueryResult,
    QuerySums,
    QueryTop,
    QueryTotals,
    RealtimeResult,
    Row,
    Stats,
    StoreAlerts,
    StoreEvents,
    StoreRealtime,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.periods.boundaries import Period, PeriodSpec, bucket_bounds, resolve
from tallymark_protocol.periods.names import OWN_KINDS
from tallymark_protocol.periods.zones import TIME_END_NS, transitions
from tallymark_protocol.totals.account_sums import add_rows
from tallymark_protocol.values.identifiers import partition_of
from tallymark_protocol.values.partitions import Partitioning

TOP_LIMIT_MAX = 10_000
_CURSOR_VERSION = 1


def bounds(period: PeriodSpec | Period, record: MetricRecord, now_ns: int) -> Period:
    """Return the interval that a period means for a metric."""
    schema = record.schema
    return resolve(period, now_ns, schema.period_type, schema.billing_cycle_day, record.zone)


def check_dimensions(record: MetricRecord, keys: list[str]) -> None:
    """Refuse dimensions that the metric does not declare."""
    declared = [dimension.key for dimension in record.schema.filters]
    for key in keys:
        if key not in declared:
            known = ", ".join(repr(name) for name in declared) or "none"
            raise InvalidRequestError(
                f"metric {record.schema.code!r} declares no dimension {key!r}; it declares {known}"
            )
    if len(set(keys)) != len(keys):
        raise InvalidRequestError("a dimension is given twice")


def _check_limit(limit: int, most: int) -> None:
    if not 1 <= limit <= most:
        raise InvalidRequestError(f"limit must be 1 to {most}, not {limit}")


def _check_range(start_ns: int, end_ns: int) -> None:
    if not 0 <= start_ns <= end_ns < 2**63:
        raise InvalidRequestError(f"the range [{start_ns}, {end_ns}) is not a valid time range")


def totals(
    request: QueryTotals, record: MetricRecord, now_ns: int, partition_count: int
) -> tuple[StoreTotals, Period]:
    """Return the one store request for an account's usage, breakdown or series, and the bounds it covers."""
    partition = partition_of(request.account_id, partition_count)
    question, period = _question(request, request.account_id, partition, record, now_ns)
    named = (
        request.period
        if isinstance(request.period, PeriodSpec) and request.period.kind in OWN_KINDS
        else None
    )
    return msgspec.structs.replace(question, by_part=request.by_part, named=named), period


def in_own_period(request: QueryTotals, start_ns: int, end_ns: int, zone: str) -> QueryTotals:
    """Return a question for a billing period as one for the account's billing month, in its time zone."""
    return msgspec.structs.replace(request, period=Period(start_ns, end_ns), zone=request.zone or zone)


def _question(
    request: QueryTotals | QuerySums, account: int | None, partition: int, record: MetricRecord, now_ns: int
) -> tuple[StoreTotals, Period]:
    check_dimensions(record, [item.key for item in request.filters])
    check_dimensions(record, list(request.group_by))
    period = bounds(request.period, record, now_ns)
    parts = [(period.start_ns, period.end_ns)]
    if request.unit is not None:
        zone = transitions(request.zone) if request.zone else record.zone
        parts = bucket_bounds(period.start_ns, period.end_ns, request.unit, zone, limits.QUERY_BUCKETS_MAX)
    return (
        StoreTotals(
            partition=partition,
            metric_code=request.metric_code,
            account_id=account,
            buckets=parts,
            filters=request.filters,
            group_by=request.group_by,
            consistency=request.consistency,
        ),
        period,
    )


def sums(
    request: QuerySums, record: MetricRecord, now_ns: int, partition_count: int
) -> tuple[list[StoreTotals], Period]:
    """Return one request for each partition for the sums of its accounts' totals, and their bounds."""
    first, period = _question(request, None, 0, record, now_ns)
    return [msgspec.structs.replace(first, partition=number) for number in range(partition_count)], period


def accounts(
    request: QueryAccounts, record: MetricRecord, now_ns: int, partition_count: int
) -> tuple[StoreTotals, Period]:
    """Return the request for a page of a partition's accounts, and the bounds it covers."""
    if not 0 <= request.partition < partition_count:
        raise InvalidRequestError(f"there is no partition {request.partition}")
    _check_limit(request.limit, TOP_LIMIT_MAX)
    check_dimensions(record, [item.key for item in request.filters])
    check_dimensions(record, list(request.group_by))
    period = bounds(request.period, record, now_ns)
    asked = StoreTotals(
        partition=request.partition,
        metric_code=request.metric_code,
        account_id=None,
        buckets=[(period.start_ns, period.end_ns)],
        filters=request.filters,
        group_by=request.group_by,
        top=request.limit,
        consistency=request.consistency,
        after=request.after,
    )
    return asked, period


class SummedRows(dict[tuple[int, tuple[tuple[int, str], ...]], Row]):
    """The sums of the partitions that have answered, by bucket and group."""

    def add(self, answer: TotalsResult) -> Generator[None, None, TotalsResult]:
        """Take the rows of a partition's answer, and return the answer without them. Yields between rows.

        Raises:
            InvalidRequestError: there are too many rows; what other partitions have can't change that.
        """
        for row in answer.rows:
            key = row.bucket, tuple((value.kind, value.value) for value in row.group)
            if key in self:
                self[key] = add_rows(self[key], row)
            else:
                self[key] = row
                if len(self) > limits.QUERY_ROWS_MAX:
                    raise InvalidRequestError(
                        f"the result would have more than {limits.QUERY_ROWS_MAX} rows",
                        code=ErrorCode.TOO_LARGE,
                    )
            yield
        return msgspec.structs.replace(answer, rows=[])


async def merge_sums(
    asked: StoreTotals,
    period: Period,
    record: MetricRecord,
    found: SummedRows,
    answers: Sequence[TotalsResult],
) -> QueryResult:
    """Return the sums of all partitions, in the order of the stores' rows: by bucket and group.

    Args:
        asked: the question to a partition.
        period: the bounds that the question covers.
        record: the metric.
        found: the rows of all answers.
        answers: the answers of all partitions; their rows are ignored.
    """
    if not found and len(asked.buckets) == 1 and not asked.group_by:
        is_set = record.schema.aggregation.counts_distinct
        found[0, ()] = Row(Stats(unique=0 if is_set else None), accounts=0)
    # The keys are distinct, so the sort never compares rows.
    rows = [row for _, row in await ordered(list(found.items()))]
    return merged(rows, asked.buckets, period, record, answers)


def merged(
    rows: list[Row],
    buckets: list[tuple[int, int]],
    period: Period,
    record: MetricRecord,
    answers: Sequence[TotalsResult],
) -> QueryResult:
    """Return the result for the caller: `rows`, with the offsets, lags and loads of all `answers`."""
    return QueryResult(
        rows=rows,
        start_ns=period.start_ns,
        end_ns=period.end_ns,
        buckets=buckets,
        as_of={answer.partition: answer.as_of for answer in answers},
        agg_type=int(record.schema.agg_type),
        lag=nonzero({answer.partition: answer.lag for answer in answers}),
        silence_ms=nonzero({answer.partition: answer.silence_ms for answer in answers}),
        decimals=record.schema.decimals,
        loads=sorted({name for answer in answers for name in answer.loads}),
    )


def totals_result(
    request: StoreTotals, period: Period, record: MetricRecord, answer: TotalsResult
) -> QueryResult:
    """Return the caller's answer from the store's."""
    return QueryResult(
        rows=answer.rows,
        start_ns=period.start_ns,
        end_ns=period.end_ns,
        buckets=request.buckets,
        as_of={request.partition: answer.as_of},
        agg_type=int(record.schema.agg_type),
        lag=nonzero({request.partition: answer.lag}),
        silence_ms=nonzero({request.partition: answer.silence_ms}),
        ordered={} if answer.ordered is None else {request.partition: answer.ordered},
        decimals=record.schema.decimals,
        loads=answer.loads,
        log_ns=answer.log_ns,
        sealed_ns=answer.sealed_ns,
        metric_uid=record.uid,
        counting=answer.counting,
    )


def realtime(request: QueryRealtime, partition_count: int) -> StoreRealtime:
    """Return the store request for a running total."""
    return StoreRealtime(
        partition=partition_of(request.account_id, partition_count),
        metric_code=request.metric_code,
        account_id=request.account_id,
        consistency=request.consistency,
    )


def realtime_result(partition: int, record: MetricRecord, answer: RealtimeResult) -> QueryResult:
    """Return the caller's answer from the store's."""
    return QueryResult(
        rows=[Row(answer.stats)],
        start_ns=answer.start_ns,
        end_ns=answer.end_ns,
        buckets=[(answer.start_ns, answer.end_ns)],
        as_of={partition: answer.as_of},
        agg_type=int(record.schema.agg_type),
        lag={partition: answer.lag} if answer.lag else {},
        silence_ms={partition: answer.silence_ms} if answer.silence_ms else {},
        decimals=record.schema.decimals,
        loads=answer.loads,
    )


def top(
    request: QueryTop, record: MetricRecord, now_ns: int, partition_count: int
) -> tuple[list[StoreTotals], Period]:
    """Return one request for each partition for the accounts with the highest aggregate."""
    _check_limit(request.limit, TOP_LIMIT_MAX)
    check_dimensions(record, [item.key for item in request.filters])
    period, compared = bounds(request.period, record, now_ns), request.compared
    if compared is not None:
        compared = msgspec.structs.replace(compared, period=bounds(compared.period, record, now_ns))
    asked = [
        StoreTotals(
            partition=partition,
            metric_code=request.metric_code,
            account_id=None,
            buckets=[(period.start_ns, period.end_ns)],
            filters=request.filters,
            top=request.limit,
            consistency=request.consistency,
            compared=compared,
        )
        for partition in range(partition_count)
    ]
    return asked, period


def merge_top(
    request: QueryTop, period: Period, record: MetricRecord, answers: list[TotalsResult]
) -> QueryResult:
    """Return the best accounts of all partitions. An account is in one partition only."""
    aggregation = record.schema.aggregation

    def rank(row: Row) -> tuple[bool, int, int]:
        value = row.stats.total(aggregation)
        return (value is None, -(value or 0), row.account_id)

    rows = sorted((row for answer in answers for row in answer.rows), key=rank)[: request.limit]
    return merged(rows, [(period.start_ns, period.end_ns)], period, record, answers)


def encode_cursor(offset: int) -> str:
    """Return a page's cursor, which stays valid as long as the events."""
    return base64.urlsafe_b64encode(f"{_CURSOR_VERSION}:{offset}".encode()).decode().rstrip("=")


def decode_cursor(cursor: str) -> int:
    """Return the offset in a page's cursor.

    Raises:
        InvalidRequestError: the text is not a cursor.
    """
    if not cursor:
        return 0
    try:
        text = base64.urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)).decode("ascii")
        version, offset = text.split(":")
        if int(version) == _CURSOR_VERSION and 0 <= int(offset) < 2**63:
            return int(offset)
    except binascii.Error, UnicodeDecodeError, ValueError:
        pass
    raise InvalidRequestError(f"{cursor!r} is not a cursor")


def events(request: QueryEvents, partition_count: int) -> StoreEvents:
    """Return the one store request for a page of an account's events."""
    _check_limit(request.limit, limits.PAGE_EVENTS_MAX)
    _check_range(request.start_ns, request.end_ns)
    return StoreEvents(
        partition=partition_of(request.account_id, partition_count),
        account_id=request.account_id,
        metric_code=request.metric_code,
        start_ns=request.start_ns,
        end_ns=request.end_ns,
        from_offset=max(decode_cursor(request.cursor), request.first_offset),
        limit=request.limit,
        consistency=request.consistency,
        refused=request.refused,
        end_offset=request.end_offset,
        event_ids=request.event_ids,
        corrected=request.corrected,
    )


def events_page(partition: int, answer: EventsResult) -> EventsPage:
    """Return the caller's page from the store's."""
    refused: dict[int, int] = {}
    for verdict, count in (answer.refused or {}).items():
        sent = verdict_for_clients(verdict)
        refused[sent] = refused.get(sent, 0) + count
    return EventsPage(
        events=answer.events,
        cursor="" if answer.next_offset is None else encode_cursor(answer.next_offset),
        as_of={partition: answer.as_of},
        lag=nonzero({partition: answer.lag}),
        silence_ms=nonzero({partition: answer.silence_ms}),
        refused=answer.refused and refused,
        refused_since_ns=answer.refused_since_ns,
    )


def latest(request: QueryLatest, partition_count: int) -> list[StoreEvents]:
    """Return a request for the newest events of each partition concerned."""
    account = request.account_id
    return [
        StoreEvents(
            partition,
            account,
            request.metric_code,
            0,
            TIME_END_NS,
            limit=request.limit,
            latest=True,
            only_refused=request.only_refused,
            event_ids=request.event_ids,
        )
        for partition in (
            range(partition_count) if account is None else [partition_of(account, partition_count)]
        )
    ]


def merge_latest(
    request: QueryLatest, answers: list[EventsResult], own: Sequence[SeenWarning] = ()
) -> EventsPage:
    """Return the newest events of all partitions, and their and the node's `own` warnings.

    Raises UnavailableError.
    """
    if not all(answer.are_latest for answer in answers):
        raise UnavailableError("a store runs an older release, which can't list the latest events")
    events = [event for answer in answers for event in answer.events]
    events.sort(key=lambda event: (event.append_time_ns, event.partition, event.offset), reverse=True)
    seen = newest_of([*own, *(one for answer in answers for one in answer.seen)])
    return EventsPage(events[: request.limit], "", seen=tuple(seen))


def ordered_by_place(result: QueryResult, record: MetricRecord, partitioning: Partitioning) -> QueryResult:
    """Return a result whose `ordered` has the partitions that its accounts had until the period was sealed.

    So the statement of a period that was sealed before a move stays as it is.
    """
    grace_seconds = record.schema.grace_seconds
    sealed_ns = TIME_END_NS if grace_seconds is None else result.end_ns + grace_seconds * 10**9
    ordered = {
        former: order
        for partition, order in result.ordered.items()
        for former in partitioning.lineage(partition, sealed_ns)
    }
    return msgspec.structs.replace(result, ordered=ordered)


def alerts(request: QueryAlerts, partitioning: Partitioning) -> list[StoreAlerts]:
    """Return one request for each partition concerned."""
    _check_limit(request.limit, limits.PAGE_EVENTS_MAX)
    for partition, position in request.since.items():
        if not 0 <= partition < partitioning.partition_count or not 0 <= position < 2**63:
            raise InvalidRequestError(f"since: there is no position {position} in partition {partition}")
    _check_range(request.start_ns, request.end_ns)
    account = request.account_id
    partitions = (
        range(partitioning.partition_count) if account is None else partitioning.partitions_of(account)
    )
    return [
        StoreAlerts(
            partition=partition,
            account_id=request.account_id,
            metric_code=request.metric_code,
            from_position=request.since.get(partition, 0),
            limit=request.limit,
            consistency=request.consistency,
            start_ns=request.start_ns,
            end_ns=request.end_ns,
            newest=request.newest,
        )
        for partition in partitions
    ]


def alerts_end(partition: int, consistency: Consistency) -> StoreAlerts:
    """Return the request for the end of a partition's alerts, which is `next_position` of its answer."""
    # No record is of that time, so the answer has only the position to go on from.
    return StoreAlerts(partition, start_ns=TIME_END_NS, end_ns=TIME_END_NS, limit=1, consistency=consistency)


def merge_alerts(request: QueryAlerts, asked: list[StoreAlerts], answers: list[AlertsResult]) -> AlertsPage:
    """Return one page in order of time.

    A partition's cursor stops at its last returned alert, so none is skipped.
    """
    found: list[AlertRecord] = [alert for answer in answers for alert in answer.alerts]
    found.sort(key=lambda alert: (alert.triggered_at_ns, alert.partition, alert.position))
    if request.newest:
        del found[: -request.limit]
    shown = found[: request.limit]
    cursor = dict(request.since)
    more = len(found) > len(shown)
    for question, answer in zip(asked, answers, strict=True):
        left = [alert.position for alert in found[request.limit :] if alert.partition == question.partition]
        after = min(left) if left else answer.next_position
        # A copy that is behind may not have reached the caller's position.
        cursor[question.partition] = max(after, question.from_position)
        more = more or answer.more
    by_partition = [(q.partition, a) for q, a in zip(asked, answers, strict=True)]
    return AlertsPage(
        alerts=shown,
        next=cursor,
        more=more,
        as_of={partition: answer.as_of for partition, answer in by_partition if answer.as_of >= 0},
        lag=nonzero({partition: answer.lag for partition, answer in by_partition}),
        silence_ms=nonzero({partition: answer.silence_ms for partition, answer in by_partition}),
    )


def nonzero(by_partition: dict[int, int]) -> dict[int, int]:
    """Leave out partitions with 0, which leaders always have."""
    return {partition: value for partition, value in by_partition.items() if value}
