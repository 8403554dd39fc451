"""Reads a request to OpenAI's or Anthropic's API: which model it calls, and the most that it can use. Pure.

No tokenizer makes more tokens of a text than it has bytes, and the JSON around a message has more bytes than
the tokens that frame it. So the size of the body bounds the input, except for what the body only refers to.
`clients/js/src/model_requests.js` has the same rules.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.rules.model_calls import FILE_SEARCHES, INPUT, LONG_CACHE_WRITE, OUTPUT, WEB_SEARCHES

BYTES_PER_TOKEN: Final = 4  # in estimates
_FRAME_TOKENS: Final = 100  # that a provider may add to any prompt
_TOOL_FRAME_TOKENS: Final = 1_000  # the same for a prompt with tools or a schema
_SEARCHES: Final = 5  # that are reserved for a tool without a maximum

_FREE: Final = re.compile(
    r"/(count_tokens|input_tokens|moderations|cancel|token)$"
    r"|/(files|uploads|conversations|vector_stores)(/|$)"
)
_METERED: Final = re.compile(r"/(completions|embeddings|responses|responses/compact|v1/messages)$")
_STANDARD_TIERS: Final = frozenset(
    {"auto", "default", "standard", "standard_only", "global", "not_available"}
)
_UNMEASURED_PARTS: Final = frozenset(
    {
        "image_url",
        "input_image",
        "image",
        "input_file",
        "file",
        "document",
        "item_reference",
        "container_upload",
        "computer_screenshot",
    }
)
_UNMEASURED_FIELDS: Final = (
    "previous_response_id",
    "conversation",
    "mcp_servers",
    "context_management",
    "container",
    "thread",
)
_SCHEMA_FIELDS: Final = ("tools", "functions", "response_format", "text", "output_config", "output_format")
_OUTPUT_FIELDS: Final = ("max_tokens", "max_completion_tokens", "max_output_tokens")


class Assumptions(NamedTuple):
    """The tokens that are reserved for what a request doesn't say."""

    unmeasured_tokens: int  # for each image, file, stored conversation, or tool that the provider defines
    output_tokens: int  # without a maximum


class ModelRequest(NamedTuple):
    """A request that a model answers."""

    model: str
    tier: str
    most: dict[str, int]  # as in `ModelQuoteGet`
    estimated_input: int  # tokens
    choices: int  # the number of answers
    counted_body: bytes | None  # that also asks for the count; None: the request gets one as it is


def is_metered(method: str, path: str) -> bool:
    """Return whether a request calls a model; False if it costs nothing.

    Raises:
        InvalidRequestError: it may cost something that can't be counted.
    """
    if method != "POST" or _FREE.search(path):
        return False
    if not _METERED.search(path):
        raise _unsupported(f"POST {path:.120}")
    return True


def read_request(path: str, content: bytes, assumed: Assumptions) -> ModelRequest:
    """Return what a metered request can use.

    Raises:
        InvalidRequestError: it names no model, or may cost something that can't be counted.
    """
    try:
        body = msgspec.json.decode(content)
    except (ValueError, RecursionError):
        body = None
    if not isinstance(body, dict) or not isinstance(model := body.get("model"), str) or not model:
        raise InvalidRequestError("a metered request needs a JSON body that names its model")
    parts = [part for field in ("messages", "input", "system") for part in _parts(body.get(field))]
    tools = [{"type": "web_search", "max_uses": 1}] * isinstance(
        body.get("web_search_options"), dict
    ) + objects(body.get("tools"))
    _check_countable(body, parts, tools)
    unmeasured = [part for part in parts if _is_unmeasured(part)]
    text_bytes = max(len(content) - sum(len(msgspec.json.encode(part)) for part in unmeasured), 0)
    searches = {
        WEB_SEARCHES: _searches(body, tools, "web_search"),
        FILE_SEARCHES: _searches(body, tools, "file_search"),
    }
    unknowns = (
        len(unmeasured)
        + sum(bool(body.get(field)) for field in _UNMEASURED_FIELDS)
        + isinstance(body.get("prompt"), dict)
        + sum(tool.get("type") not in (None, "function", "custom") for tool in tools)
        + sum(searches.values())
    )
    frame = _TOOL_FRAME_TOKENS if any(map(body.get, _SCHEMA_FIELDS)) else _FRAME_TOKENS
    input_tokens = text_bytes + frame + unknowns * assumed.unmeasured_tokens
    prompts = body.get("prompt")
    choices = max(count(body.get("n")), count(body.get("best_of")), 1)
    choices *= (
        len(prompts) if isinstance(prompts, list) and prompts and not isinstance(prompts[0], int) else 1
    )
    output = max(count(body.get(field)) for field in _OUTPUT_FIELDS) or assumed.output_tokens
    output += len(msgspec.json.encode(body["prediction"])) if body.get("prediction") else 0
    cached = [body, *parts, *tools]
    ttls = [fields(one.get("cache_control")).get("ttl") for one in cached] + [
        fields(body.get("prompt_cache_options")).get("ttl")
    ]
    most = {
        INPUT: input_tokens,
        OUTPUT: 0 if path.endswith("/embeddings") else choices * output,
        LONG_CACHE_WRITE: input_tokens
        if any(isinstance(ttl, str) and ttl.endswith("h") for ttl in ttls)
        else 0,
        **searches,
    }
    most = {kind: most[kind] for kind in most if most[kind]}
    return ModelRequest(model, tier_of(body), most, tokens_in(text_bytes), choices, _counted_body(path, body))


