"""Reads a provider's usage object: its tokens by kind, its cost, and any unknown counts. Pure.

The names of the fields decide how the object is read. The provider's address doesn't, because any server may
be behind a base URL. OpenAI's and Google's input includes the cached tokens, and Anthropic's and Bedrock's
excludes them. In the result, each token counts in exactly one kind.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from fractions import Fraction
from typing import Final

from tallymark_ingest.models.outlines import whole
from tallymark_protocol.limits import OUTLINE_NUMBER_MAX
from tallymark_protocol.rules.model_calls import (
    CACHE_READ,
    CACHE_WRITE,
    CITATION,
    INPUT,
    LONG_CACHE_WRITE,
    OUTPUT,
    REASONING,
)

_DETAILS: Final = "(prompt|input)_tokens?_details"
_OUTPUT_DETAILS: Final = "(completion|output)_tokens?_details"
# The names for an input count that includes the cached tokens.
_WHOLE_INPUT: Final = "prompt_tokens|prompt_token_count|total_input_tokens"
_MODALITIES: Final = {"audio": "audio", "image": "image", "document": "image", "video": "video"}
# The numbers that cost nothing, or that other counts include.
_WITHOUT_PRICE: Final = re.compile(
    r"(.*[_/])?((cost|latency|time_to|time_per|per_sec(ond)?)([_/].*)?|time|duration|ms)|.*time_(info|taken).*|"
    r"is_byok|prompt_cache_miss_tokens|context_details/.*|"
    r"cache_creation/ephemeral_5m_input_tokens|.*/(text|(accepted|rejected)_prediction|ttl_\d+m)_tokens|"
    r"num_server_side_tools_used|.*/(tool_calls_(executed|requested)|mcp_calls|(web_fetch|tool_search)_requests)"
)
_TICKS: Final = 10**10  # xAI's ticks in a dollar


class Counts:
    """A usage object. It remembers which fields were read, so that `unknown` can list the others.

    Args:
        values: by their paths within the object, in snake case.
    """

    def __init__(self, values: Mapping[str, float | str]) -> None:
        self._values = values
        self._unread = dict(values)
        self._of_items = Counter[str]()

    def has(self, pattern: str) -> bool:
        """Return whether any field matches a pattern."""
        return any(map(re.compile(pattern).fullmatch, self._values))

    def number(self, pattern: str) -> int:
        """Return the highest value of the matching fields, which are alternative names for one count."""
        return max(map(whole, self._read(pattern).values()), default=0)

    def names(self, pattern: str) -> list[str]:
        """Return the texts of the matching fields."""
        return [one for one in self._read(pattern).values() if isinstance(one, str)]

    def items(self, pattern: str) -> list[Counts]:
        """Return the objects in the matching arrays."""
        found = defaultdict[str, dict[str, float | str]](dict)
        for path, value in self._read(rf"({pattern})/\d+/.+").items():
            array, index, rest = re.split(r"/(\d+)/", path, maxsplit=1)
            found[array + index][rest.removeprefix("usage/")] = value
        return [Counts(one) for one in found.values()]

    def add_unknown(self, item: Counts) -> None:
        """Add the unread counts of an item.

        A count is skipped if this object has a field of the same name, because that field is the items' sum.
        """
        self._of_items.update(
            {path: count for path, count in item.unknown().items() if path not in self._values}
        )

    def unknown(self) -> Counter[str]:
        """Return the counts that weren't read, by their paths."""
        found = self._of_items.copy()
        for path, value in self._unread.items():
            if not isinstance(value, str) and value > 0 and not _WITHOUT_PRICE.fullmatch(path):
                found[re.sub(r"/\d+(?=/|$)", "", path)] += whole(value)
        return found

    def cost(self) -> Fraction | None:
        """Return the dollars that OpenRouter, xAI or Perplexity report."""
        if (ticks := self._exact("cost_in_usd_ticks")) is not None:
            return ticks / _TICKS
        own = self._exact("cost(/total_cost)?")
        if own is None or not self.number("is_byok"):
            return own
        upstream = self._exact("cost_details/upstream_inference_cost")
        return None if upstream is None else own + upstream

    def _exact(self, pattern: str) -> Fraction | None:
        for value in self._read(pattern).values():
            if not isinstance(value, str) or re.fullmatch(r"[0-9]{1,15}(\.[0-9]+)?", value):
                # Keep 15 digits. Further digits are the provider's floating-point errors, which would round
                # the cost up.
                return Fraction(f"{float(value):.15g}") if 0 <= float(value) <= OUTLINE_NUMBER_MAX else None
        return None

    def _read(self, pattern: str) -> dict[str, float | str]:
        found = {path: self._values[path] for path in filter(re.compile(pattern).fullmatch, self._values)}
        for path in found:
            self._unread.pop(path, None)
        return found

    def tool_input(self) -> int:
        """Return the input tokens that Gemini's tools have added to the prompt."""
        return self.number("tool_use_prompt_token_count|total_tool_use_tokens")

    def thoughts(self) -> int:
        """Return the output tokens that Gemini counts beside its answer."""
        return self.number("thoughts_token_count|total_thought_tokens")

    def tokens(self) -> Counter[str]:
        """Return the tokens by kind."""
        prompt = self.number(f"{_WHOLE_INPUT}|input_tokens")
        output = self.number("(completion|output|total_output)_tokens|candidates_token_count")
        output += self.thoughts()
        total = self.number("total_tokens|total_token_count")
        found = self._input(prompt, total - output)
        found[INPUT] += self.tool_input()
        reasoning = self.number(f"({_OUTPUT_DETAILS}/)?(reasoning|thinking)_tokens")
        citations = self.number("citation_tokens")
        if self.has("citation_tokens|num_search_queries"):  # Perplexity counts these beside the output
            output += reasoning + citations
        # Some servers leave reasoning out of the output count, but include it in the total.
        found[OUTPUT] = max(output, total - found.total())
        cached = self._by_modality("cache_tokens_details|cached_tokens_by_modality")
        inputs = self._by_modality(
            f"{_DETAILS}|tool_use_prompt_tokens_details|(input|tool_use)_tokens_by_modality"
        )
        outputs = self._by_modality(f"{_OUTPUT_DETAILS}|candidates_tokens_details|output_tokens_by_modality")
        for kind, parts in ((INPUT, inputs - cached), (CACHE_READ, cached), (OUTPUT, outputs)):
            for modality, count in parts.items():
                if (modality, kind) != ("video", CACHE_READ):  # no model has a price for cached video
                    _split(found, kind, f"{modality}_{kind}", count)
        _split(found, OUTPUT, REASONING, reasoning)
        _split(found, OUTPUT, CITATION, citations)
        return +found

    def _input(self, prompt: int, by_total: int) -> Counter[str]:
        """Return the input tokens by kind: uncached, cache reads and cache writes.

        `by_total` is the provider's total minus the output.
        """
        read = self.number(
            f"{_DETAILS}/(cached|cache_read_input)_tokens|(num_|total_)?cached_tokens|prompt_cache_hit_tokens|"
            "cached_content_token_count"
        )
        written = self.number(f"{_DETAILS}/cache_(write|creation|creation_input)_tokens")
        beside_read = self.number("cache_read_input_token(s|_count)")
        beside_written = self.number("cache_(creation|write)_input_token(s|_count)")
        beside = beside_read + beside_written
        # Anthropic's cache counts are usually additional to the input. Databricks includes them in OpenAI's
        # input count, while some proxies send that count without them.
        if not self.has(f"{_WHOLE_INPUT}|{_DETAILS}/.*") or beside > prompt or by_total == prompt + beside:
            prompt += beside
        for_long = self.number(r"(.*/)?(ephemeral_\d+h_input|ttl_\d+h)_tokens") + sum(
            one.number("input_tokens")
            for one in self.items("cache_details")
            if "".join(one.names("ttl")).endswith("h")
        )
        found = Counter({INPUT: prompt})
        _split(found, INPUT, CACHE_READ, max(read, beside_read))
        _split(found, INPUT, CACHE_WRITE, max(written, beside_written))
        _split(found, CACHE_WRITE, LONG_CACHE_WRITE, for_long)
        return found

    def _by_modality(self, details: str) -> Counter[str]:
        found = Counter[str]()
        for one in self.items(details):
            if modality := _MODALITIES.get("".join(one.names("modality")).lower()):
                found[modality] += one.number("token_count|tokens")
        for path, value in self._read(f"({details})/(audio|image|video)_tokens").items():
            found[path.rpartition("/")[2].removesuffix("_tokens")] += whole(value)
        return found


def _split(tokens: Counter[str], kind: str, part: str, count: int) -> None:
    """Move up to `count` tokens from `kind` to the more specific kind `part`."""
    count = min(count, tokens[kind])
    tokens[kind] -= count
    tokens[part] += count
