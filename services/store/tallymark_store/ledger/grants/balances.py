"""Computes the balances of an account's grants at an instant, without changing any row."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import (
    DEFAULT_PRIORITY,
    EVERY_DEFAULT,
    UNLIMITED,
    replaces_default,
)
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.windows import NOTHING, GrantWindows, Window
from tallymark_store.ledger.rules.rollover import Carried
from tallymark_store.ledger.storage.tables import UNUSED_OFFSET, WHOLE_GRANT, Row, grant_offset


class Balance(NamedTuple):
    """The balance of one grant, or of the default allowance, at an instant."""

    amount: int  # the amount of the current window; may be UNLIMITED
    used: int
    beyond: int  # the overage in the current window
    starts_ns: int
    expires_ns: int
    window: Period
    every: int  # encodes how often the grant resets, as in the core's `tm_grant`
    offset: int  # the offset of the event that created the grant; -1 for the default allowance
    overage_max: int = 0  # the overage that takes may cause; 0: the limit is hard; may be UNLIMITED
    past: Window | None = None
    carried: int = 0  # the part of `amount` that is rollover
    granted: int = 0  # the nominal amount; less than `amount` if the grant was lowered below `used`
    rollover: Carried = ()  # `carried`, by the months that are left of it
    priority: int = DEFAULT_PRIORITY


# The bits of `FeatureBalance.draws_on`. Two events compete for the same amounts if they have a bit in common.
PRESENT: Final = 1  # the running windows of the grants that are in force
PAST: Final = 2  # ended windows and expired grants, on which only late events draw


class FeatureBalance(NamedTuple):
    """What an account has left of a feature for one event, summed over the grants in force."""

    left: int  # may be UNLIMITED; NOTHING if no grant and no default allowance is in force
    resets_ns: int  # when the next grant resets
    over: int  # the overage so far
    overage_max: int  # the overage that takes may cause; may be UNLIMITED
    held: int = 0  # how much of these grants is held by reservations
    draws_on: int = PRESENT  # the amounts on which the event can draw: PRESENT, PAST, or both
    reserved: int = 0  # all reservations that count towards caps, including those on ended amounts
    # The event is older than the windows in a grant's row, so `left` and `over` leave that grant out.
    is_too_old: bool = False


def balance_covers(balance: FeatureBalance, taken: int, cost: int) -> bool:
    """Return whether a balance covers a cost, after the payload's earlier events have `taken` an amount."""
    left, _, over, overage_max, held, _, _, _ = balance
    if cost <= left - held - taken:
        return True
    if left == NOTHING:
        return False
    if UNLIMITED in {left, overage_max}:
        return True
    return cost <= max(left + max(overage_max - over, 0) - held - taken, 0)


def grant_balances_of(grants: Iterable[Row], windows: GrantWindows, now_ns: int) -> list[Balance]:
    """Return the balance of each of an account's grants at `now_ns`, which is not before the last record."""
    rows = [(int(grant["every"]), grant) for grant in grants]  # numpy's numbers are slow to read and compare
    has_default = windows.default.amount != NOTHING
    if has_default and all(every != EVERY_DEFAULT for every, _ in rows):
        unused = np.zeros(1, WHOLE_GRANT)[0]
        unused["every"], unused["expires_ns"] = EVERY_DEFAULT, TIME_END_NS
        rows.append((EVERY_DEFAULT, unused))
    found = []
    for every, grant in rows:
        is_default = every == EVERY_DEFAULT
        if (is_default and not has_default) or grant["offset"] == UNUSED_OFFSET:
            continue
        (period, amount, used, beyond, plan), past = windows.latest_windows(grant, now_ns)
        overage_max = int(grant["overage_max"]) if plan is None else plan.overage_max
        granted = amount
        if amount != UNLIMITED:
            # If the amount was lowered, the part that was already used stays granted.
            amount = max(amount, min(used, limits.VALUE_MAX))
        found.append(
            Balance(
                amount,
                used,
                beyond,
                int(grant["starts_ns"]),
                int(grant["expires_ns"]),
                period,
                every,
                grant_offset(grant),
                windows.default.overage_max if is_default else overage_max,
                past,
                0 if plan is None else sum(one for _, one in plan.carried),
                granted,
                () if plan is None else plan.carried,
                DEFAULT_PRIORITY + int(grant["priority"]),
            )
        )
    return found


def balances_in_force(found: list[Balance], now_ns: int) -> list[Balance]:
    """Return the balances of the grants in force, and of the default allowance unless a grant replaces it."""
    granted = [
        one for one in found if one.every != EVERY_DEFAULT and one.starts_ns <= now_ns < one.expires_ns
    ]
    if any(replaces_default(one.every) for one in granted):
        return granted
    return granted + [one for one in found if one.every == EVERY_DEFAULT]


def feature_balance_of(
    found: list[Balance], now_ns: int, time_ns: int, *, tracks_usage: bool
) -> FeatureBalance:
    """Sum up the balances of an account's grants for an event at `time_ns`.

    The core's `tm_read_balance` is the fast path. This function also handles ended windows and late events.
    """
    running = balances_in_force(found, now_ns)
    ends = [one.window.end_ns for one in running if one.window.end_ns < one.expires_ns]
    in_force = balances_in_force(found, min(time_ns, now_ns)) if tracks_usage else running
    lefts, overage_maxima, over, draws_on, is_too_old = [], [], 0, 0, False
    for one in in_force:
        window = (
            Window(one.window, one.amount, one.used, one.beyond)
            if one.window.start_ns <= time_ns
            else one.past
        )
        if window is not None and window.period.start_ns <= time_ns:
            lefts.append(UNLIMITED if window.amount == UNLIMITED else max(window.amount - window.used, 0))
            overage_maxima.append(one.overage_max)
            over += window.beyond
            if window is one.past and one.carried and UNLIMITED not in {one.amount, window.amount}:
                # The window's remainder has rolled over, and may have been used since.
                lefts[-1] = min(lefts[-1], max(one.amount - one.used, 0))
                draws_on |= PAST | PRESENT
            elif window is one.past or one not in running:
                draws_on |= PAST
            elif lefts[-1] or one.overage_max:
                draws_on |= PRESENT
        # The row no longer has the event's window, so assume that nothing is left unless the grant is
        # unlimited.
        elif tracks_usage:
            lefts.append(min(one.amount, 0))
            overage_maxima.append(min(one.overage_max, 0))
            is_too_old = True
    left = _sum_amounts(lefts) if in_force else NOTHING
    return FeatureBalance(
        left,
        min(ends, default=TIME_END_NS),
        min(over, limits.VALUE_MAX),
        _sum_amounts(overage_maxima),
        draws_on=(draws_on or PAST) if time_ns < now_ns and tracks_usage else PRESENT,
        is_too_old=is_too_old,
    )


def next_usable_grant_ns(found: list[Balance], now_ns: int) -> int:
    """Return when another grant or the default allowance next becomes usable; TIME_END_NS if none does."""
    running = balances_in_force(found, now_ns)
    for change_ns in sorted(
        {ns for one in found for ns in (one.starts_ns, one.expires_ns) if now_ns < ns < TIME_END_NS}
    ):
        for one in balances_in_force(found, change_ns):
            if one not in running and (one.amount or one.overage_max):
                is_spent = one.amount != UNLIMITED and one.used >= one.amount and not one.overage_max
                return max(change_ns, one.window.end_ns) if is_spent else change_ns
    return TIME_END_NS


def _sum_amounts(amounts: list[int]) -> int:
    return UNLIMITED if UNLIMITED in amounts else min(sum(amounts), limits.VALUE_MAX)
