"""Reads the outline of a request: which models it allows, and the most that it can use. Pure.

No tokenizer makes more tokens of a text than it has bytes, and the JSON around a message has more bytes than
the tokens that frame it. The size of the body therefore bounds the input tokens. The exceptions are binary
data, and input that the body only refers to, such as a file's id.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import Annotated, Final, NamedTuple
from urllib.parse import unquote

import msgspec
from msgspec import Meta

from tallymark_ingest.models.outlines import Fields, tokens_in
from tallymark_ingest.models.tiers import Tier, tier_word
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import Outline
from tallymark_protocol.rules.model_calls import (
    FILE_SEARCHES,
    INPUT,
    LONG_CACHE_WRITE,
    OUTPUT,
    PREVIEW_SEARCHES,
    REGIONAL,
    VERTEX,
    WEB_SEARCHES,
)

ANY_MODEL: Final = ""  # stands for a model that the provider chooses
_FRAME_TOKENS: Final = 100  # tokens that a provider may add to any prompt
_TOOL_FRAME_TOKENS: Final = 1_000  # the same for a prompt with tools or a schema
_SEARCHES: Final = 5  # searches that are reserved for a tool without a maximum
_PATH_CHARACTERS_MAX: Final = 1_024

_Count = Annotated[int, Meta(ge=0, le=limits.OUTLINE_NUMBER_MAX)]
_Name = Annotated[str, Meta(max_length=limits.OUTLINE_CHARACTERS_MAX)]


class _Api(NamedTuple):
    """An API that calls a model. All fields are patterns."""

    path: str  # matches the end of the URL's path; a group captures the model
    maxima: tuple[str, ...]  # the fields that bound the output; none if there is no output
    binary: tuple[str, str] | None = None  # where its schema has binary data: the arguments of `Fields.at`


_BASE64_SOURCE: Final = (
    "messages(/content|/source)+/data",
    r"/content\[(image|document)\]/source\[base64\]/data",
)
_INLINE_DATA: Final = (
    "(requests/)?(contents?|system_instruction)/parts(/function_response/parts)?/inline_data/data",
    "",
)
_COMPLETIONS: Final = _Api(
    "/completions",
    ("max_tokens", "max_completion_tokens"),
    (
        "messages/content/((image|video)_url(/url)?|file/file_data)",
        r"/content\[(image_url|video_url|file)\]/\1",
    ),
)
_APIS: Final = (
    _COMPLETIONS,
    _Api(
        "/responses(?:/compact)?",
        ("max_output_tokens",),
        (
            "input/((content|output)/(image_url|file_data)|result)",
            (
                r"\[(input_image|computer_screenshot)\]/image_url|\[input_file\]/file_data|"
                r"\[image_generation_call\]/result"
            ),
        ),
    ),
    _Api("/embeddings", ()),
    _Api("/v1/messages", ("max_tokens",), _BASE64_SOURCE),
    _Api("/publishers/anthropic/models/([^/]+):(?:streamR|r)awPredict", ("max_tokens",), _BASE64_SOURCE),
    # Bedrock's other embedding models report no token count in the body.
    _Api("/model/([^/]*titan-embed-text[^/]*)/invoke", ()),
    _Api(
        "/model/([^/]*claude[^/]*|arn:.+)/invoke(?:-with-response-stream)?", ("max_tokens",), _BASE64_SOURCE
    ),
    _Api(
        "/model/([^/]+|arn:.+)/converse(?:-stream)?",
        ("inference_config/max_tokens",),
        ("messages/content(/tool_result/content)?/(image|video|document)/source/bytes", ""),
    ),
    _Api(
        "/(?:models|tunedModels|endpoints)/([^/]+):(?:streamG|g)enerateContent",
        ("generation_config/max_output_tokens",),
        _INLINE_DATA,
    ),
    _Api("/models/([^/]+):(?:embedContent|batchEmbedContents)", (), _INLINE_DATA),
    _Api("/models/((?:text|gemini)-[^/]*embedding[^/]*):predict", ()),
    _Api(
        "/interactions",
        ("generation_config/max_output_tokens",),
        ("input(/content)?/data", r"\[(image|audio|video|document)\]/data"),
    ),
)
_PARTS: Final = "(messages|system)(/content|/source)+|input(/content|/output)*"
_UNMEASURED_TYPES: Final = (
    r"\[(\w*(image|file|document|video|audio|_url|screenshot|upload)|item_reference|image_generation_call)\]$"
)
_UNMEASURED_FIELDS: Final = (
    r"previous_\w+_id|conversation|mcp_servers|context_management|container|thread|cached_content|plugins|"
    r"preset|data_sources|.*/parts/(inline|file)_data|messages/.*/(image|video|document)/source"
)
_SCHEMA_FIELDS: Final = (
    r"tools|tool_config|functions|response_format|text|output_(config|format)|generation_config/\w*schema"
)
_GOOGLE_TOOLS: Final = r"tools/(google_\w+|\w+_search|url_context|code_execution|retrieval|computer_use)"
_OTHER_GROUNDING: Final = r"tools/((?!google_search|file_search)\w+_search|retrieval)"
_TEXT_MEDIA: Final = re.compile(r"text\.|application\.(x-)?(\w*(json|script)l?|xml|yaml|csv|rtf|python.*)$")
_SEARCH_MODEL: Final = re.compile(r"-search-(api|preview)|:online")
# OpenRouter, xAI and Perplexity: their hosts, and their models behind a proxy.
_REPORTING_HOST: Final = re.compile(r"(^|\.)(openrouter|x|perplexity)\.ai$")
_REPORTING_MODEL: Final = re.compile(r"grok|sonar|~?(openai|anthropic|google|x-ai)/")


class Terms(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts of a request that its settlement needs. Outboxes keep them, so fields are only added."""

    # The models that the request names. The first model is the property `model`, unless another model
    # answers.
    models: Annotated[list[_Name], Meta(min_length=1, max_length=limits.REQUEST_MODELS_MAX)]
    deployment: _Name = ""  # Azure's deployment; Azure ignores the model in the body
    host: _Name = ""
    tier: Tier = Tier()
    choices: _Count = 1  # the number of answers
    estimated_input: _Count = 0  # tokens
    unmeasured: _Count = 0  # the number of inputs and provider's tools that `estimated_input` leaves out
    output_max: _Count | None = None  # tokens of all answers; None: the request sets no bound
    caches_long: bool = False
    always_searches: bool = False  # whether each call makes one web search that the response doesn't report
    has_preview_search: bool = False
    grounding: _Name = ""  # a Gemini tool that has a fee, and that the response doesn't name
    # The remaining fields describe the feature at the time of the reservation.
    reserved_ns: Annotated[int, Meta(ge=0, le=limits.VALUE_MAX)] = 0
    listed: int = 0  # `Rates.listed`
    draws: tuple[int, ...] = ()  # `draw_checksum` of each draw, for the models and the deployment
    markup: Annotated[float, Meta(ge=-100, le=1e9)] | None = None


