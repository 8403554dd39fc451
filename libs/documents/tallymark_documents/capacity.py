"""The document of a store's memory and disk."""

from __future__ import annotations

import msgspec


class ResourceOut(msgspec.Struct, frozen=True, kw_only=True):
    """How full a store's memory or disk is."""

    used_bytes: int  # Of memory: the state that can't spill. Of a disk: the store's files.
    limit_bytes: int  # Of a disk: the used and the free space. 0 if it isn't known.
    kinds: dict[str, int]  # The bytes of each kind of state, or of file.
    daily_growth_bytes: int | None  # Null during the store's first three days.
    days_left: int | None  # Until it is full; null if nothing is known to grow.


class CapacityOut(msgspec.Struct, frozen=True, kw_only=True):
    """A store's memory and disk."""

    memory: ResourceOut
    disk: ResourceOut
    is_refusing: bool  # Whether the store refuses new accounts and values.
    warnings: dict[str, str]  # What needs an operator, by cause.
