"""Builds the document of a statement: an account's totals in a sealed period, or a line of a closed bill.

Pure. The SDK adds the account's name and the digest.
"""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final, NamedTuple

import msgspec

from tallymark.answers.results import totals_of
from tallymark.history.explanations import kind_of, total_of
from tallymark.history.statements import FORMAT, canonical
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import Consistency, QueryResult, QueryTotals, Row, Stats, UsageLine
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.boundaries import Period, PeriodSpec, period_of
from tallymark_protocol.periods.instants import from_ns, rfc3339
from tallymark_protocol.values.scale import whole_number

_NAMES: Final = {0: "value", 1: "missing", 2: "other"}


class ClosedLine(NamedTuple):
    """A line of a closed bill, with groups by all dimensions."""

    line: UsageLine
    closed_ns: int


def question_for(account: int, period: PeriodSpec, schema: MetricSchema) -> QueryTotals:
    """Return the question whose answer has all that a statement needs. Raises InvalidRequestError.

    That answer has everything up to a record that is committed now. A second answer could come from a copy
    that is behind, so the total, the lines and the proof that the period is sealed are all taken from the
    first.
    """
    if schema.grace_seconds is None:
        raise InvalidRequestError(
            f"no closed bill has this line, and the periods of {schema.code!r} are never sealed, so late "
            "events may change it: "
            "close the bill, or set the metric's grace_seconds"
        )
    is_set = schema.aggregation.counts_distinct  # sets of groups overlap
    keys = [] if is_set else [dimension.key for dimension in schema.filters]
    return QueryTotals(
        account,
        schema.code,
        period,
        group_by=keys,
        consistency=Consistency.QUORUM,
        by_part=True,
        alone=False,
    )


def document_of(account: int, record: MetricRecord, answer: QueryResult, now_ns: int) -> dict[str, Any]:
    """Return the document. Raises InvalidRequestError, or UnavailableError, unless the period is sealed."""
    schema = record.schema
    _check_sealed(record, answer, now_ns)
    stored = msgspec.structs.replace(answer, decimals=None)  # values as they are stored, not units
    total = total_of(stored)
    document = _document(
        account, record, Period(answer.start_ns, answer.end_ns), total.count, _lines(schema, stored)
    )
    document["total"] = _text(total.total, schema.aggregation.more_decimals)
    if answer.contributions is not None:
        document["accounts"] = {
            str(one): [[rfc3339(start), rfc3339(end)] for start, end in ranges]
            for one, ranges in answer.contributions.items()
        }
    if schema.aggregation.needs_order:  # whoever counts again needs it, too
        document["ordered"] = {
            str(partition): [str(offset), str(since)] for partition, (offset, since) in answer.ordered.items()
        }
    return document


def closed_document(account: int, record: MetricRecord, closed: ClosedLine) -> dict[str, Any]:
    """Return the document of a line that no grace time had sealed when its bill was closed."""
    schema, line = record.schema, closed.line

    def figures(stats: Stats) -> dict[str, str | None]:
        total = stats.total(schema.aggregation)
        return {"events": str(stats.count), "total": None if total is None else str(total)}

    rows = [Row(line.stats, 0)] if line.groups is None else line.groups
    lines = [
        {"kind": "bill", "dimensions": _dimensions(schema, row), **figures(row.stats)}
        for row in rows
        if row.stats.has_usage
    ]
    document = _document(
        account, record, Period(line.start_ns, line.end_ns), line.stats.count, lines
    ) | figures(line.stats)
    if line.contributions:
        document["accounts"] = {
            str(one.account_id): [[rfc3339(start), rfc3339(end)] for start, end in one.ranges]
            for one in line.contributions
        }
    return document | {"closed_at": rfc3339(closed.closed_ns)} if lines else document


