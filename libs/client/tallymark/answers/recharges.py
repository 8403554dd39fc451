"""The result types for recharges, and their conversion from wire messages."""

from __future__ import annotations

import datetime as dt
from decimal import Decimal
from typing import Literal

from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.definitions.recharges import recharge_id
from tallymark_protocol.messages import OpenRechargeInfo, RechargeInfo
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.values.money import from_minor


class RechargeRule(HasAmounts, frozen=True, kw_only=True):
    """When an account buys credits of a feature. Amounts are scaled integers, as in `grant`."""

    below: ScaledInt  # usage that leaves less makes a recharge due
    credits: ScaledInt  # a recharge buys this amount, or a multiple of it
    price: Decimal  # the money that `credits` cost
    currency: str
    monthly_max: Decimal  # the most money for recharges in one of the account's billing months
    spent: Decimal  # the money paid for recharges in the running billing month
    resets_at: dt.datetime  # when that month ends
    # Why no recharge becomes due until the rule is set again; None if the rule is active.
    paused_by: Literal["failures", "join", "restore"] | None
    failures: int  # how many recharges in a row have failed
    retry_at: dt.datetime | None  # no recharge is due earlier: after a failure, or a `paid_at` ahead


class Recharge(HasAmounts, frozen=True, kw_only=True):
    """A recharge that is neither paid nor has failed. Amounts are scaled integers, as in `grant`."""

    id: str  # stays the same until the recharge is paid or has failed
    credits: ScaledInt
    price: Decimal  # the money to charge
    currency: str
    opened_at: dt.datetime
    posted_at: dt.datetime | None  # when it was last posted to webhooks; None if the posts have stopped
    is_overdue: bool  # whether it has been open for three days


class RechargeState(HasAmounts, frozen=True, kw_only=True):
    """An account's rule for recharges of a feature, and its open recharge."""

    account: str  # the account's name, or its number as text
    account_id: int
    feature: str
    rule: RechargeRule | None  # None if the rule was removed while a recharge is open
    open: Recharge | None


def recharge_state_of(info: RechargeInfo) -> RechargeState:
    """Read a rule and its recharge from a message."""
    state = RechargeState(
        account=info.account or str(info.account_id),
        account_id=info.account_id,
        feature=info.feature,
        rule=_rule_of(info),
        open=None if info.open is None else _recharge_of(info.feature, info.open),
    )
    return with_decimals(state, info.decimals)


def _rule_of(info: RechargeInfo) -> RechargeRule | None:
    if (terms := info.terms) is None:
        return None
    return RechargeRule(
        below=terms.below,
        credits=terms.credits,
        price=from_minor(terms.price, terms.currency),
        currency=terms.currency,
        monthly_max=from_minor(terms.monthly_max, terms.currency),
        spent=from_minor(info.spent, terms.currency),
        resets_at=from_ns(info.month_end_ns),
        paused_by=info.paused_by or None,
        failures=info.failures,
        retry_at=from_ns(info.retry_ns) if info.retry_ns else None,
    )


def _recharge_of(feature: str, info: OpenRechargeInfo) -> Recharge:
    recharge = info.recharge
    return Recharge(
        id=recharge_id(feature, recharge),
        credits=recharge.credits,
        price=from_minor(recharge.price, recharge.currency),
        currency=recharge.currency,
        opened_at=from_ns(recharge.opened_ns),
        posted_at=from_ns(info.posted_ns) if info.posted_ns else None,
        is_overdue=info.is_overdue,
    )