class ModelRequest(NamedTuple):
    """A request that a model answers."""

    terms: Terms
    most: dict[str, int]  # the most that one model can use, by kind; `input_tokens` is all its input
    alternatives: list[str]  # the models that may answer; only one of them does
    further_models: dict[str, int]  # the models that may run in addition, and how often each may run
    may_report_cost: bool  # whether the provider is known to report its cost
    additions: dict[str, dict[str, bool]]  # as in `ModelCallReserved`


def read_request(
    host: str, path: str, outline: Outline, unmeasured_tokens: int, output_tokens: int
) -> ModelRequest:
    """Return a request's models and the most it can use. The last two arguments are those of `meter`.

    Raises:
        InvalidRequestError: the request names no model, or may cost something that can't be counted.
    """
    path, fields = unquote(path), Fields(outline)
    api, in_path = _api_of(path)
    _check_countable(outline, fields)
    deployment = found[-1] if (found := re.findall("/deployments/([^/]+)/", path)) else ""
    alternatives = [*in_path, *fields.names("model"), *fields.names("models")] or [deployment]
    further = _further_models(fields)
    models = [name for name in dict.fromkeys([*alternatives, *further]) if name]
    if not alternatives[0] or not outline.size:
        raise InvalidRequestError("a metered request needs a JSON body that names its model")
    if (
        len(models) > limits.REQUEST_MODELS_MAX
        or max(map(len, [*models, deployment, host])) > limits.OUTLINE_CHARACTERS_MAX
    ):
        raise _unsupported("a request with so many models, or such long names")

    text_bytes, estimated_input = _text_of(outline, fields, api)
    always_searches = api is _COMPLETIONS and bool(
        fields.count("web_search_options")
        or "web" in fields.names("plugins/id")
        or _SEARCH_MODEL.search(models[0])
    )
    searches = {
        WEB_SEARCHES: _uses(fields, "(openrouter:)?web_search|google_search")
        + _SEARCHES * fields.count(r"tools/google_search\w*")
        + always_searches,
        FILE_SEARCHES: _uses(fields, "file_search"),
    }
    # The output maximum doesn't bound these requests: the mode "pro" runs the model several times, and Grok
    # leaves reasoning out of the maximum.
    is_unbounded = "pro" in map(str.lower, fields.names("reasoning/mode")) or any(
        "grok" in name and "non-reasoning" not in name for name in map(str.lower, models)
    )
    unmeasured = _unmeasured(fields, api)
    tools = fields.count("tools", r"\[(?!(function|custom)\])[^/]*$") + fields.count(_GOOGLE_TOOLS)
    unknowns = unmeasured + tools + always_searches + sum(searches.values()) + is_unbounded
    frame = _TOOL_FRAME_TOKENS if fields.count(_SCHEMA_FIELDS) else _FRAME_TOKENS
    input_tokens = text_bytes + frame + unknowns * unmeasured_tokens

    choices = max(1, *map(fields.number, ("n", "best_of", "generation_config/candidate_count")))
    choices = min(choices * max(fields.count("prompt"), 1), limits.OUTLINE_NUMBER_MAX)
    maximum, is_obeyed = _maximum(fields, api)
    output = max(maximum, 0 if is_obeyed else output_tokens, fields.number("(fallbacks|tools)/max_tokens"))
    output = (
        choices * (output + is_unbounded * output_tokens + fields.size("prediction")) if api.maxima else 0
    )
    caches_long = any(
        ttl.lower().endswith("h")
        for ttl in fields.names("(.*/)?(cache_control|cache_point|prompt_cache_options)/ttl")
    )
    has_preview_search = bool(fields.at("tools", r"\[web_search_preview"))
    if has_preview_search:
        searches[PREVIEW_SEARCHES] = searches.pop(WEB_SEARCHES)
    most = {INPUT: input_tokens, OUTPUT: output, LONG_CACHE_WRITE: input_tokens * caches_long, **searches}
    terms = Terms(
        models=models,
        deployment=deployment,
        host=host,
        tier=_tier_of(host, path, fields),
        choices=choices,
        estimated_input=estimated_input,
        unmeasured=min(unmeasured + tools, limits.OUTLINE_NUMBER_MAX),
        output_max=min(output, limits.OUTLINE_NUMBER_MAX)
        if (is_obeyed and not is_unbounded) or not api.maxima
        else None,
        caches_long=caches_long,
        always_searches=always_searches,
        has_preview_search=has_preview_search,
        grounding=next((one.key[:64] for one in fields.at(_OTHER_GROUNDING)), ""),
    )
    lacks_count = (
        api is _COMPLETIONS
        and fields.count("stream")
        and not fields.number("stream_options/include_usage", "/stream_options/include_usage$")
    )
    return ModelRequest(
        terms,
        {kind: count for kind, count in most.items() if count},
        [*dict.fromkeys(alternatives), *[ANY_MODEL] * bool(fields.count("preset"))],
        further,
        bool(
            _REPORTING_HOST.search(host)
            or _REPORTING_MODEL.match(models[0])
            or fields.at("tools", r"\[openrouter:")
        ),
        {"stream_options": {"include_usage": True}} if lacks_count else {},
    )


