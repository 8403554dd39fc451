"""The document of a statement: an account's totals in a sealed period. Pure. The SDK adds the account's name and the digest."""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

import msgspec

from tallymark.answers.results import totals_of
from tallymark.history.explanations import kind_of, total_of
from tallymark.history.statements import FORMAT, canonical
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.instants import from_ns, rfc3339
from tallymark_protocol.messages import Consistency, QueryResult, QueryStatement, QueryTotals
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods import Period, period_of
from tallymark_protocol.scale import whole_number
from tallymark_protocol.schema import MetricRecord

_NAMES: Final = {0: "value", 1: "missing", 2: "other"}


def question_for(call: QueryStatement, schema: MetricSchema) -> QueryTotals:
    """Return the question whose answer has all that a statement needs. Raises InvalidRequestError.

    That answer has everything up to a record that is committed now. A second answer could come from a copy that is behind, so the total,
    the lines and the proof that the period is sealed are all taken from the first.
    """
    if schema.grace_seconds is None:
        raise InvalidRequestError(
            f"the periods of {schema.code!r} are never sealed, so late events may change them: set its grace_seconds"
        )
    is_set = schema.aggregation.counts_distinct  # sets of groups overlap
    keys = [] if is_set else [dimension.key for dimension in schema.filters]
    return QueryTotals(
        call.account_id,
        schema.code,
        call.period,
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
    more = schema.aggregation.more_decimals
    document = {
        "tallymark_statement": FORMAT,
        "account_id": str(account),
        "metric": schema.code,
        "metric_uid": str(answer.metric_uid),
        "decimals": (schema.places or 0) + more,
        "aggregation": schema.aggregation.name,
        "from": rfc3339(answer.start_ns),
        "to": rfc3339(answer.end_ns),
        "events": str(total.count),
        "total": _text(total.total, more),
        "lines": _lines(schema, stored),
    }
    if answer.shares is not None:
        document["accounts"] = {
            str(one): [[rfc3339(start), rfc3339(end)] for start, end in ranges]
            for one, ranges in answer.shares.items()
        }
    if schema.aggregation.is_over_time:  # whoever counts again needs these
        document["over_time"] = {
            "time_unit": schema.time_unit,
            "ends_with_period": schema.ends_with_period,
            "period_type": schema.period_type.name,
            "billing_cycle_day": schema.billing_cycle_day,
            "time_zone": schema.time_zone,
        }
    if schema.aggregation.needs_order:  # whoever counts again needs it, too
        document["ordered"] = {
            str(partition): [str(offset), str(since)] for partition, (offset, since) in answer.ordered.items()
        }
    return document


def _check_sealed(record: MetricRecord, result: QueryResult, now_ns: int) -> None:
    """Raise an error unless no event can come any more for the range of an answer."""
    schema = record.schema
    assert schema.grace_seconds is not None, "`question_for` has checked it"
    if result.end_ns <= result.start_ns:
        raise InvalidRequestError("the period is empty")
    last = period_of(result.end_ns - 1, schema.period_type, schema.billing_cycle_day, record.zone)
    sealed_ns = result.sealed_ns or last.end_ns + schema.grace_seconds * 10**9
    if not result.log_ns:
        raise UnavailableError(
            "a node runs an older release, which makes no statements: go on with the upgrade"
        )
    if result.log_ns <= sealed_ns < now_ns:
        raise UnavailableError(
            "the log has no record from after the period's end and grace: the cluster takes no events at present, as before "
            "`tallymark cluster end-restore`"
        )
    if result.log_ns <= sealed_ns:
        raise InvalidRequestError(
            f"the period is sealed from {from_ns(sealed_ns).isoformat(timespec='seconds')} on: late events count until then"
        )


def _lines(schema: MetricSchema, result: QueryResult) -> list[dict[str, Any]]:
    """Return a line for each part of the metric and combination of dimension values, in an order that follows from them."""
    lines: list[dict[str, Any]] = []
    for row in result.rows:
        if not row.stats.has_usage:
            continue
        group = [[_NAMES[value.kind], value.value] for value in row.group]
        line: dict[str, Any] = {
            "kind": kind_of(row),
            "load": row.load,
            "metric_uid": str(row.metric_uid),
            "dimensions": dict(zip((dimension.key for dimension in schema.filters), group, strict=False)),
            "events": str(row.stats.count),
            "total": _text(totals_of(row.stats, result).total, schema.aggregation.more_decimals),
        }
        ranges = _ranges(row.spans, Period(result.start_ns, result.end_ns))
        if ranges:
            line["counts_in"] = ranges
        if row.account_id >= 0:
            line["account_id"] = str(row.account_id)
        lines.append(line)
    return sorted(lines, key=canonical)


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
