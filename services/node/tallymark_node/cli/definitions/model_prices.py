"""Turns the providers' prices in the table of `genai-prices` into rates in billionths of a dollar."""

from __future__ import annotations

import datetime as dt
import math
from decimal import Decimal
from fractions import Fraction
from typing import Final, NamedTuple

from genai_prices.data_snapshot import DataSnapshot

from tallymark import InvalidRequestError
from tallymark_ingest.models.price_table import find, is_model_name
from tallymark_protocol.rules.model_calls import DOLLARS

_AHEAD: Final = dt.timedelta(days=366)  # for which the command looks for announced prices


class ModelRates(NamedTuple):
    """The rates of one model."""

    name: str  # that the application's requests have
    source: str  # the provider and the model in the table
    exact: dict[str, dict[str, Fraction]]  # by kind, and by variant; of fees, by the model's name
    notes: list[str]

    @property
    def rates(self) -> dict[str, dict[str, int]]:
        """The exact rates, rounded up."""
        return {
            kind: {key: math.ceil(one) for key, one in rates.items()} for kind, rates in self.exact.items()
        }


def rates_of(
    table: DataSnapshot, argument: str, provider: str | None, markup: Decimal, now: dt.datetime
) -> ModelRates:
    """Return the rates for an argument `MODEL` or `NAME=MODEL`. `markup` is in percent.

    Raises:
        InvalidRequestError: the table lacks the model, or prices it by something that isn't counted.
    """
    name, _, listed = argument.partition("=")
    if not is_model_name(name):
        raise InvalidRequestError(f"{argument!r:.100} is no name of a model")
    entry = find(table, listed or name, provider)
    dollars, *cheaper = entry.prices_of_day(now)
    factor = (1 + Fraction(markup) / 100) * 10**DOLLARS.decimals
    exact = {
        kind: {name + key: one * factor for key, one in prices.items()} for kind, prices in dollars.items()
    }
    notes = []
    if any(one != dollars for one in cheaper):
        notes.append("its prices depend on the hour: these are the highest")
    elif entry.prices_of_day(now + _AHEAD)[0] != dollars:
        notes.append("the table announces other prices: run this command again when they start")
    if any(one.denominator != 1 for rates in exact.values() for one in rates.values()):
        notes.append("some rates are rounded up to $0.001 per million tokens")
    return ModelRates(name, entry.source, exact, notes)
