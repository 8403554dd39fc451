"""Fills a document from one of the SDK's results, as the types of the document's fields say.

A field gets the result's attribute of the same name. Nested documents and lists are converted likewise, and
None stays None. A field whose default is UNSET is left out if the attribute is None, False or empty.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from tallymark_documents.fields.kinds import Converter, Interval, interval


class _Field(NamedTuple):
    name: str
    read: Callable[[object], Any]
    converter: Converter | None  # None: the value stays as it is
    is_optional: bool


def convert[Document: msgspec.Struct](
    kind: type[Document], result: object, decimals: int | None = None, /, **given: Any
) -> Document:
    """Return a result as a document.

    Args:
        kind: the document's class.
        result: has an attribute for each field that isn't given.
        decimals: those of the result's scaled integers, unless the result has an attribute `decimals`.
        **given: fields as the document gets them.
    """
    decimals = getattr(result, "decimals", decimals)
    for name, read, converter, is_optional in _fields(kind):
        if name not in given:
            value = read(result)
            if not (is_optional and _is_empty(value)):
                given[name] = value if converter is None or value is None else converter(value, decimals)
    return kind(**given)


def _is_empty(value: object) -> bool:
    return not value and type(value) is not int


def attribute_of(name: str, info: inspect.Type) -> str:
    """Return the path of the result's attribute that fills a field."""
    return str(_extra(info).get("attribute", name))


def _extra(info: inspect.Type) -> dict[str, Any]:
    return (info.extra or {}) if isinstance(info, inspect.Metadata) else {}


@functools.cache
def _fields(kind: type[msgspec.Struct]) -> list[_Field]:
    found = []
    for field in msgspec.structs.fields(kind):
        info = inspect.type_info(field.type)
        read = attrgetter(attribute_of(field.name, info))
        found.append(_Field(field.name, read, _converter(info), field.default is msgspec.UNSET))
    return found


def _converter(info: inspect.Type) -> Converter | None:
    match info:
        case inspect.Metadata():
            return _extra(info).get("converter") or _converter(info.type)
        case inspect.UnionType():
            return next(filter(None, map(_converter, info.types)), None)
        case inspect.ListType():
            each = _converter(info.item_type) or (lambda item, _: item)
            return lambda items, decimals: [each(item, decimals) for item in items]
        case inspect.DictType() if of_value := _converter(info.value_type):
            return lambda entries, decimals: {
                key: None if value is None else of_value(value, decimals) for key, value in entries.items()
            }
        case inspect.StructType() if info.cls is Interval:
            return lambda period, _: interval(period)
        case inspect.StructType():
            return functools.partial(convert, info.cls)
    return None