def _api_of(path: str) -> tuple[_Api, tuple[str, ...]]:
    """Return a path's API, and the model if the path names it. Raises InvalidRequestError."""
    is_plain = len(path) <= _PATH_CHARACTERS_MAX and path.isprintable() and "/../" not in path
    for api in _APIS if is_plain else ():
        if found := re.search(f"{api.path}/?$", path):
            return api, found.groups()
    raise _unsupported(f"POST {path:.120}")


def _check_countable(outline: Outline, fields: Fields) -> None:
    if outline.is_cut:
        raise _unsupported("a request with so many different fields")
    for one in fields.at(
        "models?|n|best_of|service_tier|speed|inference_geo|generation_config/candidate_count"
    ):
        if one.field.size > one.field.count * max(
            (len(name.encode()) for name in one.field.names), default=0
        ):
            raise _unsupported(f"a request whose {one.key} is no name or number")
    for setting in ("model", "service_tier", "speed", "inference_geo"):
        if len(fields.at(setting)) > 1:  # servers differ in which spelling they use
            raise InvalidRequestError(
                f"the request has its {setting} twice, in different spellings: send one"
            )
    if fields.count("background|deferred"):
        raise _unsupported("a background response")
    if fields.count("audio|(messages|input)(/content)?/(input_)?audio") or fields.at(
        _PARTS, r"\[input_audio\]"
    ):
        raise _unsupported("audio")
    if fields.at("tools", r"\[image_generation"):  # the response lacks the image's tokens
        raise _unsupported("the tool that generates images")


