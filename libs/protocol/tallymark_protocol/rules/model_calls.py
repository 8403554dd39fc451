"""The kinds of usage of language models, the metrics that count them, and the names of their rates (ADR 54).

Pure. A metric counts a **kind** of usage if its code is `KIND` or `FEATURE_KIND`, such as `input_tokens` or
`ai_input_tokens`. A rate may depend on the property `priced_as`, which names a **variant**: the model, then
any tier of service, then any threshold of long input, as in `gpt-5.4 priority >272000`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ModelVariant
from tallymark_protocol.model import Draw, Feature, Unit

DOLLARS: Final = Unit("USD", 9)  # of the features that `tallymark rates` writes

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

# A feature has a metric for one of these kinds only if one of its models has a separate price for it.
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

# The fallback for each kind that has no rate. A fallback may have a fallback itself: `LONG_CACHE_WRITE`
# counts as `CACHE_WRITE`, which counts as `INPUT`.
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

# The cost that the provider reports, plus the markup, as an amount of the feature.
REPORTED_COST: Final = "reported_cost"
REPORTED: Final = "(reported)"  # the `priced_as` of the tokens of a call with a reported cost; its rate is 0

# The last word of a tier, after the service tier and the speed.
US_ONLY: Final = "us"  # Anthropic's `inference_geo`
REGIONAL: Final = "regional"  # Vertex's non-global endpoints, and OpenAI's regional hosts
VERTEX: Final = "vertex"  # all of Vertex's endpoints, for models that cost more there than at the Gemini API

_VARIANT: Final = re.compile(r"(?: ([^>]+?))?(?: >([0-9]{1,18}))?")  # behind the model


def variant_name(model: str, tier: str = "", above: int = -1) -> str:
    """Return the `priced_as` of a model's calls in a tier that have more than some input tokens."""
    return " ".join(filter(None, (model, tier, f">{above}" if above >= 0 else "")))


def variant_of(name: str, model: str) -> ModelVariant | None:
    """Return the variant that a value of `priced_as` names; None if it is of another model."""
    found = _VARIANT.fullmatch(name, len(model)) if name.startswith(model) else None
    return None if found is None else ModelVariant(name, found[1] or "", int(found[2] or -1))


def base_kind(kind: str) -> str:
    """Return the last fallback of a kind in `COUNTS_AS`, such as `input_tokens` for cached audio."""
    return base_kind(COUNTS_AS[kind]) if kind in COUNTS_AS else kind


def metric_of_kind(feature: str, kind: str) -> str:
    """Return the code of the metric that counts a kind for a feature."""
    return f"{feature}_{kind}"[: limits.METRIC_CODE_BYTES_MAX]


def draws_by_kind(feature: Feature, kinds: Iterable[str] = KINDS) -> dict[str, Draw]:
    """Return by kind the draw whose metric counts that kind.

    A metric's code is `FEATURE_KIND`. For the kinds in `KINDS`, the code may also be the bare kind.
    """
    by_metric = {draw.metric: draw for draw in feature.draws}
    found = {
        kind: by_metric.get(metric_of_kind(feature.code, kind))
        or (by_metric.get(kind) if kind in KINDS else None)
        for kind in kinds
    }
    return {kind: draw for kind, draw in found.items() if draw is not None}


def draw_of_kind(feature: Feature, kind: str) -> Draw | None:
    """Return the draw whose metric counts a kind."""
    return draws_by_kind(feature, [kind]).get(kind)


def is_listed(draw: Draw, properties: Mapping[str, str]) -> bool:
    """Return whether a draw lists a call's exact model or variant; True if the draw depends on neither."""
    return draw.by not in {MODEL, PRICED_AS} or properties.get(draw.by or "") in draw.rates


def check_own_properties(properties: Mapping[str, str]) -> None:
    """Refuse a caller's properties that would set a call's price. Raises InvalidRequestError."""
    if own := properties.keys() & {MODEL, PRICED_AS, ESTIMATED}:
        raise InvalidRequestError(f"each model call sets the property {min(own)!r} itself")
