"""Totals that are quotients: averages, and amounts over time. Pure.

Dividends and divisors are whole numbers of any size on every way. `quotient` is the one division, at the end.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from tallymark_protocol.errors import RemoteProtocolError

QUOTIENT_DECIMALS: Final = 6  # that a quotient has beyond the decimals of the metric's values
_FINER: Final[int] = 10**QUOTIENT_DECIMALS


def quotient(dividend: int, divisor: int) -> int:
    """Return a quotient as a whole number with `QUOTIENT_DECIMALS`. A half is rounded to the even neighbour; `divisor` is above 0."""
    whole, rest = divmod(dividend * _FINER, divisor)
    return whole + (2 * rest + (whole & 1) > divisor)


class Held(NamedTuple):
    """What an amount comes to in a range of time, as far as the range has passed. Amounts are in the scale of stored values."""

    amount: int  # at the end of the range, or now
    amount_ns: int  # the amount times the nanoseconds for which it has held
    length_ns: int  # of the range, up to now
    # The amount times the time in the metric's `time_unit`; 0 for a metric without one.
    dividend: int
    divisor: int

    @property
    def average(self) -> int:
        """The amount's average over the range, as a `quotient`."""
        return quotient(self.amount_ns, self.length_ns) if self.length_ns else self.amount * _FINER

    def plus(self, other: Held, sign: int = 1) -> Held:
        """Return the sum of two amounts in the same range; with the sign -1, their difference."""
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
        """The numbers as messages have them, whose integers stop at 64 bits; "" where nothing has held."""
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
    except (ValueError, TypeError):
        held = None
    if held is None or held.length_ns < 0 or held.divisor < 1:
        raise RemoteProtocolError(f"{text!r:.100} is no amount over time")
    return held