def _text_of(outline: Outline, fields: Fields, api: _Api) -> tuple[int, int]:
    """Return how many bytes of a request may be text, and an estimate of their tokens.

    A text file counts as text, although it is encoded in base64.
    """
    data = fields.at(*api.binary) if api.binary else []
    files = sum(one.field.size for one in data if _TEXT_MEDIA.match(one.type))
    size = max(outline.size - sum(one.field.size for one in data) + files, 0)
    return size, tokens_in(max(size - files // 4 - fields.size("contents/parts/thought_signature"), 0))


def _maximum(fields: Fields, api: _Api) -> tuple[int, bool]:
    """Return the request's highest output maximum, and whether the provider must obey any maximum.

    A provider may ignore a maximum whose field isn't spelled as in its API.
    """
    # Only the APIs that have the field in a nested object use camel case.
    spellings = (
        re.sub("_(.)", lambda one: f"(_{one[1]}|{one[1].upper()})", path) if "/" in path else path
        for path in api.maxima
    )
    is_obeyed = any(fields.number(path, f"/{own}$") for path, own in zip(api.maxima, spellings, strict=True))
    return max(map(fields.number, api.maxima), default=0), is_obeyed


def _further_models(fields: Fields) -> dict[str, int]:
    """Return how often each further model may run.

    Further models are advisors, and fallbacks that continue when a model declines in the middle of its
    answer.
    """
    found = Counter(fields.names(r"fallbacks/model|tools(/parameters)?/\w*models?"))
    advisors = fields.at("tools", r"\[(openrouter:)?advisor")
    if advisors and not fields.names("tools(/parameters)?/model"):
        found[ANY_MODEL] += 1
    # A fallback without a model, such as "default", lets the provider choose.
    if fields.count("fallbacks") > fields.count("fallbacks/model"):
        found[ANY_MODEL] += 1
    uses = max(fields.number("tools/max_uses", r"\[advisor"), 1)
    return {name: count * uses for name, count in found.items()}


def _unmeasured(fields: Fields, api: _Api) -> int:
    """Return the number of inputs whose tokens the body's size doesn't bound."""
    typed = fields.count(_PARTS, _UNMEASURED_TYPES) - fields.count(
        ".*/source", r"\[document\]/source\[(text|content)\]$"
    )
    parts = max(typed, fields.count(rf"({_PARTS})/((image|video|file|document)_url|file_id)"))
    stored_prompts = 0 if api is _COMPLETIONS else fields.count("prompt")
    return parts + stored_prompts + fields.count(_UNMEASURED_FIELDS)


def _uses(fields: Fields, tool: str) -> int:
    """Return how often the request lets the model use the tools whose types begin with a pattern."""
    within = rf"/tools\[({tool})"
    limited = [one.field for one in fields.at("tools/max_uses", within) if one.field.sum or one.field.names]
    others = max(fields.count("tools", within) - sum(one.count for one in limited), 0)
    stated = max(fields.number("tools/max_uses", within), len(limited))
    return stated + others * (fields.number("max_tool_calls") or _SEARCHES)


def _tier_of(host: str, path: str, fields: Fields) -> Tier:
    is_regional = re.search("/locations/(?!global/)", path) or re.fullmatch(r"\w\w\.api\.openai\.com", host)
    region = VERTEX if "/publishers/google/" in path else tier_word(fields.names("inference_geo"))
    return Tier(
        tier_word([*fields.names("service_tier"), *(one.type for one in fields.at("service_tier"))]),
        tier_word(fields.names("speed|performance_config/latency")),
        REGIONAL if is_regional else region,
    )


def _unsupported(what: str) -> InvalidRequestError:
    return InvalidRequestError(
        f"Tallymark can't count {what}: send it with a client that isn't metered, and use `reserve`"
    )
