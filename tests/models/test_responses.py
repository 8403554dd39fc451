"""The price of a response. The values are worked out by hand from the providers' list prices."""

from decimal import Decimal

import pytest
from msgspec.structs import replace

from tallymark import Draw, Feature

from .pricing import CHAT, MESSAGES, RESPONSES, Call, each_language, rated  # noqa: F401

SONNET, OPUS = "claude-sonnet-4-6", "claude-opus-4-6"  # $3 and $15 for a million tokens; $5 and $25
SMALL, LARGE = "openai/gpt-4o-mini", "anthropic/claude-sonnet-4.6"
ON_BEDROCK = f"us.anthropic.{SONNET}"


def claude(model=SONNET, path=MESSAGES, **body):
    feature = rated(SONNET, OPUS, "claude-sonnet-4-5", "claude-haiku-5-5", f"{ON_BEDROCK}={OPUS}")
    return Call(feature, path, model=model, **body)


def gpt(model="gpt-5.4", path=CHAT, **body):
    return Call(rated("gpt-5.4", "gpt-4o", "gpt-4.1", "gpt-5-search-api"), path, model=model, **body)


def gemini(model="gemini-3-flash-preview"):
    return Call(
        rated("gemini-3-flash-preview", "gemini-2.5-pro"),
        f"/v1beta/models/{model}:generateContent",
        contents="a",
    )


def routed(**body):
    return Call(
        rated(SMALL, LARGE, "--provider", "openrouter", "--markup", "12.5"), CHAT, model=SMALL, **body
    )


def tokens(prompt, output, **more):
    return {"input_tokens": prompt, "output_tokens": output, **more}


def counts(prompt, output, **more):
    return {"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": prompt + output, **more}


def piece(text, **more):
    return {"choices": [{"delta": {"content": text}}], **more}


@pytest.mark.parametrize(
    "event",
    [
        {
            "usage": counts(
                10_000, 200, prompt_tokens_details={"cached_tokens": 9_000}, prompt_cache_hit_tokens=9_000
            )
        },
        {"usage": counts(10_000, 200, prompt_cache_hit_tokens=9_000, prompt_cache_miss_tokens=1_000)},
        {"usage": counts(10_000, 200, cache_read_input_tokens=9_000)},
        {"usage": counts(1_000, 200, cache_read_input_tokens=9_000)},
        {"usage": counts(10_000, 200, num_cached_tokens=9_000, queue_time=0.5)},
        {"choices": [{"finish_reason": "stop", "usage": counts(10_000, 200, cached_tokens=9_000)}]},
        {"x_groq": {"usage": counts(10_000, 200, cached_tokens=9_000)}},
        {"usage": counts(10_000, 20, total_tokens=10_200, cached_tokens=9_000)},
        {"usage": {"prompt_tokens": "10000", "completion_tokens": 200.0, "cached_tokens": 9e3}},
        {"usage": tokens(1_000, 200, cache_read_input_tokens=9_000)},
        {"usage": tokens(10_000, 200, input_tokens_details={"cached_tokens": 9_000})},
        {
            "metadata": {
                "usage": {
                    "inputTokens": 1_000,
                    "outputTokens": 200,
                    "cacheReadInputTokens": 9_000,
                    "totalTokens": 10_200,
                }
            }
        },
    ],
)
def test_each_server_has_its_own_fields(event):
    call = claude(path=CHAT).answered(event)
    assert call.used == tokens(1_000, 200, cache_read_tokens=9_000)
    assert (call.dollars, call.estimated, call.unrated) == (Decimal("0.0087"), set(), {})


@pytest.mark.parametrize(
    ("reported", "dollars"),
    [
        ({"cost": 0.08, "cost_details": {"upstream_inference_cost": 7}}, "0.09"),
        ({"cost": 0.08000000000000002}, "0.09"),
        ({"cost": 0.004, "is_byok": True, "cost_details": {"upstream_inference_cost": 0.076}}, "0.09"),
        ({"cost": {"total_cost": 0.08, "request_cost": 0.006}}, "0.09"),
        ({"cost_in_usd_ticks": 1}, "0.000000001"),
        ({"cost": 0}, "0"),
    ],
)
def test_a_reported_cost_draws_with_the_markup_and_the_tokens_draw_nothing(reported, dollars):
    tools = [
        {"type": "openrouter:web_search"},
        {"type": "openrouter:advisor", "parameters": {"model": LARGE}},
    ]
    usage = counts(2_000, 100, server_tool_use_details={"web_search_requests": 2}, holograms=3, **reported)
    call = routed(tools=tools).answered({"model": "another/model", "usage": usage})
    del call.used["reported_cost"]
    assert (call.dollars, call.used, call.unrated) == (
        Decimal(dollars),
        tokens(2_000, 100, web_searches=2),
        {},
    )


