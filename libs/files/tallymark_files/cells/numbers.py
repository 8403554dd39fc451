"""Parses numbers in common notations: `1.234,5`, `1,234.5`, `59200.0`, `1.2e-05`.

The decimal sign, point or comma, is decided once for a whole column (`SignSearch`): a cell such as `1.300` is
ambiguous, and only other cells show which sign is meant.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal, localcontext
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import (
    CellError,
    FormSearch,
    Ints,
    Read,
    UnclearError,
    by_distinct,
    is_missing_value,
    matching,
    missing_in,
    whole_numbers,
)
from tallymark_files.cells.durations import DURATION_CELL, UNSAID, Durations, is_duration, needs_unit
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.scale import scale

_DIGITS_MAX: Final = 38  # of pyarrow's decimals
_FLOAT_DIGITS: Final = 15  # that a double keeps; programs print up to 17
_NUMBER = re.compile(r"([+-]?)([0-9][0-9.,]*|[.,][0-9]+)((?:[eE][+-]?[0-9]{1,3})?)")
_UNCLEAR = re.compile(r"[1-9][0-9]{0,2}[.,][0-9]{3}")
_GROUPED = {
    sign: re.compile(rf"[1-9][0-9]{{0,2}}(?:{re.escape(sign)}[0-9]{{2,3}})*{re.escape(sign)}[0-9]{{3}}")
    for sign in ".,"
}
# Between thousands, besides points and commas.
_GROUP_SEPARATORS = re.compile(r"(?<=[0-9])[ '\u2019_](?=[0-9]{3})")
# The only durations that make a column one of numbers unasked. Others, such as `PT1H` or `10:30`, are often
# labels.
_DURATION = re.compile(r"[0-9]{1,6}:[0-5][0-9]:[0-5][0-9](?:\.[0-9]+)?")
_PLAIN_CELL: Final = r"^\s*[-+]?[0-9.,]*[1-9][0-9.,]*\s*$"  # a number other than 0, which has a unit
# Money as people and their spreadsheets write it. The signs of dollars stand for the currency that they mean
# alone.
_CURRENCIES: Final = {
    "$": "USD", "US$": "USD", "CA$": "CAD", "C$": "CAD", "A$": "AUD", "NZ$": "NZD", "HK$": "HKD", "S$": "SGD",
    "R$": "BRL", "€": "EUR", "£": "GBP", "¥": "JPY", "₹": "INR", "₩": "KRW", "₽": "RUB", "₺": "TRY",
    "₪": "ILS", "₴": "UAH", "₫": "VND",
    "zł": "PLN", "Kč": "CZK", "Ft": "HUF", "Fr.": "CHF", "kr": "kr", "kr.": "kr",
}  # fmt: skip
_CODES: Final = (
    "USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|NZD|SGD|HKD|KRW|SEK|NOK|DKK|PLN|CZK|HUF|RON|BGN|TRY|ILS|ZAR"
    "|BRL|MXN|AED|SAR|THB|IDR|MYR"
    "|PHP|VND|TWD|UAH|RUB"
)
_CURRENCY: Final = f"{'|'.join(sorted(map(re.escape, _CURRENCIES), key=len, reverse=True))}|{_CODES}"
_MONEY = re.compile(rf"([+-]?)\s*(?:({_CURRENCY})\s*([+-]?[0-9.,].*)|([0-9.,].*?)\s*({_CURRENCY}))")
# Texts such as `10 GB`, `3 min` and `12%`, whose numbers count something, though nobody says in which unit.
_MEASURED = re.compile(
    r"[0-9][0-9.,]*\s*"
    r"(?:%|[kmgtp]?i?b(?:ytes?)?|bytes?|ms|s|secs?|seconds?|min(?:ute)?s?|h|hrs?|hours?|[kmgt]?wh|k|m)",
    re.IGNORECASE,
)
_MINUS = str.maketrans({"\u2212": "-", "\u2013": "-"})


def tidy(text: str) -> str:
    """Return a number's text with plain digits and signs, without its currency and spaces between digits."""
    return _parted(text)[0]


def currency_of(text: str) -> str:
    """Return the currency that a number's text names, such as `USD` for `$12.50`; "" if it names none."""
    return _parted(text)[1]


