"""Decodes Unimeter queries for usage, events and alerts, and encodes the responses. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from tallymark import Alert, BreakdownRow, InvalidRequestError, StoredEvent, Totals
from tallymark_ingest.unimeter.layout import (
    ADDRESS_BYTES,
    ALERT,
    ALERTS,
    CODE_BYTES,
    COUNT,
    CURRENT_USAGE,
    DIMENSION,
    DIMENSIONS_MAX,
    EVENT,
    EVENTS,
    GROUP,
    LEADERS,
    NAME_BYTES,
    PUSH_TAIL,
    TOTALS,
    UNSIGNED_MAX,
    USAGE,
    Kind,
    answer_of,
    field_of,
    text_of,
)
from tallymark_protocol import limits
from tallymark_protocol.periods.instants import to_ns

_CODE: Final = re.compile(limits.METRIC_CODE_PATTERN)
_TIME_MAX_NS: Final = 2**63 - 1
_OVERLAP_NS: Final = 60 * 10**9  # of two lists of alerts: partitions store alerts side by side


class Question(NamedTuple):
    """A client's query for an account's usage."""

    account_id: int
    start_ns: int
    end_ns: int  # exclusive
    metric_code: str  # as `code_of` returns it
    filters: list[tuple[str, str]]  # all must match
    keys: list[str]  # of a breakdown


def _read(layout: Any, payload: bytes) -> tuple[Any, ...]:
    if len(payload) < layout.size:
        raise InvalidRequestError(
            f"a query of {len(payload)} bytes is too short: the minimum is {layout.size}"
        )
    found: tuple[Any, ...] = layout.unpack_from(payload)
    return found


def code_of(field: bytes) -> str:
    """Return the metric code in a field; "" if no metric can have it."""
    code = text_of(field)
    return code if _CODE.fullmatch(code) else ""


def question_of(payload: bytes, *, is_breakdown: bool = False) -> Question:
    """Read a question for the usage of a period. Raises InvalidRequestError if it is cut short."""
    account_id, start_ns, end_ns, code, count = _read(USAGE, payload)
    size = NAME_BYTES if is_breakdown else DIMENSION.size
    if len(payload) < USAGE.size + count * size:
        raise InvalidRequestError(f"a query of {len(payload)} bytes is shorter than its declared length")
    parts = [payload[start : start + size] for start in range(USAGE.size, USAGE.size + count * size, size)]
    filters = []
    if not is_breakdown:
        for part in parts:
            key, _, values = DIMENSION.unpack(part)
            filters.append((text_of(key), text_of(values[:NAME_BYTES])))
    return Question(
        account_id,
        max(start_ns, 0),
        max(end_ns, 0),
        code_of(code),
        filters,
        [text_of(part) for part in parts] if is_breakdown else [],
    )


def current_question_of(payload: bytes) -> tuple[int, str]:
    """Read a question for the current period: the account, and the metric's code."""
    account_id, code = _read(CURRENT_USAGE, payload)
    return account_id, code_of(code)


def totals_payload(found: Totals) -> bytes:
    """Return the answer to a question for usage.

    Clients read `count` as the number of distinct values where there is one.
    """
    return TOTALS.pack(
        found.sum & UNSIGNED_MAX,
        found.sum >> 64 & UNSIGNED_MAX,
        found.count if found.unique is None else found.unique,
        (found.max or 0) & UNSIGNED_MAX,
        (found.last_value or 0) & UNSIGNED_MAX,
        found.last_event_ns or 0,
        found.alert_flags,
    )


def breakdown_payload(rows: Iterable[BreakdownRow], keys: list[str]) -> bytes:
    """Return the answer to a breakdown.

    It can't show events without a dimension's value, or with an undeclared one.
    """
    parts = []
    names = b"".join(field_of(key, NAME_BYTES) for key in keys)
    for row in rows:
        values = [row.group[key] for key in keys]
        texts = [value for value in values if isinstance(value, str)]
        if len(texts) == len(values):
            fields = b"".join(field_of(text, NAME_BYTES) for text in texts)
            parts.append(GROUP.pack(len(keys), names, fields) + totals_payload(row.value))
    return b"".join(parts)


def check_keys(keys: list[str]) -> None:
    """Refuse a breakdown whose answer has no room for its keys."""
    if not 1 <= len(keys) <= DIMENSIONS_MAX:
        raise InvalidRequestError(f"a breakdown has 1 to {DIMENSIONS_MAX} dimensions, not {len(keys)}")


def events_question_of(payload: bytes) -> tuple[int, int, int]:
    """Read a question for events: account, start, and end (exclusive)."""
    account_id, since_ns, until_ns = _read(EVENTS, payload)
    return account_id, max(since_ns, 0), min(max(until_ns, -1), _TIME_MAX_NS - 1) + 1


def events_payload(events: list[StoredEvent]) -> bytes:
    """Return the answer to a question for events."""
    return COUNT.pack(len(events)) + b"".join(
        EVENT.pack(
            event.offset,
            event.timestamp_ns,
            event.account_id,
            event.metric_code.encode()[:CODE_BYTES],
            event.value & UNSIGNED_MAX if isinstance(event.value, int) else 0,
            event.operation_type,
        )
        for event in events
    )


# ---------------------------------------------------------------- alerts

# A client keeps one number for all alerts, their greatest offset, and asks for those from the next number on.
# So an alert's offset is the time at which it was raised.


def alerts_question_of(payload: bytes) -> tuple[int | None, int, int]:
    """Read a question for alerts: the account (None: all), the start time, and the least offset."""
    account_id, since = _read(ALERTS, payload)
    return account_id or None, min(max(since - _OVERLAP_NS, 0), _TIME_MAX_NS), since


def alerts_payload(alerts: Iterable[Alert], since: int, *, counted: bool) -> bytes:
    """Return the answer to a question for alerts: the records, after their number if `counted`."""
    ordered = sorted(alerts, key=lambda alert: alert.triggered_at)
    records = [_alert_record(alert, max(to_ns(alert.triggered_at), since)) for alert in ordered]
    return (COUNT.pack(len(records)) if counted else b"") + b"".join(records)


def alert_push(alert: Alert, offset: int) -> bytes:
    """Return the bytes that tell a client of a new alert."""
    return answer_of(Kind.ALERT_PUSH, 0, _alert_record(alert, offset) + PUSH_TAIL.pack(0))


def _alert_record(alert: Alert, offset: int) -> bytes:
    return ALERT.pack(
        offset,
        alert.account_id,
        alert.metric_code.encode(),
        field_of(alert.threshold_code, NAME_BYTES),
        min(max(alert.value_at_cross, 0), UNSIGNED_MAX),
        to_ns(alert.triggered_at),
    )


# ---------------------------------------------------------------- the partition map


def fits_map(address: str) -> bool:
    """Return whether clients can be told an address."""
    return 0 < len(address.encode()) < ADDRESS_BYTES


def partition_map(address: str) -> bytes:
    """Return the map in which one gateway leads all partitions: any gateway serves any account."""
    assert fits_map(address), "the caller has checked the address"
    return address.encode().ljust(4 * ADDRESS_BYTES, b"\0") * LEADERS