def test_a_feature_without_a_markup_draws_by_the_rates_of_the_model_that_answered():
    feature = replace(routed().rates.feature, markup=None)
    call = Call(feature, CHAT, model=SMALL, models=[LARGE]).answered(
        {"model": LARGE, "usage": counts(2_000, 4_000, cost=9)}
    )
    assert (call.dollars, call.names) == (Decimal("0.066") * Decimal("1.125"), {(LARGE, LARGE)})


@pytest.mark.parametrize(
    ("answered", "priced_as", "is_shown"),
    [
        ("gpt-4o-2024-08-06", "gpt-4o", False),
        ("gpt-4o-2024-05-13", "gpt-4o", True),  # costs twice as much
        ("gpt-4o-mini", "gpt-4o", True),
        ("gpt-4.1-2025-04-14", "gpt-4.1", False),
        ("gpt-5.4 flex", "gpt-4o", True),
    ],
)
def test_the_model_that_answered_decides_if_it_has_rates(answered, priced_as, is_shown):
    call = gpt("gpt-4o").answered({"model": answered, "usage": counts(9, 9)})
    assert call.names == {("gpt-4o", priced_as)}
    assert call.unrated == ({("calls", answered, "gpt-4o"): 1} if is_shown else {})


def test_a_feature_in_credits_has_the_answering_model_in_its_events():
    feature = Feature(
        "ai", [Draw(kind, by="model", rates={"a": 1, "b": 5}, otherwise=9) for kind in tokens(0, 0)]
    )
    for asked, answered, name in (("a", "b", "b"), ("a", "c", "a"), ("c", "c", "c")):
        call = Call(feature, CHAT, model=asked).answered(
            {"model": answered, "service_tier": "flex", "usage": counts(1, 1)}
        )
        assert (call.names, len(call.unrated)) == ({(name, None)}, answered != name)


@pytest.mark.parametrize(
    ("asked", "named", "dollars"),
    [
        (None, "priority", "0.005"),
        ("priority", "default", "0.0025"),
        ("priority", None, "0.005"),
        ("flex", "flex", "0.00125"),
        ("flex", None, "0.0025"),
        (None, "scale", "0.0025"),
    ],
)
def test_the_tier_that_served_decides(asked, named, dollars):
    call = gpt(service_tier=asked).answered({"service_tier": named, "usage": counts(1_000, 0)})
    assert call.dollars == Decimal(dollars)
    assert call.unrated == ({("calls", "gpt-5.4 scale", "gpt-5.4"): 1} if named == "scale" else {})


def test_a_region_costs_a_tenth_more():
    def vertex(location):
        return claude(
            None, f"/v1/projects/p/locations/{location}/publishers/anthropic/models/{SONNET}:rawPredict"
        )

    for call, geo, dollars in (
        (claude(), "us", "0.0066"),
        (claude(inference_geo="us"), "us", "0.0066"),
        (claude(), "global", "0.006"),
        (vertex("us-east5"), "not_available", "0.0066"),
        (vertex("global"), "not_available", "0.006"),
    ):
        call.answered(
            {"model": SONNET, "usage": tokens(1_000, 200, service_tier="standard", inference_geo=geo)}
        )
        assert (call.dollars, call.unrated) == (Decimal(dollars), {})


@pytest.mark.parametrize(
    ("base", "dollars"),
    [
        ("/v1beta", "0.0005"),
        *((f"/locations/{one}/publishers/google", "0.00075") for one in ("global", "us-east5")),
    ],
)
def test_a_model_can_cost_more_at_vertex(base, dollars):
    call = Call(rated("gemini-2.0-flash"), f"{base}/models/gemini-2.0-flash:generateContent", contents="a")
    call.answered({"usageMetadata": {"promptTokenCount": 1_000, "candidatesTokenCount": 1_000}})
    assert (call.dollars, call.unrated) == (Decimal(dollars), {})
    assert call.reserved > Decimal(dollars) * Decimal("3.2768")  # for 4,096 tokens of output


def test_the_profile_in_the_path_prices_a_call_of_bedrock():
    call = claude(None, f"/model/{ON_BEDROCK}/invoke").answered({"model": SONNET, "usage": tokens(9, 9)})
    assert (call.names, call.unrated) == ({(ON_BEDROCK, ON_BEDROCK)}, {})


