"""Derives a store's memory limit from the `memory_bytes` setting, and divides it into budgets.

All state counts (`capacity.memory_use`). Each budget covers one kind of spillable state, across all
partitions. The budgets divide the **spillable memory**: the limit minus the other state, but at least an
eighth of the limit.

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

UNBOUNDED = -1  # the value of the setting that means no limit
SMALL_BYTES = 16 * 1024 * 1024  # below this limit, state is constantly spilled and read back
UNSPILLABLE_LEAST_BYTES = 64 * 1024 * 1024  # the lowest limit for unspillable state
# Each budget is the spillable memory divided by its divisor.
_CELLS_DIVISOR = 2
_IDS_DIVISOR = 4
_ALERTS_DIVISOR = 8
_FOOTERS_DIVISOR = 16
_SPILLABLE_MIN_DIVISOR = 8


def limit_bytes_of(setting: int) -> int | None:
    """Return the memory limit for a setting: half of the available memory for 0; None for `UNBOUNDED`."""
    if setting < 0:
        return None
    return setting or available_memory(own_memory_limit_files()) // 2


def available_memory(limits: Sequence[str]) -> int:
    """Return the machine's memory in bytes, or the lowest limit in the cgroup files `limits`."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in limits:
        try:
            text = Path(name).read_text(encoding="ascii").strip()
        except (OSError, ValueError):
            continue  # the root cgroup has no such file
        if text.isdecimal() and int(text) > 0:  # "max" is no limit
            memory = min(memory, int(text))
    return memory


def machine_memory() -> tuple[int, int]:
    """Return the memory in use, without the page cache, and the total memory.

    In a container, both values are the container's. Otherwise they are the process's use (0 if the system
    doesn't report it) and the machine's memory.
    """
    return memory_use(own_memory_limit_files(), process_facts("status"))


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


def small_limit_warning(setting: int) -> str:
    """Return a warning if a setting is too small to work well, and otherwise ""."""
    memory = limit_bytes_of(setting)
    if memory is None or memory >= SMALL_BYTES:
        return ""
    return (
        f"memory_bytes is {setting}: this little memory makes everything slow, because nearly all data is "
        f"spilled; set at least {SMALL_BYTES} (16 MiB), 0 for half of the machine's memory, or {UNBOUNDED} "
        "for no limit"
    )


def cell_budget(setting: int) -> int | None:
    """Return the budget for cells and sets; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else memory // _CELLS_DIVISOR


def unspillable_limit(setting: int) -> int | None:
    """Return the limit for unspillable state; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else max(memory, UNSPILLABLE_LEAST_BYTES)


def spillable_bytes(memory_bytes: int, limit_bytes: int | None, other_bytes: int) -> int:
    """Return the spillable memory, which the budgets divide.

    Args:
        memory_bytes: the limit from the setting.
        limit_bytes: the limit for all state together, or None.
        other_bytes: the memory of the state that has no budget.
    """
    left = memory_bytes if limit_bytes is None else min(limit_bytes - other_bytes, memory_bytes)
    return max(left, memory_bytes // _SPILLABLE_MIN_DIVISOR, 1)


def event_id_budget(setting: int) -> int | None:
    """Return the budget for remembered event ids; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else memory // _IDS_DIVISOR


def alert_budget(setting: int) -> int | None:
    """Return the budget for alert records; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else memory // _ALERTS_DIVISOR


def footer_budget(setting: int) -> int | None:
    """Return the budget for parsed footers of archive files; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else memory // _FOOTERS_DIVISOR
