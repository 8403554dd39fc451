"""Reads the providers' prices from the table of `genai-prices`, which is slow to import."""

from __future__ import annotations

import datetime as dt
import difflib
import re
from collections import defaultdict
from decimal import Decimal
from fractions import Fraction
from typing import Final, NamedTuple

import genai_prices
from genai_prices.data_snapshot import DataSnapshot, find_provider_by_id, get_snapshot
from genai_prices.types import ModelInfo, ModelPrice, Provider, TieredPrices

from tallymark_ingest.models.unlisted_prices import fees_of, regions_of, tiers_of
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.rules import model_calls as kinds
from tallymark_protocol.rules.model_calls import variant_name

# The price of one token or use, by kind and by the suffix of the variant's name, such as "" or " us >200000".
Dollars = dict[str, dict[str, Fraction]]

# For each kind, the keys of its price in the table. The first key that a model has applies.
_TOKEN_PRICES: Final = {
    kinds.INPUT: ("input_mtok",),
    kinds.OUTPUT: ("output_mtok",),
    kinds.CACHE_READ: ("cache_read_mtok", "input_mtok"),
    kinds.CACHE_WRITE: ("cache_write_mtok", "input_mtok"),
    kinds.LONG_CACHE_WRITE: ("cache_write_1h_mtok",),
    kinds.AUDIO_INPUT: ("input_audio_mtok",),
    kinds.IMAGE_INPUT: ("input_image_mtok",),
    kinds.VIDEO_INPUT: ("input_video_mtok",),
    kinds.AUDIO_CACHE_READ: ("cache_audio_read_mtok",),
    kinds.IMAGE_CACHE_READ: ("cache_image_read_mtok",),
    kinds.AUDIO_OUTPUT: ("output_audio_mtok",),
    kinds.IMAGE_OUTPUT: ("output_image_mtok",),
    kinds.VIDEO_OUTPUT: ("output_video_mtok",),
    kinds.REASONING: ("output_reasoning_mtok",),
    kinds.CITATION: ("output_citation_mtok",),
}
_FEES: Final = {
    kinds.WEB_SEARCHES: "web_searches_kcount",
    kinds.FILE_SEARCHES: "storage_searches_kcount",
    kinds.REQUEST_FEES: "requests_kcount",
}
_KNOWN: Final = frozenset({*_FEES.values(), *(key for keys in _TOKEN_PRICES.values() for key in keys)})
_TIER_FIELDS: Final = ("service_tier", "speed")
_BEDROCK_ID: Final = re.compile(r"arn:aws|[a-z-]+\.[a-z]")  # such as us.anthropic.claude-sonnet-4-6


class Listing(NamedTuple):
    """The prices that `tallymark rates` writes for a model, before the markup."""

    provider: str  # the value that --provider needs; empty if the command needs none
    source: str  # the provider and the model in the table
    dollars: Dollars


class Entry(NamedTuple):
    """A model in the table."""

    name: str  # the name under which the model was found
    seller: Provider
    model: ModelInfo

    @property
    def source(self) -> str:
        """The ids of the provider and the model."""
        return f"{self.seller.id} {self.model.id}"

    def prices_of_day(self, now: dt.datetime) -> list[Dollars]:
        """Return the prices of a day, the highest first: some providers are cheaper at night.

        Raises:
            InvalidRequestError: the model is priced by something that isn't counted.
        """
        hours = (now.replace(hour=hour) for hour in range(24))
        distinct = {id(self.model.get_prices(hour)): hour for hour in hours}
        found = (_dollars(self, hour) for hour in distinct.values())
        return sorted(found, key=lambda one: -sum(one[kinds.INPUT].values()))


def listing(model: str, host: str, now: dt.datetime) -> Listing | None:
    """Return the prices of a model at an API's host; None if `tallymark rates` can't write them."""
    if not is_model_name(model):
        return None
    table = get_snapshot()
    usual = _by_name(table, model)
    if sellers := [one for one in table.providers if re.match(one.api_pattern, f"https://{host:.255}/")]:
        entry = _first(table, model, sellers)
    else:
        likeliest = "openrouter" if "/" in model else ""
        entry = usual or _first(table, model, sorted(table.providers, key=lambda one: one.id != likeliest))
    if entry is None:
        return None
    try:
        dollars = entry.prices_of_day(now)[0]
    except InvalidRequestError:
        return None
    if max(len((model + suffix).encode()) for suffix in dollars[kinds.INPUT]) > limits.PRICED_VALUE_BYTES_MAX:
        return None
    return Listing("" if usual and usual.seller is entry.seller else entry.seller.id, entry.source, dollars)


def is_model_name(name: str) -> bool:
    """Return whether a model of this name can have rates."""
    is_word = name.isprintable() and " " not in name and "=" not in name
    return is_word and 0 < len(name) <= limits.PRICED_VALUE_BYTES_MAX and name != kinds.REPORTED


def price_table(url: str | None) -> tuple[DataSnapshot, str]:
    """Return the table at `url`, or the installed table for None, and its name. Raises UnavailableError."""
    if url is None:
        return get_snapshot(), f"genai-prices {genai_prices.__version__}"
    try:
        found = genai_prices.UpdatePrices(url=url).fetch()
    except Exception as error:  # the library passes on the errors of its HTTP client and its parser
        raise UnavailableError(f"can't read the price table at {url}: {error!s:.200}") from error
    assert found is not None, "a first fetch returns a table"
    return found, url


def tier_words(table: DataSnapshot) -> set[str]:
    """Return all words that occur in the tiers of a table's prices."""
    variants = (
        one for seller in table.providers for model in seller.models for one in model.price_variants or ()
    )
    words = {one.when[field] for one in variants for field in _TIER_FIELDS if field in one.when}
    return words | {kinds.US_ONLY, kinds.REGIONAL, kinds.VERTEX}


