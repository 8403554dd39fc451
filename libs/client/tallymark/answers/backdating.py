"""The result of dating a feature's rates back."""

from __future__ import annotations

import datetime as dt

from tallymark.answers.results import from_message
from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import BackdateRequest, BackdatingResult
from tallymark_protocol.periods.instants import from_ns


class Backdating(HasAmounts, frozen=True, kw_only=True):
    """What backdated rates have changed, or would change."""

    feature: str
    since: dt.datetime
    accounts: int  # the number of accounts whose usage gets cheaper
    amount: ScaledInt  # by how much their usage gets cheaper in total
    decimals: int | None  # of `amount`
    closed_bills: int  # the number of closed bills with such usage, which get adjustments
    erased_accounts: int  # the number of erased accounts with usage in that time, which keeps its cost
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
        is_preview=request.is_preview,
    )
    return with_decimals(found, result.decimals)
