"""Exact arithmetic for totals that need a division: averages, and levels integrated over time. Pure.

Dividends and divisors stay arbitrary-precision integers throughout. `quotient` does the only division, as the
last step.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from tallymark_protocol.errors import RemoteProtocolError

QUOTIENT_DECIMALS: Final = 6  # that a quotient has beyond the decimals of the metric's values
_FINER: Final[int] = 10**QUOTIENT_DECIMALS


def quotient(dividend: int, divisor: int) -> int:
    """Return a quotient as a whole number with `QUOTIENT_DECIMALS`.

    A half is rounded to the even neighbour; `divisor` is above 0.
    """
    whole, rest = divmod(dividend * _FINER, divisor)
    return whole + (2 * rest + (whole & 1) > divisor)


class Held(NamedTuple):
    """A level, such as stored gigabytes, integrated over the elapsed part of a time range.

    Amounts are scaled integers, like the metric's stored values.
    """

    amount: int  # the level at the end of the range, or the current level if the range hasn't ended
    amount_ns: int  # the level integrated over time, in level times nanoseconds
    length_ns: int  # the elapsed length of the range
    # `dividend / divisor` is level times time in the metric's `time_unit`; 0 for a metric without a time
    # unit.
    dividend: int
    divisor: int  # the denominator of that fraction; at least 1

    @property
    def average(self) -> int:
        """The level's time-weighted average over the range, scaled by six more decimals than the values."""
        return quotient(self.amount_ns, self.length_ns) if self.length_ns else self.amount * _FINER

    def plus(self, other: Held, sign: int = 1) -> Held:
        """Return the sum of two levels over the same range, or their difference if `sign` is -1."""
        divisor = math.lcm(self.divisor, other.divisor)
        return Held(
            self.amount + sign * other.amount,
            self.amount_ns + sign * other.amount_ns,
            max(self.length_ns, other.length_ns),  # two stores have read their clocks a moment apart
            self.dividend * (divisor // self.divisor) + sign * other.dividend * (divisor // other.divisor),
            divisor,
        )

    @property
    def text(self) -> str:
        """The fields as text for messages, whose integers are limited to 64 bits.

        Empty if the level was zero throughout.
        """
        amount, amount_ns, length_ns, dividend, divisor = self
        return (
            f"{amount} {amount_ns} {length_ns} {dividend} {divisor}"
            if amount or amount_ns or dividend
            else ""
        )


NOTHING_HELD: Final = Held(0, 0, 0, 0, 1)


def held_of(text: str) -> Held:
    """Read `Held.text`. Raises RemoteProtocolError."""
    if not text:
        return NOTHING_HELD
    try:
        held = Held._make(map(int, text.split(" ")))
    except ValueError, TypeError:
        held = None
    if held is None or held.length_ns < 0 or held.divisor < 1:
        raise RemoteProtocolError(f"{text!r:.100} is not a valid level over time")
    return held
