"""What a call of a language model can cost by a feature's rates, and which metrics count its usage (ADR 54).

Pure. A metric counts a **kind** of usage if its code is the kind, or the feature's code, `_` and the kind. A
rate may depend on the property `priced_as`, which names a **variant**: the model, then any tier of service,
then any threshold of long input, as in `gpt-5.4 priority >272000`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import amount_decimals
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ModelQuote, ModelQuoteGet, ModelVariant
from tallymark_protocol.model import Draw, Feature, MetricSchema

MODEL: Final = "model"  # properties of a call's usage
PRICED_AS: Final = "priced_as"
ESTIMATED: Final = "tallymark.estimated"

INPUT: Final = "input_tokens"  # in a count, only those that are neither read from a cache nor written to it
OUTPUT: Final = "output_tokens"
CACHE_READ: Final = "cache_read_tokens"
CACHE_WRITE: Final = "cache_write_tokens"
LONG_CACHE_WRITE: Final = "long_cache_write_tokens"  # for an hour or more
WEB_SEARCHES: Final = "web_searches"
FILE_SEARCHES: Final = "file_searches"
KINDS: Final = (INPUT, OUTPUT, CACHE_READ, CACHE_WRITE, LONG_CACHE_WRITE, WEB_SEARCHES, FILE_SEARCHES)
INPUT_KINDS: Final = (INPUT, CACHE_READ, CACHE_WRITE, LONG_CACHE_WRITE)

# A feature has metrics for these kinds only if one of its models has a price of its own for them.
PREVIEW_SEARCHES: Final = "preview_searches"  # by OpenAI's tool `web_search_preview`
AUDIO_INPUT: Final = "audio_input_tokens"
IMAGE_INPUT: Final = "image_input_tokens"
VIDEO_INPUT: Final = "video_input_tokens"
AUDIO_CACHE_READ: Final = "audio_cache_read_tokens"
IMAGE_CACHE_READ: Final = "image_cache_read_tokens"
AUDIO_OUTPUT: Final = "audio_output_tokens"
IMAGE_OUTPUT: Final = "image_output_tokens"
VIDEO_OUTPUT: Final = "video_output_tokens"
REASONING: Final = "reasoning_tokens"
CITATION: Final = "citation_tokens"
REQUEST_FEES: Final = "request_fees"  # 1 for each call

# As what a kind counts where it has no rate. That kind may in turn count as an earlier one.
COUNTS_AS: Final = {
    CACHE_READ: INPUT,
    CACHE_WRITE: INPUT,
    LONG_CACHE_WRITE: CACHE_WRITE,
    PREVIEW_SEARCHES: WEB_SEARCHES,
    AUDIO_INPUT: INPUT,
    IMAGE_INPUT: INPUT,
    VIDEO_INPUT: INPUT,
    AUDIO_CACHE_READ: CACHE_READ,
    IMAGE_CACHE_READ: CACHE_READ,
    AUDIO_OUTPUT: OUTPUT,
    IMAGE_OUTPUT: OUTPUT,
    VIDEO_OUTPUT: OUTPUT,
    REASONING: OUTPUT,
    CITATION: OUTPUT,
}
ALL_KINDS: Final = tuple(dict.fromkeys((*KINDS, *COUNTS_AS, REQUEST_FEES)))
FEE_KINDS: Final = (WEB_SEARCHES, FILE_SEARCHES, PREVIEW_SEARCHES, REQUEST_FEES)  # one rate for each model

REPORTED_COST: Final = "reported_cost"  # the provider's own cost with the markup, in the feature's amounts
REPORTED: Final = "(reported)"  # the `priced_as` of the other usage of such a call, whose rate is 0

# The last word of a tier, after the service tier and the speed.
US_ONLY: Final = "us"  # Anthropic's `inference_geo`
REGIONAL: Final = "regional"  # Vertex's non-global endpoints, and OpenAI's regional hosts

_FALLBACKS: Final = {kind: other for kind, other in COUNTS_AS.items() if kind in KINDS}
_VARIANT: Final = re.compile(r"(?: ([^>]+?))?(?: >([0-9]{1,18}))?")  # behind the model


def variant_name(model: str, tier: str = "", above: int = -1) -> str:
    """Return the `priced_as` of a model's calls in a tier that have more than some input tokens."""
    return " ".join(filter(None, (model, tier, f">{above}" if above >= 0 else "")))


def variant_of(name: str, model: str) -> ModelVariant | None:
    """Return the variant that a value of `priced_as` names; None if it is of another model."""
    found = _VARIANT.fullmatch(name, len(model)) if name.startswith(model) else None
    return None if found is None else ModelVariant(name, found[1] or "", int(found[2] or -1))


