"""Validation of caps, and the windows that they name. Pure."""

from __future__ import annotations

import hashlib
import re
import zlib
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.display_names import check_display_name
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.instants import SECOND_NS

_CODE: Final = re.compile(rf"[a-zA-Z0-9_.:-]{{1,{limits.FEATURE_CODE_BYTES_MAX}}}")
_LENGTH: Final = re.compile(r"(?:([1-9]\d{0,5}) ?)?(minute|hour|day)s?")
_UNIT_S: Final = {"minute": 60, "hour": 3_600, "day": 86_400}
_DAY_S: Final = _UNIT_S["day"]
ERASED_CAP: Final = "(erased)"  # in alerts, in place of the code of an erased account's cap


class CapWindow(NamedTuple):
    """How the windows of a cap follow each other."""

    kind: Literal["clock", "day", "week", "month", "first_use"]  # "clock": equal parts of the local day
    length_ns: int = 0  # of "clock" and "first_use"


def window_of_cap(cap: Cap) -> CapWindow:
    """Return a cap's windows. Raises InvalidRequestError."""
    match = _LENGTH.fullmatch("7 days" if cap.every == "week" else cap.every)
    if cap.every == "month" and not cap.from_first_use:
        return CapWindow("month")
    if match is None:
        raise _invalid(
            cap,
            "every must be like 'minute', '5 hours', 'day', 'week', or 'month' without from_first_use, not "
            f"{cap.every!r:.40}",
        )
    seconds = int(match[1] or 1) * _UNIT_S[match[2]]
    if cap.from_first_use:
        if seconds > limits.CAP_DAYS_MAX * _DAY_S:
            raise _invalid(cap, f"a window from the first use lasts at most {limits.CAP_DAYS_MAX} days")
        return CapWindow("first_use", seconds * SECOND_NS)
    if seconds in {_DAY_S, 7 * _DAY_S}:
        return CapWindow("day" if seconds == _DAY_S else "week")
    if _DAY_S % seconds:
        raise _invalid(
            cap,
            f"a day can't be divided into windows of {cap.every}: choose another length, or set "
            "from_first_use",
        )
    return CapWindow("clock", seconds * SECOND_NS)


def shape_of(cap: Cap, feature_uid: int) -> int:
    """Return 128 bits that the caps of a feature share if they count the same usage in the same windows."""
    return int.from_bytes(hashlib.blake2b(_encode_shape(cap, feature_uid), digest_size=16).digest())


def shape_checksum(cap: Cap, feature_uid: int) -> int:
    """Return the number above 0 by which a log's rules before version 13 know a shape. It can collide."""
    return zlib.crc32(_encode_shape(cap, feature_uid)) or 1


def _encode_shape(cap: Cap, feature_uid: int) -> bytes:
    kind, length_ns = window_of_cap(cap)
    return msgspec.msgpack.encode((feature_uid, kind, length_ns, cap.per, cap.where, cap.counts))


def check_caps(caps: Sequence[Cap]) -> None:
    """Check the caps of a feature, or of an allowance. Raises InvalidRequestError."""
    if not isinstance(caps, list) or len(caps) > limits.CAPS_MAX:
        raise InvalidRequestError(
            f"caps must be a list of at most {limits.CAPS_MAX} caps", code=ErrorCode.INVALID_SCHEMA
        )
    for number, cap in enumerate(caps):
        check_cap(cap)
        if any(other.code == cap.code for other in caps[:number]):
            raise _invalid(cap, "the code is given twice")


def check_cap_code(code: str) -> None:
    """Check a cap's code. Raises InvalidRequestError."""
    if not isinstance(code, str) or not _CODE.fullmatch(code):
        raise InvalidRequestError(
            f"the code of a cap must be 1 to {limits.FEATURE_CODE_BYTES_MAX} characters of a-z A-Z 0-9 _ . : "
            f"-, not {code!r:.100}",
            code=ErrorCode.INVALID_SCHEMA,
        )


def check_cap(cap: Cap) -> None:
    """Check a cap. Raises InvalidRequestError."""
    if not isinstance(cap, Cap):
        raise InvalidRequestError(f"expected a Cap object, not {cap!r:.40}", code=ErrorCode.INVALID_SCHEMA)
    check_cap_code(cap.code)
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(cap), type=Cap)
    except (msgspec.MsgspecError, TypeError, ValueError, OverflowError) as error:
        raise _invalid(cap, f"a field has the wrong type: {error!s:.300}") from None
    check_display_name(cap.name, f"the cap {cap.code!r}")
    window_of_cap(cap)
    if not all(one is None or 0 <= one <= limits.VALUE_MAX for one in (cap.amount, *cap.amounts.values())):
        raise _invalid(cap, "an amount must be a whole number from 0 to 2^63-1")
    _check_dimensions(cap)
    thresholds = cap.alert_at_percent
    if len(thresholds) > limits.FEATURE_THRESHOLDS_MAX or len(set(thresholds)) < len(thresholds):
        raise _invalid(
            cap,
            f"alert_at_percent has at most {limits.FEATURE_THRESHOLDS_MAX} thresholds, without duplicates",
        )
    if not all(1 <= threshold <= limits.FEATURE_PERCENT_MAX for threshold in thresholds):
        raise _invalid(cap, f"the thresholds of alert_at_percent must be 1 to {limits.FEATURE_PERCENT_MAX}")
    if cap.counts == "overage" and (cap.every != "month" or cap.per or cap.where):
        raise _invalid(cap, "a cap on overage is monthly and for the whole account, without per and where")


def has_limit(cap: Cap) -> bool:
    """Return whether a cap limits any usage, by its amount or for one of its named values."""
    return any(one is not None for one in (cap.amount, *cap.amounts.values()))


def has_budget_alerts(caps: Sequence[Cap]) -> bool:
    """Return whether any of the caps is a budget with alert thresholds, which needs format 14."""
    return any(cap.counts == "overage" and cap.alert_at_percent for cap in caps)


def _check_dimensions(cap: Cap) -> None:
    if len(cap.where) > 1:
        raise _invalid(cap, "where has one dimension with one value")
    if cap.amounts and cap.per is None:
        raise _invalid(cap, "amounts are for the values of a dimension: name it with per")
    if cap.if_missing != "refuse" and cap.per is None and not cap.where:
        raise _invalid(cap, "if_missing is about a dimension: name it with per or where")
    if len(cap.amounts) > limits.CAP_AMOUNTS_MAX:
        raise _invalid(cap, f"amounts names at most {limits.CAP_AMOUNTS_MAX:,} values")
    for key in (*cap.where, *([] if cap.per is None else [cap.per])):
        if not 1 <= len(key.encode()) <= limits.PROPERTY_KEY_BYTES_MAX:
            raise _invalid(cap, f"the key of a dimension has 1 to {limits.PROPERTY_KEY_BYTES_MAX} bytes")
    if not all(
        1 <= len(value.encode()) <= limits.PRICED_VALUE_BYTES_MAX
        for value in (*cap.where.values(), *cap.amounts)
    ):
        raise _invalid(cap, f"a named value of a dimension has 1 to {limits.PRICED_VALUE_BYTES_MAX} bytes")


def _invalid(cap: Cap, message: str) -> InvalidRequestError:
    return InvalidRequestError(f"the cap {cap.code!r}: {message}", code=ErrorCode.INVALID_SCHEMA)
