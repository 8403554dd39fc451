"""Checks the arguments of calls that change subscriptions. Pure."""

from __future__ import annotations

from typing import Final, get_args

from tallymark_protocol import limits
from tallymark_protocol.definitions.plans import check_allowances, check_name
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AfterTrial,
    ChangeKind,
    FirstMonth,
    Subscribe,
    SubscriptionChange,
    SubscriptionUpdate,
    SubscriptionWithdraw,
)
from tallymark_protocol.model import Term

_DAYS_MAX: Final = 31
_LATEST_NS: Final = 7_258_118_400 * 10**9  # the year 2200


def check_choices(call: SubscriptionChange) -> None:
    """Check the fields of a call that have a few possible values, before it is encoded.

    Raises InvalidRequestError.
    """
    for field, kind in (
        ("term", Term),
        ("kind", ChangeKind),
        ("first_month", FirstMonth),
        ("after_trial", AfterTrial),
    ):
        if (value := getattr(call, field, None)) is not None and value not in get_args(kind):
            raise InvalidRequestError(
                f"{field} must be one of {', '.join(get_args(kind))}, not {value!r:.40}"
            )


def check_change(call: SubscriptionChange) -> None:
    """Check a call by itself. Raises InvalidRequestError."""
    if call.plan or isinstance(call, Subscribe | SubscriptionUpdate):
        check_name(call.plan, "the plan code")
    if isinstance(call, SubscriptionWithdraw):
        return
    _check_instant(call.when if isinstance(call.when, int) else None)
    if not isinstance(call, Subscribe | SubscriptionUpdate):
        return
    if call.quantity is not None and not 1 <= call.quantity <= limits.SUBSCRIPTION_QUANTITY_MAX:
        raise InvalidRequestError(f"quantity must be 1 to {limits.SUBSCRIPTION_QUANTITY_MAX:,}")
    check_allowances(call.overrides or {})
    if isinstance(call, Subscribe):
        _check_subscribe(call)
    elif call.quantity is None and call.overrides is None:
        raise InvalidRequestError("there is nothing to change: give a quantity, or overrides")


def _check_subscribe(call: Subscribe) -> None:
    if call.source:
        check_name(call.source, "source")
    if call.billing_day is not None and not 1 <= call.billing_day <= _DAYS_MAX:
        raise InvalidRequestError(f"billing_day must be 1 to {_DAYS_MAX}")
    if call.first_month == "new" and call.when not in {None, "now"} and call.anchor_ns is None:
        raise InvalidRequestError(
            "a new month begins now: omit `when`, give an anchor, or choose another first_month"
        )
    _check_instant(call.anchor_ns)
    _check_instant(call.ends_ns)
    _check_instant(call.trial_ends_ns)
    if call.trial_days is not None and call.trial_ends_ns is not None:
        raise InvalidRequestError("give trial_days or trial_ends_at, not both")
    if call.trial_days is not None and not 1 <= call.trial_days <= limits.PLAN_DAYS_MAX:
        raise InvalidRequestError(f"trial_days must be 1 to {limits.PLAN_DAYS_MAX}")
    if call.after_trial != "end" and call.trial_days is None and call.trial_ends_ns is None:
        raise InvalidRequestError("after_trial needs a trial: give trial_days or trial_ends_at")


def _check_instant(time_ns: int | None) -> None:
    if time_ns is not None and not 0 < time_ns < _LATEST_NS:
        raise InvalidRequestError("the times of a subscription must be after 1970 and before 2200")
