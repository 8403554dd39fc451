"""Parses the TOML files that users write, settings and definitions, with a bound on their nesting. Pure."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable
from typing import Any, Final

_DEPTH_MAX: Final = 32
# `tomllib` needs memory in the square of a dotted key's parts. No text in these files is as long as this
# pattern.
_LONG_KEY: Final = re.compile(
    r"""(?:^|[\[{,])(?:[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.){600}""", re.MULTILINE
)


def parse_toml(text: str, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Return the table of a TOML text. Raises ValueError or ArithmeticError, also for deep nesting."""
    too_deep = f"keys, tables and arrays nest at most {_DEPTH_MAX} deep"
    if long := _LONG_KEY.search(text):
        line = text.count("\n", 0, long.end()) + 1
        raise ValueError(f"{too_deep} (at line {line})")
    try:
        table = tomllib.loads(text, parse_float=parse_float)
    except RecursionError:
        raise ValueError(too_deep) from None
    level: list[Any] = [table]
    for _ in range(_DEPTH_MAX + 1):
        nested = (
            one.values() if isinstance(one, dict) else one for one in level if isinstance(one, dict | list)
        )
        level = [item for items in nested for item in items]
    if level:
        raise ValueError(too_deep)
    return table
