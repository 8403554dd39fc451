"""The prices that providers document and the table of `genai-prices` lacks. Pure.

Each row has the ids of providers in that table, and a pattern for the start of a model's name.
"""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

from tallymark_protocol.rules.model_calls import (
    AUDIO_CACHE_READ,
    AUDIO_INPUT,
    CACHE_READ,
    CACHE_WRITE,
    INPUT,
    OUTPUT,
    PREVIEW_SEARCHES,
    REGIONAL,
    US_ONLY,
    VERTEX,
    WEB_SEARCHES,
)

_REGION_FACTOR: Final = Fraction(11, 10)  # applies to the prices of tokens, but not to fees
_REGIONS: Final = (
    # `inference_geo`, from Claude 4.6 on: platform.claude.com/docs/en/build-with-claude/data-residency
    (("anthropic",), r"claude-[a-z]+-(4-[6-9]|[5-9])", US_ONLY),
    # Vertex's non-global endpoints, from Claude 4.5 on and for generally available models from Gemini 3 on:
    # cloud.google.com/vertex-ai/generative-ai/pricing
    (("anthropic", "google"), r"claude-[a-z]+-(4-[5-9]|[5-9])", REGIONAL),
    (("google",), r"gemini-[3-9](?!.*preview)", REGIONAL),
    # Models released from 5 March 2026 on: developers.openai.com/api/docs/guides/data-residency
    (("openai",), r"gpt-(5\.[4-9]|[6-9])", REGIONAL),
)
# The factors on cached tokens and on other tokens. The first matching row of a tier applies. The older models
# have no flex price for cached tokens: cloud.google.com/vertex-ai/generative-ai/pricing
_TIERS: Final = (
    (("google",), r"gemini-(2\.5|3)(?!.*(image|live|tts))", "priority", ("1.8", "1.8")),
    (("google",), r"gemini-(2\.5|3.*(flash|pro)-preview)(?!.*(live|tts))", "flex", ("1", "0.5")),
    (("google",), r"gemini-3(?!.*(live|tts))", "flex", ("0.5", "0.5")),
)
# The fees, in dollars for a thousand uses.
_FEES: Final = (
    (("google",), r"claude-", WEB_SEARCHES, 10),  # cloud.google.com/vertex-ai/generative-ai/pricing
    # developers.openai.com/api/docs/pricing
    (("openai",), r"gpt-4o(-mini)?-search", WEB_SEARCHES, 25),
    (("openai",), r"gpt-5-search", WEB_SEARCHES, 10),
    (("openai",), r"gpt-(4o|4\.1)(-mini)?(-[0-9-]+)?$", PREVIEW_SEARCHES, 25),  # models without reasoning
)
# The standard prices that are higher at Vertex than at the Gemini API, in dollars for a million tokens. The
# table has only the Gemini API's prices. See cloud.google.com/vertex-ai/generative-ai/pricing
_AT_VERTEX: Final = {
    ("google", "gemini-2.0-flash"): {INPUT: "0.15", CACHE_WRITE: "0.15", OUTPUT: "0.6", AUDIO_INPUT: "1"},
    ("google", "gemini-2.5-flash"): {AUDIO_INPUT: "1", AUDIO_CACHE_READ: "0.1"},
}


def regions_of(provider: str, model_id: str, name: str, kind: str, standard: Fraction) -> dict[str, Fraction]:
    """Return by region the factor on a model's price for a kind. `standard` is the price of a million."""
    found = {
        region: _REGION_FACTOR
        for providers, pattern, region in _REGIONS
        if provider in providers and (re.match(pattern, model_id) or re.match(pattern, name))
    }
    if prices := _AT_VERTEX.get((provider, model_id)):
        found[VERTEX] = Fraction(prices.get(kind, standard)) / (standard or 1)
    return found


def tiers_of(provider: str, model_id: str, kind: str) -> dict[str, Fraction]:
    """Return by service tier the factor on a model's standard price for a kind of token."""
    return {
        tier: Fraction(cached if kind.endswith(CACHE_READ) else other)
        for providers, pattern, tier, (cached, other) in reversed(_TIERS)
        if provider in providers and re.match(pattern, model_id)
    }


def fees_of(provider: str, name: str) -> dict[str, Fraction]:
    """Return the dollars for one use of a model's tools, by kind."""
    return {
        kind: Fraction(dollars, 1_000)
        for providers, pattern, kind, dollars in _FEES
        if provider in providers and re.match(pattern, name)
    }
