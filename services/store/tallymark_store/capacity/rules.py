"""Decides what a store refuses and what it warns of, from the figures of its memory and disk. Pure.

Only unspillable state counts, because all other state is spilled to make space. By its fraction of the limit:

    80 %     a warning, and new dimension values are rationed by account (`value_room`)
    90 %     new accounts and new dimension values are refused, except those of accounts that pay
    100 %    also new values of sets, if the sets take a tenth of the limit; and all growth of an account that
             holds a twentieth of the limit is rationed
    110 %    the reserve is gone: accounts that pay are refused too
    120 %    also new combinations of known values, if dimension values take a tenth of the limit

Earlier releases counted only sets and dimension values against `memory_bytes`, so an upgraded store may have
much more state than that. Until a store's state has once been below 80 % of the setting, its limit is
therefore the machine's memory, and the setting limits only these two kinds. Sets grow and shrink with the
month, so in a store that started with data they count only after a whole month below 80 %.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tallymark_protocol.limits import MONTH_NS_MAX
from tallymark_protocol.messages import Capacity, ResourceUse
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.rules.filling_limits import WARNING_FRACTION, Filling, warnings_of
from tallymark_store.capacity.memory_use import MemoryUse
from tallymark_store.immutable_files import REPAIR_ADVICE
from tallymark_store.partition.rations.restrictions import NOTHING, Refused

REFUSAL_FRACTION: Final = 0.9
RESERVE_FRACTION: Final = 1.1
_MACHINE_RESERVE_FRACTION: Final = 0.95  # if the limit is the machine's memory
WARNING_DAYS: Final = 30
SETS_DAYS: Final = MONTH_NS_MAX // DAY_NS  # long enough to include the end of a month
# Further refusals, which also affect existing accounts and known dimension values. Each entry has the
# refusal, the kind of state that it limits, and the fraction of the memory limit at which it begins.
_LAST_RESORTS: Final = ((Refused.SET_VALUES, "sets", 1.0), (Refused.COMBINATIONS, "dimension_values", 1.2))
_KIND_FRACTION: Final = 0.1  # a last resort applies only if its kind of state uses this part of the limit
_LARGE_FRACTION: Final = 0.05  # of the limit: an account that holds so much could use up the reserve
_NAMED_FRACTION: Final = 0.001  # of the limit: a warning names no account that holds less
_UNLIMITED_BYTES: Final = 2**60
_HYSTERESIS: Final = 0.95  # a refusal ends below this fraction of its threshold, to avoid flapping

CAUSES: Final = (
    "memory_full",
    "memory_high",
    "memory_growth",
    "memory_setting",
    "process_memory",
    "disk_high",
    "disk_growth",
    "damaged_files",
    "limit_high",
)
_MEMORY_ADVICE: Final = "raise memory_bytes and restart the store, or add stores"
_DISK_ADVICE: Final = "enlarge the disk, or set archive_url or a retention"


class Limits(NamedTuple):
    """The limits of a store's unspillable state, in bytes. None: there is no such limit."""

    setting: int | None  # derived from the setting `memory_bytes`
    machine: int | None  # the memory of the machine or container
    has_fitted: bool  # whether the state has ever been below `WARNING_FRACTION` of the setting
    counts_sets: bool = True

    @property
    def in_force(self) -> int | None:
        """The limit that the store enforces."""
        if self.setting is None or self.has_fitted:
            return self.setting
        return None if self.machine is None else max(self.machine, self.setting)

    @property
    def reserve_fraction(self) -> float:
        """The fraction of the limit at which the reserve for paying accounts ends."""
        return RESERVE_FRACTION if self.has_fitted else _MACHINE_RESERVE_FRACTION


def _bounded_sizes(use: MemoryUse, limits: Limits, fraction: float) -> list[tuple[int, float]]:
    """Return each size that has a limit, with its bound at a fraction of that limit."""
    sets, found = use.kinds["sets"], []
    if limits.in_force is not None:
        found.append(
            (use.unspillable_bytes - (0 if limits.counts_sets else sets), fraction * limits.in_force)
        )
    if limits.setting is not None:
        found.append((sets + use.kinds["dimension_values"], max(fraction, 1) * limits.setting))
    return found


def room_for_values(use: MemoryUse, limits: Limits) -> tuple[int, int]:
    """Return the bytes that are left until new values are refused, and how many last bytes are rationed."""
    left = [int(bound) - size for size, bound in _bounded_sizes(use, limits, REFUSAL_FRACTION)]
    return min(left, default=_UNLIMITED_BYTES), int(
        (REFUSAL_FRACTION - WARNING_FRACTION) * (limits.setting or 0)
    )


def reserve_bytes(use: MemoryUse, limits: Limits) -> int:
    """Return the size of the reserve, which begins where `room_for_values` ends."""
    left = [int(bound) - size for size, bound in _bounded_sizes(use, limits, limits.reserve_fraction)]
    return min(left, default=_UNLIMITED_BYTES) - room_for_values(use, limits)[0]


def decide_refusals(use: MemoryUse, limits: Limits, before: Refused) -> Refused:
    """Return which kinds of new data a store must refuse now. `before` is the previous result."""

    def reaches(size: int, bound: float, refusal: Refused) -> bool:
        return size >= bound * (_HYSTERESIS if refusal in before else 1)

    def is_full(fraction: float, refusal: Refused) -> bool:
        return any(reaches(size, bound, refusal) for size, bound in _bounded_sizes(use, limits, fraction))

    refused = NOTHING
    if is_full(REFUSAL_FRACTION, Refused.ACCOUNTS_AND_VALUES):
        refused |= Refused.ACCOUNTS_AND_VALUES
    if is_full(limits.reserve_fraction, Refused.PAYERS):
        refused |= Refused.PAYERS
    for refusal, kind, fraction in _LAST_RESORTS:
        if is_full(fraction, refusal) and reaches(
            use.kinds[kind], _KIND_FRACTION * (limits.setting or 0), refusal
        ):
            refused |= refusal
    return refused


