"""The page on telemetry, with a row for each `Family` in a module whose name ends with `telemetry`."""

import importlib
import pkgutil
from collections.abc import Iterator
from itertools import groupby

from tallymark_runtime.monitoring.telemetry import Family
from tools.manual.markdown import table


def families() -> Iterator[Family]:
    """Yield the families of all packages, in the order of their declarations."""
    packages = sorted(found.name for found in pkgutil.iter_modules() if found.name.startswith("tallymark_"))
    for package in map(importlib.import_module, packages):
        for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
            if module.name.endswith("telemetry"):
                declared = vars(importlib.import_module(module.name)).values()
                yield from (value for value in declared if isinstance(value, Family))


def _subject(family: Family) -> str:
    return family.name.split("_")[1]


def _name(family: Family) -> str:
    return f"`{family.name}{{{','.join(family.labels)}}}`" if family.labels else f"`{family.name}`"


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    yield "# Telemetry"
    yield (
        "All Prometheus series of `/metrics`, with their labels. [Monitoring](monitoring.md) says which to "
        "watch."
    )
    for subject, group in groupby(sorted(families(), key=_subject), _subject):
        yield f"## {subject}"
        yield table(("name", "kind", "meaning"), [(_name(one), one.kind, one.documentation) for one in group])
