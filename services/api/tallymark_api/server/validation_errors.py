"""Words the error for a document that doesn't match its route's schema."""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec
from msgspec import inspect

_CHOICE: Final = re.compile(r"Invalid enum value .* - at `\$(?P<path>.*)`", re.DOTALL)
_STEP: Final = re.compile(r"\.(?P<field>\w+)|\[[^\]]*\]")
_TEXT_MAX: Final = 300


def reason_of(error: msgspec.ValidationError, kind: Any) -> str:
    """Return what is wrong with a document of type `kind`, with the field's allowed values if it has any."""
    text = str(error)[:_TEXT_MAX]
    found = _CHOICE.fullmatch(str(error))
    choices = [] if found is None else _choices(inspect.type_info(kind), found["path"])
    return f"{text}: it must be one of {', '.join(map(str, choices))}" if choices else text


def _choices(kind: inspect.Type, path: str) -> list[Any]:
    """Return the values that a field may have; none where the path leads to no such field."""
    kinds = [kind]
    for step in _STEP.finditer(path):
        kinds = [inner for outer in _plain(kinds) for inner in _inside(outer, step["field"])]
    found: list[Any] = []
    for one in _plain(kinds):
        if isinstance(one, inspect.EnumType):
            found += [member.value for member in one.cls]
        elif isinstance(one, inspect.LiteralType):
            found += one.values
    return found


def _plain(kinds: list[inspect.Type]) -> list[inspect.Type]:
    """Return types without their descriptions, and the members of unions."""
    found: list[inspect.Type] = []
    for kind in kinds:
        if isinstance(kind, inspect.Metadata):
            found += _plain([kind.type])
        elif isinstance(kind, inspect.UnionType):
            found += _plain([*kind.types])
        else:
            found.append(kind)
    return found


def _inside(kind: inspect.Type, field: str | None) -> list[inspect.Type]:
    """Return the types of a struct's field, or of the items of a list or an object."""
    if isinstance(kind, inspect.StructType):
        return [one.type for one in kind.fields if one.encode_name == field]
    if isinstance(kind, inspect.CollectionType):
        return [kind.item_type]
    return [kind.value_type] if isinstance(kind, inspect.DictType) else []