def large_bytes(limits: Limits) -> int:
    """Return how much an account must hold to be large, and so rationed in the reserve's second half."""
    return _UNLIMITED_BYTES if limits.in_force is None else int(_LARGE_FRACTION * limits.in_force)


def capacity_warnings(
    capacity: Capacity,
    limits: Limits,
    refused: Refused,
    damage: Sequence[str] = (),
    largest: Sequence[tuple[str, int]] = (),
    fillings: Iterable[Filling] = (),
    *,
    rationed: Sequence[str] = (),
) -> dict[str, str]:
    """Return a warning text for each of the `CAUSES` that applies.

    `damage` describes each damaged file. `largest` has the accounts that hold the most, with their bytes.
    `fillings` are the partitions' other limits. `rationed` are accounts that were lately refused a value.
    """
    memory, disk, warnings = capacity.memory, capacity.disk, {}
    used = f"state that can't spill takes {_size_text(memory.used_bytes)} of {_size_text(memory.limit_bytes)}"
    mostly = f"mostly {capacity.largest_kind.replace('_', ' ')}"
    state = f"{used}, {mostly}; {_holders_and_advice(largest, memory.limit_bytes)}"
    of_rations = f"new dimension values of {', '.join(rationed)} were refused in the last 24 hours"
    if refused:
        what = "new accounts and dimension values"
        if Refused.SET_VALUES in refused:
            what = "new accounts, dimension values and unique values"
        reserve_end = _size_text(int(limits.reserve_fraction * memory.limit_bytes))
        payers = (
            "also for paying accounts"
            if Refused.PAYERS in refused
            else f"and from {reserve_end} on also for paying accounts"
        )
        warnings["memory_full"] = f"memory is full, so {what} are refused, {payers}: {state}"
    elif _is_nearly_full(memory):
        start = _size_text(int(REFUSAL_FRACTION * memory.limit_bytes))
        effect = f"so {of_rations}" if rationed else f"and new accounts are refused from {start} on"
        warnings["memory_high"] = f"memory is nearly full, {effect}: {state}"
    elif rationed:  # values take more memory until they move to their file
        warnings["memory_high"] = f"memory was nearly full, so {of_rations}: now {state}"
    if not refused and _will_be_full_soon(memory):
        warnings["memory_growth"] = f"memory {_forecast_text(memory)}, {mostly}; {_MEMORY_ADVICE}"
    if limits.setting and not limits.has_fitted and memory.used_bytes >= WARNING_FRACTION * limits.setting:
        warnings["memory_setting"] = (
            f"memory_bytes allows {_size_text(limits.setting)}, but state that can't spill takes "
            f"{_size_text(memory.used_bytes)} "
            "already, so the setting isn't enforced; raise it to at least "
            f"{_size_text(2 * memory.used_bytes)}"
        )
    if capacity.machine_bytes and capacity.process_bytes >= WARNING_FRACTION * capacity.machine_bytes:
        warnings["process_memory"] = (
            f"the process uses {_size_text(capacity.process_bytes)} of the "
            f"{_size_text(capacity.machine_bytes)} of its "
            "machine or "
            "container; add memory, or lower memory_bytes and restart the store"
        )
    if _is_nearly_full(disk):
        free = _size_text(disk.limit_bytes - disk.used_bytes)
        warnings["disk_high"] = f"the disk is nearly full: {free} are free; {_DISK_ADVICE}"
    if _will_be_full_soon(disk):
        warnings["disk_growth"] = f"the disk {_forecast_text(disk)}; {_DISK_ADVICE}"
    if damage:
        more = f" (and {len(damage) - 1:,} more)" if len(damage) > 1 else ""
        warnings["damaged_files"] = f"{damage[0]}{more}; {REPAIR_ADVICE}"
    if filled := warnings_of(fillings):
        warnings["limit_high"] = filled[0] + (f" (and {len(filled) - 1:,} more)" if len(filled) > 1 else "")
    return warnings


def _holders_and_advice(largest: Sequence[tuple[str, int]], limit_bytes: int) -> str:
    """Name the largest accounts, but no ordinary ones: erasing those would free next to nothing."""
    named = [
        f"{name} ({_size_text(size)})" for name, size in largest if size >= _NAMED_FRACTION * limit_bytes
    ]
    if named:
        erasing = "erase one that misuses your service with `tallymark accounts erase`"
        return f"the accounts that hold the most are {', '.join(named)}; {erasing}, {_MEMORY_ADVICE}"
    if largest:
        most = _size_text(largest[0][1])
        return f"it is spread over many accounts, with at most {most} each; {_MEMORY_ADVICE}"
    return _MEMORY_ADVICE


def _is_nearly_full(use: ResourceUse) -> bool:
    return 0 < WARNING_FRACTION * use.limit_bytes <= use.used_bytes


def _will_be_full_soon(use: ResourceUse) -> bool:
    return use.days_left is not None and use.days_left <= WARNING_DAYS and bool(use.daily_growth_bytes)


def _forecast_text(use: ResourceUse) -> str:
    days = "1 day" if use.days_left == 1 else f"{use.days_left} days"
    return f"will be full in {days}: it fills by {_size_text(use.daily_growth_bytes or 0)} a day"


def _size_text(count: int) -> str:
    if 0 < count < 50_000:
        return f"{count / 1e3:,.1f} KB"
    return f"{count / 1e9:,.1f} GB" if count >= 10**9 else f"{count / 1e6:,.1f} MB"