def _document(
    account: int, record: MetricRecord, period: Period, events: int, lines: list[dict[str, Any]]
) -> dict[str, Any]:
    schema = record.schema
    document = {
        "tallymark_statement": FORMAT,
        "account_id": str(account),
        "metric": schema.code,
        "metric_uid": str(record.uid),
        "decimals": (schema.places or 0) + schema.aggregation.more_decimals,
        "aggregation": schema.aggregation.name,
        "from": rfc3339(period.start_ns),
        "to": rfc3339(period.end_ns),
        "events": str(events),
        "lines": sorted(lines, key=canonical),
    }
    if schema.aggregation.is_over_time:  # whoever counts again needs these
        document["over_time"] = {
            "time_unit": schema.time_unit,
            "ends_with_period": schema.ends_with_period,
            "period_type": schema.period_type.name,
            "billing_cycle_day": schema.billing_cycle_day,
            "time_zone": schema.time_zone,
        }
    return document


def _dimensions(schema: MetricSchema, row: Row) -> dict[str, list[str]]:
    group = [[_NAMES[value.kind], value.value] for value in row.group]
    return dict(zip((dimension.key for dimension in schema.filters), group, strict=False))


def sealed_after(record: MetricRecord, end_ns: int, own_ns: int) -> int:
    """Return the time of the log after which the events before an instant are sealed.

    `own_ns` is `TotalsResult.sealed_ns`.
    """
    schema = record.schema
    assert schema.grace_seconds is not None, "the metric's periods are sealed"
    last = period_of(end_ns - 1, schema.period_type, schema.billing_cycle_day, record.zone)
    return own_ns or last.end_ns + schema.grace_seconds * 10**9


def _check_sealed(record: MetricRecord, result: QueryResult, now_ns: int) -> None:
    """Raise an error unless no event can come any more for the range of an answer."""
    if result.end_ns <= result.start_ns:
        raise InvalidRequestError("the period is empty")
    sealed_ns = sealed_after(record, result.end_ns, result.sealed_ns)
    if not result.log_ns:
        raise UnavailableError(
            "a node runs an older release, which doesn't support statements: finish the upgrade"
        )
    if result.log_ns <= sealed_ns < now_ns:
        raise UnavailableError(
            "the log has no record from after the period's end and grace period: the cluster accepts no "
            "events at present, as before "
            "`tallymark cluster end-restore`"
        )
    if result.log_ns <= sealed_ns:
        raise InvalidRequestError(
            f"the period is sealed from {from_ns(sealed_ns).isoformat(timespec='seconds')} on: late events "
            "count until then"
        )


def _lines(schema: MetricSchema, result: QueryResult) -> list[dict[str, Any]]:
    """Return a line for each part of the metric and combination of dimension values."""
    lines: list[dict[str, Any]] = []
    for row in result.rows:
        if not row.stats.has_usage:
            continue
        line: dict[str, Any] = {
            "kind": kind_of(row),
            "load": row.load,
            "metric_uid": str(row.metric_uid),
            "dimensions": _dimensions(schema, row),
            "events": str(row.stats.count),
            "total": _text(totals_of(row.stats, result).total, schema.aggregation.more_decimals),
        }
        ranges = _ranges(row.spans, Period(result.start_ns, result.end_ns))
        if ranges:
            line["counts_in"] = ranges
        if row.account_id >= 0:
            line["account_id"] = str(row.account_id)
        lines.append(line)
    return lines


def _ranges(spans: list[int], period: Period) -> list[list[str]]:
    """Return the ranges of a period in which a part counts; nothing for the whole period."""
    found = [
        (max(start, period.start_ns), min(end, period.end_ns))
        for start, end in zip(spans[::2], spans[1::2], strict=True)
        if start < period.end_ns and end > period.start_ns
    ]
    whole = [(period.start_ns, period.end_ns)]
    return [] if found in ([], whole) else [[rfc3339(start), rfc3339(end)] for start, end in found]


def _text(total: int | Decimal | None, more_decimals: int) -> str | None:
    return None if total is None else str(whole_number(total, more_decimals))
