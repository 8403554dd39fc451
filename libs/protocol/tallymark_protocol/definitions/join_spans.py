"""Event-time ranges in which events count for another metric or another account. Pure.

The events are those of a part, or of a joined account.

**Spans** are sorted, disjoint, half-open ranges in one flat list: start, end, start, end.
"""

from __future__ import annotations

from bisect import bisect_right


def clipped(buckets: list[tuple[int, int]], spans: list[int]) -> tuple[list[tuple[int, int]], list[int]]:
    """Return the pieces of sorted buckets that lie in spans, and by piece the number of its bucket."""
    pieces: list[tuple[int, int]] = []
    numbers: list[int] = []
    for number, (start, end) in enumerate(buckets):
        # From the first span that ends behind the bucket's start.
        for at in range(bisect_right(spans, start) & ~1, len(spans), 2):
            if spans[at] >= end:
                break
            low, high = max(start, spans[at]), min(end, spans[at + 1])
            if low < high:
                pieces.append((low, high))
                numbers.append(number)
    return pieces, numbers
