"""Measures the memory of the machine or container, and scales every limit that bounds memory (ADR 67).

Each such limit names its value for 512 MiB and its value for a large machine: `by_memory(8 * MIB, 64 * MIB)`.
The values for 512 MiB are chosen to fit together in a process with all roles, which
`tests/integration/test_small_machine.py` measures. A limit that decides what a log's records mean must not be
scaled, because replicas may have different machines.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.system.control_groups import own_memory_limit_files
from tallymark_runtime.system.system_calls import process_facts

MIB: Final = 1024 * 1024
# For a host that doesn't show its limit, or a machine that also runs other programs.
VARIABLE: Final = "TALLYMARK_MACHINE_MEMORY_BYTES"
_SMALL_BYTES: Final = 512 * MIB
# Virtual machines of 1 GB and 2 GB have at least this much beside their kernel.
_MEDIUM_BYTES: Final = 896 * MIB
_LARGE_BYTES: Final = 1_792 * MIB


def by_memory(small: int, large: int) -> int:
    """Return a limit on work in progress: `small` up to 512 MiB, `large` from 2 GB, and linear in between."""
    return _interpolated(small, large, _LARGE_BYTES)


def size_by_memory(small: int, large: int) -> int:
    """Like `by_memory`, for a limit that no retry gets past. Such a limit is `large` from 1 GB."""
    return _interpolated(small, large, _MEDIUM_BYTES)


def _interpolated(small: int, large: int, large_from_bytes: int) -> int:
    extra_bytes = max(min(TOTAL_BYTES, large_from_bytes) - _SMALL_BYTES, 0)
    return small + (large - small) * extra_bytes // (large_from_bytes - _SMALL_BYTES)


def available_memory(limits: Sequence[str]) -> int:
    """Return the machine's memory in bytes, or the lowest limit in the cgroup files `limits`."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in limits:
        try:
            text = Path(name).read_text(encoding="ascii").strip()
        except OSError, ValueError:
            continue  # the root cgroup has no such file
        if text.isdecimal() and int(text) > 0:  # "max" is no limit
            memory = min(memory, int(text))
    return memory


def machine_memory() -> tuple[int, int]:
    """Return the memory in use, without the page cache, and the total memory.

    In a container, both values are the container's. Otherwise they are the process's use (0 if the system
    doesn't report it) and the machine's memory.
    """
    used_bytes, total_bytes = memory_use(own_memory_limit_files(), process_facts("status"))
    return used_bytes, min(total_bytes, TOTAL_BYTES)


def memory_use(limits: Sequence[str], status: str) -> tuple[int, int]:
    """Compute `machine_memory` from the cgroup's limit files and the text of /proc/self/status."""
    size = available_memory(limits)
    for name in limits:
        if available_memory([name]) == size < available_memory([]):
            with contextlib.suppress(OSError):
                statistics = Path(name).with_name("memory.stat").read_text(encoding="ascii")
                if found := re.search(r"^(?:anon|total_rss) (\d+)$", statistics, re.MULTILINE):
                    return int(found[1]), size
    found = re.search(r"^RssAnon:\s+(\d+) kB$", status, re.MULTILINE)
    return (1_024 * int(found[1]) if found else 0), size


def _total_bytes() -> int:
    found, stated = available_memory(own_memory_limit_files()), os.environ.get(VARIABLE, "")
    return min(found, int(stated)) if stated.isdecimal() else found


def check_variable() -> None:
    """Raise InvalidRequestError if `VARIABLE` is set to something that can't be a machine's memory."""
    stated = os.environ.get(VARIABLE, "")
    if stated and not (stated.isdecimal() and int(stated) >= _SMALL_BYTES // 2):
        raise InvalidRequestError(f"{VARIABLE} must be a number of bytes, at least {_SMALL_BYTES // 2}")


TOTAL_BYTES: Final = _total_bytes()
IS_SMALL: Final = TOTAL_BYTES < _LARGE_BYTES  # whether to save memory even where that costs time
IS_BELOW_1_GB: Final = TOTAL_BYTES < _MEDIUM_BYTES
