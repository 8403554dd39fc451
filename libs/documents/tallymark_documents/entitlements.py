"""The JSON documents for an account's use of a feature: entitlement, billing months, takes and refusals."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import Entitlement, Taken
from tallymark_documents import values
from tallymark_documents.amounts import UnitName
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Interval, Timestamp, Units, converted_by
from tallymark_protocol.model import Limit

_SLOW_PACE: Final = 100  # stored values a day


def _pace(per_day: float, decimals: int | None) -> str:
    # A slow pace gets two more decimals, so that three events a week aren't 0 a day.
    more = 2 if per_day < _SLOW_PACE else 0
    return values.shown(round(per_day * 10**more), (decimals or 0) + more)


class EstimateDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What happens if an account goes on at its recent pace."""

    per_day: Annotated[Units, converted_by(_pace)]  # The average usage on the last complete days.
    runs_out_at: Timestamp | None  # Null: the grants and caps last, or have run out already.
    month_total: Units  # The usage, with overage, at which the account's billing month will end.
    month_ends_at: Timestamp
    days: int  # How many days the pace rests on.
    has_run_out: bool  # Whether nothing is left, or takes are refused with less than a day's usage left.


class EntitlementDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What an account may use of a feature now."""

    account: str
    feature: str
    allowed: bool
    left: Units | None  # Null: unlimited.
    used: Units  # The usage that grants have covered.
    held: Units  # The amount held by reservations, which `left` excludes.
    overage: Units  # Usage that no grant covered.
    resets_at: Timestamp | None  # When an allowance next resets or starts; null: never.
    as_of: Timestamp
    limit: Limit
    max_overage: Units | None  # Null: no maximum.
    rolled_over: Units  # The amount that earlier months have carried into this month, used or not.
    unit: UnitName
    name: str  # The feature's name for display; empty if it has none.
    is_switch: bool  # Whether no metric draws on the feature, as on single sign-on or seats.
    amount: Units | None  # What the active grants give in their windows; null: unlimited.
    total_used: Units  # `used` plus `overage`. Unlike a bill, it has earlier months' use of active grants.
    estimate: EstimateDocument | None  # Null while there is too little recent usage to go by.
    debt: Units  # Unpaid excess over a hard limit, which the next one-time grants pay.
    period_used: Units  # All usage of the billing month, or of the window of a daily or yearly allowance.
    period_overage: Units  # The part of `overage` that arose in that period.
    period_amount: Units | None  # What grants have covered in it, plus `left` and `held`; null: unlimited.


def entitlement_document(
    account: str, feature: str, found: Entitlement, decimals: int | None, unit: str | None
) -> EntitlementDocument:
    """Return an entitlement as documents have it."""
    return convert(EntitlementDocument, found, decimals, account=account, feature=feature, unit=unit)


class MonthDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's usage of a feature in one billing month. `included` and `over` add up to `used`."""

    period: Interval
    used: Units
    included: Units  # The usage that grants covered.
    over: Units


class RefusalDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A take or reservation that was refused because too little was left."""

    at: Timestamp
    amount: Units
    left: Units
    over: Units
    is_reservation: bool
    cap: str | None  # The code of the cap that refused it.
    cap_left: Units | None  # What was left of that cap, if that was too little.
    cap_value: str | None  # The member, or other value, for which that cap counts.


class RefusalDayDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The refusals of one UTC day that have the same cause."""

    first_at: Timestamp
    last_at: Timestamp
    count: int
    cap: str | None  # The cap that refused them. Null: the balance was too low.
    cap_value: str | None  # The member, or other value, of the last one.


class RefusalDocuments(msgspec.Struct, frozen=True, kw_only=True):
    """An account's latest refusals for a feature, the newest first, and their total count."""

    feature: str
    count: int
    since: Timestamp  # Refusals before this time aren't known.
    last: list[RefusalDocument]
    days: list[RefusalDayDocument]  # The latest counts, the newest first.


_LEFT = Annotated[
    Units | None,
    Meta(description="The balance after this request, whatever the caps allow. Null: unlimited or unknown."),
]


_CAP = Annotated[str | None, Meta(description="The code of the cap that refused the request.")]


_CAP_LEFT = Annotated[
    Units | None, Meta(description="What is left of that cap in its window, if that was too little.")
]


_RETRY_AFTER = Annotated[
    int | None,
    Meta(description="After how many seconds a refused request may be allowed. Null: waiting won't help."),
]


class TakeAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the event is stored."""

    allowed: bool
    left: _LEFT
    resets_at: Timestamp | None  # When an allowance next resets or starts; null: never.
    reason: str | None  # `limit_reached`, or `no_feature` if the metric doesn't draw on a feature.
    over: Units  # The account's overage in the current window, after this request.
    cap: _CAP
    cap_left: _CAP_LEFT
    message: str  # Why the request was refused, as a sentence; empty if the event is stored.
    retry_after: _RETRY_AFTER


class ReservationAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the amount is reserved."""

    allowed: bool
    left: _LEFT
    expires_at: Timestamp | None
    cap: _CAP = None
    cap_left: _CAP_LEFT = None
    message: str = ""
    retry_after: _RETRY_AFTER = None


def take_answer(found: Taken, decimals: int | None) -> TakeAnswer:
    """Return the document of a take. This runs for each take, so it doesn't use `convert`."""
    return TakeAnswer(
        allowed=found.allowed,
        left=values.shown_amount(found.left, decimals),
        resets_at=values.shown_reset(found.resets_at),
        reason=None if found.reason is None else found.reason.name.lower(),
        over=values.shown(found.over, decimals),
        cap=found.cap,
        cap_left=values.shown_amount(found.cap_left, decimals),
        message=found.message,
        retry_after=found.retry_after,
    )
