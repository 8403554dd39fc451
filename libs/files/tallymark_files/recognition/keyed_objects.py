"""Reads JSON whose rows are stored under keys, as in `{"acme": {"minutes": 5}}` or `{"acme": 5, "ibex": 7}`.

A **path** lists the member names that lead to the object with the keys; it is empty for the row's own object.
Each key becomes a row that also has the members of the enclosing objects. The key is in the column `*`, or in
`usage.*` for the path `usage`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from tallymark_files.formats.json_lists import DEPTH_MAX, is_number
from tallymark_files.formats.pivots import VALUE
from tallymark_files.formats.tables import KEYS
from tallymark_files.recognition.account_columns import may_be_account

Path = tuple[str, ...]
_OBJECTS_MAX: Final = 5_000  # that are compared at one path
_PATHS_MAX: Final = 50  # that are searched below one object


class Keyed(NamedTuple):
    """Objects with the same members, each under its own key."""

    path: Path
    keys: list[str]
    members: set[str]  # of the objects
    repeats_keys: bool  # whether each object has its key as a member's text, too


def column_name(path: Path, member: str = KEYS) -> str:
    """Return the column of a member of the object at a path."""
    return ".".join((*path, member))


def find_keyed(documents: Sequence[dict[str, Any]], path: Path = ()) -> Keyed | None:
    """Return the outermost objects that have the same members under several keys; None if there are none."""
    children = list(
        islice(
            ((key, value) for one in documents for key, value in one.items() if isinstance(value, dict)),
            _OBJECTS_MAX,
        )
    )
    by_key: dict[str, list[dict[str, Any]]] = {}
    for key, child in children:
        by_key.setdefault(key, []).append(child)
    members = {key: set[str]().union(*objects) for key, objects in by_key.items()}
    counts = Counter(member for names in members.values() for member in names)
    shared = {member for member, count in counts.items() if count > 1 and 2 * count > len(members)}
    keys = [key for key, names in members.items() if names & shared and 2 * len(names & shared) >= len(names)]
    if len(keys) > 1:
        repeats_keys = all(key in child.values() for key in keys for child in by_key[key])
        return Keyed(path, keys, set(counts), repeats_keys)
    if len(path) >= DEPTH_MAX:
        return None
    below = (find_keyed(objects, (*path, key)) for key, objects in islice(by_key.items(), _PATHS_MAX))
    return next(filter(None, below), None)


def has_objects(documents: Sequence[dict[str, Any]], path: Path) -> bool:
    """Return whether the keys at a path have objects. If not, they have values."""
    values = [value for document in documents for value in _object_at(document, path).values()]
    objects = sum(isinstance(value, dict) for value in values)
    return objects > 0 and (objects >= sum(map(is_number, values)) or find_keyed(documents) is not None)


def rows_by_key(document: dict[str, Any], path: Path, *, of_objects: bool) -> Iterator[dict[str, Any]]:
    """Yield an object for each key at a path.

    A document without such keys stays, so that the report counts it.
    """
    keyed = _object_at(document, path)
    rows = {
        key: value if of_objects else {VALUE: value}
        for key, value in keyed.items()
        if (isinstance(value, dict) if of_objects else _is_value(value, path) and may_be_account(key))
    }
    around = {key: value for key, value in keyed.items() if key not in rows}
    for key, members in rows.items():
        yield _replaced(document, path, {**around, **members, KEYS: key})
    if not rows:
        yield document


def _is_value(value: Any, path: Path) -> bool:
    """Return whether a key has a value, or a text that is refused as one.

    Texts of the row's own object are properties.
    """
    return is_number(value) or (bool(path) and isinstance(value, str))


def _object_at(document: Any, path: Path) -> dict[str, Any]:
    for name in path:
        document = document.get(name) if isinstance(document, dict) else None
    return document if isinstance(document, dict) else {}


def _replaced(document: dict[str, Any], path: Path, inner: dict[str, Any]) -> dict[str, Any]:
    return {**document, path[0]: _replaced(document[path[0]], path[1:], inner)} if path else inner
