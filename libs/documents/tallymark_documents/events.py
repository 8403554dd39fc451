"""Converts a new event's JSON document into the SDK's `Event`, and a stored event into its document."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from tallymark import Event, OperationType, StoredEvent
from tallymark_documents import values
from tallymark_documents.usage import EventOut, NewEvent
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.periods.instants import rfc3339, to_ns

# Looking a member of an enum up takes longer than all else that is done for a usual event.
_COUNT: Final = AggType.COUNT
_COUNT_UNIQUE: Final = AggType.COUNT_UNIQUE
_NONE: Final = OperationType.NONE
_REMOVE: Final = OperationType.REMOVE
_ABSENT: Final = values.ABSENT
_EXACT_MAX: Final = values.EXACT_MAX
_OPERATIONS: Final = {"add": OperationType.ADD, "remove": OperationType.REMOVE}


def event_of(item: NewEvent, schema: MetricSchema, identifier: str | None) -> Event:
    """Return an event as the SDK takes it. Its usual forms come first, since this runs for each event."""
    value: Any = item.value
    operation = _NONE
    kind = schema.agg_type
    if kind is _COUNT:
        if type(value) is not int or schema.decimals is not None:
            value = 1  # a count ignores values
    elif kind is _COUNT_UNIQUE:
        if value is _ABSENT:
            raise _no_value(schema)
        value = values.value_of(value, schema)
        operation = _OPERATIONS[item.operation]
    elif value is _ABSENT:
        raise _no_value(schema)
    elif type(value) is not int or schema.decimals is not None:
        value = values.value_of(value, schema)
    if item.operation == "remove":
        operation = _REMOVE
    account = item.account
    if type(account) is not int or not 0 <= account <= _EXACT_MAX:
        account = values.account(account)
    properties = item.properties
    if properties and set(map(type, properties.values())) != {str}:
        properties = {name: values.property_of(name, entry) for name, entry in properties.items()}
    time = item.time
    return Event(
        account,
        schema.code,
        value,
        None if time is _ABSENT else to_ns(time),
        properties,
        operation,
        None,
        identifier,
    )


def _no_value(schema: MetricSchema) -> InvalidRequestError:
    return InvalidRequestError(f"it needs a value: metric {schema.code} is not a count of events")


def event_out(
    event: StoredEvent, decimals: Mapping[str, int | None], *, is_voided: bool = False, copy_of: str = ""
) -> EventOut:
    """Return an event as documents have it."""
    value: Any = event.value
    return EventOut(
        account=event.account,
        metric=event.metric_code,
        value=value if isinstance(value, str) else values.shown(value, decimals.get(event.metric_code)),
        time=rfc3339(event.timestamp_ns),
        stored_at=rfc3339(event.stored_at_ns),
        id=None if event.id is None else event.id_text,
        properties=event.properties,
        operation=event.operation_type.name.lower(),
        place=f"{event.partition}:{event.offset}",
        load=event.load or msgspec.UNSET,
        voided=is_voided or msgspec.UNSET,
        copy_of=copy_of or msgspec.UNSET,
        correction=event.correction or msgspec.UNSET,
    )
