"""The page on limits.

`limits.md` beside this module is its text, with the name of a constant in place of each number.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Final

from tallymark_api import limits as http
from tallymark_documents import json_size
from tallymark_protocol import limits
from tallymark_protocol.rules import joins
from tallymark_runtime.admission import connections
from tallymark_runtime.http import limits as server

_BYTES: Final = ((2**20, "MiB"), (2**10, "KiB"), (1, "byte"))
_SECONDS: Final = ((86_400, "day"), (3_600, "hour"), (60, "minute"), (1, "second"))
_ADMISSION: Final = SimpleNamespace(
    **vars(connections), CONNECTIONS_OF_4096=connections.connection_limit(4_096)
)
_MODULES: Final = {
    "": limits,
    "http.": http,
    "json.": json_size,
    "admission.": _ADMISSION,
    "joins.": joins,
    "server.": server,
}


def _shown(found: re.Match[str]) -> str:
    value, words = getattr(_MODULES[found[1] or ""], found[2]), found[2].split("_")
    if isinstance(value, connections.Limit):  # a cell for each kind of caller
        return " | ".join(_with_unit(one, words) for one in value)
    return _with_unit(value, words)


def _with_unit(value: float, words: list[str]) -> str:
    if "SLICE" in words:
        return f"{value * 1_000:.0f} ms"
    if "NS" in words or "MS" in words or "SECONDS" in words:
        return _in_units(value / (10**9 if "NS" in words else 1_000 if "MS" in words else 1), _SECONDS)
    return _in_units(value, _BYTES) if "BYTES" in words or "UNPACKED" in words else f"{value:,}"


def _in_units(value: float, units: tuple[tuple[int, str], ...]) -> str:
    size, unit = next(pair for pair in units if value % pair[0] == 0)
    return f"{value // size:,.0f} {unit}{'s' * (value != size and unit.islower())}"


def page() -> Iterator[str]:
    """Yield the page."""
    text = Path(__file__).with_name("limits.md").read_text(encoding="utf-8")
    yield re.sub(r"\{(\w+\.)?([A-Z_\d]+)\}", _shown, text).strip()
