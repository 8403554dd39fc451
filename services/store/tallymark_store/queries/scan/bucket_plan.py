"""Plans how a bucket is computed: from a period cell, from day cells plus raw events, or from raw events.

A bucket that begins before the metric's first event, or ends after its last event, uses the whole first or
last day (or period). "This month until now" therefore needs no raw events.
"""

import itertools
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import BucketPlan
from tallymark_core.library import core
from tallymark_store.fold.metrics.schemas import SchemaArrays

Ints = npt.NDArray[np.int64]

Interval = tuple[int, int, int]
"""Event times [start, end) and the number of the bucket that they count for."""


def to_columns(rows: Sequence[tuple[int, ...]], width: int) -> Ints:
    """Transpose rows of numbers into contiguous columns. Raises OverflowError."""
    numbers = np.fromiter(itertools.chain.from_iterable(rows), np.int64, len(rows) * width)
    return np.ascontiguousarray(numbers.reshape(len(rows), width).T)


def overlap_intervals(low: Ints, high: Ints, starts: Ints, ends: Ints) -> npt.NDArray[np.bool_]:
    """Return which inclusive ranges [low, high] overlap any sorted, disjoint interval [start, end)."""
    # A range overlaps an interval if more intervals start at or before `high` than end at or before `low`.
    return starts.searchsorted(high, side="right") > ends.searchsorted(low, side="right")


def raw_intervals(
    bucket: int, bounds: tuple[int, int], plan_row: list[int], days: Sequence[tuple[int, int]]
) -> list[Interval]:
    """Return the ranges of a bucket that need raw events: its edges, and the `days` with incomplete cells."""
    edges = [(plan_row[BucketPlan.HEAD_START], plan_row[BucketPlan.HEAD_END])]
    # A whole day may extend beyond the bucket, if it has no events there. The scan's intervals must not.
    edges += [(max(start, bounds[0]), min(end, bounds[1])) for start, end in days]
    edges.append((plan_row[BucketPlan.TAIL_START], plan_row[BucketPlan.TAIL_END]))
    return [(start, end, bucket) for start, end in edges if start < end]


def raw_edge_intervals(plan: Ints) -> list[Interval]:
    """Return the ranges of all buckets that need raw events, assuming that all day cells are complete."""
    found = []
    for start, end in (
        (BucketPlan.HEAD_START, BucketPlan.HEAD_END),
        (BucketPlan.TAIL_START, BucketPlan.TAIL_END),
    ):
        buckets = np.flatnonzero((plan[:, BucketPlan.IS_PERIOD] == 0) & (plan[:, start] < plan[:, end]))
        found.append(np.column_stack((plan[buckets, start], plan[buckets, end], buckets)))
    joined = np.concatenate(found)
    return [(start, end, bucket) for start, end, bucket in joined[np.argsort(joined[:, 0])].tolist()]


def plan_buckets(
    arrays: SchemaArrays,
    slot: int,
    starts: Ints,
    ends: Ints,
    times: tuple[int, int],
    *,
    use_period: bool,
    use_days: bool,
) -> Ints:
    """Return a `BucketPlan` row for each of the buckets [starts, ends).

    `times` is a half-open range, from 0 or later, that contains all event times. `use_period` allows period
    cells, which have no dimensions. `use_days` says that the metric has day cells.
    """
    plan = np.zeros((len(starts), BucketPlan.WORDS), np.int64)
    core.plan_buckets(arrays.native, slot, starts, ends, len(starts), *times, use_period, use_days, plan)
    return plan
