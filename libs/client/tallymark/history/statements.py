"""Statements: documents with the totals of sealed periods, which never change.

A statement is text in a canonical form, with its SHA-256. So whoever keeps one can show what was invoiced, and anybody can compare it
with the totals.
"""

from __future__ import annotations

import hashlib
import json
from decimal import Decimal
from typing import Any, Final

import msgspec

from tallymark.answers.results import PeriodLike, totals_of
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.history.explanations import by_part, kind_of, total_of
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.instants import from_ns, rfc3339, to_ns
from tallymark_protocol.messages import (
    AccountNumbers,
    AccountNumbersResult,
    QueryResult,
)
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods import Period, period_of
from tallymark_protocol.scale import whole_number

FORMAT: Final = 1
_DIGEST: Final = "sha256"
# An account's name can be forgotten, and a metric be given decimals later.
_NOT_COMPARED: Final = frozenset({_DIGEST, "account", "decimals"})
_NAMES: Final = {0: "value", 1: "missing", 2: "other"}


class Statement(msgspec.Struct, frozen=True):
    """The totals of a sealed period.

    Amounts are whole numbers, as text, with the document's `decimals`.
    """

    document: dict[str, Any]  # as in the text
    text: str  # the canonical form; keep it as it is

    @property
    def digest(self) -> str:
        """The SHA-256 of the document without this entry, in hexadecimal."""
        return str(self.document[_DIGEST])

    @property
    def total(self) -> int | None:
        """The total; None where there is none, such as the largest value of no events."""
        total = self.document["total"]
        return None if total is None else int(total)


async def make(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    period: PeriodLike,
    *,
    timeout: float | None,
) -> Statement:
    """Return the statement of a sealed period; see `AsyncClient.statement`."""
    if isinstance(account, str) and not account.isdecimal():
        found: AccountNumbersResult = await client._call(
            AccountNumbers([account]), AccountNumbersResult, timeout
        )
        if found.unregistered:
            raise NotFoundError(f"no account has the name {account!r:.80}")
    schema = await client.metrics.get(metric_code, timeout=timeout)
    if schema.grace_seconds is None:
        raise InvalidRequestError(
            f"the periods of {metric_code!r} are never sealed, so late events may change them: set its grace_seconds"
        )
    number = await client.account_number(account, timeout=timeout)
    is_set = schema.aggregation.counts_distinct  # sets of groups overlap
    keys = [] if is_set else [dimension.key for dimension in schema.filters]
    # The answer has everything up to a record that is committed now. A second answer could come from a copy that is behind, so the
    # total, the lines and the proof that the period is sealed are taken from this answer.
    answer = await by_part(
        client, number, metric_code, period, group_by=keys, alone=False, consistency="quorum", timeout=timeout
    )
    await _check_sealed(client, schema, answer, timeout=timeout)
    stored = msgspec.structs.replace(answer, decimals=None)  # values as they are stored, not units
    total = total_of(stored)
    more = schema.aggregation.more_decimals
    document = {
        "tallymark_statement": FORMAT,
        "account": str(account),
        "account_id": str(number),
        "metric": metric_code,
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
    return _signed(document)


def read(text: str | bytes) -> Statement:
    """Read a statement, and check that its text is as it was made.

    Raises:
        InvalidRequestError: the text is no statement, or was changed.
    """
    try:
        document = json.loads(text)
    except ValueError:
        document = None
    if not isinstance(document, dict) or document.get("tallymark_statement") != FORMAT:
        raise InvalidRequestError("the file is no statement of a version that this release knows")
    made = _signed({key: value for key, value in document.items() if key != _DIGEST})
    if made.document[_DIGEST] != document.get(_DIGEST):
        raise InvalidRequestError("the statement was changed: its text doesn't have its SHA-256")
    return made


async def verify(client: AsyncClusterCalls, statement: Statement, *, timeout: float | None) -> list[str]:
    """Return the entries in which a statement differs from what the totals say; see `AsyncClient.verify_statement`."""
    found = statement.document
    period = Period(to_ns(found["from"]), to_ns(found["to"]))
    try:
        now = await make(client, int(found["account_id"]), found["metric"], period, timeout=timeout)
    except NotFoundError:
        return ["metric"]
    keys = dict.fromkeys([*now.document, "accounts"])
    return [key for key in keys if key not in _NOT_COMPARED and now.document.get(key) != found.get(key)]


async def _check_sealed(
    client: AsyncClusterCalls, schema: MetricSchema, result: QueryResult, *, timeout: float | None
) -> None:
    """Raise an error unless no event can come any more for the range of an answer."""
    zones = await client.metrics.zones([schema.code], timeout=timeout)
    assert schema.grace_seconds is not None, "the caller has looked"
    if result.end_ns <= result.start_ns:
        raise InvalidRequestError("the period is empty")
    last = period_of(result.end_ns - 1, schema.period_type, schema.billing_cycle_day, zones[schema.code])
    sealed_ns = last.end_ns + schema.grace_seconds * 10**9
    if not result.log_ns:
        raise UnavailableError(
            "a node runs an older release, which makes no statements: go on with the upgrade"
        )
    if result.log_ns <= sealed_ns < client._server_ns():
        raise UnavailableError(
            "the log has no record from after the period's end and grace: the cluster takes no events at present, as before "
            "`tallymark cluster end-restore`"
        )
    if result.log_ns <= sealed_ns:
        raise InvalidRequestError(
            f"the period is sealed from {from_ns(sealed_ns).isoformat(timespec='seconds')} on: late events count until then"
        )


def _signed(document: dict[str, Any]) -> Statement:
    digest = hashlib.sha256(_canonical(document).encode()).hexdigest()
    whole = {**document, _DIGEST: digest}
    return Statement(whole, _canonical(whole))


def _canonical(document: dict[str, Any]) -> str:
    return json.dumps(document, ensure_ascii=False, sort_keys=True, separators=(",", ":"))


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
    return sorted(lines, key=_canonical)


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
