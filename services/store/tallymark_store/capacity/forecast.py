"""Derives the long-term growth of a size from its daily samples. Pure.

Two patterns don't count as growth. A **step**, such as one import, happens once. A **sawtooth** rises through
each month, and falls when the month's state leaves memory. Medians ignore a step, and comparing each month
with the month before ignores a sawtooth.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections.abc import Sequence
from typing import Final

Series = Sequence[tuple[float, int]]  # the day and the bytes of each sample, the oldest first

MONTH_DAYS: Final = 31
_WEEK_DAYS: Final = 7
_INTERVALS_MIN: Final = 3  # the fewest intervals whose median ignores one outlier
_MONTHS_MAX: Final = 3


def daily_growth(series: Series) -> float | None:
    """Return the bytes by which a size grows in a day; None while there are too few samples."""
    recent = _weekly_slope(series)
    if recent is None:
        return None
    (first_day, first), (last_day, last) = series[0], series[-1]
    months = min(int(last_day - first_day) // MONTH_DAYS - 1, _MONTHS_MAX)
    if months < 2:
        # One month's growth may be a step, so the growth must also show in the last week.
        overall = _monthly_slopes(series, 1)[0] if months == 1 else (last - first) / (last_day - first_day)
        return max(min(recent, overall), 0.0)
    monthly = statistics.median_low(_monthly_slopes(series, months))
    # Add any new growth: the amount by which the last week is steeper than the same week a month earlier.
    usual = max(
        _weekly_slope(_samples_until(series, last_day - days)) or 0.0 for days in (28, MONTH_DAYS, 35)
    )
    return max(monthly + max(recent - max(usual, monthly), 0.0), 0.0)


def days_until(free_bytes: int, growth: float | None) -> int | None:
    """Return the whole days until the free space is used up, or None if there is no known growth."""
    if free_bytes <= 0:
        return 0
    return math.floor(free_bytes / growth) if growth is not None and growth >= 1 else None


def _weekly_slope(series: Series) -> float | None:
    """Return the median of the last week's daily changes."""
    if len(series) <= _INTERVALS_MIN:
        return None
    count = max(sum(day > series[-1][0] - _WEEK_DAYS + 0.5 for day, _ in series), _INTERVALS_MIN)
    pairs = itertools.pairwise(series[-count - 1 :])
    slopes = sorted(
        ((after - before) / max(end - start, 1), end - start) for (start, before), (end, after) in pairs
    )
    # Samples may be hours or weeks apart, so take the lower of the plain and the time-weighted median.
    elapsed = list(itertools.accumulate(days for _, days in slopes))
    return slopes[min((len(slopes) - 1) // 2, bisect.bisect_left(elapsed, elapsed[-1] / 2))][0]


def _monthly_slopes(series: Series, months: int) -> list[float]:
    """Return the daily growth from each month's minimum size to the next month's, the newest first."""
    lows = []
    for back in range(months + 1):
        end = series[-1][0] - back * MONTH_DAYS
        first = max(len(_samples_until(series, end - MONTH_DAYS)) - 1, 0)  # the last sample before the month
        lows.append(min(size for _, size in _samples_until(series, end)[first:]))
    return [(later - before) / MONTH_DAYS for later, before in itertools.pairwise(lows)]


def _samples_until(series: Series, last_day: float) -> Series:
    return [sample for sample in series if sample[0] <= last_day]
