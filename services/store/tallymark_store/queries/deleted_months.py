"""Refuses reads that need cells or raw events which retention has deleted (ADR 52).

A read's bucket plan decides, not its range: a period that ends after the horizon is answered, wherever it
begins. A range before the partition's first event is answered too, because its plan is empty.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import BucketPlan
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.late_events import earliest_load_event_ns

IntArray = npt.NDArray[np.int64]

_DAYS: Final = (BucketPlan.DAYS_START, BucketPlan.DAYS_END)
_EDGES: Final = ((BucketPlan.HEAD_START, BucketPlan.HEAD_END), (BucketPlan.TAIL_START, BucketPlan.TAIL_END))


def period_horizon_ns(fold: Fold, slot: int) -> int:
    """Return a time such that the metric's periods that end by then are deleted; 0 if none is deleted."""
    return fold.rules.horizons.periods_ns(fold.schemas.record(slot).schema)


def check_period_retained(fold: Fold, slot: int, end_ns: int) -> None:
    """Refuse to read the cell of a deleted period, given its end. Raises InvalidRequestError."""
    if end_ns <= period_horizon_ns(fold, slot):
        raise fold.rules.horizons.deleted_error()


def check_plan_retained(fold: Fold, slot: int, plan: IntArray) -> None:
    """Refuse a bucket plan that needs deleted cells or events. Raises InvalidRequestError."""
    if (error := deleted_data_error(fold, slot, plan)) is not None:
        raise error


def deleted_data_error(fold: Fold, slot: int, plan: IntArray) -> InvalidRequestError | None:
    """Return the error for a bucket plan that needs deleted cells or events, or None."""
    horizons, schemas = fold.rules.horizons, fold.schemas
    if not horizons.daily_month:
        return None
    schema = schemas.record(slot).schema
    days_ns, periods_ns = horizons.days_ns(schema), horizons.periods_ns(schema)
    if earliest_load_event_ns(fold.bills.flags, schemas, fold.rules, slot) >= days_ns:
        return None
    kept_ns = periods_ns if schema.aggregation.counts_distinct else schemas.day_of(slot, days_ns)[0]
    is_period = plan[:, BucketPlan.IS_PERIOD] != 0
    periods, others = plan[is_period, BucketPlan.PERIOD_START], plan[~is_period]
    if periods_ns and (
        (periods < schemas.period_of(slot, periods_ns)[0]).any()
        or any(_any_range_starts_before(others, *edge, periods_ns) for edge in _EDGES)
    ):
        return horizons.deleted_error(kept_ns)
    if periods_ns and _any_range_starts_before(others, *_DAYS, schemas.day_of(slot, periods_ns)[0]):
        return horizons.deleted_error(kept_ns)
    if _any_range_starts_before(others, *_DAYS, kept_ns):
        return horizons.days_deleted_error(kept_ns)
    return None


@contextlib.contextmanager
def explaining_retention(fold: Fold) -> Iterator[None]:
    """Replace the archive's error for dropped events by the error of retention, if their months are deleted.

    The archive doesn't know why it has dropped events, and its error says that their totals are kept.
    """
    try:
        yield
    except InvalidRequestError as error:
        horizons, end_ns = fold.rules.horizons, error.details.get("end_ns")
        if error.code == ErrorCode.EVENTS_DROPPED and type(end_ns) is int and end_ns <= horizons.start_ns:
            raise horizons.deleted_error() from error
        raise


def _any_range_starts_before(plan: IntArray, start: int, end: int, time_ns: int) -> bool:
    """Return whether any non-empty range in the plan's columns `start` and `end` starts before a time."""
    return bool(((plan[:, start] < plan[:, end]) & (plan[:, start] < time_ns)).any())
