"""Keeps monthly caps of one shape from sharing a count once their months have different starts. Pure.

Caps of one shape share a count if their months begin with a billing month. A subscription's month can outlast
that billing month. For example, a new anchor makes it last from 1 March to 20 April. Its caps then keep the
shared count, and the caps of the billing month from 1 April get a count of their own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tallymark_protocol.definitions.caps import shape_of
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.rules.cap_months import PlanMonth

# Returns the caps of an account's subscriptions at an instant, each with its month.
PlanCapsAt = Callable[[int], Sequence[tuple[Cap, PlanMonth | None]]]


def month_beside_plans(
    cap: Cap, month: PlanMonth | None, billing_month: Period, plan_caps_at: PlanCapsAt, now_ns: int
) -> PlanMonth | None:
    """Return the month of a monthly cap, with a key if an earlier month still has the shared count.

    None stands for the billing month, unless the cap shares its count with a month that has another end.
    """
    if month and month.key:
        return month
    own = month or PlanMonth(billing_month, 0, has_all_usage=True)
    start_ns = own.period.start_ns
    if any(one.start_ns < start_ns for one in _sharing_months(cap, plan_caps_at(start_ns))):
        return own._replace(key=start_ns)
    return own if _sharing_months(cap, plan_caps_at(now_ns)) else month


def _sharing_months(cap: Cap, others: Sequence[tuple[Cap, PlanMonth | None]]) -> list[Period]:
    return [
        month.period
        for other, month in others
        if month and not month.key and shape_of(other, 0) == shape_of(cap, 0)
    ]
