"""Derives a store's memory limit from the `memory_bytes` setting, and divides the limit into shares.

All state counts (`capacity.memory_use`). Each share covers one kind of state that can also be kept on disk,
across all partitions. The shares divide the **room**: what the other state leaves of the limit, and at least
an eighth of the limit.

    a half       cells and sets, including the memory overhead of their files (`checkpoints.spiller`)
    a quarter    remembered event ids, including the memory overhead of their files (`checkpoints.id_budget`)
    an eighth    alert records (`checkpoints.spiller`)
    a sixteenth  parsed footers of archive files, at most 256 MiB (`archive.reader`)
    the rest     work in progress: reads, merges, checkpoints

Memory freed by spilling is reused for new data: the process stops growing, but does not shrink.

When the state that can't spill nears the limit, the store refuses new accounts and values (`capacity.rules`),
because a process that ran out of memory would run out again at every start.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from pathlib import Path

from tallymark_runtime.system.system_calls import process_facts
from tallymark_store.control_groups import own_memory_limit_files

UNBOUNDED = -1  # of the setting
SMALL_BYTES = 16 * 1024 * 1024  # with less memory, files are read and written all the time
UNSPILLABLE_LEAST_BYTES = 64 * 1024 * 1024  # state that can't spill may always take so much
# The shares, as divisors.
_CELLS_DIVISOR = 2
_IDS_DIVISOR = 4
_ALERTS_DIVISOR = 8
_FOOTERS_DIVISOR = 16
_SPILLABLE_MIN_DIVISOR = 8


def memory_of(setting: int) -> int | None:
    """Return the bytes that a setting allows a store: for 0, half of the memory there is; for `UNBOUNDED`, None."""
    if setting < 0:
        return None
    return setting or available(own_memory_limit_files()) // 2


def available(limits: Sequence[str]) -> int:
    """Return the machine's memory, or the lowest limit that one of the files `limits` sets."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in limits:
        try:
            text = Path(name).read_text(encoding="ascii").strip()
        except (OSError, ValueError):
            continue  # the root of a tree has no such file
        if text.isdecimal() and int(text) > 0:  # "max" is no limit
            memory = min(memory, int(text))
    return memory


def machine_memory() -> tuple[int, int]:
    """Return the memory in use, without cached files, and the memory that there is.

    In a container these are the container's. Otherwise they are the process's use, or 0 if the system doesn't
    tell, and the machine's size.
    """
    return memory_use(own_memory_limit_files(), process_facts("status"))


def memory_use(limits: Sequence[str], status: str) -> tuple[int, int]:
    """Do the work of `machine_memory`, given the files that may limit the process and the text of its `status` in proc(5)."""
    size = available(limits)
    for name in limits:
        if available([name]) == size < available([]):
            with contextlib.suppress(OSError):
                statistics = Path(name).with_name("memory.stat").read_text(encoding="ascii")
                if found := re.search(r"^(?:anon|total_rss) (\d+)$", statistics, re.MULTILINE):
                    return int(found[1]), size
    found = re.search(r"^RssAnon:\s+(\d+) kB$", status, re.MULTILINE)
    return (1_024 * int(found[1]) if found else 0), size


def warning_of(setting: int) -> str:
    """Return a warning of a setting that is too small to work well; "" for all others."""
    memory = memory_of(setting)
    if memory is None or memory >= SMALL_BYTES:
        return ""
    return (
        f"memory_bytes is {setting}: this little memory makes everything slow, because nearly all data is "
        "spilled; set at "
        f"least {SMALL_BYTES} (16 MiB), 0 for half of the machine's memory, or {UNBOUNDED} for no limit"
    )


def cells_of(setting: int) -> int | None:
    """Return the share of cells and sets; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _CELLS_DIVISOR


def unspillable_of(setting: int) -> int | None:
    """Return the limit of the state that can't spill; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else max(memory, UNSPILLABLE_LEAST_BYTES)


def spillable_bytes(memory_bytes: int, limit_bytes: int | None, other_bytes: int) -> int:
    """Return the bytes that the shares divide.

    Args:
        memory_bytes: by the setting.
        limit_bytes: that all state has to fit into; None: no bound.
        other_bytes: of the state that belongs to no share.
    """
    left = memory_bytes if limit_bytes is None else min(limit_bytes - other_bytes, memory_bytes)
    return max(left, memory_bytes // _SPILLABLE_MIN_DIVISOR, 1)


def ids_of(setting: int) -> int | None:
    """Return the share of remembered event ids; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _IDS_DIVISOR


def alerts_of(setting: int) -> int | None:
    """Return the share of alert records; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _ALERTS_DIVISOR


def footers_of(setting: int) -> int | None:
    """Return the share of parsed footers of archive files; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _FOOTERS_DIVISOR
