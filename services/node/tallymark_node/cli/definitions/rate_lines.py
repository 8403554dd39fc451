"""Reads and writes the lines of a draw's rates in a definitions file, with their comments. Pure.

A rate is a whole number. The comment of a rate that was rounded up has its exact value, so that a new markup
starts from that value: `gpt-4o-mini = 98  # $0.098 per million, rounded up from 97.5`.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, NamedTuple

import tomlkit

from tallymark_protocol.model import Draw
from tallymark_protocol.rules.model_calls import DOLLARS
from tallymark_protocol.values.units import exact_amount_in_words

_EXACT: Final = re.compile(r"(?:, )?rounded up from ([0-9]{1,60}(?:\.[0-9]{1,60}|/[1-9][0-9]{0,60})?)$")


def price_text(rate: int, count: int = 10**6) -> str:
    """Return what so many tokens or searches cost at a rate."""
    return exact_amount_in_words(rate * count, DOLLARS.decimals, DOLLARS.name)


class RateLine(NamedTuple):
    """A rate in the file."""

    exact: Fraction
    comment: str | None = ""  # the user's own; None: the rate is from the price table, and shows its price

    def times(self, factor: Fraction) -> RateLine:
        """Return the line with a multiple of its rate."""
        return RateLine(self.exact * factor, self.comment)


@dataclass
class DrawLines:
    """A draw in the file."""

    metric: str
    is_fee: bool  # its prices are shown per thousand, and not per million
    by: str | None = None
    else_by: str | None = None
    base: RateLine = field(default=RateLine(Fraction(0)))  # `otherwise`, or without `by` the only rate
    rates: dict[str, RateLine] = field(default_factory=dict)

    @classmethod
    def read(cls, draw: Draw, table: Any, *, is_fee: bool) -> DrawLines:
        """Return a draw with the comments of its entry in the file, which is a table or a metric's code."""
        found = cls(draw.metric, is_fee, draw.by, draw.else_by)
        entries = {} if isinstance(table, str) else table
        found.base = found._line(draw.rate_of({}), entries.get("otherwise" if draw.by else "rate"))
        found.rates = {key: found._line(rate, entries["rates"][key]) for key, rate in draw.rates.items()}
        return found

    def table(self) -> Any:
        """Return the draw's entry for the file."""
        table, rates = tomlkit.table(), tomlkit.table()
        names = {"metric": self.metric, "by": self.by, "else_by": self.else_by}
        table.update({key: name for key, name in names.items() if name is not None})
        table["otherwise" if self.by else "rate"] = self._item(self.base)
        for key in sorted(self.rates):
            rates[key] = self._item(self.rates[key])
        if self.rates:
            table["rates"] = rates
        return table

    def _price(self, rate: int) -> str:
        return f"{price_text(rate, 1_000)} per thousand" if self.is_fee else f"{price_text(rate)} per million"

    def _line(self, rate: int, item: Any) -> RateLine:
        comment, exact = "" if item is None else item.trivia.comment.lstrip("# ").rstrip(), Fraction(rate)
        if noted := _EXACT.search(comment):
            comment = comment[: noted.start()]
            if math.ceil(Fraction(noted[1])) == rate:  # or else the rate was edited
                exact = Fraction(noted[1])
        return RateLine(exact, None if comment == self._price(rate) else comment)

    def _item(self, line: RateLine) -> Any:
        rate = math.ceil(line.exact)
        parts = [self._price(rate) if line.comment is None else line.comment]
        if rate != line.exact:
            decimal = Decimal(line.exact.numerator) / line.exact.denominator
            shown = f"{decimal:f}" if Fraction(decimal) == line.exact else line.exact
            parts.append(f"rounded up from {shown}")
        item = tomlkit.item(rate)
        return item.comment(", ".join(filter(None, parts))) if any(parts) else item
