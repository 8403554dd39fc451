"""The result types for the lines of features and plans, which bills and adjustments have.

The JSON documents of bills get these fields and their comments (`tallymark_documents.fields.mirrors`).
"""

from __future__ import annotations

from collections.abc import Mapping

from tallymark.answers.feature_usage import FeatureUsage
from tallymark.answers.results import from_message, wide
from tallymark_protocol import messages
from tallymark_protocol.amounts import HasAmounts, ScaledInt
from tallymark_protocol.model import Term
from tallymark_protocol.periods.boundaries import Period


class FeatureLine(FeatureUsage, frozen=True, kw_only=True):
    """A bill's line for the usage of one feature.

    Amounts are scaled integers, as in `grant`: units times 10^`decimals`.
    """

    # The part of `over` that arose under a hard limit or in a trial. The customer did not agree to pay for
    # it.
    over_hard_limit: ScaledInt
    decimals: int  # the number of decimal places in the amounts
    accounts: list[FeatureUsage]  # each joined account's part; empty if no join affects the line
    debt_incurred: ScaledInt = 0  # the part of `over_hard_limit` that became debt
    # The debt that one-time grants paid in the period, which isn't part of `used`. Negative if a refund has
    # reopened debt.
    debt_paid: ScaledInt = 0


class PlanLine(HasAmounts, frozen=True, kw_only=True):
    """A bill's line for a time in which the account was on a plan."""

    plan: str  # the plan's code
    version: int
    period: Period  # the part of the bill's period
    quantity: int  # in an adjustment, the difference
    term: Term = "month"  # what one payment covers
    is_trial: bool
    is_default: bool  # the account had no subscription, so the default plan held
    account_id: int = 0  # the number of `account`
    account: str = ""  # the account that had the plan: the bill's account, or a joined account
    # The usage that the plan's own allowance covered in `period`, and the overage; in an adjustment, the
    # differences.
    features: list[FeatureLine] = []


def feature_line_of(
    line: messages.FeatureLine,
    source: messages.LineSource,
    account_id: int,
    account: str,
    period: Period,
    accounts: list[FeatureUsage],
) -> FeatureLine:
    """Read a feature's line of a bill or of a plan line."""
    included, over = wide(line.included), wide(line.over)
    return FeatureLine(
        account_id=account_id,
        account=account,
        feature=source.code,
        period=period,
        used=included + over,
        included=included,
        over=over,
        over_hard_limit=line.hard,
        decimals=source.decimals or 0,
        accounts=accounts,
        debt_incurred=line.debt_incurred or 0,
        debt_paid=line.debt_paid or 0,
    )


def plan_line_of(
    line: messages.PlanLine,
    payer: messages.BillInfo | messages.TotalChange,
    sources: Mapping[int, messages.LineSource],
) -> PlanLine:
    """Read a plan line of a bill or of an adjustment. `sources` has those of its features, by uid."""
    number, name = (
        (payer.account_id, payer.account) if line.account_id is None else (line.account_id, line.account)
    )
    name, period = name or str(number), Period(line.start_ns, line.end_ns)
    features = [
        feature_line_of(one, sources[one.uid], number, name, period, [])
        for one in line.features or ()
        if one.uid in sources
    ]
    return from_message(
        PlanLine,
        line,
        period=period,
        features=features,
        account_id=number,
        account=name,
    )
