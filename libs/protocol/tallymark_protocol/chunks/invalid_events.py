"""Diagnoses events that can't be encoded into a chunk: the `Reason` and the error message for each."""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.chunks.sections import (
    GIVE_UP,
    account_column,
    check_code,
    identifier,
    operation_column,
    property_column,
    time_column,
    value_columns,
)
from tallymark_protocol.errors import InvalidRequestError, Reason, sentence
from tallymark_protocol.model import Event
from tallymark_protocol.periods.instants import coarse_unit

_SHOWN_CHARACTERS_MAX = 60
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


class BadEvent(msgspec.Struct, frozen=True):
    """An event that was left out of the chunks."""

    index: int  # in the caller's events
    reason: Reason
    message: str  # a sentence that begins with "event <index>: "


def at_index(bad: BadEvent, index: int) -> BadEvent:
    """Return the same fault of an event that has another index."""
    return BadEvent(index, bad.reason, bad.message.replace(f"event {bad.index}:", f"event {index}:", 1))


def with_others_refused(bad: Sequence[BadEvent], count: int) -> list[BadEvent]:
    """Return all `count` events of a call as left out, because some are bad and the events stand together."""
    by_index = {one.index: one for one in bad}
    reason = Reason.REFUSED_TOGETHER
    return [
        by_index.get(index) or BadEvent(index, reason, sentence(reason, index=index))
        for index in range(count)
    ]


# ---------------------------------------------------------------- what is wrong with an event


def problem_of(index: int, event: Any, numbers: Mapping[str, int]) -> BadEvent | None:
    """Return what is wrong with an event, or None. It finds every fault at which `_event_body` gives up."""
    if not isinstance(event, Event):
        raise InvalidRequestError(f"event {index} must be an Event, not of type {type(event).__name__}")
    checks: tuple[tuple[Reason, Callable[[Any], object], Any], ...] = (
        (Reason.INVALID_ACCOUNT, lambda account: account_column([account], numbers), event.account_id),
        (Reason.INVALID_METRIC_CODE, check_code, event.metric_code),
        (Reason.VALUE_OUT_OF_RANGE, lambda value: value_columns([value]), event.value),
        (Reason.INVALID_TIMESTAMP, lambda time: time_column([time]), event.timestamp),
        (Reason.BAD_OPERATION, lambda operation: operation_column([operation]), event.operation_type),
        (Reason.INVALID_PROPERTY, lambda row: property_column([tuple(dict.items(row))]), event.properties),
        (Reason.INVALID_EVENT_ID, identifier, event.id),
    )
    for reason, check, value in checks:
        try:
            check(value)
        except GIVE_UP as error:
            return _explain(index, reason, value, error)
    return None


def _explain(index: int, reason: Reason, value: Any, error: Exception) -> BadEvent:
    detail = shown(value)
    if reason == Reason.VALUE_OUT_OF_RANGE:
        if isinstance(value, str):
            too_long = len(value.encode("utf-8", "surrogatepass")) >= limits.VALUE_TEXT_BYTES_MAX
            reason = Reason.VALUE_TEXT_TOO_LARGE if too_long else Reason.VALUE_NOT_TEXT
            detail = str(error)
        elif not isinstance(error, OverflowError):
            reason = Reason.VALUE_NOT_NUMBER
            hint = scale_hint(detail) if hasattr(value, "__float__") else "pass an int"
            message = f"its value must be a whole number, not {detail} of type {type(value).__name__}: {hint}"
            return BadEvent(index, reason, f"event {index}: {message}")
    elif reason == Reason.INVALID_PROPERTY and isinstance(error, OverflowError):
        reason = Reason.PROPERTIES_TOO_LARGE
    elif reason == Reason.INVALID_TIMESTAMP:
        if _before_epoch(value):
            reason = Reason.TIME_BEFORE_EPOCH
        elif unit := coarse_unit(value):
            message = f"its timestamp {value} seems to be in {unit}: pass nanoseconds, or an aware datetime"
            return BadEvent(index, reason, f"event {index}: {message}")
    return BadEvent(index, reason, sentence(reason, index=index, detail=detail))


def _before_epoch(value: Any) -> bool:
    """Return whether a refused time is an instant before 1970."""
    if isinstance(value, dt.datetime):
        try:
            return value.utcoffset() is not None and value < _EPOCH
        except GIVE_UP:  # a time zone that has no offset for that time
            return False
    return isinstance(value, int) and not isinstance(value, bool) and value < 0


def shown(value: object) -> str:
    """Return a caller's value for a message, however long or broken it is."""
    try:
        text = repr(value)
    except Exception:  # the value's own repr fails, as that of an int with very many digits does
        return f"a {type(value).__name__}"
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else text[:_SHOWN_CHARACTERS_MAX] + "…"


def scale_hint(value: str) -> str:
    """Return the advice for a value with decimals. A copied example would scale other metrics wrongly."""
    return f"use scale() with the `decimals` of its metric: scale({value}, decimals)"
