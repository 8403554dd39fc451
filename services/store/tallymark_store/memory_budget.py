"""Derives a store's memory limit from the `memory_bytes` setting, and divides the limit into shares.

Each share covers one kind of data that can also be kept on disk, across all partitions. The unused part of a share is not given
to anything else, so the shares are independent:

    a half       cells and sets, including the memory overhead of their files (`checkpoints.spiller`)
    a quarter    remembered event ids, including the memory overhead of their files (`checkpoints.id_budget`)
    an eighth    alert records (`checkpoints.spiller`)
    a sixteenth  parsed footers of archive files, at most 256 MiB (`archive.reader`)
    the rest     data without its own limit, and work in progress: reads, merges, checkpoints

Memory freed by spilling is reused for new data: the process stops growing, but does not shrink.

Sets of open periods and dimension values can't be spilled. If they alone use all the memory, the store refuses new events,
because a process that ran out of memory would run out again at every start.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from tallymark_store.control_groups import own_memory_limit_files

UNBOUNDED = -1  # of the setting
SMALL_BYTES = 16 * 1024 * 1024  # with less memory, files are read and written all the time
RESIDENT_LEAST_BYTES = 64 * 1024 * 1024  # data that can't leave memory may always take so much
# The shares, as divisors.
_CELLS_SHARE = 2
_IDS_SHARE = 4
_ALERTS_SHARE = 8
_FOOTERS_SHARE = 16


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


def warning_of(setting: int) -> str:
    """Return a warning of a setting that is too small to work well; "" for all others."""
    memory = memory_of(setting)
    if memory is None or memory >= SMALL_BYTES:
        return ""
    return (
        f"memory_bytes is {setting}: this little memory makes everything slow, because nearly all data is spilled; set at "
        f"least {SMALL_BYTES} (16 MiB), 0 for half of the machine's memory, or {UNBOUNDED} for no limit"
    )


def cells_of(setting: int) -> int | None:
    """Return the share of cells and sets; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _CELLS_SHARE


def resident_of(setting: int) -> int | None:
    """Return how much memory data that can't leave it may take before the store takes no more events; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else max(memory, RESIDENT_LEAST_BYTES)


def ids_of(setting: int) -> int | None:
    """Return the share of remembered event ids; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _IDS_SHARE


def alerts_of(setting: int) -> int | None:
    """Return the share of alert records; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _ALERTS_SHARE


def footers_of(setting: int) -> int | None:
    """Return the share of parsed footers of archive files; None: no bound."""
    memory = memory_of(setting)
    return None if memory is None else memory // _FOOTERS_SHARE
