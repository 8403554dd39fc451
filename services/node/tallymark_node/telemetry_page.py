"""Writes the reference of telemetry, docs/telemetry.md: `python -m tallymark_node.telemetry_page FILE`.

The page has a row for each `Family` of Tallymark's packages; modules whose names end with `telemetry` declare them. The HELP
lines of `/metrics` have the same descriptions.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tallymark_runtime.monitoring.telemetry import Family

_HEAD: Final = """\
# Telemetry

All instruments of `/metrics`, with their labels. [Running Tallymark](operations.md#telemetry) says which to watch.
`make docs` writes this page from the code.

name | kind | meaning
---|---|---
"""


def families() -> Iterator[Family]:
    """Yield the families of all packages, in the order of their declarations."""
    packages = sorted(found.name for found in pkgutil.iter_modules() if found.name.startswith("tallymark_"))
    for package in map(importlib.import_module, packages):
        for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
            if module.name.endswith("telemetry"):
                declared = vars(importlib.import_module(module.name)).values()
                yield from (value for value in declared if isinstance(value, Family))


def page() -> str:
    """Return the whole page."""
    return _HEAD + "".join(map(_row, families()))


def _row(family: Family) -> str:
    labels = f"{{{','.join(family.labels)}}}" if family.labels else ""
    return f"`{family.name}{labels}` | {family.kind} | {family.documentation}\n"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(page(), encoding="utf-8")
