"""Converts values between units, as in JSON, and scaled integers, as in the log, without I/O.

Numbers are parsed as decimal text, never as floats. A number with more decimals than the metric allows is
rounded half to even, because programs print floats such as `1.7500000000000002e-05`. A metric without
`decimals` rounds only such float noise, and rejects a real fraction. A value given as a string is taken to be
deliberate, and must fit exactly.

JavaScript rounds integers above 2^53. Totals are therefore returned as strings, and an account number or a
distinct value above 2^53 is accepted only as a string.
"""

from __future__ import annotations

import datetime as dt
import functools
from decimal import ROUND_HALF_EVEN, Context, Decimal, InvalidOperation
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from tallymark import OTHER, InvalidRequestError, MetricSchema, Totals, UniqueType
from tallymark_protocol import limits
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.scale import in_units, scale, whole_number

Whole = Annotated[
    Literal["true", "false"],
    Meta(description="Whether values are scaled integers (units times 10^`decimals`) rather than units."),
]

ABSENT: Final = msgspec.UNSET  # of a field that a document lacks
EXACT_MAX: Final = 2**53  # every whole number up to it is a double
_DIGITS: Final = 60  # of a number that is rounded; more than any value has
_NOISE: Final = Decimal("1e-12")  # relative to a number
_NOISE_MAX: Final = Decimal("0.001")
_CONTEXT: Final = Context(prec=_DIGITS, rounding=ROUND_HALF_EVEN)


def decimal_decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    """Return a decoder that keeps every digit of numbers in untyped fields."""
    return msgspec.json.Decoder(kind, float_hook=_digits)


def _digits(number: str) -> Decimal | str:
    """Return a JSON number with every digit.

    A number whose exponent no Decimal has stays text, which is no metric's value.
    """
    try:
        return Decimal(number)
    except InvalidOperation:
        return number


def value_of(given: Any, schema: MetricSchema) -> int | str:
    """Return an event's value as the log has it.

    Args:
        given: what the request has: an int, a Decimal or text.
        schema: the metric's.

    Raises:
        InvalidRequestError: the metric can't have this value; the message says why.
    """
    if isinstance(given, bool) or not isinstance(given, int | Decimal | str):
        raise InvalidRequestError("its value must be a number")
    if schema.aggregation.counts_distinct:
        return _distinct(given, schema.unique_type)
    return number_of(given, schema.decimals)


def number_of(given: int | Decimal | str, decimals: int | None) -> int:
    """Return a number of units as a whole number; `decimals` None: it has to be one. Raises as `value_of`."""
    places = decimals or 0
    if isinstance(given, str):
        return scale(given, places)
    if isinstance(given, Decimal):
        if decimals is None and not _is_whole_but_for_noise(given):
            raise InvalidRequestError(
                f"its value {given!s:.60} has decimals, and the metric has whole numbers: use a metric with "
                "`decimals`"
            )
        given = _rounded(given, places)
    return scale(given, places)


def checked_number(given: Any, decimals: int | None, complaint: str) -> int:
    """Return `number_of` an untyped field. Raises InvalidRequestError with `complaint` if it is no number."""
    if type(given) is int and not decimals and 0 <= given <= EXACT_MAX:  # most numbers
        return given
    if isinstance(given, bool) or not isinstance(given, int | Decimal | str):
        raise InvalidRequestError(complaint)
    return number_of(given, decimals)


def _is_whole_but_for_noise(given: Decimal) -> bool:
    """Return whether a number is whole apart from floating-point error, as 0.1 added up thirty times is."""
    whole = given.to_integral_value()
    return given == whole or (bool(whole) and abs(given - whole) <= min(abs(whole) * _NOISE, _NOISE_MAX))


def _rounded(given: Decimal, places: int) -> Decimal:
    if given.adjusted() > _DIGITS // 2:
        raise InvalidRequestError(f"its value {given!s:.60} is out of range")
    try:
        found = given.quantize(Decimal((0, (1,), -places)), context=_CONTEXT)
    except InvalidOperation:
        raise InvalidRequestError(f"its value {given!s:.60} is not a valid number for this metric") from None
    if not found and given:
        raise InvalidRequestError(f"its value {given!s:.60} would become 0: the metric has {places} decimals")
    return found


def _distinct(given: int | Decimal | str, kind: UniqueType) -> int | str:
    if kind is UniqueType.STRING:
        if not isinstance(given, str):
            raise InvalidRequestError("the metric counts distinct strings, so its value must be a string")
        return given
    if isinstance(given, Decimal):
        raise InvalidRequestError(f"its value {given!s:.60} is not a whole number")
    if isinstance(given, int):
        if abs(given) > EXACT_MAX:
            raise InvalidRequestError(
                f"its value {given!s:.60} is above 2^53, where JSON's numbers may be rounded: write it as "
                "text"
            )
        return given
    if not given.removeprefix("-").isdecimal() or not given.isascii() or len(given) > 21:
        raise InvalidRequestError(f"its value {given!r:.60} is not a whole number")
    return int(given)


def account(given: int | str) -> int | str:
    """Return an account as the SDK takes it.

    Raises:
        InvalidRequestError: it is neither a number nor a name, or a number that may have been rounded.
    """
    if isinstance(given, str):
        return account_of(given)
    if given > EXACT_MAX:
        raise InvalidRequestError(
            f"account {given!s:.60} is above 2^53, where JSON's numbers may be rounded: write it as text"
        )
    if given < 0:
        raise InvalidRequestError(f"account {given!s:.60} is below 0")
    return given


def account_or_all(given: int | str | None) -> int | str | None:
    """Return an optional account as `account` does; None, for all accounts, stays."""
    return None if given is None else account(given)


def property_of(key: str, given: Any) -> str:
    """Return a property as text: numbers as they are written, and `true` or `false`. Raises as `value_of`."""
    if isinstance(given, str):
        return given
    if isinstance(given, bool):
        return "true" if given else "false"
    if isinstance(given, int | Decimal):
        return str(given)
    raise InvalidRequestError(f"its property {key!r:.60} must be text or a number")


def text_of(value: int | Decimal | None) -> str | None:
    """Return a total as text."""
    return None if value is None else f"{value:f}" if isinstance(value, Decimal) else str(value)


def whole_total(totals: Totals, schema: MetricSchema) -> int | None:
    """Return a metric's total as a whole number, with the metric's `total_decimals`."""
    return None if totals.total is None else whole_number(totals.total, schema.total_decimals)


def shown_amount(amount: int | None, decimals: int | None) -> str | None:
    """Return an amount of a feature as `shown` does; None, for no limit, stays."""
    return None if amount is None else shown(amount, decimals)


def shown_instant(moment: dt.datetime | None) -> str | None:
    """Return an instant in RFC 3339; None, for never, stays."""
    return None if moment is None else rfc3339(to_ns(moment))


shown_reset: Final = functools.lru_cache(256)(shown_instant)  # most accounts reset at one of a few instants


def shown(value: int, decimals: int | None) -> str:
    """Return a stored value in units, as text."""
    return f"{in_units(value, decimals):f}" if decimals else str(value)


assert limits.VALUE_MAX < 10**_DIGITS


def shown_group(value: Any) -> Any:
    """Return the value of a dimension as documents have it."""
    return {"other": True} if value is OTHER else value


def is_own_time(time: object) -> bool:
    """Return whether a client has read a time from its own clock, which the offset -00:00 says.

    A test clock replaces such a time.
    """
    return isinstance(time, str) and time.endswith("-00:00")
