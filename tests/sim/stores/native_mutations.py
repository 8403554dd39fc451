"""Deliberate defects inside the native core: switches of a build for tests, which `defects.h` lists with the
rules they break.
"""

from __future__ import annotations

import ctypes
import functools
import re
import runpy
from collections.abc import Callable
from pathlib import Path

from tallymark_core.header import NATIVE, read_header
from tallymark_core.library import Core, core

from ..mutation import Mutation, Patch
from .simulation import Options

_BUILDS = Path(__file__).parents[3] / "libs" / "core" / "special_builds.py"
_SWITCH = re.compile(r"^    DEFECT_(\w+) = (\d+),\s*/\* (.+) \*/$", re.MULTILINE)

# The runs that reveal each defect.
_SPILLING = Options(kinds=("kill", "power"), mean_ms=300, spills=True)
_OPTIONS = {
    "fold_again": _SPILLING,
    "oldest_unit": _SPILLING,
    "evict_changed": _SPILLING,
    # Files are merged only once a store that isn't killed has eight of them.
    "merge_older": Options(kinds=("isolate",), mean_ms=1_500, spills=True, chunks=150),
    "forget_chunks": Options(kinds=("kill", "isolate", "slow_disk"), mean_ms=300),
    "archive_repeats": Options(kinds=("kill", "isolate"), mean_ms=300, recycle=True),
    "fire_again": Options(kinds=("kill",), mean_ms=300),
    "set_by_arrival": Options(kinds=("kill",), mean_ms=300, chunks=100),
}


@functools.cache
def _defective() -> tuple[Core, ctypes.c_int64]:
    """Return the core that has defects, and its switch."""
    library = runpy.run_path(str(_BUILDS))["defective_library"]()
    return Core(library, read_header()), ctypes.c_int64.in_dll(ctypes.CDLL(str(library)), "tm_defect")


def _switched_on(number: int) -> Callable[[], list[Patch]]:
    def patches() -> list[Patch]:
        defective, switch = _defective()
        switch.value = number
        return [(core, name, function) for name, function in vars(defective).items() if name != "structures"]

    return patches


ALL = [
    Mutation(name.lower(), rule, _OPTIONS[name.lower()], _switched_on(int(number)))
    for name, number, rule in _SWITCH.findall((NATIVE / "common" / "defects.h").read_text())
]
