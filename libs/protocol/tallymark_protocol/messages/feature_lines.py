"""The lines for features and plans, which bills and adjustments have."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message
from tallymark_protocol.messages.line_fields import Added, Description, LineKey, Quantity
from tallymark_protocol.model import Term


class FeatureContribution(Message, frozen=True):
    """What one month of one of several joined accounts adds to a feature's line."""

    account_id: LineKey[int]
    account: Description[str]
    start_ns: LineKey[int]
    end_ns: LineKey[int]
    included: Quantity[bytes]
    over: Quantity[bytes]


class FeatureLine(Message, frozen=True, gc=False):
    """The use of a feature in a month."""

    uid: LineKey[int]  # of the metric of the feature's overage
    start_ns: LineKey[int]
    end_ns: LineKey[int]
    included: Quantity[bytes]  # 16 bytes, as `over`
    over: Quantity[bytes]
    hard: Quantity[int] = 0  # the part of `over` that came under a hard limit
    is_sealed: Description[bool] = False  # as in UsageLine
    contributions: Description[list[FeatureContribution] | None] = None
    # Debt belongs to no plan, so the lines in `PlanLine.features` lack the next two fields.
    debt_incurred: Added[Quantity[int | None]] = None  # the part of `hard` that became debt
    # The debt that one-time grants have paid, less the debt that refunds have reopened.
    debt_paid: Added[Quantity[int | None]] = None


class PlanLine(Message, frozen=True, gc=False):
    """A part of a bill's period in which an account was on one plan."""

    plan: LineKey[str]
    version: LineKey[int]
    start_ns: LineKey[int]
    end_ns: LineKey[int]
    quantity: Quantity[int] = 1
    is_trial: LineKey[bool] = False
    is_default: LineKey[bool] = False  # the account had no subscription
    # The features' usage under this plan. Each of these lines has the time range of the bill's line that it
    # is a part of. None: the bill was closed without these lines.
    features: Quantity[list[FeatureLine] | None] = None
    # The joined account that had the plan; None: the bill's own account.
    account_id: LineKey[int | None] = None
    account: Description[str] = ""  # the joined account's name, if it has one
    term: LineKey[Term] = "month"
