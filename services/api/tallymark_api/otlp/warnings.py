"""Records OTLP points that weren't counted or may be miscounted.

Exporters log little, so the screens show these warnings. Pure.
"""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

import msgspec

from tallymark_protocol.periods.instants import rfc3339

_KEPT_MAX: Final = 200
_KEPT_NS: Final = 24 * 3_600 * 10**9
_TYPE_MAX: Final = 200  # characters
_VALUE_MAX: Final = 10**30


class TelemetryNote(msgspec.Struct, frozen=True, kw_only=True):
    """Points of one type that weren't counted, or may be miscounted, for the same reason."""

    type: str  # The type, as it would appear in a metric's `source`.
    metric: str | None  # null: no metric counts the type.
    detail: str
    points: int
    usage: str | None  # The sum of the points' values, if only the account is missing.
    last_at: str


class _Tally(msgspec.Struct):
    points: int = 0
    usage: Decimal | None = None
    last_ns: int = 0


class Notes:
    """Counts points by type, metric and cause. A cause names no account."""

    def __init__(self) -> None:
        self._tallies: dict[tuple[str, str | None, str], _Tally] = {}  # the latest last

    def add(self, kind: str, metric: str | None, cause: str, points: int = 1, usage: Any = None) -> None:
        """Count points."""
        key = kind[:_TYPE_MAX], metric, cause
        tally = self._tallies.pop(key, _Tally())
        self._tallies[key] = tally
        tally.points += points
        if type(usage) in {int, Decimal} and abs(usage) < _VALUE_MAX:
            tally.usage = (tally.usage or Decimal()) + usage
        if len(self._tallies) > _KEPT_MAX:
            del self._tallies[next(iter(self._tallies))]

    def merge(self, other: Notes, now_ns: int) -> None:
        """Count the points of an export."""
        for key, tally in other._tallies.items():
            self.add(*key, tally.points, tally.usage)
            self._tallies[key].last_ns = now_ns

    def latest(self, now_ns: int) -> list[TelemetryNote]:
        """Return the causes that have occurred in the last day, the latest first."""
        return [
            TelemetryNote(
                type=kind,
                metric=metric,
                detail=cause,
                points=tally.points,
                usage=None if tally.usage is None else f"{tally.usage:.6f}".rstrip("0").rstrip("."),
                last_at=rfc3339(tally.last_ns),
            )
            for (kind, metric, cause), tally in reversed(self._tallies.items())
            if tally.last_ns >= now_ns - _KEPT_NS
        ]