def tier_of(document: dict[str, Any]) -> str:
    """Return the tier of service that a request asks for, or that a response names."""
    named = (document.get(field) for field in ("service_tier", "speed", "inference_geo"))
    return " ".join(one for one in named if isinstance(one, str) and one and one not in _STANDARD_TIERS)


def tokens_in(text_bytes: int) -> int:
    """Return an estimate of the tokens in a text."""
    return -(-text_bytes // BYTES_PER_TOKEN)


def count(value: Any) -> int:
    """Return a JSON value if it is a count, and else 0."""
    return value if type(value) is int and 0 <= value < 2**53 else 0


def fields(value: Any) -> dict[str, Any]:
    """Return a JSON value if it is an object, and else an empty one."""
    return value if isinstance(value, dict) else {}


def objects(value: Any) -> list[dict[str, Any]]:
    """Return the objects in a JSON array, or a JSON object by itself."""
    return [one for one in (value if isinstance(value, list) else [value]) if isinstance(one, dict)]


def _parts(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the messages and the parts of their content.

    The arguments of a tool call are the application's own JSON, and no parts.
    """
    for part in objects(value):
        yield part
        if not _is_unmeasured(part):
            for field in ("content", "output", "source"):
                yield from _parts(part.get(field))


def _is_unmeasured(part: dict[str, Any]) -> bool:
    is_text = fields(part.get("source")).get("type") in ("text", "content")
    return str(part.get("type")) in _UNMEASURED_PARTS and not is_text


def _searches(body: dict[str, Any], tools: list[dict[str, Any]], prefix: str) -> int:
    searching = [tool for tool in tools if str(tool.get("type")).startswith(prefix)]
    return sum(
        count(tool.get("max_uses")) or count(body.get("max_tool_calls")) or _SEARCHES for tool in searching
    )


def _check_countable(body: dict[str, Any], parts: list[dict[str, Any]], tools: list[dict[str, Any]]) -> None:
    if body.get("background"):
        raise _unsupported("a background response")
    if body.get("audio") or any(part.get("type") == "input_audio" or part.get("audio") for part in parts):
        raise _unsupported("audio")
    if body.get("fallbacks") or any(
        str(tool.get("type")).startswith(("image_generation", "advisor")) for tool in tools
    ):
        raise _unsupported("a call that uses a second model")


def _counted_body(path: str, body: dict[str, Any]) -> bytes | None:
    """Return a body that asks for the count, which a streamed completion otherwise lacks."""
    options = fields(body.get("stream_options"))
    if not path.endswith("/completions") or not body.get("stream") or options.get("include_usage"):
        return None
    return msgspec.json.encode({**body, "stream_options": {**options, "include_usage": True}})


def _unsupported(what: str) -> InvalidRequestError:
    return InvalidRequestError(
        f"Tallymark can't count {what}: send it with a client that isn't metered, and use `reserve`"
    )