def test_the_price_of_a_long_prompt_goes_by_one_prompt():
    searched = {"usage": tokens(500_000, 1_000, server_tool_use={"web_search_requests": 10})}
    assert claude("claude-sonnet-4-5").answered(searched).dollars == Decimal("1.615")
    # Searches don't make a long prompt cheaper, and neither does the cache.
    assert claude("claude-sonnet-4-5", system="word" * 240_000).answered(searched).dollars == Decimal(
        "3.1225"
    )
    cached = {"usage": tokens(1, 0, cache_read_input_tokens=200_000)}
    assert claude("claude-sonnet-4-5").answered(cached).dollars == Decimal("0.120006")
    steps = [tokens(90_000, 3_000, type="compaction"), tokens(20_000, 1_000, type="message")]
    assert claude("claude-haiku-5-5").answered(
        {"usage": tokens(20_000, 1_000, iterations=steps)}
    ).dollars == Decimal("0.013")


def test_each_step_costs_its_own_model():
    steps = [
        tokens(400, 50, type="message"),
        tokens(1_000, 200, type="advisor_message", model=OPUS),
        tokens(600, 150, type="message"),
    ]
    call = claude(tools=[{"type": "advisor_20260301", "model": OPUS}])
    call.answered({"model": SONNET, "usage": tokens(1_000, 200, iterations=steps)})
    assert (call.dollars, call.names) == (Decimal("0.016"), {(SONNET, SONNET), (OPUS, OPUS)})
    for output, category, dollars in ((0, "cyber", "0.01"), (0, "bio", "0.013"), (200, "cyber", "0.016")):
        steps = [
            tokens(1_000, output, type="message", model=SONNET),
            tokens(1_000, 200, type="fallback_message", model=OPUS),
        ]
        answer = {
            "content": [{"type": "fallback", "trigger": {"category": category}}],
            "usage": tokens(1_000, 200, iterations=steps),
        }
        assert claude(fallbacks=[{"model": OPUS}]).answered(answer).dollars == Decimal(dollars)


def test_an_hour_in_the_cache():
    usage = tokens(10, 4, cache_creation_input_tokens=30, cache_creation={"ephemeral_1h_input_tokens": 20})
    assert claude().answered({"usage": usage}).used == tokens(
        10, 4, cache_write_tokens=10, long_cache_write_tokens=20
    )
    usage = counts(40, 4, prompt_tokens_details={"cache_write_tokens": 30})
    call = claude(path=CHAT, cache_control={"ttl": "1h"}).answered({"usage": usage})
    assert call.used == tokens(10, 4, long_cache_write_tokens=30)


def test_searches_have_their_own_fees():
    items = [{"type": "web_search_call", "action": {"type": action}} for action in ("search", "open_page")]
    events = [
        {"type": f"response.output_item.{step}", "item": one} for one in items for step in ("added", "done")
    ]
    events.append({"type": "response.completed", "response": {"output": items, "usage": tokens(300, 100)}})
    for tool, dollars in (("web_search", "0.0114"), ("web_search_preview", "0.0264")):
        assert gpt("gpt-4.1", RESPONSES, tools=[{"type": tool}]).answered(*events).dollars == Decimal(dollars)
    assert gpt(path=RESPONSES).answered(*events[:-1], is_whole=False).used["web_searches"] == 1
    assert gpt("gpt-5-search-api").answered({"usage": counts(80, 300)}).dollars == Decimal("0.0131")


def test_gemini_bills_thoughts_audio_and_searches():
    usage = {"promptTokenCount": 3_000, "candidatesTokenCount": 100, "thoughtsTokenCount": 900}
    media = {
        "cachedContentTokenCount": 1_000,
        "promptTokensDetails": [
            {"modality": "IMAGE", "tokenCount": 258},
            {"modality": "AUDIO", "tokenCount": 2_000},
        ],
        "cacheTokensDetails": [{"modality": "AUDIO", "tokenCount": 1_000}],
    }
    call = gemini().answered({"usageMetadata": usage | media})
    assert call.used == tokens(1_000, 1_000, audio_input_tokens=1_000, audio_cache_read_tokens=1_000)
    assert (call.dollars, call.unrated) == (Decimal("0.0046"), {})
    grounded = {
        "candidates": [{"groundingMetadata": {"webSearchQueries": ["a", "b", ""]}}],
        "usageMetadata": usage | {"toolUsePromptTokenCount": 50},
    }
    assert gemini().answered(grounded).used == tokens(3_000, 1_000, web_searches=2)
    assert gemini("gemini-2.5-pro").answered(grounded).used == tokens(3_050, 1_000, web_searches=1)


def test_grounding_at_vertex():
    def answered(tool, **grounding):
        call = Call(
            gemini().rates.feature,
            "/publishers/google/models/gemini-2.5-pro:generateContent",
            tools=[{tool: {}}],
        )
        return call.answered(
            {"candidates": [{"groundingMetadata": grounding}], "usageMetadata": {"promptTokenCount": 1}}
        )

    assert answered("googleSearch", webSearchQueries=["a"]).used["web_searches"] == 0
    assert answered("googleSearch", webSearchQueries=["a"], groundingChunks=[{}]).used["web_searches"] == 1
    assert answered("retrieval", groundingChunks=[{}]).unrated == {
        ("retrieval_calls", "gemini-2.5-pro", ""): 1
    }


