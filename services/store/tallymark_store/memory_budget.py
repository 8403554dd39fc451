"""Derives a store's memory limit from the `memory_bytes` setting, and divides it into budgets.

All state counts (`capacity.memory_use`). Each budget covers one kind of spillable state, across all
partitions. The budgets divide the **spillable memory**: the limit minus the other state, but at least an
eighth of the limit.

    a half       cells and sets, including the memory overhead of their files (`checkpoints.spiller`)
    a quarter    remembered event ids, including the memory overhead of their files (`checkpoints.id_budget`)
    an eighth    alert records (`checkpoints.spiller`)
    a sixteenth  parsed footers of archive files, at most 256 MiB (`archive.reader`)
    the rest     work in progress: reads, merges, checkpoints

A checkpoint copies a partition's cells. The cells, that copy and the event ids share three quarters, so the
ids' budget falls to an eighth as the cells fill their half.

Dimension values move to files once they take a thirty-second of the limit (`checkpoints.dimension_budget`).

Memory freed by spilling is reused for new data. It returns to the system only when its budget shrinks.

When the state that can't spill nears the limit, the store refuses new accounts and values (`capacity.rules`),
because a process that ran out of memory would run out again at every start.
"""

from __future__ import annotations

from tallymark_runtime.system.memory import MIB, TOTAL_BYTES, by_memory, size_by_memory

UNBOUNDED = -1  # the value of the setting that means no limit
SMALL_BYTES = 16 * 1024 * 1024  # below this limit, state is constantly spilled and read back
UNSPILLABLE_LEAST_BYTES = 64 * 1024 * 1024  # the lowest limit for unspillable state
# Half of the machine, but a small machine needs most of its memory for code and for work in progress.
_DEFAULT_BYTES = size_by_memory(160 * MIB, TOTAL_BYTES // 2)
# Spilling, merging and checkpoints copy what they move, so there the spillable state gets under half of that.
_DEFAULT_SPILLABLE_BYTES = size_by_memory(80 * MIB, TOTAL_BYTES // 2)
# Each budget is the spillable memory divided by its divisor.
_CELLS_DIVISOR = 2
_IDS_DIVISOR = 4
_IDS_MIN_DIVISOR = 8
_ALERTS_DIVISOR = 8
_FOOTERS_DIVISOR = 16
_SPILLABLE_MIN_DIVISOR = 8
_DIMENSIONS_DIVISOR = 32  # of the whole limit
_CROWDED_BYTES_MIN = 512 * MIB  # a smaller state has no large queries and merges
_EXCESS_BYTES_MAX = by_memory(16 * MIB, 128 * MIB)  # over a budget, while a spill is under way


def limit_bytes_of(setting: int) -> int | None:
    """Return the memory limit for a setting: the default for 0; None for `UNBOUNDED`."""
    if setting < 0:
        return None
    return setting or _DEFAULT_BYTES


def spillable_max(setting: int) -> int | None:
    """Return the spillable memory of a store that has no other state; None if there is no limit."""
    return limit_bytes_of(setting) if setting else _DEFAULT_SPILLABLE_BYTES


def small_limit_warning(setting: int) -> str:
    """Return a warning if a setting is too small to work well, and otherwise ""."""
    memory = limit_bytes_of(setting)
    if memory is None or memory >= SMALL_BYTES:
        return ""
    return (
        f"memory_bytes is {setting}: this little memory makes everything slow, because nearly all data is "
        f"spilled; set at least {SMALL_BYTES} (16 MiB), 0 to follow the machine's memory, or {UNBOUNDED} "
        "for no limit"
    )


def cell_budget(setting: int) -> int | None:
    """Return the budget for cells and sets; None if there is no limit."""
    memory = spillable_max(setting)
    return None if memory is None else memory // _CELLS_DIVISOR


def unspillable_limit(setting: int) -> int | None:
    """Return the limit for unspillable state; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else max(memory, UNSPILLABLE_LEAST_BYTES)


def spillable_bytes(memory_bytes: int, limit_bytes: int | None, other_bytes: int) -> int:
    """Return the spillable memory, which the budgets divide.

    Args:
        memory_bytes: the result of `spillable_max`.
        limit_bytes: the limit for all state together, or None.
        other_bytes: the memory of the state that has no budget.
    """
    left = memory_bytes if limit_bytes is None else min(limit_bytes - other_bytes, memory_bytes)
    return max(left, memory_bytes // _SPILLABLE_MIN_DIVISOR, 1)


def is_spilling_behind(spillable: int, *, cell_bytes: int, id_bytes: int) -> bool:
    """Return whether cells or event ids exceed their part of the spillable memory by more than is usual."""
    return (
        max(cell_bytes - spillable // _CELLS_DIVISOR, id_bytes - spillable // _IDS_DIVISOR)
        > _EXCESS_BYTES_MAX
    )


def is_crowded(limit_bytes: int | None, state_bytes: int) -> bool:
    """Return whether a large state leaves no room for the freed memory that `malloc` keeps for speed."""
    return limit_bytes is not None and state_bytes >= max(limit_bytes * 2 // 5, _CROWDED_BYTES_MIN)


def event_id_budget(setting: int, cell_bytes: int = 0) -> int | None:
    """Return the budget for remembered event ids, beside so many cells; None if there is no limit."""
    memory = spillable_max(setting)
    if memory is None:
        return None
    with_copy = cell_bytes * 4 // 3  # of one of four partitions, with its buffers
    left = memory // _CELLS_DIVISOR + memory // _IDS_DIVISOR - with_copy
    return max(min(left, memory // _IDS_DIVISOR), memory // _IDS_MIN_DIVISOR)


def alert_budget(setting: int) -> int | None:
    """Return the budget for alert records; None if there is no limit."""
    memory = spillable_max(setting)
    return None if memory is None else memory // _ALERTS_DIVISOR


def dimension_budget(setting: int) -> int | None:
    """Return the memory from which dimension values move to files; None if there is no limit."""
    memory = limit_bytes_of(setting)
    return None if memory is None else memory // _DIMENSIONS_DIVISOR


def footer_budget(setting: int) -> int | None:
    """Return the budget for parsed footers of archive files; None if there is no limit."""
    memory = spillable_max(setting)
    return None if memory is None else memory // _FOOTERS_DIVISOR
