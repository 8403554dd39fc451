"""Converts the JSON document of a new event into the SDK's `Event`."""

from __future__ import annotations

from typing import Any, Final

from tallymark import Event, OperationType
from tallymark_documents import values
from tallymark_documents.usage import NewEvent
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.periods.instants import to_ns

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