def _parted(text: str) -> tuple[str, str]:
    """Return a number's plain text, and its currency."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).translate(_MINUS)
    text = _GROUP_SEPARATORS.sub("", text.strip())
    is_negative = text.startswith("(") and text.endswith(")")  # accountants write negative numbers so
    if is_negative:
        text = text[1:-1].strip()
    currency = ""
    if not text[-1:].isdecimal() or not text[:1].isdecimal():
        money = _MONEY.fullmatch(text)
        if money is not None:
            named = money[2] or money[5]
            currency = _CURRENCIES.get(named, named)
            text = f"{money[1]}{money[3] or money[4]}"
    return f"-{text}" if is_negative else text, currency


def is_measured(text: str) -> bool:
    """Return whether a text is a number with a unit, such as `10 GB`."""
    return _MEASURED.fullmatch(text.strip()) is not None


def sign_shown(text: str) -> str | None:
    """Return the decimal sign of a number's text: `.`, `,`, "" if it has none, `?` if it may be either.

    None: the text isn't a number.
    """
    match = _NUMBER.fullmatch(tidy(text))
    if match is None:
        return "" if _DURATION.fullmatch(text.strip()) else None
    digits, exponent = match[2], match[3]
    points, commas = digits.count("."), digits.count(",")
    if not points and not commas:
        return ""
    if points and commas:
        return "." if digits.rindex(".") > digits.rindex(",") else ","
    sign, other = (".", ",") if points else (",", ".")
    if points + commas > 1:
        return other if _GROUPED[sign].fullmatch(digits) else None
    return "?" if _UNCLEAR.fullmatch(digits) and not exponent else sign


def decimal_of(text: str, sign: str, durations: Durations = UNSAID) -> Decimal:
    """Read a number whose decimal sign is known, or a duration such as 00:03:25. Raises CellError."""
    match = _NUMBER.fullmatch(tidy(text))
    if match is None:
        if (amount := durations.amount_of(text)) is not None:
            return amount
        raise CellError(f"{text!r:.60} is not a number")
    digits = match[2]
    other = "," if sign == "." else "."
    whole, point, fraction = digits.partition(sign)
    if other in fraction or sign in fraction or (other in whole and not _GROUPED[other].fullmatch(whole)):
        raise CellError(
            f"{text!r:.60} is not a number with {sign!r} as its decimal sign, which the rest of its column "
            "uses"
        )
    whole = whole.replace(other, "")
    return Decimal(f"{match[1]}{whole or '0'}{'.' if point else ''}{fraction}{match[3]}")


class SignSearch(FormSearch):
    """Looks for the decimal sign: `.` or `,`."""

    def look(self, cells: pa.Array) -> None:
        """Look at more cells, while the sign isn't known."""
        if self.form:
            return
        marked = cells.filter(pc.match_substring_regex(cells, "[.,]")) if len(cells) else cells
        shown = {".": 0, ",": 0}
        for text in marked.unique().to_pylist():
            found = None if text is None or is_missing_value(text) else sign_shown(text)
            if found in shown:
                shown[found] += 1
            elif found == "?" and not self.unclear:
                self.unclear = text
        self._decide(shown)

    def found(self, column: str) -> str:
        """Return the sign. Raises UnclearError where numbers have two readings."""
        if not self.is_ambiguous:
            return self.form or "."
        text = tidy(self.unclear)
        small, large = re.sub("[.,]", ".", text), re.sub("[.,]", "", text)
        separator = "." if "." in text else ","
        other = "," if separator == "." else "."
        raise UnclearError(
            f"{column}: {self.unclear!r:.40} may be {small} or {large}, and the column's other numbers don't "
            "tell which",
            "decimal_sign",
            [(separator, f"{self.unclear:.40} is {small}"), (other, f"{self.unclear:.40} is {large}")],
        )


def read_numbers(
    cells: pa.Array,
    sign_of: Callable[[], str],
    decimals: int,
    *,
    rounds: bool = False,
    durations: Durations = UNSAID,
) -> Read:
    """Read a column as whole numbers, each the written one times 10^decimals.

    Args:
        cells: texts.
        sign_of: returns the column's decimal sign; called if a cell has a point or a comma.
        decimals: how many decimals a value keeps.
        rounds: whether a number with more decimals is rounded, half to even. If not, it is a problem, unless
            only a float's noise is lost.
        durations: how they are read.
    """
    with suppress(pa.ArrowInvalid):
        whole = whole_numbers(cells)
        bounds = pc.min_max(whole).as_py()
        factor = 10**decimals
        if all(abs(bound or 0) * factor <= limits.VALUE_MAX for bound in bounds.values()):
            return Read(whole.fill_null(0).to_numpy() * factor, missing_in(cells), {})
    sign = sign_of()
    if sign == ".":
        with suppress(pa.ArrowInvalid):
            return _read_decimals(cells, decimals)
    return by_distinct(
        cells, partial(_scaled, sign=sign, decimals=decimals, rounds=rounds, durations=durations)
    )


