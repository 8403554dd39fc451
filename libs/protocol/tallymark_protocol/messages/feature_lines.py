"""The lines for features and plans, which bills and adjustments have."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message
from tallymark_protocol.model import Term


class FeatureShare(Message, frozen=True):
    """A month of one of several joined accounts."""

    account_id: int
    account: str
    start_ns: int
    end_ns: int
    included: bytes
    over: bytes


class FeatureLine(Message, frozen=True, gc=False):
    """The use of a feature in a month."""

    uid: int  # of the metric of the feature's overage
    start_ns: int
    end_ns: int
    included: bytes  # 16 bytes, as `over`
    over: bytes
    hard: int = 0  # the part of `over` that came under a hard limit
    is_sealed: bool = False  # as in UsageLine
    shares: list[FeatureShare] | None = None


class PlanLine(Message, frozen=True, gc=False):
    """A time in which an account was on a plan."""

    plan: str
    version: int
    start_ns: int
    end_ns: int
    quantity: int = 1
    is_trial: bool = False
    is_default: bool = False  # the account had no subscription
    # Each has the range of the bill's line that it is a part of. None: the bill was closed without them.
    features: list[FeatureLine] | None = None
    account_id: int | None = None  # the joined account that had the plan; None: the bill's own account
    account: str = ""  # the joined account's name, if it has one
    term: Term = "month"
