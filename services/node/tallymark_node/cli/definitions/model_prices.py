"""Turns the providers' prices in the table of `genai-prices` into rates in billionths of a dollar."""

from __future__ import annotations

import contextlib
import datetime as dt
import difflib
import math
from collections import defaultdict
from decimal import Decimal
from fractions import Fraction
from typing import Final, NamedTuple

import genai_prices
from genai_prices.data_snapshot import DataSnapshot, find_provider_by_id, get_snapshot
from genai_prices.types import ModelInfo, ModelPrice, Provider, TieredPrices

from tallymark import InvalidRequestError, UnavailableError, Unit
from tallymark_node.cli.parse import closest
from tallymark_protocol.rules import model_calls as kinds
from tallymark_protocol.rules.model_calls import variant_name

DOLLARS: Final = Unit("USD", 9)
MILLION: Final = 10**6
# By kind, the table's prices of which the first one that a model has holds.
_TOKEN_PRICES: Final = {
    kinds.INPUT: ("input_mtok",),
    kinds.OUTPUT: ("output_mtok",),
    kinds.CACHE_READ: ("cache_read_mtok", "input_mtok"),
    kinds.CACHE_WRITE: ("cache_write_mtok", "input_mtok"),
    kinds.LONG_CACHE_WRITE: ("cache_write_1h_mtok",),
}
SEARCH_PRICES: Final = {
    kinds.WEB_SEARCHES: "web_searches_kcount",
    kinds.FILE_SEARCHES: "storage_searches_kcount",
}
_KNOWN: Final = frozenset(
    {*SEARCH_PRICES.values(), *(key for keys in _TOKEN_PRICES.values() for key in keys)}
)
_TIER_FIELDS: Final = ("service_tier", "speed")
_AHEAD: Final = dt.timedelta(days=366)  # for which the command looks for announced prices


class ModelRates(NamedTuple):
    """The rates of one model."""

    name: str  # that the application's requests have
    source: str  # the provider and the model in the table
    rates: dict[str, dict[str, int]]  # by kind, and by variant; of searches, by the model's name
    notes: list[str]


def price_table(url: str | None) -> tuple[DataSnapshot, str]:
    """Return the installed table, or else the one at a URL, with words for it. Raises UnavailableError."""
    if url is None:
        return get_snapshot(), f"genai-prices {genai_prices.__version__}"
    try:
        found = genai_prices.UpdatePrices(url=url).fetch()
    except Exception as error:  # the library passes on those of its HTTP client and of its parser
        raise UnavailableError(f"can't read the price table at {url}: {error!s:.200}") from error
    assert found is not None, "a first fetch returns a table"
    return found, url


def rates_of(
    table: DataSnapshot, argument: str, provider: str | None, markup: Decimal, now: dt.datetime
) -> ModelRates:
    """Return the rates for an argument `MODEL` or `NAME=MODEL`. `markup` is in percent.

    Raises:
        InvalidRequestError: the table lacks the model, or prices it by something that isn't counted.
    """
    name, _, listed = argument.partition("=")
    if not name or name != "".join(name.split()):
        raise InvalidRequestError(f"{argument!r:.100} is no name of a model")
    seller, model = _find(table, listed or name, provider)
    # Some providers are cheaper at night, and a rate has no hours.
    by_hour = [_dollars(name, model, now.replace(hour=hour)) for hour in range(24)]
    dollars = max(by_hour, key=lambda one: sum(one[kinds.INPUT].values()))
    factor = (1 + Fraction(markup) / 100) * 10**DOLLARS.decimals
    exact = {kind: {key: one * factor for key, one in prices.items()} for kind, prices in dollars.items()}
    notes = []
    if any(one != dollars for one in by_hour):
        notes.append("its prices depend on the hour: these are the highest")
    elif _dollars(name, model, now + _AHEAD) != dollars:
        notes.append("the table announces other prices: run this command again when they start")
    if any(one.denominator != 1 for rates in exact.values() for one in rates.values()):
        notes.append("some rates are rounded up to $0.001 per million tokens")
    rates = {kind: {key: math.ceil(one) for key, one in prices.items()} for kind, prices in exact.items()}
    return ModelRates(name, f"{seller.id} {model.id}", rates, notes)


def _find(table: DataSnapshot, name: str, provider: str | None) -> tuple[Provider, ModelInfo]:
    sellers = [one.id for one in table.providers]
    if provider is not None and find_provider_by_id(table.providers, provider) is None:
        raise InvalidRequestError(
            f"the price table has no provider {provider!r:.60}{closest(provider, sellers)}"
        )
    # The table knows the makers of most models by their names, but not that of OpenAI's embeddings.
    for chosen in (None, "openai") if provider is None else (provider,):
        with contextlib.suppress(LookupError):
            return table.find_provider_model(name, None, chosen, None)
    if provider is None and (others := [one.id for one in table.providers if one.find_model(name)]):
        raise InvalidRequestError(f"name the provider of {name!r:.100} with --provider: {', '.join(others)}")
    known = [one.id for seller in table.providers if provider in {None, seller.id} for one in seller.models]
    similar = "".join(
        f"did you mean {one!r}? Otherwise " for one in difflib.get_close_matches(name, known, 1, 0.8)
    )
    raise InvalidRequestError(
        f"the price table has no model {name!r:.100}: {similar}try --latest, or write its rates into the "
        "file by hand"
    )


def _dollars(name: str, model: ModelInfo, moment: dt.datetime) -> dict[str, dict[str, Fraction]]:
    """Return the price of one token or search, by kind and variant."""
    standard = model.get_prices(moment)
    priced = [key for key, price in vars(standard).items() if price is not None and not key.startswith("_")]
    # Metered clients refuse audio, and send no video.
    others = [key for key in priced if key not in _KNOWN and "audio" not in key and "video" not in key]
    if others or "input_mtok" not in priced:
        raise InvalidRequestError(f"{name!r:.100} isn't priced by its text tokens alone: {standard!s:.300}")
    by_tier = {"": standard}
    for variant in model.price_variants or ():
        tier = " ".join(variant.when[field] for field in _TIER_FIELDS if field in variant.when)
        if variant.when.keys() <= set(_TIER_FIELDS) and tier != "default":
            by_tier[tier] = model.get_prices(moment, variant.when)
    found = defaultdict[str, dict[str, Fraction]](dict)
    for tier, prices in by_tier.items():
        tiered = [one for one in vars(prices).values() if isinstance(one, TieredPrices)]
        for above in sorted({-1, *(step.start for one in tiered for step in one.tiers)}):
            for kind, keys in _TOKEN_PRICES.items():
                price = next((one for key in keys if (one := _price(prices, key, above)) is not None), None)
                if price is not None or kind == kinds.OUTPUT:
                    found[kind][variant_name(name, tier, above)] = Fraction(price or 0) / MILLION
    for kind, key in SEARCH_PRICES.items():
        if (price := _price(standard, key, -1)) is not None:
            found[kind][name] = Fraction(price) / 1_000
    return dict(found)


def _price(prices: ModelPrice, key: str, above: int) -> Decimal | None:
    """Return a price for the calls that have more than some input tokens."""
    price: Decimal | TieredPrices | None = vars(prices).get(key)
    if not isinstance(price, TieredPrices):
        return price
    return next((step.price for step in reversed(price.tiers) if step.start <= above), price.base)