def has_plain_numbers(cells: pa.Array) -> bool:
    """Return whether a column has a number other than 0 that is no duration."""
    return bool(matching(cells, _PLAIN_CELL).any())


def has_durations(cells: pa.Array) -> bool:
    """Return whether a column has a cell that begins as a duration does."""
    return bool(matching(cells, DURATION_CELL).any())


def unclear_durations(cells: pa.Array, conflict: str) -> dict[int, str]:
    """Return the durations that can't count in seconds: beside plain numbers, or for a `conflict`."""
    may_be = matching(cells, DURATION_CELL)
    if not may_be.any() or not (conflict or has_plain_numbers(cells)):
        return {}
    conflict = conflict or "the plain numbers in its column may have another unit"
    texts = {index: cells[index].as_py() for index in np.flatnonzero(may_be).tolist()}
    return {index: needs_unit(text, conflict) for index, text in texts.items() if is_duration(text)}


def _read_decimals(cells: pa.Array, decimals: int) -> Read:
    found = pc.cast(cells, pa.decimal128(_DIGITS_MAX, decimals))
    words = np.frombuffer(found.buffers()[1], np.int64)[2 * found.offset :][: 2 * len(found)].reshape(-1, 2)
    missing = missing_in(cells)
    values: Ints = np.where(missing, 0, words[:, 0])
    if not np.array_equal(np.where(missing, 0, words[:, 1]), values >> 63):
        raise pa.ArrowInvalid("a number needs more than 64 bits")
    return Read(values, missing, {})


def _scaled(text: str, sign: str, decimals: int, rounds: bool, durations: Durations) -> int:
    number = decimal_of(text, sign, durations)
    if durations.unit and is_duration(text):
        text = f"{text.strip()} in {durations.unit}"
    exponent = number.as_tuple().exponent
    assert isinstance(exponent, int), "the pattern of numbers has no infinity"
    if exponent < -decimals and number.adjusted() < 20:  # larger ones are refused below
        with localcontext(prec=2 * limits.DECIMALS_MAX + 40):
            rounded = number.quantize(Decimal(1).scaleb(-decimals))
        if rounded != number and not (decimals and _is_noise(number, rounded)):
            if not rounds:
                raise CellError(
                    f"{text.strip():.60} has more than {decimals} decimals, the most that the metric keeps: "
                    "round the values (--round), or load them into a metric with more decimals, up to "
                    f"{limits.DECIMALS_MAX}"
                    if decimals
                    else f"{text.strip():.60} is not a whole number, and the metric has no decimals"
                )
            if not rounded:
                raise CellError(
                    f"{text.strip():.60} would be rounded to 0, as it has more than {decimals} decimals: "
                    f"write 0, or load the values into a metric with more, up to {limits.DECIMALS_MAX}"
                )
        number = rounded
    try:
        return scale(number, decimals)
    except InvalidRequestError as error:
        raise CellError(error.message) from None


def _is_noise(number: Decimal, rounded: Decimal) -> bool:
    """Return whether rounding drops only decimals that no metric can keep, or a double's last digits."""
    if abs(number - rounded) * 2 <= Decimal(1).scaleb(-limits.DECIMALS_MAX):
        return True
    with localcontext(prec=_FLOAT_DIGITS):
        return +number == rounded


def size_of(cells: pa.Array, sign: str, durations: Durations = UNSAID) -> tuple[int, int]:
    """Return how many decimals a column's numbers have at most, and how many digits before them."""
    if sign == ".":
        try:
            bounds = pc.min_max(whole_numbers(cells)).as_py()
            return 0, max(len(str(abs(bound or 0))) for bound in bounds.values())
        except pa.ArrowInvalid:
            pass  # some number has a point
    decimals = digits = 0
    for text in cells.unique().to_pylist():
        if text is None or is_missing_value(text):
            continue
        try:
            number = decimal_of(text, sign, durations).normalize()
        except CellError:
            continue
        exponent = number.as_tuple().exponent
        assert isinstance(exponent, int), "the pattern of numbers has no infinity"
        if number:
            decimals = max(decimals, -exponent)
            digits = max(digits, number.adjusted() + 1)
    return decimals, digits
