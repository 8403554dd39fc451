"""The tier of a model call, in the words that `priced_as` has for it. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from tallymark_protocol.rules.model_calls import REGIONAL, VERTEX

# The regions that only a request's address shows. Most models have no separate price in them. Each region
# maps to words of tiers, and the first word for which a model has a price applies.
ENDPOINT_REGIONS: Final[dict[str | None, tuple[str, ...]]] = {REGIONAL: (REGIONAL, VERTEX), VERTEX: (VERTEX,)}
_STANDARD: Final = frozenset({"default", "standard", "standard_only", "on_demand", "global", "not_available"})
_UNSTATED: Final = frozenset({"auto", "unspecified"})
_PREFIX: Final = re.compile(r"^(service_tier|traffic_type|on_demand)_")  # Google's names have these prefixes


class Tier(NamedTuple):
    """The conditions besides the model on which a price depends. "": standard; None: not stated."""

    service: str | None = None
    speed: str | None = None
    region: str | None = None

    def __str__(self) -> str:
        return " ".join(filter(None, self))


def tier_word(names: Sequence[str]) -> str | None:
    """Return the word for the last of `names` that states a tier: "" for the standard, None if none does."""
    words = [re.sub(r"[^\w.-]", "?", _PREFIX.sub("", name.lower()))[:40] for name in names]
    stated = [word for word in words if word and word not in _UNSTATED]
    return None if not stated else "" if stated[-1] in _STANDARD else stated[-1]
