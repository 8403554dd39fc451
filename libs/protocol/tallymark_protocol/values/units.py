"""Amounts of features as people read them: `$5.00`, `1,200 credits`. Pure."""

from __future__ import annotations

from typing import Final

from tallymark_protocol.values.scale import in_units

# By currency, its symbol and the decimals that it always shows. `screens/common/format.js` has the same
# table.
_CURRENCIES: Final = {"USD": ("$", 2), "EUR": ("€", 2), "GBP": ("£", 2), "JPY": ("¥", 0)}


def amount_in_words(amount: int, decimals: int | None, unit: str = "") -> str:
    """Return a stored amount with all its digits, in the unit of that name."""
    number = in_units(abs(amount), decimals or 0)
    sign = "-" if amount < 0 else ""
    if unit not in _CURRENCIES:
        return f"{sign}{number:,f} {unit}".rstrip()
    symbol, shown = _CURRENCIES[unit]
    whole, _, fraction = f"{number:,f}".partition(".")
    return f"{sign}{symbol}{whole}.{fraction.ljust(shown, '0')}".rstrip(".")
