"""Low-overhead instruments for hot paths: plain numbers that `telemetry` reads at each scrape.

Counters are plain `int` attributes of the objects that count. This module defines the only other instrument,
a histogram, which costs a binary search and two additions per observation. Instruments never lock or
allocate. Each instrument has one writer thread; a reader in another thread may see the latest observation in
one of the instrument's numbers but not yet in the other.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

_US: Final = 1_000
_MS: Final = 1_000_000
_S: Final = 1_000_000_000

# Upper ends of buckets, inclusive, in nanoseconds.
LATENCY_BOUNDS_NS: Final = (
    50 * _US,
    100 * _US,
    200 * _US,
    300 * _US,
    500 * _US,
    750 * _US,
    1 * _MS,
    2 * _MS,
    3 * _MS,
    5 * _MS,
    10 * _MS,
    20 * _MS,
    50 * _MS,
    100 * _MS,
    250 * _MS,
    500 * _MS,
    1 * _S,
    2 * _S,
    4 * _S,
    10 * _S,
    30 * _S,
)


class Histogram:
    """The number of observations in each bucket, and their sum.

    Attributes:
        bounds: upper ends of the buckets, inclusive, ascending; one more bucket takes larger observations.
        counts: observations by bucket, not cumulated; one longer than `bounds`.
        total: sum of all observations.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[int] = LATENCY_BOUNDS_NS) -> None:
        self.bounds = tuple(bounds)
        assert self.bounds, "a histogram has a bucket"
        assert all(low < high for low, high in zip(self.bounds, self.bounds[1:], strict=False)), "ascending"
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0

    def observe(self, value: int) -> None:
        """Take one observation, in the unit of the bounds."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.counts)


def count_in(counts: dict[int, int], key: int, n: int = 1) -> None:
    """Add `n` under a key, on rare paths.

    Keys may come from a peer, so beyond `_KEYS_MAX` new keys count under -1.
    """
    if key not in counts and len(counts) >= _KEYS_MAX:
        key = -1
    counts[key] = counts.get(key, 0) + n


_KEYS_MAX: Final = 64
