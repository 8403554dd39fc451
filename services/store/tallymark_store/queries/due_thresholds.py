"""Determines which totals of a time-weighted metric have reached a threshold, and when to check again.

Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from tallymark_protocol.model import AlertThreshold
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.queries.time_weighted_accounts import AllLevelChanges

TOTAL_MAX: Final = 2**126 - 1  # the largest total that the core compares with thresholds


class Due(NamedTuple):
    """The result of checking all accounts in one billing period."""

    totals: dict[int, int]  # by account: the total, rounded down, if it has reached a new threshold
    next_ns: int  # no threshold is reached before this time, unless a level changes


def next_threshold_value(thresholds: Sequence[AlertThreshold], total: int) -> int:
    """Return the lowest total above `total` that raises an alert, or TOTAL_MAX + 1 if there is none."""
    values = [
        (max(total, 0) // one.value + 1) * one.value if one.recurring else one.value
        for one in thresholds
        if not one.retired
    ]
    return min((value for value in values if value > total), default=TOTAL_MAX + 1)


def check_thresholds(
    changes: AllLevelChanges,
    thresholds: Sequence[AlertThreshold],
    written: Mapping[int, int],
    is_apart: Callable[[int], bool] | None,
    *,
    unit_ns: int | None,
    now_ns: int,
) -> Due:
    """Check the totals of all accounts against a metric's thresholds.

    Args:
        changes: the level changes of one billing period.
        thresholds: the metric's thresholds.
        written: by account, the total that is already in the log.
        is_apart: returns whether an account gets no alerts in this period; None: all accounts get them.
        unit_ns: the shortest length of the metric's time unit in the period; None: totals are averages.
        now_ns: the time up to which the totals count.
    """
    totals, lowest = {}, next_threshold_value(thresholds, 0)
    written_accounts = np.fromiter(written, np.uint64, len(written))
    # A change with a future event time may take effect at any moment, so the next check is due at once.
    next_ns = now_ns if changes.last_ns > now_ns else TIME_END_NS
    for found in changes.by_account():
        dividends, divisor = (
            (found.amounts_ns, found.length_ns) if unit_ns is None else (found.dividends, found.divisor)
        )
        if not divisor:  # the period begins at this instant
            return Due({}, now_ns)
        is_watched = np.ones(len(found.accounts), np.bool_)
        if is_apart is not None:
            is_watched[:] = [not is_apart(account) for account in found.accounts.tolist()]
        accounts, amounts, dividends = (
            found.accounts[is_watched],
            found.amounts[is_watched],
            dividends[is_watched],
        )
        values = np.full(len(accounts), lowest, object)  # each account's next threshold value
        for index in np.flatnonzero(
            (dividends >= lowest * divisor) | np.isin(accounts, written_accounts)
        ).tolist():
            account, total = int(accounts[index]), min(dividends[index] // divisor, TOTAL_MAX)
            values[index] = next_threshold_value(thresholds, written.get(account, 0))
            if total >= values[index]:
                totals[account], values[index] = total, next_threshold_value(thresholds, total)
        # The rate, per nanosecond, at which each total approaches its next threshold value.
        speeds = amounts - values if unit_ns is None else amounts
        rises = speeds > 0
        if rises.any():
            waits = (values[rises] * divisor - dividends[rises]) // speeds[rises]
            next_ns = min(
                next_ns, now_ns + (waits.min() if unit_ns is None else waits.min() * unit_ns // divisor)
            )
    return Due(totals, next_ns)
