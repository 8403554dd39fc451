"""The result of dating a feature's rates back."""

from __future__ import annotations

import datetime as dt

from tallymark.answers.results import from_message
from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import BackdateRequest, BackdatingResult
from tallymark_protocol.periods.instants import from_ns


class LoweredRate(HasAmounts, frozen=True):
    """A rate that is dated back. Rates are scaled as in a draw."""

    metric: str
    value: str  # the dimension's value, or "otherwise", or "all" for a flat rate
    former: ScaledInt  # the highest rate that such events had in that time
    rate: ScaledInt


class Backdating(HasAmounts, frozen=True, kw_only=True):
    """What backdated rates have changed, or would change."""

    feature: str
    since: dt.datetime
    accounts: int  # the number of accounts whose usage gets cheaper
    amount: ScaledInt  # by how much their usage gets cheaper in total
    decimals: int | None  # of `amount`
    closed_bills: int  # the number of closed bills with such usage, which get adjustments
    erased_accounts: int  # the number of erased accounts with usage in that time, which keeps its cost
    lowered: list[LoweredRate]  # the first 100 rates that get lower, by metric and value
    lowered_count: int  # the number of all rates that get lower
    raised: list[str]  # the metrics that also have a higher rate than before, which isn't dated back
    is_preview: bool  # whether nothing was changed


def backdating_of(request: BackdateRequest, result: BackdatingResult) -> Backdating:
    """Read the result of an operation."""
    found = from_message(
        Backdating,
        result,
        feature=request.feature.code,
        since=from_ns(request.since_ns),
        amount=int128.from_bytes(result.amount),
        lowered=[from_message(LoweredRate, one) for one in result.lowered],
        is_preview=request.is_preview,
    )
    with_decimals(found, result.decimals or 0)
    with_decimals(found.lowered, request.feature.unit.decimals if request.feature.unit else 0)
    return found
