"""What an account may use of a feature, computed from its grants."""

from __future__ import annotations

import datetime as dt
import re

import msgspec

from tallymark.answers.failures import unknown_feature, unknown_metric
from tallymark.answers.receipt import Receipt
from tallymark.answers.results import StoredEvent
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY, EVERY_DEFAULT, UNLIMITED
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    Reason,
)
from tallymark_protocol.messages import EntitlementResult, GrantBalance
from tallymark_protocol.model import EventId, Every, Limit
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.periods.zones import TIME_END_NS

NO_ROOM = frozenset({Reason.LIMIT_REACHED, Reason.NO_FEATURE})


class Entitlement(msgspec.Struct, frozen=True, kw_only=True):
    """What an account may use of a feature now.

    It is true where the account may use the feature.
    """

    allowed: bool
    left: int | None  # None: as much as the account likes
    used: int  # of the grants in force, in their present windows
    held: int  # by reservations; it is not left
    overage: int  # usage in these windows for which no grant had anything left
    resets_at: dt.datetime | None  # when some amount is there anew; None: never
    as_of: dt.datetime
    limit: Limit = "hard"  # soft if some grant in force is
    max_overage: int | None = None  # of a soft limit, in these windows; None: there is no highest overage

    def __bool__(self) -> bool:
        return self.allowed


class Taken(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a taking event. It is true where the event is stored, by this call or by an earlier one with its id.

    `LIMIT_REACHED` and `NO_FEATURE` are the usual reasons for a refusal. `take_all` answers with any other reason, too.
    """

    allowed: bool
    left: int | None  # after the event; None: as much as the account likes, or nobody knows
    resets_at: dt.datetime | None  # when some amount is there anew; None: never
    reason: Reason | None  # why the event was refused
    message: str = ""  # the same for people
    is_certain: bool = True  # False: there was no answer, and `allowed` is what the caller chose for that
    over: int = 0  # the account's overage in the present window, after the event

    def __bool__(self) -> bool:
        return self.allowed


class GrantState(msgspec.Struct, frozen=True, kw_only=True):
    """A grant, and what is left of it."""

    id: EventId | None  # None: the raw event that made the grant has been dropped
    amount: int | None  # for each window; None: as much as the account likes
    left: int | None
    used: int
    overage: int
    every: Every | None
    starts_at: dt.datetime
    expires_at: dt.datetime | None
    resets_at: dt.datetime | None
    limit: Limit = "hard"
    max_overage: int | None = None

    @classmethod
    def of(cls, balance: GrantBalance, now_ns: int, event: StoredEvent | None) -> GrantState:
        """Make it of a balance and the event that made the grant."""
        return cls(
            id=None if event is None else event.id,
            amount=None if balance.amount == UNLIMITED else balance.amount,
            left=_left(balance) if _is_in_force(balance, now_ns) else 0,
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
        )


def entitlement_of(found: EntitlementResult) -> Entitlement:
    """Return what an account may use by its grants in force; without one, by the feature's default allowance."""
    granted = [one for one in found.grants if one.every != EVERY_DEFAULT and _is_in_force(one, found.now_ns)]
    in_force = granted or [one for one in found.grants if one.every == EVERY_DEFAULT]
    parts = [_left(one) for one in in_force]
    left = None if None in parts else max(sum(filter(None, parts)) - found.held, 0)
    ends = [one.window_end_ns for one in in_force if one.every and one.window_end_ns < one.expires_ns]
    overage = sum(int128.from_bytes(one.beyond) for one in in_force)
    maxima = [one.overage_max for one in in_force]
    most = None if UNLIMITED in maxima else sum(maxima)
    has_room = left is None or most is None or sum(filter(None, parts)) + max(most - overage, 0) > found.held
    return Entitlement(
        allowed=bool(in_force) and has_room,
        left=left,
        used=sum(int128.from_bytes(one.used) for one in in_force),
        held=found.held,
        overage=overage,
        resets_at=from_ns(min(ends)) if ends else None,
        as_of=from_ns(found.now_ns),
        limit="soft" if any(maxima) else "hard",
        max_overage=most or None,
    )


def granted(receipt: Receipt, feature: str, *, names_limit: bool = False) -> bool:
    """Return whether the event of a grant was stored now; False: it was before. `names_limit`: the event says whether the limit is soft.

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
    if reason is Reason.INVALID_GRANT and names_limit:
        message = (
            f"the grant has ended before it begins, or starts amid usage whose raw events are past retain_raw_days; or the feature {feature!r} "
            "can't have soft limits: no metric draws on it, or an older release has created it, so that it has to be updated once"
        )
    raise InvalidRequestError(message)


def taken_of(receipt: Receipt) -> list[Taken]:
    """Return the answer for each event of a taking call."""
    refused = {one.index: (one.reason, without_index(one.message)) for one in receipt.rejected}
    for conflict in receipt.conflicts:
        refused[conflict.index] = Reason.CONFLICT, "another event is stored under this id"
    rooms = receipt.rooms()
    found = []
    for index in range(receipt.n_events):
        room = rooms.get(index)
        left = 0 if room is None else room.left
        reason, message = refused.get(index, (None, ""))
        found.append(
            Taken(
                allowed=reason is None,
                left=None if left == UNLIMITED else left,
                resets_at=None if room is None else _instant(room.resets_ns),
                reason=None if reason is None else Reason(reason),
                message=message,
                over=0 if room is None else room.over,
            )
        )
    return found


def checked(answer: Taken, metric_code: str) -> Taken:
    """Return the answer to a single taking event.

    Raises:
        NotFoundError: there is no such metric.
        InvalidRequestError: the event is refused for another fault than a lack of room.
    """
    if answer.reason is Reason.UNKNOWN_METRIC:
        raise unknown_metric(metric_code)
    if answer.reason is not None and answer.reason not in NO_ROOM:
        raise InvalidRequestError(answer.message)
    return answer


def without_index(message: str) -> str:
    """Return a rejection's sentence without the event's place in the call."""
    return re.sub(r"^event \d+: ", "", message)


def _left(balance: GrantBalance) -> int | None:
    if balance.amount == UNLIMITED:
        return None
    return max(balance.amount - int128.from_bytes(balance.used), 0)


def _is_in_force(balance: GrantBalance, now_ns: int) -> bool:
    return balance.starts_ns <= now_ns < balance.expires_ns


def _instant(time_ns: int) -> dt.datetime | None:
    return None if time_ns >= TIME_END_NS else from_ns(time_ns)