def test_unknown_counts_and_tools_are_listed():
    items = [{"type": f"{tool}_call"} for tool in ("function", "code_interpreter", "x_search", "x_search")]
    usage = tokens(9, 9, holograms=7, nothing=0, server_side_tool_usage_details={"x_search_calls": 2})
    call = gpt(path=RESPONSES).answered({"output": items, "usage": usage})
    assert call.used == tokens(9, 9)
    assert {kind: count for (kind, _, _), count in call.unrated.items()} == {
        "holograms": 7,
        "code_interpreter_calls": 1,
        "x_search_calls": 2,
    }


@pytest.mark.parametrize(
    ("body", "output"),
    [
        ({}, 30_000),
        ({"max_tokens": 25_000}, 25_000),
        ({"max_tokens": 1}, 30_000),
        ({"max_output_tokens": 4_000}, 30_000),
    ],
)
def test_a_reader_who_hangs_up_pays_for_all_that_has_come(body, output):
    call = gpt(messages=[{"type": "file", "content": "word" * 50_000}], **body)
    call.answered(*[piece("word" * 100)] * 300, is_whole=False)
    assert (call.used["output_tokens"], call.estimated) == (output, {"input_tokens", "output_tokens"})
    assert 50_000 < call.used["input_tokens"] < 50_030


def test_only_a_final_count_is_believed():
    call = gpt().answered(piece("word" * 5, usage=counts(9, 3, cost=0)), is_whole=False)
    assert (call.used, call.estimated) == (tokens(9, 5), {"output_tokens"})
    assert gpt().answered(piece("word" * 5, usage=counts(0, 0))).used == tokens(5, 5)
    assert claude().answered({"type": "message_start", "message": {"usage": tokens(0, 0)}}).used == {}
    assert gpt().answered({"error": {"message": "overloaded"}}).used == {}
    call = gpt(messages=[{"content": [{"type": "file", "file": {"file_id": "f"}}]}]).answered(
        piece("a"), is_whole=False
    )
    assert call.unrated == {("unmeasured_inputs", "gpt-5.4", ""): 1}


def test_an_alias_is_the_model_whose_rates_it_has():
    feature = rated("prod=gpt-4o", "--markup", "20")
    for answered, listed in (("gpt-4o-2024-08-06", 0), ("gpt-4o-2024-05-13", 1)):
        call = Call(feature, CHAT, model="prod").answered({"model": answered, "usage": counts(1_000, 0)})
        assert (call.dollars, len(call.unrated)) == (Decimal("0.003"), listed)


def test_a_call_of_bedrock_never_gets_the_direct_price():
    profile = "arn:aws:bedrock:us-east-1:1:application-inference-profile/a"
    feature = rated(SONNET, OPUS, ON_BEDROCK, f"us.anthropic.{OPUS}-v1", f"{profile}={ON_BEDROCK}")
    for asked, answered, dollars in ((profile, SONNET, "0.0033"), (ON_BEDROCK, OPUS, "0.0055")):
        call = Call(feature, f"/model/{asked}/invoke", max_tokens=1).answered(
            {"model": answered, "usage": tokens(1_000, 0)}
        )
        assert (call.dollars, call.unrated) == (Decimal(dollars), {})


def test_no_estimate_or_tool_makes_short_prompts_long():
    shells = {"output": [{"type": "shell_call"}] * 10, "usage": tokens(400_000, 10_000)}
    assert gpt(path=RESPONSES).answered(shells).dollars == Decimal("1.15")
    twice = {"output": [{"type": "web_search_call"}], "usage": tokens(450_000, 10_000)}
    assert gpt(path=RESPONSES, input="word " * 225_000).answered(twice).dollars == Decimal("1.285")


def test_a_call_that_breaks_off_keeps_its_reported_cost_and_its_thoughts():
    assert routed().answered(piece("a", error={}, usage=counts(9, 9, cost=0.08))).dollars == Decimal("0.09")
    thought = {"usageMetadata": {"promptTokenCount": 1, "thoughtsTokenCount": 500}}
    text = {"candidates": [{"content": {"parts": [{"text": "word" * 300}]}}]}
    assert gemini().answered(thought, text, is_whole=False).used == tokens(1, 800)


def test_only_timings_are_ignored():
    kinds = ["realtime_searches", "multimedia_tokens", "video_duration_seconds"]
    usage = dict.fromkeys([*kinds, "total_time", "time_to_first_token", "tokens_per_sec"], 1)
    call = claude().answered({"usage": tokens(1, 1, **usage, iterations=[tokens(1, 1, holograms=1)])})
    assert {kind for kind, _, _ in call.unrated} == {*kinds, "holograms"}
