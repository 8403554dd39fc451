"""Counts usage that isn't in the log towards an account's caps, for estimates and what-if. Read-only.

`Caps` has their windows. Only windows of a day or longer count, because the usage is known only by the day.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.definitions.caps import CapWindow, has_limit, window_of_cap
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_store.ledger.caps.sources import EffectiveCap

_WINDOW_DAYS: Final = {"day": 1, "week": 7, "month": 31}


class ReplayedCount(msgspec.Struct):
    """What is used in one window by the caps of one shape."""

    window: Period
    is_of_overage: bool
    used: int = 0


class CapRoom(NamedTuple):
    """A cap that applies to some usage, with its amount and its count for that usage."""

    cap: Cap
    amount: int
    tally: ReplayedCount
    window_days: int

    @property
    def left(self) -> int:
        """What is left of the cap."""
        return max(self.amount - self.tally.used, 0)


def window_days(window: CapWindow) -> int:
    """Return the most days that a cap's window has; 0 if it is shorter than a day."""
    return _WINDOW_DAYS.get(window.kind, 0 if window.length_ns < DAY_NS else -(-window.length_ns // DAY_NS))


class ReplayedCaps(ABC):
    """An account's caps of a feature during one replay. Calls must not go back in time.

    Attributes:
        until_ns: when the caps of the last call may change.
    """

    def __init__(self, account: int, feature_index: int) -> None:
        self._account, self._feature_index = account, feature_index
        self._held: list[tuple[EffectiveCap, CapWindow]] = []
        self.until_ns = 0
        self._counts: dict[object, ReplayedCount] = {}  # by shape and dimension value
        self._served: list[tuple[int, int, int]] = []  # the time, cost and overage of each call of `add`

    @abstractmethod
    def _caps_at(self, time_ns: int) -> tuple[list[EffectiveCap], int]:
        """Return the caps to replay from an instant on, and until when."""

    @abstractmethod
    def _window_at(self, held: EffectiveCap, time_ns: int) -> Period:
        """Return `Caps.window_at`."""

    def _open_count(self, held: EffectiveCap, window: Period) -> ReplayedCount:
        """Return the count of a window, as it is before any replayed usage."""
        return ReplayedCount(window, held.is_budget)

    def held_at(self, time_ns: int) -> list[tuple[EffectiveCap, CapWindow]]:
        """Return the replayed caps that the account has at an instant, each with its kind of window."""
        if time_ns >= self.until_ns:
            held, self.until_ns = self._caps_at(time_ns)
            self._held = [(one, window_of_cap(one.cap)) for one in held]
        return self._held

    def rooms(self, time_ns: int, properties: Mapping[str, str]) -> list[CapRoom]:
        """Return the caps that limit usage with some properties, in which "" is a missing value."""
        found = []
        for held, kind in self.held_at(time_ns):
            cap = held.cap
            if not has_limit(cap) or any(
                properties[key] not in {"", value} for key, value in cap.where.items()
            ):
                continue
            value = properties[cap.per] if cap.per else ""
            amount = cap.amounts.get(value, cap.amount)
            if cap.if_missing == "refuse" and not all(
                properties[key] for key in (cap.per, *cap.where) if key
            ):
                amount = 0
            if amount is not None:
                found.append(CapRoom(cap, amount, self._count(held, kind, value, time_ns), window_days(kind)))
        return found

    def _count(self, held: EffectiveCap, kind: CapWindow, value: str, time_ns: int) -> ReplayedCount:
        cap = held.cap
        key = kind, cap.per, *cap.where.items(), cap.counts, held.month.key if held.month else 0, value
        count = self._counts.get(key)
        if count is not None and held.month:  # a new anchor can move the month's end, or begin a new month
            is_same = count.window.start_ns == held.month.period.start_ns
            count.window = held.month.period if is_same else Period(0, 0)
        if count is None or count.window.end_ns <= time_ns:
            count = self._counts[key] = self._open_count(held, self._window_at(held, time_ns))
            # These caps also count the window's usage from before the account had them.
            if count.is_of_overage or held.counts_all_usage:
                for served_ns, cost, over in reversed(self._served):
                    if served_ns < count.window.start_ns:
                        break
                    count.used += over if count.is_of_overage else cost
        return count

    def add(self, rooms: Sequence[CapRoom], time_ns: int, *, cost: int, over: int) -> None:
        """Count served usage, of which `over` is overage."""
        self._served.append((time_ns, cost, over))
        for count in {id(room.tally): room.tally for room in rooms}.values():
            count.used += over if count.is_of_overage else cost
