"""Money that a customer pays, as a whole number of its currency's smallest unit, such as cents. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from itertools import accumulate, pairwise
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.scale import scale
from tallymark_protocol.values.units import is_currency

# The currencies that don't have two decimals, as Stripe counts them: https://docs.stripe.com/currencies.
# Unlike ISO 4217, it keeps two for ISK and UGX.
_DECIMALS: Final = {
    **dict.fromkeys("BIF CLP DJF GNF JPY KMF KRW MGA PYG RWF VND VUV XAF XOF XPF".split(), 0),  # noqa: SIM905
    **dict.fromkeys(("BHD", "JOD", "KWD", "OMR", "TND"), 3),
}
_TEXT: Final = re.compile(r"[0-9]{1,30}(\.[0-9]{1,30})?")


def money_in(text: str, name: str = "price") -> Decimal:
    """Return the money that a text has, in its currency's units. Raises InvalidRequestError."""
    if not _TEXT.fullmatch(text):
        raise InvalidRequestError(f"{name} must be a number such as 10 or 9.90, not {text!r:.40}")
    return Decimal(text)


def currency_of(text: str) -> str:
    """Return a currency's code in upper case. Raises InvalidRequestError."""
    if not isinstance(text, str) or not text.isascii() or not is_currency(text.upper()):
        raise InvalidRequestError(
            f"currency must be a code of three letters, such as 'USD', not {text!r:.40}"
        )
    return text.upper()


def decimals_of(currency: str) -> int:
    """Return the decimals of a currency's smallest unit."""
    return _DECIMALS.get(currency, 2)


def to_minor(money: int | Decimal, currency: str, name: str = "price") -> int:
    """Return money in its currency's smallest unit: 1,000 for ten dollars. Raises InvalidRequestError."""
    if not isinstance(money, int | Decimal):
        raise InvalidRequestError(
            f'{name} must be a whole number or a Decimal, such as Decimal("9.90"), not {money!r:.40}'
        )
    try:
        minor = scale(money, decimals_of(currency))
    except InvalidRequestError as error:
        raise InvalidRequestError(f"{name} is no amount of {currency}: {error.message}") from None
    if not 0 <= minor <= limits.MONEY_MAX:
        raise InvalidRequestError(f"{name} must be 0 to {from_minor(limits.MONEY_MAX, currency):,}")
    return minor


def from_minor(minor: int, currency: str) -> Decimal:
    """Return money with its currency's decimals: `Decimal("10.00")` for 1,000 cents."""
    return Decimal(minor).scaleb(-decimals_of(currency))


def divided(minor: int, weights: Sequence[int]) -> list[int]:
    """Divide money by weights, into parts that add up to it: 100 by 1, 1 and 1 is 33, 33 and 34."""
    total = sum(weights)
    ends = [minor * weight // total for weight in accumulate(weights, initial=0)]
    return [end - start for start, end in pairwise(ends)]
