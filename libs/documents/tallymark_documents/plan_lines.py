"""The JSON document for a plan line of a bill or of an adjustment."""

from __future__ import annotations

import msgspec

import tallymark
from tallymark_documents import values
from tallymark_documents.periods import interval
from tallymark_documents.usage import Interval
from tallymark_protocol.model import Term


class PlanFeature(msgspec.Struct, frozen=True, kw_only=True):
    """The use of a feature during a plan line: `included` and `over` add up to `used`."""

    feature: str
    used: str
    included: str  # What the plan's own allowance covered.
    over: str
    over_hard_limit: str  # The part of `over` that came under a hard limit or in a trial.


class PlanLine(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which the account was on a plan.

    In an adjustment, `quantity` and `features` are differences.
    """

    plan: str
    version: int
    period: Interval
    quantity: int
    term: Term  # What one payment covers.
    is_trial: bool
    is_default: bool  # The account had no subscription, so the default plan held.
    account: str  # The account that had the plan: the bill's, or a joined one.
    features: list[PlanFeature]


def plan_line(line: tallymark.PlanLine) -> PlanLine:
    """Return a plan line for JSON."""
    return PlanLine(
        plan=line.plan,
        version=line.version,
        period=interval(line.period),
        quantity=line.quantity,
        term=line.term,
        is_trial=line.is_trial,
        is_default=line.is_default,
        account=line.account,
        features=[
            PlanFeature(
                feature=one.feature,
                used=values.shown(one.used, one.decimals),
                included=values.shown(one.included, one.decimals),
                over=values.shown(one.over, one.decimals),
                over_hard_limit=values.shown(one.over_hard_limit, one.decimals),
            )
            for one in line.features
        ],
    )
