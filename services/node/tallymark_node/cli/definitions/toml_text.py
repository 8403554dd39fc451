"""The two things that `tomllib` lacks: the line of each key, and writing. Pure."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final

from tallymark_node.cli.definitions.entries import KeyPath

_BARE: Final = re.compile(r"[A-Za-z0-9_-]+")
_CLOSING: Final = re.compile(r"[\]}]|'''|\"\"\"")  # a value of several lines ends in a line with one of these
_GROUPED_MIN: Final = 10_000  # numbers from here on are written with underscores
_LINE_CHARACTERS_MAX: Final = 100  # a longer array gets a line for each item


def key_lines(text: str) -> dict[KeyPath, int]:
    """Return the line, counted from 1, of the statement that first names each key of a valid TOML text."""
    found: dict[KeyPath, int] = {}
    lengths: dict[KeyPath, int] = {}  # of the arrays of tables so far
    table: KeyPath = ()
    for number, is_header, value in _statements(text):
        if not is_header:
            for path in _paths(value, table):
                found.setdefault(path, number)
            continue
        table, below = (), value
        while isinstance(below, dict) and below:
            ((key, below),) = below.items()
            table = (*table, key)
            found.setdefault(table, number)
            if isinstance(below, list):
                lengths[table] = lengths.get(table, 0) + 1
            if table in lengths:
                table = (*table, lengths[table] - 1)
                found.setdefault(table, number)
    return found


def _statements(text: str) -> Iterator[tuple[int, bool, Any]]:
    """Yield each statement's line, whether it is a header, and its value.

    A statement is the fewest lines that parse.
    """
    lines, start = text.split("\n"), 0
    for index, line in enumerate(lines):
        if index > start and not _CLOSING.search(line):
            continue
        try:
            value = tomllib.loads("\n".join(lines[start : index + 1]) + "\n")
        except tomllib.TOMLDecodeError:
            continue
        yield start + 1, lines[start].lstrip().startswith("["), value
        start = index + 1


def _paths(value: Any, path: KeyPath) -> Iterator[KeyPath]:
    yield path
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _paths(item, (*path, key))


def path_text(path: KeyPath) -> str:
    """Return a path as a dotted key, with positions in brackets."""
    parts = (
        f"[{key}]" if isinstance(key, int) else f".{key if _BARE.fullmatch(key) else value_text(key)}"
        for key in path
    )
    return "".join(parts).removeprefix(".")


def value_text(value: Any) -> str:
    """Return a string, number, boolean, array or table in one line."""
    match value:
        case bool():
            return str(value).lower()
        case int():
            return f"{value:_}" if value >= _GROUPED_MIN else str(value)
        case Decimal():
            return f"{value:f}"
        case list():
            return f"[{', '.join(map(value_text, value))}]"
        case dict():
            pairs = ", ".join(f"{path_text((key,))} = {value_text(item)}" for key, item in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def assignment(key: str, value: Any) -> str:
    """Return the statement that gives a dotted key its value."""
    line = f"{key} = {value_text(value)}"
    if isinstance(value, list) and len(line) > _LINE_CHARACTERS_MAX:
        return f"{key} = [\n" + "".join(f"    {value_text(item)},\n" for item in value) + "]"
    return line
