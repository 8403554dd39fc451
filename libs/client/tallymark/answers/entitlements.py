"""The result types for entitlements, takes and grants, computed from grant balances and receipts."""

from __future__ import annotations

import datetime as dt
import functools
import re
from collections.abc import Callable, Sequence
from decimal import Decimal

import msgspec

from tallymark.answers.failures import unknown_feature, unknown_metric
from tallymark.answers.receipt import Receipt
from tallymark.answers.refusal_texts import refusal_text
from tallymark.answers.results import StoredEvent
from tallymark_protocol.amounts import DECIMALS_KEY, HasAmounts, ScaledFloat, ScaledInt, with_decimals
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import DEFAULT_PRIORITY, EVERY, UNLIMITED
from tallymark_protocol.definitions.payments import Payment, is_stripe_id
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    Reason,
)
from tallymark_protocol.input_warnings import InputWarning, Warnings
from tallymark_protocol.messages import CapRoom, EntitlementResult, GrantBalance, PaceEstimate, TakeBalance
from tallymark_protocol.model import EventId, Every, Limit
from tallymark_protocol.periods.instants import SECOND_NS, from_ns
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.entitlements import is_in_force, sums_of
from tallymark_protocol.values.money import from_minor

NO_ROOM = frozenset({Reason.LIMIT_REACHED, Reason.NO_FEATURE})
NEEDS_RAW_EVENTS = (
    "the grant starts amid usage whose raw events are past retain_raw_days: let it start with one of the "
    "account's billing months, or at a time whose raw events are kept"
)


class Estimate(HasAmounts, frozen=True, kw_only=True):
    """What happens if an account goes on at its recent pace. Amounts are stored values, as in `grant`."""

    per_day: ScaledFloat  # the average usage on the last complete days
    # When nothing will be left of the grants or of a cap; None if they last, or have run out already.
    runs_out_at: dt.datetime | None
    month_total: ScaledInt  # the usage, with overage, at which the account's billing month will end
    month_ends_at: dt.datetime
    days: int  # how many days the pace rests on; at most 7
    has_run_out: bool = False  # nothing is left, or takes are refused with less than a day's usage left


class Entitlement(HasAmounts, frozen=True, kw_only=True):
    """Whether an account may use a feature now, and how much it has left.

    The object is truthy if `allowed` is. Amounts are scaled integers, as in `grant`. A grant's window is its
    current day, month or year; a one-time grant has a single window.
    """

    # Whether the grants, and the caps on the whole account, allow more now. It is false for an erased
    # account, and for a new one while the server's memory is full.
    allowed: bool
    left: ScaledInt | None  # the remaining amount; None if unlimited
    used: ScaledInt  # the amount used from the active grants in their current windows
    held: ScaledInt  # what reservations hold of the active grants; not included in `left`
    overage: ScaledInt  # usage in the current windows that no grant covered
    resets_at: dt.datetime | None  # when the next recurring grant resets; None if none does
    as_of: dt.datetime  # the server's time of the check
    limit: Limit = "hard"  # "soft" if any active grant has a soft limit
    # The overage cap of a soft limit in the current windows; None if there is no cap.
    max_overage: ScaledInt | None = None
    rolled_over: ScaledInt = 0  # the amount that earlier months have carried into this month, used or not
    amount: ScaledInt | None = 0  # what the active grants give in their current windows; None if unlimited
    name: str = ""  # the feature's name for display, if it has one
    is_switch: bool = False  # True if no metric draws on the feature, as on single sign-on or seats
    estimate: Estimate | None = None  # None while there is too little recent usage to go by
    debt: ScaledInt = (
        0  # with `carry_debt`: unpaid excess over a hard limit, which the next one-time grants pay
    )
    # All usage of the running period, with overage: the billing month, or the window of a daily or yearly
    # allowance. Show this as "used".
    period_used: ScaledInt = 0
    period_overage: ScaledInt = 0  # the part of `overage` that arose in that period
    # What grants have covered in that period, plus what is left and held; None if unlimited.
    period_amount: ScaledInt | None = 0

    @property
    def total_used(self) -> int:
        """`used` plus `overage`. Unlike a bill, it has earlier months' use of active grants."""
        return self.used + self.overage

    def __bool__(self) -> bool:
        return self.allowed


