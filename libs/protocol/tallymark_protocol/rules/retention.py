"""The rules of retention: which settings are allowed, and how far they let the horizons move (ADR 52).

Pure.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.horizons import SEALED_NS, Horizons
from tallymark_protocol.periods.zones import TIME_END_NS

# Between the announcement of horizons and the deletion. Changes that were under way finish and are reviewed
# meanwhile.
NOTICE_NS: Final = DAY_NS


class Retention(NamedTuple):
    """The settings: how many closed months are kept. 0 keeps everything, or days for as long as the rest."""

    daily_months: int = 0
    months: int = 0

    def __str__(self) -> str:
        return f"retain_daily_months = {self.daily_months}, retain_months = {self.months}"

    @property
    def months_with_days(self) -> int:
        """How many closed months keep their days; 0: all."""
        return self.daily_months or self.months


def check_retention(retention: Retention) -> None:
    """Refuse settings that contradict each other, or are dangerously short. Raises InvalidRequestError."""
    bounds = (
        ("retain_daily_months", limits.RETAIN_DAILY_MONTHS_MIN, "late events and senders reach back 35 days"),
        ("retain_months", limits.RETAIN_MONTHS_MIN, "a yearly term or allowance needs its whole year"),
    )
    for months, (name, least, reason) in zip(retention, bounds, strict=True):
        if months and not least <= months <= limits.RETAIN_MONTHS_MAX:
            raise InvalidRequestError(
                f"{name} must be 0 (off) or {least} to {limits.RETAIN_MONTHS_MAX}, not {months}"
                + (f": {reason}" if 0 < months < least else "")
            )
    if retention.daily_months > retention.months > 0:
        raise InvalidRequestError(
            f"retain_daily_months ({retention.daily_months}) must not exceed retain_months "
            f"({retention.months}), "
            "which deletes the days as well"
        )


def longest(settings: Iterable[Retention]) -> Retention:
    """Return the settings that delete only what each of some settings deletes."""
    counts = [(one.months_with_days, one.months) for one in settings] or [(0, 0)]
    daily_months, months = (0 if 0 in column else max(column) for column in zip(*counts, strict=True))
    return Retention(0 if daily_months == months else daily_months, months)


def horizons_by_age(retention: Retention, now_ns: int) -> Horizons:
    """Return the horizons that would hold if every ended month counted."""
    month = month_number(now_ns)
    return Horizons(*(count and month - count for count in (retention.months_with_days, retention.months)))


def due_horizons(
    retention: Retention, counted: AbstractSet[int], now_ns: int, held_ns: int = TIME_END_NS
) -> Horizons:
    """Return the latest horizons that the settings allow.

    Args:
        retention: the settings.
        counted: the months that are closed, and have events. The months that a wrong clock skips have none.
        now_ns: the present.
        held_ns: nothing from this instant on may be sealed.
    """
    months = sorted((month for month in counted if month < month_number(now_ns)), reverse=True)
    last = month_number(held_ns - SEALED_NS) if held_ns >= SEALED_NS else 0
    counts = retention.months_with_days, retention.months
    return Horizons(*(min(months[count - 1], last) if 0 < count <= len(months) else 0 for count in counts))
