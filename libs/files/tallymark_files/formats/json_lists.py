"""Flattens a list of objects inside a JSON object: each entry becomes a row that also has the outer object's members.

Typical examples are a measurement of several kinds, or a day's usage by model.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any, Final

from tallymark_files.cells.numbers import sign_shown
from tallymark_protocol.errors import InvalidRequestError

_ENTRY: Final = "item"  # ijson's name for the entries of a list
DEPTH_MAX: Final = 6  # of objects within objects
_LABEL_KEYS: Final = frozenset({"key", "value"})


def is_number(value: Any) -> bool:
    """Return whether a member is a number, or a text that is one."""
    if isinstance(value, str):
        return sign_shown(value) is not None
    return isinstance(value, int | Decimal) and not isinstance(value, bool)


def is_labels(value: Sequence[Any]) -> bool:
    """Return whether a list has keys and values, as clouds write labels: each key once."""
    keys = [item.get("key") for item in value if isinstance(item, dict) and len(item) <= 2]
    return len(keys) == len(value) == len(set(map(str, keys))) and all(isinstance(key, str) for key in keys)


def is_list_of_objects(value: Any) -> bool:
    """Return whether a member is a list whose entries may be rows."""
    return isinstance(value, list) and len(value) > 0 and isinstance(value[0], dict) and not is_labels(value)


def list_among(found: set[tuple[str, str]]) -> str:
    """Return which list of a document has its events; "" if there is none.

    Args:
        found: places in the document, as ijson names them, each with an event of its parser.

    Raises:
        InvalidRequestError: several lists may be meant.
    """
    members: dict[str, set[str]] = {}
    with_numbers: set[str] = set()
    for place, event in found:
        name, inner, member = place.partition(f".{_ENTRY}.")
        if not inner:
            continue
        members.setdefault(f"{name}.{_ENTRY}", set()).add(member.partition(".")[0])
        if event == "number":
            with_numbers.add(f"{name}.{_ENTRY}")
    members = {place: names for place, names in members.items() if not names <= _LABEL_KEYS}
    chosen = {place: names for place, names in members.items() if place in with_numbers} or members
    if len(chosen) > 1:
        names = ", ".join(sorted(place.removesuffix(f".{_ENTRY}") for place in chosen))
        raise InvalidRequestError(
            f"the document has several lists, {names:.300}: save the one that has the usage as a file of its own, as with jq"
        )
    return next(iter(chosen), "")


def find_lists(documents: Iterable[dict[str, Any]]) -> tuple[str, str]:
    """Return the names of two lists of objects that have numbers, such as `usage.measurements`; "" where there is none."""
    found = [*dict.fromkeys(name for document in documents for name in _lists_of(document)), "", ""]
    return found[0], found[1]


def has_lists(document: dict[str, Any], depth: int = 0) -> bool:
    """Return whether an object has a list of objects, as deep as columns lie."""
    return any(
        depth < DEPTH_MAX and has_lists(value, depth + 1)
        if isinstance(value, dict)
        else is_list_of_objects(value)
        for value in document.values()
    )


def _lists_of(document: dict[str, Any], begin: str = "", depth: int = 0) -> Iterator[str]:
    for key, value in document.items():
        if isinstance(value, dict) and depth < DEPTH_MAX:
            yield from _lists_of(value, f"{begin}{key}.", depth + 1)
        elif is_list_of_objects(value) and any(
            is_number(found) for item in value if isinstance(item, dict) for found in item.values()
        ):
            yield f"{begin}{key}"


def spread(documents: Sequence[dict[str, Any]], name: str) -> tuple[list[dict[str, Any]], list[int]]:
    """Return an object for each entry of the lists with a name, and the position of the object that it is from.

    An object whose list is empty or missing stays.
    """
    found, places = [], []
    parts = name.split(".")
    for place, document in enumerate(documents):
        entries: Any = document
        for part in parts:
            entries = entries.get(part) if isinstance(entries, dict) else None
        if not isinstance(entries, list):
            entries = [entries]
        for entry in entries or [None]:
            found.append(_with(document, parts, entry))
            places.append(place)
    return found, places


def _with(document: Any, parts: Sequence[str], entry: Any) -> Any:
    """Return an object with an entry in place of its list."""
    if not parts:
        return entry
    members = document if isinstance(document, dict) else {}
    return {**members, parts[0]: _with(members.get(parts[0]), parts[1:], entry)}
