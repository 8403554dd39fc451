"""Reads the outline of a response: each model's usage, with estimates for missing counts. Pure."""

from __future__ import annotations

import re
from collections import Counter
from fractions import Fraction
from typing import Final, NamedTuple

from tallymark_ingest.models.counts import Counts
from tallymark_ingest.models.outlines import Fields, snake_case, tokens_in
from tallymark_ingest.models.requests import Terms
from tallymark_ingest.models.tiers import Tier, tier_word
from tallymark_protocol.messages import Outline
from tallymark_protocol.rules.missing_rates import CALLS, UNMEASURED
from tallymark_protocol.rules.model_calls import (
    CACHE_WRITE,
    FILE_SEARCHES,
    INPUT,
    LONG_CACHE_WRITE,
    OUTPUT,
    PREVIEW_SEARCHES,
    REPORTED_COST,
    WEB_SEARCHES,
    base_kind,
)

_TOP: Final = "((response|message|interaction|metadata)/)?"  # a stream's event may wrap the response
_ITEMS: Final = f"{_TOP}(output|steps)"
_TEXTS: Final = (
    "choices/text|choices/(delta|message)/(content(/text|/thinking)?|refusal|function_call|"
    "tool_calls/(function/arguments|custom))|delta(/(text|thinking|partial_json|content|arguments))?|"
    "content/(text|thinking|input)|(output(/message)?|steps)/(content/text|arguments)|"
    "candidates/content/parts/(text|function_call|executable_code)|content_block_delta/delta/.*"
)
# Some servers send both of these fields.
_REASONING: Final = ("choices/(delta|message)/reasoning", "choices/(delta|message)/reasoning_content")
# The tools that the application runs itself, or that cost only their tokens.
_FREE_TOOL: Final = re.compile(
    "function|custom_tool|computer|local_shell|apply_patch|mcp|tool_search|web_fetch|url_context|advisor"
)
_SEARCH_TOOLS: Final = {
    "web_search": WEB_SEARCHES,
    "google_search": WEB_SEARCHES,
    "file_search": FILE_SEARCHES,
}
# If Anthropic declines a request before any output, it bills the request only in these categories.
_BILLED_REFUSALS: Final = frozenset({"bio", "frontier_llm", "reasoning_extraction"})
_OLDER_GEMINI: Final = re.compile(
    r"gemini-[12]\b"
)  # these models have one fee for a prompt with searches, not a fee for each search
_UNKNOWN_KINDS_MAX: Final = 32
_STEPS_MAX: Final = 128


class Step(NamedTuple):
    """The usage of one run of a model, or of several runs that the provider has added up."""

    model: str  # the model that the response names; "": none
    counts: Counter[str]  # by kind
    prompt_tokens: int  # of the longest prompt


class ModelResponse(NamedTuple):
    """The usage of a call."""

    # Empty if the call costs nothing. The last step gave the answer, and has the counts of the tools.
    steps: list[Step]
    tier: Tier = Tier()
    estimated: frozenset[str] = frozenset()  # the kinds whose amounts aren't the provider's count
    cost: Fraction | None = None  # in dollars, as the provider reports it


def read_response(terms: Terms, outline: Outline, *, is_whole: bool) -> ModelResponse:
    """Return the usage of a response, or of the part of it that has arrived."""
    fields, counts = Fields(outline), _counts_of(outline)
    tokens, cost = counts.tokens(), counts.cost()
    # Embeddings on Vertex and Bedrock have their count outside a usage object.
    if not tokens:
        tokens += Counter(
            {INPUT: fields.number("predictions/embeddings/statistics/token_count|input_text_token_count")}
        )
    reasoning = max(_REASONING, key=fields.size)
    texts = [one.field for pattern in (_TEXTS, reasoning) for one in fields.at(pattern) if one.field.size]
    has_failed = bool(
        fields.count(rf"{_TOP}error|prompt_feedback|\w+_exception")
        or fields.at("", r"\[(error|response\.failed)\]")
    )
    if has_failed and not (tokens or texts or cost):
        return ModelResponse([])
    is_final = _is_final(terms, outline, fields, is_whole and not has_failed)
    model = (fields.names(f"{_TOP}model(_version)?") or [""])[-1]
    tools = _tools(terms, fields, counts, model or terms.models[0], is_final=is_final)
    if (
        tools[WEB_SEARCHES]
        and not _OLDER_GEMINI.search(model or terms.models[0])
        and not fields.count("candidates/(url_context_metadata|content/parts/executable_code)")
    ):
        tokens -= Counter({INPUT: counts.tool_input()})  # the fee covers the results of Google's search
    steps = _steps(
        fields, counts, Step(model, tokens, _prompt_tokens(terms, outline, fields, counts, tokens))
    )
    if not steps:
        return ModelResponse([Step(model, tokens, 0)], cost=cost) if cost else ModelResponse([])
    last, estimated = steps[-1].counts, set()
    if not is_final and not cost:
        cost = None
    # A count of 0 is correct for an answer from a router's cache, or for a step in which only a tool has run.
    # But some servers of chat completions send 0 because they don't count at all.
    is_zero_true = cost is not None or (
        counts.has("output_tokens") and (is_final or (is_whole and not texts))
    )
    if not (is_zero_true or _sum_of(INPUT, tokens)) and len(steps) == 1:
        last.update({INPUT: terms.estimated_input, UNMEASURED: terms.unmeasured})
        estimated.add(INPUT)
    if not (is_final and (is_zero_true or _sum_of(OUTPUT, tokens))):
        pieces = sum(one.count for one in texts)  # each piece has at least one token
        seen = max(pieces, tokens_in(sum(one.size for one in texts)))
        # More pieces than the maximum show that the server ignores the maximum.
        if terms.output_max is not None and pieces <= terms.output_max:
            seen = min(seen, terms.output_max)
        last[OUTPUT] += max(seen - (_sum_of(OUTPUT, tokens) - counts.thoughts()), 0)
        # A stream reports the tokens of the provider's tools, such as an advisor, only at its end.
        last[UNMEASURED] += fields.count("content_block", r"\[(server|mcp)_tool_use\]$")
        estimated.add(OUTPUT)
    # The request asks for a long-lived cache, and the response doesn't split its cache writes by duration.
    if terms.caches_long and not counts.has(r".*(ephemeral_|ttl).*"):
        last[LONG_CACHE_WRITE] += last.pop(CACHE_WRITE, 0)
    tier = _tier_of(fields, counts)
    others = tools | Counter({_kind_of(path): count for path, count in counts.unknown().items()})
    last.update(
        dict(sorted(others.items(), key=lambda one: not one[0].endswith("searches"))[:_UNKNOWN_KINDS_MAX])
    )
    return ModelResponse(steps, tier, frozenset(estimated), cost)