class NearestCap(HasAmounts, frozen=True):
    """The cap with room for the fewest further equal takes. Amounts are scaled integers, as in `grant`."""

    code: str
    amount: ScaledInt | None  # for each window; None if unlimited
    left: ScaledInt  # in the running window, after the take
    resets_at: dt.datetime | None  # when the window ends; None if the cap has refused, and waiting won't help


class Taken(HasAmounts, frozen=True, kw_only=True):
    """The result of `take`, `take_all` or `hold`. The object is truthy if `allowed` is.

    The usual reasons for a refusal are `LIMIT_REACHED` and `NO_FEATURE`. `take_all` also reports invalid
    events here, with other reasons. Amounts are scaled integers, as in `grant`.
    """

    allowed: bool  # True if the event is stored, by this call or by an earlier call with the same id
    left: (
        ScaledInt | None
    )  # the balance after the event, whatever the caps allow; None if unlimited or unknown
    # When the next recurring grant resets, or for a refusal when another allowance starts before that; None
    # if neither happens.
    resets_at: dt.datetime | None
    reason: Reason | None  # why the event was refused; None if it was not
    message: str = ""  # the reason as text, fit to show to the customer if a limit is reached
    is_certain: bool = True  # False if the server didn't respond, and `allowed` is the caller's `otherwise`
    over: ScaledInt = 0  # the account's overage in the current window, after the event
    cap: str | None = None  # the code of the cap that refused the event
    cap_left: ScaledInt | None = (
        None  # what is left of that cap in its window, if it refused for lack of units
    )
    retry_at: dt.datetime | None = None  # when a refused event may be allowed; None if waiting won't help
    retry_after: int | None = None  # the same in whole seconds from now, for a `Retry-After` header
    nearest_cap: NearestCap | None = None  # of a take; None if the balance is the nearer limit
    warnings: tuple[InputWarning, ...] = ()  # about a probable mistake in the event, as in a `Receipt`

    def __bool__(self) -> bool:
        return self.allowed


class GrantState(HasAmounts, frozen=True, kw_only=True):
    """A grant and its current balance. Amounts are scaled integers, as in `grant`."""

    id: EventId | None  # the grant's id; None if the raw event that created the grant was dropped or erased
    amount: ScaledInt | None  # the amount per window; None if unlimited
    left: ScaledInt | None  # the remaining amount; None if unlimited, 0 if the grant is not active
    used: ScaledInt  # the amount used in the current window
    overage: ScaledInt  # usage beyond the amount in the current window
    every: Every | None  # how often the grant resets; None for a one-time grant
    starts_at: dt.datetime
    expires_at: dt.datetime | None  # None if the grant never expires
    resets_at: dt.datetime | None  # the next reset; None if there is none
    limit: Limit = "hard"  # a soft limit allows overage
    max_overage: ScaledInt | None = None  # the overage cap per window; None if there is no cap
    paid: bool = False  # whether the customer has bought the amount
    label: str = ""  # what the customer sees; empty if the grant has no label
    price: Decimal | None = None  # the money that was paid for the grant, without tax; None if unknown
    currency: str | None = None  # of the price
    paid_at: dt.datetime | None = None  # None if the grant has no payment
    stripe_id: str | None = None  # of the PaymentIntent; None if unknown, or if the account is erased
    priority: int = DEFAULT_PRIORITY  # of grants that expire together, the lowest number is used first

    @classmethod
    def of(cls, balance: GrantBalance, now_ns: int, event: StoredEvent | None) -> GrantState:
        """Build a `GrantState` from a balance and the event that created the grant. For internal use."""
        price, currency, paid_ns, stripe_id, _, _ = balance.payment or Payment()
        return cls(
            id=None if event is None else event.id,
            amount=None if balance.amount == UNLIMITED else balance.amount,
            left=_left(balance) if is_in_force(balance, now_ns) else 0,
            used=int128.from_bytes(balance.used),
            overage=int128.from_bytes(balance.beyond),
            every=EVERY[balance.every - 1] if balance.every else None,
            starts_at=from_ns(balance.starts_ns),
            expires_at=_instant(balance.expires_ns),
            resets_at=_instant(balance.window_end_ns)
            if balance.every and balance.window_end_ns < balance.expires_ns
            else None,
            limit="soft" if balance.overage_max else "hard",
            max_overage=balance.overage_max if balance.overage_max > 0 else None,
            paid=balance.is_paid,
            label=balance.label,
            price=None if price is None or currency is None else from_minor(price, currency),
            currency=currency,
            paid_at=None if paid_ns is None else from_ns(paid_ns),
            stripe_id=stripe_id if stripe_id and is_stripe_id(stripe_id) else None,
            priority=balance.priority,
        )


