"""Has a server on a small machine keep Python's objects in glibc's heap, which can return single pages.

Python's own allocator returns only whole arenas of 1 MiB, and after a large request a few survivors hold on
to each. In 512 MB that left 70 MiB unused, so that a full store refused every export.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from tallymark_node.early_stop import hold_signals
from tallymark_runtime.system.memory import IS_BELOW_1_GB

_VARIABLE: Final = "PYTHONMALLOC"  # Python reads it only at its start


def choose_allocator() -> None:
    """Restart the process with `malloc` for objects, unless it has much memory or the operator has chosen."""
    if IS_BELOW_1_GB and _VARIABLE not in os.environ:
        hold_signals()
        environment = {**os.environ, _VARIABLE: "malloc"}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606