def find(table: DataSnapshot, name: str, provider: str | None) -> Entry:
    """Return a model's entry at `provider`, or at the model's maker for None. Raises InvalidRequestError."""
    if provider is None:
        entry = _by_name(table, name)
    elif chosen := find_provider_by_id(table.providers, provider):
        entry = _first(table, name, [chosen])
    else:
        close = difflib.get_close_matches(provider, [one.id for one in table.providers], 1)
        hint = "".join(f": did you mean {one!r}?" for one in close)
        raise InvalidRequestError(f"the price table has no provider {provider!r:.60}{hint}")
    if entry is not None:
        return entry
    if provider is None and (others := [one.id for one in table.providers if one.find_model(name)]):
        raise InvalidRequestError(f"name the provider of {name!r:.100} with --provider: {', '.join(others)}")
    if provider is not None and _by_name(table, name):
        raise InvalidRequestError(
            f"{provider!r:.60} has no model {name!r:.100}: run the command once for each provider"
        )
    known = [one.id for seller in table.providers if provider in {None, seller.id} for one in seller.models]
    similar = "".join(
        f"did you mean {one!r}? Otherwise " for one in difflib.get_close_matches(name, known, 1, 0.8)
    )
    raise InvalidRequestError(
        f"the price table has no model {name!r:.100}: {similar}try --latest, or write its rates into the "
        "file by hand"
    )


def _by_name(table: DataSnapshot, name: str) -> Entry | None:
    if _BEDROCK_ID.match(name) and (
        found := _first(table, name, [one for one in table.providers if one.id == "aws"])
    ):
        return found
    # The table finds the maker of most models by the model's name. It fails for OpenAI's embeddings, so
    # OpenAI is tried last.
    makers = [one for one in table.providers if one.model_match and one.model_match.is_match(name.lower())]
    return _first(table, name, [*makers[:1], *(one for one in table.providers if one.id == "openai")])


def _first(table: DataSnapshot, name: str, sellers: list[Provider]) -> Entry | None:
    # Avoid the table's own lookup: it caches every name without a bound, and customers can choose the names.
    for seller in sellers:
        if model := seller.find_model(name, all_providers=table.providers):
            return Entry(name, seller, model)
    return None


def _dollars(entry: Entry, moment: dt.datetime) -> Dollars:
    name, seller, model = entry
    if seller.id == "openrouter" and name.endswith(":free"):
        return {
            kind: {"": Fraction(0)}
            for kind in (kinds.INPUT, kinds.OUTPUT, kinds.CACHE_READ, kinds.CACHE_WRITE)
        }
    standard = model.get_prices(moment)
    priced = [key for key, price in vars(standard).items() if price is not None and not key.startswith("_")]
    if not priced:
        raise InvalidRequestError(
            f"the table has no price for {name!r:.100}: write its rates into the file by hand"
        )
    # Prices for audio and video by duration are ignored. They apply to transcriptions, which metered clients
    # refuse.
    others = [key for key in priced if key not in _KNOWN and "audio" not in key and "video" not in key]
    if others or "input_mtok" not in priced:
        raise InvalidRequestError(f"{name!r:.100} isn't priced by its tokens alone: {standard!s:.300}")
    by_tier = {"": standard}
    for variant in model.price_variants or ():
        tier = " ".join(variant.when[field] for field in _TIER_FIELDS if field in variant.when)
        if variant.when.keys() <= set(_TIER_FIELDS) and tier != "default":
            by_tier[tier] = model.get_prices(moment, variant.when)
    found = defaultdict[str, dict[str, Fraction]](dict)
    for kind in _TOKEN_PRICES:
        usual = _by_threshold(standard, kind).get(-1, Fraction(0))
        regions = regions_of(seller.id, model.id, name.lower(), kind, usual * 10**6)
        tiers = {tier: (prices, Fraction(1)) for tier, prices in by_tier.items()}
        for tier, factor in tiers_of(seller.id, model.id, kind).items():
            tiers.setdefault(tier, (standard, factor))
        for tier, (prices, factor) in tiers.items():
            for above, dollars in _by_threshold(prices, kind).items():
                for region, premium in {"": Fraction(1), **regions}.items():
                    suffix = variant_name(name, f"{tier} {region}".strip(), above).removeprefix(name)
                    found[kind][suffix] = dollars * factor * premium
    for kind, key in _FEES.items():
        if (price := _price(standard, key, -1)) is not None:
            found[kind][""] = Fraction(price) / 1_000
    for kind, fee in fees_of(seller.id, name.lower()).items():
        found[kind][""] = max(fee, found[kind].get("", fee))
    return dict(found)


def _by_threshold(prices: ModelPrice, kind: str) -> dict[int, Fraction]:
    """Return the price of one token for each threshold of long input. The key -1 has the base price."""
    found, tiered = {}, [one for one in vars(prices).values() if isinstance(one, TieredPrices)]
    for above in sorted({-1, *(step.start for one in tiered for step in one.tiers)}):
        listed = [one for key in _TOKEN_PRICES[kind] if (one := _price(prices, key, above)) is not None]
        if listed or kind == kinds.OUTPUT:
            found[above] = Fraction(listed[0] if listed else 0) / 10**6
    return found


def _price(prices: ModelPrice, key: str, above: int) -> Decimal | None:
    """Return the price `key` for calls with more than `above` input tokens."""
    price: Decimal | TieredPrices | None = vars(prices).get(key)
    if not isinstance(price, TieredPrices):
        return price
    return next((step.price for step in reversed(price.tiers) if step.start <= above), price.base)
