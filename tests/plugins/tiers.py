"""The four tiers of tests, and the option `--tier` that chooses among them.

Without the option, all tests run.

- `quick`: tests without a marker. `make test` runs them.
- `ci`: tests with the marker `ci`. `.ci/run` adds them.
- `long`: tests with the marker `long`. `make test-long` runs them.
- `release`: tests with the marker `release`. `make test-release` runs them.

The marker of a test overrides that of its module. If a test and its parameter both have one, the later tier
holds.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from pathlib import Path

import pytest

TIERS = ("quick", "ci", "long", "release")
# Parameters with which a test repeats itself: with other random numbers, a crash at another step, or another
# deliberate defect. All repeats but the first are at least long.
REPEATED = frozenset({"seed", "step", "block", "mutation"})
_MARKED_MODULE = re.compile(r"^pytestmark = .*\bpytest\.mark\.(ci|long|release)\b", re.MULTILINE)


def _tiers(text: str) -> list[str]:
    tiers = text.split(",")
    if not set(tiers) <= set(TIERS):
        raise argparse.ArgumentTypeError(f"{text!r}: the tiers are {', '.join(TIERS)}")
    return tiers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", type=_tiers, default=list(TIERS), help="quick, ci, long or release; several with commas"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "ci: too slow for `make test`, or needs a browser, Node.js or root")
    config.addinivalue_line("markers", "long: only for `make test-long`")
    config.addinivalue_line("markers", "release: only for `make test-release`")


def rest_for_release(values: Sequence[object], kept: int) -> list[object]:
    """Return the parameters of a slow test, of which all but the first `kept` are in the tier `release`."""
    return [*values[:kept], *(pytest.param(value, marks=pytest.mark.release) for value in values[kept:])]


def tier_of(item: pytest.Item) -> str:
    """Return the tier of a test."""
    indices = item.callspec.indices if hasattr(item, "callspec") else {}
    lowest = "long" if any(index > 0 for name, index in indices.items() if name in REPEATED) else "quick"
    for node in item.iter_parents():
        if tiers := [marker.name for marker in node.own_markers if marker.name in TIERS]:
            return max([lowest, *tiers], key=TIERS.index)
    return lowest


def is_left_out(module: Path, config: pytest.Config) -> bool:
    """Return whether a test module need not be imported, because all of it is of later tiers."""
    return (
        config.getoption("tier") == ["quick"] and _MARKED_MODULE.search(module.read_text("utf-8")) is not None
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if collection_path.match("test_*.py") and is_left_out(collection_path, config) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = config.getoption("tier")
    if others := [item for item in items if tier_of(item) not in tiers]:
        config.hook.pytest_deselected(items=others)
        items[:] = [item for item in items if tier_of(item) in tiers]