def _counts_of(outline: Outline) -> Counts:
    """Return the usage objects of all of a stream's events, merged into one object.

    An object with another name than `usage`, such as `tool_usage`, becomes a field of the result.
    """
    values: dict[str, float | str] = {}
    for path, value in outline.counts.items():
        found = re.search(r"/(?:usage(?:_metadata)?/|(?=\w*usage))(.+)", snake_case(path))
        # Some servers end a stream with a count of 0 for the input that they have counted at its start.
        if found and (value or found[1] != "input_tokens"):
            values[found[1]] = value
    return Counts(values)


def _is_final(terms: Terms, outline: Outline, fields: Fields, is_whole: bool) -> bool:
    """Return whether the counts cover the whole output. Some servers send a running count with each piece."""
    paths = [path for path in outline.counts if not path.startswith("[message_start]")]
    if not paths or (terms.choices > 1 and all(path.startswith("/choices") for path in paths)):
        return False
    return (
        is_whole
        or fields.count("(choices|candidates)/finish_reason") >= terms.choices
        or any(
            re.match(
                r"\[(message_delta|response\.(completed|incomplete|failed))\]|/metadata|/interaction", path
            )
            for path in paths
        )
    )


def _sum_of(base: str, tokens: Counter[str]) -> int:
    return sum(count for kind, count in tokens.items() if base_kind(kind) == base)


