"""The roles of the fields of a bill's lines, and the key that follows from them.

Closed bills keep their lines for years, and reviews compare them with the lines of a later release. Two
structs may therefore differ although they describe the same line, so don't compare them with `==`. Each
field's annotation has one of three roles:

    LineKey[T]      tells the line from the others of its kind in a bill
    Quantity[T]     is billed: a difference is an adjustment
    Description[T]  says more about the line: a difference is no adjustment

A new field is declared as `note: Added[Description[str | None]] = None`. None then means only that the line
was stored without the field, and no comparison may treat None as a value.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Container, Hashable, Iterable
from typing import Annotated, Any, TypeVar, get_type_hints

from msgspec.structs import astuple

from tallymark_protocol.messages.base import Message

T = TypeVar("T")


class FieldMark(enum.Enum):
    """What an annotation says about a field: one of the three roles, and whether stored lines may lack it."""

    KEY = enum.auto()
    QUANTITY = enum.auto()
    DESCRIPTION = enum.auto()
    ADDED = enum.auto()


LineKey = Annotated[T, FieldMark.KEY]
Quantity = Annotated[T, FieldMark.QUANTITY]
Description = Annotated[T, FieldMark.DESCRIPTION]
Added = Annotated[T, FieldMark.ADDED]


@functools.cache
def fields_with(kind: type[Message], mark: FieldMark) -> tuple[str, ...]:
    """Return the names of a line's fields that have a mark, in their order."""
    hints = get_type_hints(kind, include_extras=True)
    return tuple(name for name in kind.__struct_fields__ if mark in getattr(hints[name], "__metadata__", ()))


def key_of(line: Message, without: Container[str] = ()) -> tuple[Any, ...]:
    """Return the values of a line's key fields, except those named in `without`."""
    names = _fields_of(line, FieldMark.KEY)
    assert names, "the line's type declares a key"
    return tuple(getattr(line, name) for name in names if name not in without)


def missing_key_fields(lines: Iterable[Message]) -> set[str]:
    """Return the key fields that any of the lines was stored without. A comparison ignores these fields."""
    return {
        name
        for line in lines
        for name in _fields_of(line, FieldMark.ADDED)
        if getattr(line, name) is None and name in _fields_of(line, FieldMark.KEY)
    }


def stored_form(value: object) -> Any:
    """Return lines as arrays to encode, without the trailing `Added` fields that are None.

    A line that an earlier release wrote to the log then keeps its bytes. All replicas therefore have the same
    digest, whichever release folded the record.
    """
    if isinstance(value, list):
        return [stored_form(one) for one in value]
    if not isinstance(value, Message):
        return value
    values, added = list(astuple(value)), _fields_of(value, FieldMark.ADDED)
    while values[-1] is None and value.__struct_fields__[len(values) - 1] in added:
        values.pop()
    return stored_form(values)


def _fields_of(line: Message, mark: FieldMark) -> tuple[str, ...]:
    kind: Hashable = type(line)
    return fields_with(kind, mark)
