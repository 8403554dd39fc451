"""Imports pyarrow at a server's start (`import_early`), or else on first use.

The first user is a thread that writes or reads an archive file. Its import holds the interpreter's lock for
tens of milliseconds at a time, which stalls the event loop. Without pyarrow, a store starts a tenth of a
second faster and uses some tens of megabytes less memory.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from tallymark_runtime.system.memory import IS_SMALL

__all__ = ["import_early", "pa", "pc", "pq"]


def import_early() -> None:
    """Import pyarrow before a store that archives serves. A small machine saves the memory instead."""
    if not IS_SMALL:
        for name in ("pyarrow.compute", "pyarrow.parquet"):
            importlib.import_module(name)


if TYPE_CHECKING:
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.parquet as pq
else:

    class _LazyModule:
        """A proxy that imports its module on the first attribute access. Any thread may use it."""

        def __init__(self, name: str) -> None:
            self._name = name

        def __getattr__(self, attribute: str) -> Any:
            found = getattr(importlib.import_module(self._name), attribute)
            setattr(self, attribute, found)  # the next access finds it without this method
            return found

    pa, pc, pq = _LazyModule("pyarrow"), _LazyModule("pyarrow.compute"), _LazyModule("pyarrow.parquet")