def _prompt_tokens(
    terms: Terms, outline: Outline, fields: Fields, counts: Counts, tokens: Counter[str]
) -> int:
    """Return the tokens of the longest prompt, or a lower bound if the response doesn't state them.

    Each of the provider's tools can run the model again, and the usage is the sum. So 400,000 tokens with ten
    searches may be 11 prompts of 36,364. No prompt is shorter than the request's own.
    """
    total = _sum_of(INPUT, tokens)
    if stated := counts.number("context_details/input_tokens|prompt_token_count|total_input_tokens"):
        return stated
    uses = max(
        counts.number(".*/(web_search|web_fetch)_requests|num_server_side_tools_used"),
        fields.count("content(_block)?", r"\[(server|mcp)_tool_use\]$"),
        fields.count(_ITEMS, r"\[(\w+_search|code_interpreter|shell|mcp)_call\]$"),
    )
    start = "[message_start]/message"
    first = _counts_of(
        Outline(counts={path: one for path, one in outline.counts.items() if path.startswith(start)})
    )
    own = (uses and _sum_of(INPUT, first.tokens())) or terms.estimated_input
    # The total includes the request's own prompt at least twice, so that prompt is at most half of the total.
    if uses and 4 * own < 3 * total:
        own = min(own, total // 2)
    return max(-(-total // (uses + 1)), min(own, total or own))


def _steps(fields: Fields, counts: Counts, whole: Step) -> list[Step]:
    """Return the runs that the provider bills. Anthropic's totals omit compactions, advisors and refusals."""
    is_free = _BILLED_REFUSALS.isdisjoint(fields.names(".*(stop_details|trigger)/category"))
    listed = counts.items("usage_breakdown/models")[:_STEPS_MAX]
    if sum(one.tokens().total() for one in listed) != whole.counts.total() or not listed:
        # The breakdown by model is missing or doesn't add up: Groq's streams repeat the total for each model.
        listed = counts.items("iterations")[:_STEPS_MAX]
    kinds = ["".join(one.names("type")) or "message" for one in listed]
    answering = "fallback_message" if "fallback_message" in kinds else "message"
    beside, within = list[Step](), list[Step]()
    for kind, one in zip(kinds, listed, strict=True):
        tokens = one.tokens()
        step = Step("".join(one.names("model")) or whole.model, tokens, _sum_of(INPUT, tokens))
        counts.add_unknown(one)
        is_declined = (
            kind in {"message", "fallback_message"} and answering != "message" and not _sum_of(OUTPUT, tokens)
        )
        if not (is_declined and is_free):
            (within if kind == answering else beside).append(step)
    if is_free and "refusal" in fields.names("(delta/)?stop_reason") and not _sum_of(OUTPUT, whole.counts):
        return beside
    if not within:
        return [*beside, whole]
    if sum(one.counts.total() for one in within) < whole.counts.total():  # the list of runs is incomplete
        within = [Step(within[-1].model, whole.counts, max(one.prompt_tokens for one in within))]
    return beside + within


def _tools(terms: Terms, fields: Fields, counts: Counts, model: str, *, is_final: bool) -> Counter[str]:
    """Return the uses of the provider's tools by kind."""
    is_gemini, is_hosted = "gemini" in model, bool(fields.at(".*environment", r"\[container"))

    def uses(items: str, within: str = "") -> Counter[str]:
        found = Counter[str]()
        for one in fields.at(items, within):
            tool = re.sub("_(call|tool_result)$", "", one.type)
            is_free = (
                _FREE_TOOL.fullmatch(tool)
                or (tool == "shell" and not is_hosted)
                or (is_gemini and tool in {"code_execution", "file_search"})
            )
            if (tool != one.type or one.key == "executed_tools") and not is_free:
                tool = "code_execution" if tool.endswith("code_execution") else tool
                found[_SEARCH_TOOLS.get(tool) or _kind_of(f"{tool or 'tool'}_calls")] += one.field.count
        # Opening a page of the results costs no fee.
        found[WEB_SEARCHES] -= fields.count(
            f"({items})/action", rf"{within}.*\[web_search_call\]/action\[(open_page|find)"
        )
        return found

    # A stream has each item twice: by itself, and in its last event.
    found = (
        uses(f"{_ITEMS}|content|choices/(message|delta)/executed_tools")
        | uses("item", r"^\[response\.output_item\.done\]")
        | uses("content_block|step")
    )
    found[WEB_SEARCHES] += fields.count("candidates/grounding_metadata/web_search_queries")
    found["google_maps_calls"] += bool(fields.count("candidates/grounding_metadata/grounding_chunks/maps"))
    stated = counts.number(
        ".*/(web_search(_requests|_calls|/num_requests)|search_web/invocation)|num_search_queries"
    )
    stated += sum(
        one.number("count")
        for one in counts.items("grounding_tool_count")
        if one.names("type") == ["google_search"]
    )
    # The provider's count replaces the count of items, because a failed search is free.
    if stated or (is_final and counts.has("server_tool_use/web_search_requests")):
        found[WEB_SEARCHES] = stated
    found[FILE_SEARCHES] = counts.number(".*/file_search_calls") or found[FILE_SEARCHES]
    found[WEB_SEARCHES] = max(found[WEB_SEARCHES], terms.always_searches)
    if _OLDER_GEMINI.search(model):
        # Vertex bills a prompt's searches only if they have found a source.
        is_billed = not terms.tier.region or fields.count(
            "candidates/grounding_metadata/grounding_chunks|steps?"
        )
        found[WEB_SEARCHES] = min(found[WEB_SEARCHES], bool(is_billed))
    if terms.grounding and fields.count("candidates/grounding_metadata/.+"):
        found[_kind_of(f"{terms.grounding}_calls")] = 1
    if terms.has_preview_search:
        found[PREVIEW_SEARCHES] = found.pop(WEB_SEARCHES)
    return Counter({kind: int(count) for kind, count in found.items() if count > 0})


def _kind_of(path: str) -> str:
    """Return a name for the kind of an unknown count. The name is valid as a part of a metric's code."""
    name = re.sub(r"^(server_(side_)?)?tool_us\w*/|_tokens_details(?=/)", "", path)
    kind = re.sub(r"[^a-z0-9]+", "_", name)[-40:].strip("_") or "unnamed"
    return f"other_{kind}" if base_kind(kind) in {INPUT, OUTPUT, REPORTED_COST, CALLS} else kind


def _tier_of(fields: Fields, counts: Counts) -> Tier:
    of_bedrock = [one.type for one in fields.at(f"{_TOP}service_tier")]
    return Tier(
        tier_word(
            [
                *fields.names(f"{_TOP}service_tier"),
                *of_bedrock,
                *counts.names("service_tier"),
                *counts.names("traffic_type"),
            ]
        ),
        tier_word([*fields.names(f"{_TOP}performance_config/latency"), *counts.names("speed")]),
        tier_word(counts.names("inference_geo")),
    )
