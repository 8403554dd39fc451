"""The most that a request can use, however a customer shapes it. The values are worked out by hand."""

from decimal import Decimal

import msgspec
import pytest

from tallymark import InvalidRequestError

from .pricing import CHAT, MESSAGES, RESPONSES, Call, each_language, rated, request_of  # noqa: F401

GEMINI, BEDROCK = "/v1beta/models/m:generateContent", "/model/us.anthropic.claude-x-v1%3A0/invoke"
DATA = "A" * 1_000


def said(*parts):
    return {"messages": [{"content": list(parts)}]}


# The input is the body's bytes and the case's number.
@pytest.mark.parametrize(
    ("path", "body", "more_input", "output"),
    [
        (CHAT, {"messages": [{"content": "größe"}], "max_tokens": 7, "n": 3}, 100, 21),
        (RESPONSES, {"input": "a", "max_output_tokens": None}, 100, 4_096),
        ("/v1/embeddings", {"input": [[1, 2], [3]]}, 100, 0),
        ("/v1/completions", {"prompt": ["a", "b"], "max_tokens": 5, "best_of": 2}, 100, 20),
        ("/v1/completions", {"prompt": [1, 2, 3], "max_tokens": 5}, 100, 5),
        (RESPONSES, {"previous_response_id": "r"}, 10_100, 4_096),
        # Binary data, where the schema has it.
        (CHAT, said({"type": "image_url", "image_url": {"url": DATA}}), 9_100, 4_096),
        (CHAT, said({"type": "file", "file": {"file_data": DATA, "filename": DATA}}), 9_100, 4_096),
        (RESPONSES, {"input": [{"content": [{"type": "input_file", "file_data": DATA}]}]}, 9_100, 4_096),
        (BEDROCK, said({"type": "image", "source": {"type": "base64", "data": DATA}}), 9_100, 4_096),
        (GEMINI, {"contents": [{"parts": [{"inlineData": {"data": DATA}}]}]}, 9_100, 4_096),
        (RESPONSES, {"input": [{"type": "image_generation_call", "result": DATA}]}, 9_100, 4_096),
        # Text, whatever it is called.
        (CHAT, {"messages": [{"type": "file", "content": DATA}]}, 100, 4_096),
        (CHAT, said({"type": "image_url", "text": DATA}), 10_100, 4_096),
        (CHAT, said({"type": "text", "file": {"file_data": DATA}}), 100, 4_096),
        (CHAT, said({"type": "image", "source": {"type": "base64", "data": DATA}}), 10_100, 4_096),
        (MESSAGES, said({"type": "tool_use", "input": {"type": "file", "data": DATA}}), 100, 4_096),
        (MESSAGES, said({"type": "document", "source": {"type": "text", "data": DATA}}), 100, 4_096),
        (
            GEMINI,
            {"contents": {"parts": {"inline_data": {"mime_type": "text/csv", "data": DATA}}}},
            10_100,
            4_096,
        ),
        (
            CHAT,
            said({"type": "file", "file": {"file_data": f"data:text/plain;base64,{DATA}"}}),
            10_100,
            4_096,
        ),
        (
            GEMINI,
            {
                "contents": {
                    "parts": [
                        {"inlineData": {"mimeType": kind, "data": DATA}}
                        for kind in ("image/png", "application/json")
                    ]
                }
            },
            19_100,
            4_096,
        ),
        # Numbers in unusual forms and places.
        (CHAT, {"maxTokens": 1}, 100, 4_096),
        (CHAT, {"MAX_TOKENS": 9_000}, 100, 9_000),
        ("/v1/completions", {"prompt": [""] * 20, "max_tokens": 5}, 100, 100),
        (CHAT, {"max_tokens": "30000", "n": 1.5}, 100, 60_000),
        (CHAT, {"max_tokens": 1, "max_completion_tokens": 29_999.5, "N": " 2"}, 100, 60_000),
        (CHAT, {"max_tokens": -1, "max_output_tokens": 1}, 100, 4_096),
        (CHAT, {"max_tokens": 2**63}, 100, 2**53 - 1),
        (GEMINI, {"generation_config": {"maxOutputTokens": "9", "candidate_count": 2}}, 100, 18),
        # The maximum is no bound.
        (RESPONSES, {"max_output_tokens": 9, "reasoning": {"mode": "pro"}}, 10_100, 4_105),
        (CHAT, {"model": "grok-4", "max_tokens": 9}, 10_100, 4_105),
    ],
)
def test_the_most_tokens(path, body, more_input, output):
    body = {"model": "m", **body}
    most = request_of(path, body).most
    assert most.pop("output_tokens", 0) == output
    assert most == {"input_tokens": len(msgspec.json.encode(body)) + more_input}