def entitlement_of(found: EntitlementResult) -> Entitlement:
    """Return what an account may use by its grants in force, or else by the default allowance."""
    sums = sums_of(found)
    result = Entitlement(
        allowed=sums.is_allowed,
        left=sums.left,
        used=sums.used,
        held=found.held,
        overage=sums.overage,
        resets_at=_instant(sums.resets_ns),
        as_of=from_ns(found.now_ns),
        limit="hard" if sums.overage_max == 0 else "soft",
        max_overage=sums.overage_max or None,
        rolled_over=sums.carried,
        amount=sums.amount,
        name=found.name,
        is_switch=found.is_switch,
        estimate=None if found.estimate is None else _estimate_of(found.estimate),
        debt=found.debt,
        period_used=sums.period_used,
        period_overage=sums.period_overage,
        period_amount=sums.period_amount,
    )
    return with_decimals(result, found.decimals)


def _estimate_of(found: PaceEstimate) -> Estimate:
    return Estimate(
        per_day=found.cost / found.days,
        runs_out_at=from_ns(found.runs_out_ns) if found.runs_out_ns else None,
        month_total=found.month_total,
        month_ends_at=from_ns(found.month_end_ns),
        days=found.days,
        has_run_out=found.has_run_out,
    )


def granted(
    receipt: Receipt,
    feature: str,
    *,
    causes: Sequence[str] = (),
    names_limit: bool = False,
    is_marked: bool = False,
    payment: Payment | None = None,
    has_priority: bool = False,
) -> bool:
    """Return whether the event of a grant was stored now; False: it was before.

    The server calls a grant invalid without saying why, so the error lists what the event leaves possible.
    `causes`: those that follow from its times.
    `names_limit`: the event says whether the limit is soft. `is_marked`: it has `paid` or a label.
    `payment`: what it says of the grant's payment. `has_priority`: its priority isn't the default.

    Raises:
        NotFoundError: there is no such feature, or no such grant to change.
        AlreadyExistsError: the account has the grant on other terms.
        InvalidRequestError: the account or the id can't be one.
    """
    if receipt.ok:
        return receipt.n_stored == 1
    if receipt.conflicts:
        reason, message = Reason.GRANT_CONFLICT, "the account has a grant with this id on other terms"
    else:
        refused = receipt.rejected[0]
        reason, message = Reason(refused.reason), without_index(refused.message)
    if reason is Reason.GRANTED_BEFORE:
        return False
    if reason is Reason.GRANT_CONFLICT:
        raise AlreadyExistsError(message, code=ErrorCode.ID_USED)
    if reason is Reason.UNKNOWN_METRIC:
        raise unknown_feature(feature)
    if reason is Reason.UNKNOWN_GRANT:
        raise NotFoundError(message)
    if reason is Reason.INVALID_GRANT:
        possible = [*causes]
        if names_limit:
            possible.append(
                f"the feature {feature!r} can't have soft limits: no metric draws on it, or an older release "
                "created it and it must be updated once"
            )
        if payment is not None and payment.paid_ns is not None:
            possible.append("paid_at lies in the future")
        possible = possible or [message]
        if has_priority:
            possible.append("a store isn't upgraded yet, which a priority needs")
        elif payment is not None:
            possible.append("a store isn't upgraded yet, which a price needs")
        elif is_marked:
            possible.append("a store isn't upgraded yet, which paid and label need")
        message = "; or ".join(possible)
    raise InvalidRequestError(message, details={"reason": reason})


