"""Adds up the balances of an account's grants to its entitlement. Pure."""

from __future__ import annotations

from typing import NamedTuple

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT, UNLIMITED
from tallymark_protocol.messages import EntitlementResult, GrantBalance
from tallymark_protocol.periods.zones import TIME_END_NS


class BalanceSums(NamedTuple):
    """The sums over the grants in force, in their windows. None stands for unlimited."""

    is_allowed: bool
    amount: int | None
    left: int | None  # without what reservations hold
    used: int
    overage: int
    overage_max: int | None  # 0: the limit is hard
    carried: int
    resets_ns: int  # TIME_END_NS: no grant resets
    period_used: int  # including the next field
    period_overage: int
    period_amount: int | None  # what the running period has covered, plus what is unused


def sums_of(found: EntitlementResult) -> BalanceSums:
    """Return what an account may use by its grants in force, or else by the feature's default allowance."""
    granted = [one for one in found.grants if one.every != EVERY_DEFAULT and is_in_force(one, found.now_ns)]
    in_force = granted or [one for one in found.grants if one.every == EVERY_DEFAULT]
    amount = unused = used = overage = overage_max = carried = 0
    is_unlimited, has_overage_max, resets_ns = False, True, TIME_END_NS
    for one in in_force:
        own = int128.from_bytes(one.used)
        amount += one.amount
        unused += max(one.amount - own, 0)
        used += own
        overage += int128.from_bytes(one.beyond)
        overage_max += one.overage_max
        carried += one.carried
        is_unlimited |= one.amount == UNLIMITED
        has_overage_max &= one.overage_max != UNLIMITED
        if one.every and one.window_end_ns < one.expires_ns:
            resets_ns = min(resets_ns, one.window_end_ns)
    left = None if is_unlimited else max(unused - found.held, 0)
    has_left = is_unlimited or not has_overage_max or unused + max(overage_max - overage, 0) > found.held
    is_capped = "usage" in found.full_caps or ("overage" in found.full_caps and left == 0)
    period_used, period_overage = found.period or (used + overage, overage)
    return BalanceSums(
        bool(in_force) and has_left and not is_capped,
        None if is_unlimited else amount,
        left,
        used,
        overage,
        overage_max if has_overage_max else None,
        carried,
        resets_ns,
        period_used,
        period_overage,
        None if is_unlimited else amount and period_used - period_overage + unused,
    )


def is_in_force(balance: GrantBalance, now_ns: int) -> bool:
    """Return whether a grant has started, and hasn't expired."""
    return balance.starts_ns <= now_ns < balance.expires_ns
