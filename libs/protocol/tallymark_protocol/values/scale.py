"""Exact conversion between decimals and scaled integers, with six decimal places by default.

Event values are 64-bit integers, and totals never involve floats. `scale` converts a decimal to an event
value, and rejects a number that `unscale` wouldn't return unchanged. `unscale` converts a total to a decimal.
Neither function depends on the calling thread's decimal context.
"""

from __future__ import annotations

import operator
import re
from decimal import Decimal

from tallymark_protocol import limits
from tallymark_protocol.amounts import in_units as in_units  # noqa: PLC0414
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import SCALE

DECIMALS = 6
assert SCALE == 10**DECIMALS

_DIGITS_MAX = 19  # of 2^63; a number with more digits, decimals included, is too large
_TEXT = re.compile(r"[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]{1,4})?")
_TEXT_CHARACTERS_MAX = 1_000


def scale(x: int | float | Decimal | str, decimals: int = DECIMALS) -> int:
    """Convert a decimal number to a scaled integer, `x` times 10^decimals: `scale(45.1) == 45_100_000`.

    The result is never rounded. A float is read as the decimal that Python prints for it, which is its
    shortest round-trip form.

    Raises:
        InvalidRequestError: `x` has more than `decimals` decimal places or isn't a finite number, or the
            result exceeds 64 bits.
    """
    if isinstance(x, bool):
        raise InvalidRequestError(f"{x!r} is not a number")
    if isinstance(x, float):
        # repr() won't do: that of a subclass (numpy's float64) has more than the digits.
        return _scale_decimal(Decimal(float.__repr__(x)), x, decimals)
    if isinstance(x, Decimal):
        return _scale_decimal(x, x, decimals)
    if isinstance(x, str):
        if len(x) > _TEXT_CHARACTERS_MAX or not _TEXT.fullmatch(x):
            raise InvalidRequestError(f"{x!r:.100} is not a decimal number")
        return _scale_decimal(Decimal(x), x, decimals)
    try:
        whole = operator.index(x)
    except TypeError:
        raise InvalidRequestError(
            f"a {type(x).__name__} can't be scaled: pass an int, float, Decimal or str"
        ) from None
    # Refuse an int of any length quickly, without turning it into digits.
    if whole.bit_length() > 64:
        raise _too_large("an int of that size", decimals)
    return _checked(whole * 10**decimals, whole, decimals)


def unscale(v: int, decimals: int = DECIMALS) -> Decimal:
    """Convert a scaled integer to a `Decimal`: `unscale(45_100_000) == Decimal("45.1")`.

    The result is `v` divided by 10^decimals.

    The result is exact, and has `decimals` decimal places. `v` may be any integer, including a 128-bit sum.

    Raises:
        TypeError: `v` isn't an integer. For example, `min`, `max` and `last_value` are None in a total
            without events.
    """
    if v is None:
        raise TypeError("None can't be unscaled: a total without events has no min, max and last_value")
    try:
        whole = operator.index(v)
    except TypeError:
        raise TypeError(
            f"a {type(v).__name__} can't be unscaled: pass a whole number, such as a total's sum"
        ) from None
    # The constructor keeps every digit; arithmetic would round to the context's precision.
    return Decimal((int(whole < 0), tuple(int(digit) for digit in str(abs(whole))), -decimals))


def whole_number(total: int | Decimal, decimals: int) -> int:
    """Return a total of any size times 10^decimals: the opposite of `in_units`."""
    numerator, denominator = total.as_integer_ratio()  # a Decimal's own product may be rounded
    whole: int = numerator * 10**decimals // denominator
    return whole


def _scale_decimal(number: Decimal, shown: object, decimals: int) -> int:
    if not number.is_finite():
        raise InvalidRequestError(f"{shown!s} is not a finite number")
    if number.is_zero():
        return 0
    sign, digits, exponent = number.as_tuple()
    assert isinstance(exponent, int), "a finite decimal's exponent is a number"
    if number.adjusted() >= _DIGITS_MAX - decimals:
        raise _too_large(shown, decimals)
    zeros = exponent + decimals  # zeros to append to the digits; below zero: digits to take away
    kept = digits
    if zeros < 0:
        kept = digits[:zeros]  # empty if all are taken away
        if any(digits[zeros:]):
            raise InvalidRequestError(
                f"{shown!s:.100} has more than {decimals} decimals: {_advice(shown, decimals)}"
            )
        zeros = 0
    magnitude = int("".join(map(str, kept)) or "0") * 10**zeros
    return _checked(-magnitude if sign else magnitude, shown, decimals)


def _advice(shown: object, decimals: int) -> str:
    """Say how to get a number with few enough decimals."""
    if isinstance(shown, float):
        return (
            f"floats are inexact after arithmetic, as 0.1 + 0.2 is; write scale(round(x, {decimals})), "
            "or calculate with Decimal"
        )
    return (
        f"round it to {decimals} if the others don't matter"  # also for numbers from a file or a command line
    )


def _checked(scaled: int, shown: object, decimals: int) -> int:
    if not limits.VALUE_MIN <= scaled <= limits.VALUE_MAX:
        raise _too_large(shown, decimals)
    return scaled


def _too_large(shown: object, decimals: int) -> InvalidRequestError:
    least, most = unscale(limits.VALUE_MIN, decimals), unscale(limits.VALUE_MAX, decimals)
    return InvalidRequestError(f"{shown!s:.100} is out of range: scaled values go from {least:f} to {most:f}")
