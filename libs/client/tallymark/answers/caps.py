"""The result types for caps, and their conversion from wire messages."""

from __future__ import annotations

import datetime as dt

import msgspec

from tallymark_protocol import messages
from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.instants import from_ns


class CapUsage(HasAmounts, frozen=True, kw_only=True):
    """What is used of a cap in its running window. Amounts are scaled integers, as in `grant`."""

    # Of the cap's `per` dimension; None for the whole account, or for events without the dimension.
    value: str | None
    amount: ScaledInt | None  # None if unlimited
    used: ScaledInt
    held: ScaledInt  # by reservations
    left: ScaledInt | None  # None if unlimited
    resets_at: dt.datetime | None  # when the window ends; None if no window is open


class CapState(CapUsage, frozen=True, kw_only=True):
    """A cap that holds for an account, with its usage."""

    feature: str
    cap: Cap
    source: messages.CapSource  # where the cap was set
    expires_at: dt.datetime | None  # when an account's own cap ends; None means never
    values: list[CapUsage]  # for a cap with `per`: the values with the most usage first
    value_count: int  # how many values have usage in their running windows


def cap_state_of(info: messages.CapInfo) -> CapState:
    """Read a cap from a message."""
    result = CapState(
        **msgspec.structs.asdict(_usage_of(info.count)),
        feature=info.feature,
        cap=info.cap,
        source=info.source,
        expires_at=from_ns(info.expires_ns) if info.expires_ns else None,
        values=[*map(_usage_of, info.values)],
        value_count=info.value_count,
    )
    return with_decimals(result, info.decimals)


def _usage_of(count: messages.CapCount) -> CapUsage:
    return CapUsage(
        value=count.value,
        amount=count.amount,
        used=count.used,
        held=count.held,
        left=None if count.amount is None else max(count.amount - count.used - count.held, 0),
        resets_at=from_ns(count.resets_ns) if count.resets_ns else None,
    )
