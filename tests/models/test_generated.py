"""No generated request or response makes a reader crash or hang, or draws a negative amount."""

import contextlib
import json
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark import InvalidRequestError
from tallymark.limits.reservations import usage_of
from tallymark.models.counts import Tally
from tallymark.models.requests import is_metered, read_request
from tallymark_protocol.limits import VALUE_MAX

from .pricing import CHAT, MESSAGES, RESPONSES, Call, rated

MODELS = ["gpt-5.4", "claude-sonnet-4-5", "gemini-3-flash-preview"]
PATHS = [
    CHAT,
    MESSAGES,
    RESPONSES,
    "/v1/embeddings",
    "/v1/interactions",
    f"/v1/models/{MODELS[2]}:generateContent",
    f"/model/{MODELS[1]}/converse",
]
OF_REQUESTS = (
    "models messages content input source data type tools max_uses max_tool_calls n best_of max_tokens "
    "prompt prediction stream stream_options service_tier speed inference_geo cache_control ttl fallbacks "
    "model generationConfig candidateCount contents parts inlineData image_url reasoning mode plugins id"
)
OF_RESPONSES = (
    "type model choices delta content text finish_reason message response output item action error metadata "
    "service_tier candidates groundingMetadata webSearchQueries stop_reason executed_tools usage "
    "usageMetadata"
)
OF_USAGE = (
    "prompt_tokens completion_tokens total_tokens input_tokens output_tokens prompt_tokens_details type "
    "cached_tokens cache_write_tokens cache_read_input_tokens cache_creation_input_tokens cache_creation "
    "ephemeral_1h_input_tokens iterations model cost is_byok cost_details upstream_inference_cost speed "
    "cost_in_usd_ticks server_tool_use web_search_requests promptTokenCount promptTokensDetails modality "
    "tokenCount toolUsePromptTokenCount reasoning_tokens audio_tokens inference_geo reported_cost calls 0"
)
WORDS = (
    "message message_start message_delta response.completed response.output_item.done web_search_call "
    "web_search_preview advisor compaction fallback_message refusal image base64 flex us 1h pro AUDIO _call"
)
ODD = ["", " ", "a/b[c]", "\ud800", "é" * 256, "x" * 300, "nan", "1e999", "-5", "12", "(reported)", "models/"]
NUMBERS = [0, 1, 7, 1_000, 300_000, -1, 0.5, 1e-320, 2**53 - 1, 2**64, 10**400, float("inf"), float("nan")]


def document(rng, keys, depth=4):
    def value(key, depth):
        own, choice = OF_USAGE if "usage" in key else keys, rng.random()
        if depth > 0 and choice < (0.9 if "usage" in key else 0.2):
            return document(rng, own, depth - 1)
        if depth > 0 and choice < 0.35:
            return [rng.choice([document(rng, own, depth - 2), value(key, depth - 2)]) for _ in range(2)]
        return rng.choice(rng.choice([NUMBERS, NUMBERS, WORDS.split(), MODELS, ODD, [None, True, False, []]]))

    return {key: value(key, depth) for key in rng.sample([*keys.split(), rng.choice(ODD)], rng.randrange(8))}


@settings(max_examples=500)
@given(st.integers(0, 2**64))
def test_any_request_and_response(number):
    rng, feature = random.Random(number), rated(*MODELS)
    path, named = rng.choice(PATHS), {"model": rng.choice(MODELS)}
    call = Call(feature, path, **named)
    with contextlib.suppress(InvalidRequestError):
        call = Call(feature, path, **named | document(rng, OF_REQUESTS))
    events = [document(rng, OF_RESPONSES) for _ in range(rng.randrange(3))]
    events += [{"usage": document(rng, OF_USAGE)}] * rng.randrange(2)
    call.answered(*events, is_whole=rng.random() < 0.7)
    assert 0 < call.reserved * 10**9 <= VALUE_MAX
    for (metric, properties), value in call.priced.used.items():
        assert usage_of({metric: value}, dict(properties))  # which a server stores
    assert all(count > 0 for count in call.unrated.values())


@pytest.mark.parametrize("depth", [100, 900, 100_000])
@pytest.mark.parametrize("start", [b"[", b'{"content":', b'{"usage":', b'{"other":'])
def test_deep_documents(start, depth):
    content = b'{"content":' + start * depth + b'"a"' + (b"]" if start == b"[" else b"}") * depth + b"}"
    tally = Tally()
    tally.read_body(content)
    assert len(tally.outline().fields) + len(read_request("", CHAT, content).outline.fields) < 40
    assert is_metered("POST", "/files" * depth + "/completions")


def test_no_text_leaves_the_application():
    own = {
        "SECRET": "SECRET",
        "model": "SECRET",
        "type": "SECRET",
        "max_price": 4711,
        "usage": {"SECRET": 4711},
    }
    parts = [
        {"type": "text", "text": "SECRET", "citations": [own]},
        {"type": "tool_use", "name": "SECRET", "input": own},
        {"type": "tool_result", "content": "SECRET", "result": own, "arguments": own},
        {
            "functionCall": {"args": own},
            "functionResponse": {"response": own},
            "fileData": {"fileUri": "SECRET"},
        },
        {"toolUse": {"input": own}, "toolResult": {"content": [{"json": own}]}},
    ]
    body = {
        **dict.fromkeys(["system", "instructions", "user", "stop", "delta"], "SECRET"),
        **dict.fromkeys(["metadata", "labels", "prompt", "response_format", "unknown"], own),
        **{
            key: [{"content": parts, "parts": parts}] for key in ("messages", "contents", "choices", "output")
        },
        "input": [[4711, 4711], "4711"],
        "tools": [
            {"input_schema": own, "parameters": own, "function": {"description": "SECRET", "parameters": own}}
        ],
        "candidates": [{"groundingMetadata": {"webSearchQueries": ["SECRET"]}}],
    }
    content, tally = json.dumps(body).encode(), Tally()
    tally.read_body(content)
    for outline in map(repr, (read_request("", CHAT, content).outline, tally.outline())):
        assert ("tool_use" in outline, "SECRET" in outline, "4711" in outline) == (True, False, False)