def taken_of(receipt: Receipt, now_ns: Callable[[], int]) -> list[Taken]:
    """Return the answer for each event of a taking call. `now_ns` returns the server's time."""
    if (stored := receipt.rooms_if_all_stored()) is not None:  # what nearly every call gets
        return [*map(_allowed, stored)]
    refused = {one.index: (one.reason, without_index(one.message)) for one in receipt.rejected}
    for conflict in receipt.conflicts:
        refused[conflict.index] = Reason.CONFLICT, "another event is stored under this id"
    rooms = receipt.rooms()
    warned: dict[int, Warnings] = {}
    for warning in receipt.warnings:
        for index in warning.indexes:
            warned[index] = (*warned.get(index, ()), msgspec.structs.replace(warning, indexes=()))
    found = []
    for index in range(receipt.n_events):
        room = rooms.get(index)
        left = 0 if room is None else room.left
        reason, message = refused.get(index, (None, ""))
        cap, retry_ns = None, TIME_END_NS
        if reason == Reason.LIMIT_REACHED and room is not None:
            cap, retry_ns = room.cap, room.resets_ns if room.cap is None else room.cap.retry_ns
            retry_ns, message = (
                retry_ns if room.refusal is None else room.refusal.retry_ns,
                refusal_text(room),
            )
        found.append(
            Taken(
                allowed=reason is None,
                left=None if left == UNLIMITED else left,
                resets_at=None if room is None else _instant(room.resets_ns),
                reason=None if reason is None else Reason(reason),
                message=message,
                over=0 if room is None else room.over,
                cap=None if cap is None else cap.code,
                cap_left=None if cap is None else cap.left,
                nearest_cap=_nearest_cap(room.nearest_cap, room.decimals)
                if room and room.nearest_cap
                else None,
                retry_at=_instant(retry_ns),
                retry_after=None
                if retry_ns >= TIME_END_NS
                else max((retry_ns - now_ns()) // SECOND_NS + 1, 1),
                warnings=warned.get(index, ()),
            )
        )
        found[-1].__dict__[DECIMALS_KEY] = None if room is None else room.decimals
    return found


def _allowed(room: TakeBalance) -> Taken:
    taken = Taken(
        allowed=True,
        left=None if room.left == UNLIMITED else room.left,
        resets_at=_instant(room.resets_ns),
        reason=None,
        over=room.over,
        nearest_cap=None if room.nearest_cap is None else _nearest_cap(room.nearest_cap, room.decimals),
    )
    taken.__dict__[DECIMALS_KEY] = room.decimals
    return taken


def _nearest_cap(room: CapRoom, decimals: int | None) -> NearestCap:
    amount = None if room.amount == UNLIMITED else room.amount
    cap = NearestCap(room.code, amount, room.left, _instant(room.resets_ns))
    cap.__dict__[DECIMALS_KEY] = decimals
    return cap


def checked(answer: Taken, metric_code: str) -> Taken:
    """Return the answer to a single taking event.

    Raises:
        NotFoundError: there is no such metric.
        InvalidRequestError: the event is refused for another fault than a lack of units.
    """
    if answer.reason is Reason.UNKNOWN_METRIC:
        raise unknown_metric(metric_code)
    if answer.reason is not None and answer.reason not in NO_ROOM:
        raise InvalidRequestError(answer.message, details={"reason": answer.reason})
    return answer


def without_index(message: str) -> str:
    """Return a rejection's sentence without the event's position in the call."""
    return re.sub(r"^event \d+: ", "", message)


def _left(balance: GrantBalance) -> int | None:
    if balance.amount == UNLIMITED:
        return None
    return max(balance.amount - int128.from_bytes(balance.used), 0)


@functools.lru_cache(maxsize=64)  # most accounts reset at one of a few instants
def _instant(time_ns: int) -> dt.datetime | None:
    return None if time_ns >= TIME_END_NS else from_ns(time_ns)
