"""Rollover: how much of a month's allowance is carried into the next month. Pure.

A month has its **own** amount, and the amounts that were **carried** into it. A carried amount is stored with
its months left, the running month included. At the end of a month:

1. The carried amounts become a month older, and those without months left expire.
2. The own amount is added, for `Rollover.months`. Without a rollover it expires.
3. The excess over `Rollover.max` expires, beginning with the units that would expire first.
4. The month's usage is subtracted: first from the units that have just expired, then in order of expiry.

A yearly allowance follows the same rules at the end of a year, at which its amounts become 12 months older.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.model import Rollover
from tallymark_store.ledger.rules.phases import Int64

Carried = tuple[tuple[int, Int64], ...]  # pairs of months left and amount, sorted by months left

FOREVER: Final = limits.ROLLOVER_MONTHS_MAX + 1  # the months left of an amount that doesn't expire


def rollover_after_window(
    carried: Carried,
    rollover: Rollover | None,
    *,
    own: int,
    used: int,
    months: int,
    is_by_expiry: bool,
) -> Carried:
    """Return the rollover from a window into the next window, which ages the amounts by `months`.

    If the own amount is UNLIMITED, usage doesn't draw on the carried amounts. `is_by_expiry` is False for a
    month from before rules version 13, whose usage drew on the carried amounts first, even if the own amount
    expired before them.
    """
    if own == UNLIMITED:
        own = used = 0
    if not is_by_expiry:
        own, carried, used = max(own - max(used - total(carried), 0), 0), _subtract_earliest(carried, used), 0
    left = unexpired_rollover(carried, rollover, own=own, months=months)
    expired = total(carried) + own - total(left)
    return _subtract_earliest(left, max(used - expired, 0))


def unexpired_rollover(carried: Carried, rollover: Rollover | None, *, own: int, months: int) -> Carried:
    """Return the rollover from a window without usage, which ages the amounts by `months`."""
    left = _age_by_months(carried, months)
    if rollover is not None:
        left = _add_carried(left, [(rollover_months(rollover), own)])
    return _limit_to_max(left, rollover)


def rollover_after_unused_months(
    carried: Carried, rollover: Rollover | None, *, own: int, count: int
) -> Carried:
    """Return the rollover after `count` whole months without usage, as repeated `rollover_after_window` does.

    Applying `Rollover.max` once at the end is enough, because it always keeps the units that expire last.
    """
    left = _age_by_months(carried, count)
    if rollover is not None and own != UNLIMITED:
        if rollover.months:
            ages = range(min(count, rollover.months))
            left = _add_carried(left, [(rollover.months - age, own) for age in ages])
        else:
            left = _add_carried(left, [(FOREVER, own * count)])
    return _limit_to_max(left, rollover)


def total(carried: Carried) -> int:
    """Return the sum of the carried amounts."""
    return sum(amount for _, amount in carried)


def rollover_months(rollover: Rollover) -> int:
    """Return for how many months the unused part of a month's own amount is carried."""
    return rollover.months or FOREVER


def _subtract_earliest(carried: Carried, removed: int) -> Carried:
    """Return the carried amounts less `removed` units, which come from the amounts that expire first."""
    left = []
    for months, amount in carried:
        if amount > removed:
            left.append((months, amount - removed))
        removed = max(removed - amount, 0)
    return tuple(left)


def _age_by_months(carried: Carried, count: int) -> Carried:
    """Return the carried amounts as they are `count` months later."""
    return tuple(
        (FOREVER if months == FOREVER else months - count, amount)
        for months, amount in carried
        if months == FOREVER or months > count
    )


def _add_carried(carried: Carried, added: Iterable[tuple[int, int]]) -> Carried:
    """Return the carried amounts plus `added`. Amounts that expire together are merged."""
    amounts = dict(carried)
    for months, amount in added:
        if amount:
            amounts[months] = amounts.get(months, 0) + amount
    return tuple(sorted(amounts.items()))


def _limit_to_max(carried: Carried, rollover: Rollover | None) -> Carried:
    """Return the carried amounts, reduced to `Rollover.max`."""
    most = limits.VALUE_MAX
    if rollover is not None and rollover.max is not None:
        most = min(rollover.max, most)
    return _subtract_earliest(carried, max(total(carried) - most, 0))
