"""Detects the time and the value among the positions of JSON arrays, as in `[1793000000, "5"]`.

Prometheus has the time first, and Graphite the value, so the cells decide. A position is the column
`values[0]`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from tallymark_files.cells.columns import UnclearError
from tallymark_files.mapping import plain
from tallymark_files.recognition.columns import Column

_POSITION: Final = re.compile(r"(.+)\[[0-9]+\]")
_SERIES: Final = frozenset({"values", "datapoints", "points", "pointlist", "data", "series", "samples"})


def time_positions(columns: Sequence[Column], list_name: str) -> list[Column]:
    """Return the positions in a list's entries that may have times, beside a position with numbers."""
    own = _positions(columns, list_name)
    return [one for one in own if one.is_time and any(other.is_number for other in own if other is not one)]


def find_time_position(columns: Sequence[Column], list_name: str, value: str | None) -> str | None:
    """Return the position with the times, other than the caller's `value`; None if there is none.

    Raises:
        UnclearError: several positions may have them, as any large number may be a Unix time.
    """
    found = [one for one in time_positions(columns, list_name) if plain(one.name) != plain(value or "")]
    if len(found) > 1:
        choices = [(one.name, f"{one.name}, such as {one.cells[0]:.30}") for one in found]
        raise UnclearError(
            f"the file doesn't show which position in {list_name} has the times", "time", choices
        )
    return found[0].name if found else None


def find_value_position(columns: Sequence[Column], list_name: str, used: set[str | None]) -> str | None:
    """Return the other position of pairs whose first role is known; None if the entries are no such pairs."""
    own = _positions(columns, list_name)
    others = [one for one in own if one.name not in used]
    return others[0].name if len(own) == 2 and len(others) == 1 and others[0].is_number else None


def series_name(position: str) -> str | None:
    """Return the name of a position's array; None if it doesn't say what is counted."""
    name = position.rpartition("[")[0].rpartition(".")[2]
    return None if name.lower() in _SERIES else name


def _positions(columns: Sequence[Column], list_name: str) -> list[Column]:
    return [one for one in columns if (match := _POSITION.fullmatch(one.name)) and match[1] == list_name]