@pytest.mark.parametrize(
    ("path", "body", "kind", "count"),
    [
        (
            MESSAGES,
            {"tools": [{"type": "web_search_20250305", "max_uses": 2}, {"name": "own"}]},
            "web_searches",
            2,
        ),
        (
            MESSAGES,
            {"tools": [{"type": "web_search_1", "max_uses": "90"}, {"type": "web_search_1"}]},
            "web_searches",
            95,
        ),
        (RESPONSES, {"tools": [{"type": "file_search"}], "max_tool_calls": 3}, "file_searches", 3),
        (CHAT, {"web_search_options": {}}, "web_searches", 1),
        (CHAT, {"plugins": [{"id": "web"}]}, "web_searches", 1),
        (GEMINI, {"tools": [{"googleSearch": {}}]}, "web_searches", 5),
        (MESSAGES, {"system": [{"cache_control": {"ttl": "1h"}}]}, "long_cache_write_tokens", 155),
    ],
)
def test_the_most_of_other_kinds(path, body, kind, count):
    assert request_of(path, {"model": "m", **body}).most[kind] == count


@pytest.mark.parametrize(
    "options", [None, {"include_usage": False}, {"include_usage": "false"}, {"includeUsage": True}]
)
def test_a_customer_can_not_switch_the_count_off(options):
    assert request_of(CHAT, {"model": "m", "stream": 1, "stream_options": options}).additions


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        (CHAT, said({"type": "input_audio"}), "can't count audio"),
        (RESPONSES, {"tools": [{"type": "image_generation"}]}, "generates images"),
        (RESPONSES, {"Background": "true"}, "background"),
        ("/model/cohere.embed-v4/invoke", {}, "can't count POST"),
        ("/v1/messages/batches", {}, "can't count POST /v1/messages/batches"),
        (RESPONSES, {"model": None, "prompt": {"id": "p"}}, "names its model"),
        (CHAT, {"model": "gpt-5.4 flex"}, "no name of a model"),
        (CHAT, {"model": "(reported)"}, "no name of a model"),
        (CHAT, {"Model": "gpt-4o"}, "its model twice"),
        (CHAT, {"service_tier": "priority", "serviceTier": "default"}, "its service_tier twice"),
        (CHAT, {"models": ["gpt-5.4-pro"]}, "no rate .* 'gpt-5.4-pro'"),
        (CHAT, {"models": [{"id": "gpt-5.4-pro"}]}, "no name or number"),
        (CHAT, {"n": "0" * 300 + "9"}, "no name or number"),
        (CHAT, {**dict.fromkeys(map(str, range(1_000)), 1), "n": 9}, "so many different fields"),
        ("/v1beta/models/gemini-2.5-pro:generateContent", {}, "no rate .* 'gemini-2.5-pro'"),
        (CHAT, {"model": "gpt-4o-2024-05-13"}, "tallymark rates gpt-4o-2024-05-13 "),
    ],
)
def test_refusals(path, body, text):
    with pytest.raises(InvalidRequestError, match=text):
        Call(rated("gpt-5.4", "gpt-4o"), path, **{"model": "gpt-5.4", **body})


def test_a_reservation_covers_the_most_expensive_model_and_tier():
    def dollars(path=CHAT, **more):  # of a million tokens of output, at $10 or $15
        asked = {"model": "gpt-4o", "max_tokens": 10**6, **more}
        return round(Call(rated("gpt-5.4", "gpt-4o"), path, **asked).reserved, 1)

    assert dollars() == dollars(model="gpt-4o-2024-08-06") == 10
    assert dollars(models=["gpt-4o", "gpt-5.4"]) == dollars(preset="mine") == 15
    assert dollars("/openai/deployments/gpt-5.4/chat/completions") == 15
    assert dollars(model="gpt-5.4", service_tier="flex") == 15
    # The second model reads the first one's output as a long prompt, at $5, and answers at $22.50.
    assert (
        dollars(MESSAGES, fallbacks=[{"model": "gpt-5.4"}])
        == dollars(MESSAGES, fallbacks="default")
        == Decimal("37.5")
    )
