"""Names the columns of JSON objects, such as `usage.tokens` or `values[0]`, and takes their cells."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from operator import methodcaller
from typing import Any, Final

import msgspec
import pyarrow as pa

from tallymark_files.cells.columns import MISSING_TEXTS
from tallymark_files.formats.json_lists import DEPTH_MAX, is_array, is_labels, is_number
from tallymark_files.formats.tables import KEYS, column_of
from tallymark_files.presets import ANY

_POSITIONS_MAX: Final = 20  # of an array, that are found as columns
_POSITION = re.compile(r"(.+)\[([0-9]{1,6})\]")
_encoder = msgspec.json.Encoder(decimal_format="number")


def cells_in(documents: Sequence[dict[str, Any]], name: str) -> pa.Array:
    """Return a column of objects, as texts."""
    return texts_of(list(map(getter_of(name), documents)))


def members_of(
    document: Mapping[str, Any], begin: str = "", depth: int = 0
) -> Iterator[tuple[str, Any, bool]]:
    """Yield the columns of an object, each with its cell, and whether it is a position in an array."""
    for key, value in document.items():
        name = f"{begin}{key}"
        if isinstance(value, list) and is_labels(value):
            value = {item["key"]: item.get("value") for item in value}
        if isinstance(value, dict) and depth < DEPTH_MAX:
            yield from members_of(value, f"{name}.", depth + 1)
        elif not isinstance(value, list):
            yield name, value, False
        elif is_array(value):
            for position, cell in enumerate(value[:_POSITIONS_MAX]):
                yield f"{name}[{position}]", cell, True


def getter_of(name: str) -> Callable[[dict[str, Any]], Any]:
    """Return a function that takes a column's cell from an object.

    `x.*` is the key of a row that was made of a key; or the only number in the object `x`; or else the object
    itself, which is no value.
    """
    if name.endswith(ANY):
        get_object = getter_of(name.removesuffix(ANY))

        def get_number(document: dict[str, Any]) -> Any:
            found = get_object(document)
            if isinstance(found, dict) and KEYS in found:
                return found[KEYS]
            numbers = (
                [value for value in found.values() if is_number(value)] if isinstance(found, dict) else []
            )
            return numbers[0] if len(numbers) == 1 else found or None

        return get_number
    if match := _POSITION.fullmatch(name):
        get_array, get_member, position = _member_getter(match[1]), _member_getter(name), int(match[2])

        def get_entry(document: dict[str, Any]) -> Any:
            array = get_array(document)
            if not isinstance(array, list):
                return get_member(document)
            return array[position] if position < len(array) else None

        return get_entry
    return _member_getter(name)


def _member_getter(name: str) -> Callable[[dict[str, Any]], Any]:
    """Return a function that takes a member from an object, also from inner objects and labels."""
    if "." not in name:
        return methodcaller("get", name)
    parts = name.split(".")

    def get(document: Any) -> Any:
        if name in document:
            return document[name]
        for part in parts:
            if isinstance(document, list):
                document = next(
                    (
                        item.get("value")
                        for item in document
                        if isinstance(item, dict) and item.get("key") == part
                    ),
                    None,
                )
            else:
                document = document.get(part) if isinstance(document, dict) else None
        return document

    return get


def texts_of(values: list[Any]) -> pa.Array:
    """Return members as texts. Whole columns of texts or numbers take the fast way."""
    kinds = set(map(type, values)) - {type(None)}
    if kinds == {int}:
        try:
            return pa.array(values, pa.int64()).cast(pa.string())
        except OverflowError, pa.ArrowInvalid:
            pass
    if not kinds <= {str}:
        values = list(map(_text, values))
    elif any(text in values for text in MISSING_TEXTS):
        values = [None if value in MISSING_TEXTS else value for value in values]
    return column_of(values)


def _text(value: Any) -> str | None:
    if value is None or value in MISSING_TEXTS:
        return None
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | Decimal):
        return str(value)
    return encoded(value)


def encoded(value: Any) -> str | None:
    """Return an object or a list as text; None if it is nested too deep for that, as no usage is."""
    try:
        return _encoder.encode(value).decode()
    except RecursionError:
        return None