def draws_by_kind(feature: Feature) -> dict[str, Draw]:
    """Return the draws of a feature whose metrics count a kind of usage."""
    by_metric = {draw.metric: draw for draw in feature.draws}
    found = {kind: by_metric.get(f"{feature.code}_{kind}") or by_metric.get(kind) for kind in KINDS}
    return {kind: draw for kind, draw in found.items() if draw is not None}


def quote(call: ModelQuoteGet, feature: Feature, metrics: Mapping[str, MetricSchema]) -> ModelQuote:
    """Return the most that a call can cost: all its input at the highest input rate, plus all the rest.

    Raises:
        InvalidRequestError: the feature can't count the call, or has no rate for it.
    """
    if not call.most.keys() <= set(KINDS) or not all(
        0 <= one <= limits.VALUE_MAX for one in call.most.values()
    ):
        raise InvalidRequestError(f"most has whole numbers from 0, for some of: {', '.join(KINDS)}")
    draws = _counting_draws(call, feature, metrics)
    names = {name for draw in draws.values() if draw.by == PRICED_AS for name in draw.rates}
    has_prices = any(draw.by == PRICED_AS for draw in draws.values())
    variants = sorted(
        filter(None, (variant_of(name, call.model) for name in names)), key=lambda one: (one.above, one.name)
    )
    input_tokens = call.most.get(INPUT, 0)
    possible = {variant_name(call.model, call.tier)}
    possible |= {one.name for one in variants if one.tier == call.tier and one.above < input_tokens}

    def cost(name: str) -> int:
        properties = {**call.properties, MODEL: call.model, PRICED_AS: name}

        def rate(kind: str) -> int:
            priced = {**properties, PRICED_AS: call.model} if kind in FEE_KINDS else properties
            return _rate(draws[kind], priced, feature.code, has_prices=has_prices)

        # A provider may read or write its cache unasked, but keeps an entry for long only on request.
        of_input = [kind for kind in INPUT_KINDS if kind != LONG_CACHE_WRITE or call.most.get(kind)]
        others = (
            count * rate(kind) for kind, count in call.most.items() if count and kind not in INPUT_KINDS
        )
        return input_tokens * max(map(rate, of_input)) + sum(others)

    return ModelQuote(
        amount=min(max(map(cost, sorted(possible))), limits.VALUE_MAX),
        metrics={kind: draw.metric for kind, draw in draws.items()},
        variants=variants,
        decimals=amount_decimals([metrics[draws[INPUT].metric]], feature.unit) or 0,
        unit=feature.unit.name if feature.unit else "",
    )


def _counting_draws(
    call: ModelQuoteGet, feature: Feature, metrics: Mapping[str, MetricSchema]
) -> dict[str, Draw]:
    """Return by kind the draw that counts it. Raises InvalidRequestError."""
    draws = draws_by_kind(feature)
    for kind in (INPUT, *(kind for kind, count in call.most.items() if count and kind not in _FALLBACKS)):
        if kind not in draws:
            raise InvalidRequestError(
                f"no metric {kind} or {feature.code}_{kind} draws on the feature {feature.code!r}: "
                f"{_advice(call.model, feature.code)}"
            )
    for draw in draws.values():
        schema = metrics.get(draw.metric)
        if schema is None or not schema.aggregation.has_values or schema.decimals:
            raise InvalidRequestError(
                f"the metric {draw.metric!r} must be a sum without decimals to count model calls"
            )
    for kind, fallback in _FALLBACKS.items():
        draws.setdefault(kind, draws[fallback])
    return draws


def _rate(draw: Draw, properties: Mapping[str, str], feature: str, *, has_prices: bool) -> int:
    """Return a call's rate.

    In a table of prices, `otherwise` is a guess; elsewhere it mustn't make a model free unseen.
    """
    is_listed = draw.by not in {MODEL, PRICED_AS} or properties[draw.by] in draw.rates
    if not is_listed and (has_prices or not draw.otherwise):
        raise InvalidRequestError(
            f"the feature {feature!r} has no rate of {draw.metric} for {properties[draw.by or '']!r:.120}: "
            f"{_advice(properties[MODEL], feature)}"
        )
    return draw.rate_of(properties)


def _advice(model: str, feature: str) -> str:
    command = f"tallymark rates {model:.80} --feature {feature}"
    return f"add it to tallymark.toml, by hand or with `{command}`, and apply the file"
