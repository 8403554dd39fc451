"""Ranges of event time in which events count for another metric or account: those of a part, or of a joined account. Pure.

**Spans** are sorted, disjoint, half-open ranges in one list: start, end, start, end.
"""

from __future__ import annotations

from bisect import bisect_right

from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods import period_of
from tallymark_protocol.zones import ZoneTable


def open_since(schema: MetricSchema, zone: ZoneTable, sealing_ns: int) -> int:
    """Return where a metric's first billing period begins that isn't sealed at a time of the log."""
    if schema.grace_seconds is None:
        return 0
    end_ns = sealing_ns - schema.grace_seconds * 10**9  # a period is sealed once its end is further back
    if end_ns <= 0:
        return 0
    return max(period_of(end_ns - 1, schema.period_type, schema.billing_cycle_day, zone).start_ns, 0)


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
