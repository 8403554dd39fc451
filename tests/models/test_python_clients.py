"""OpenAI's and Anthropic's own Python clients, metered."""

import asyncio
import contextlib
import pickle
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import anthropic
import openai
import pytest
from msgspec.structs import replace

from tallymark import (
    AsyncClient,
    Cap,
    Client,
    InvalidRequestError,
    LimitReachedError,
    NotAllowedError,
    UnavailableError,
    billed_to,
)
from tests.plugins.tiers import rest_for_release

from .conftest import CLAUDE, DOLLAR, EMBEDDING, GPT, script

pytestmark = pytest.mark.long

APIS = ("chat", "responses", "messages")
MODELS = {"chat": GPT, "responses": GPT, "messages": CLAUDE}
PROMPT = "Say a few words about the weather in Zürich, please."
FAILURES = (openai.APIError, anthropic.APIError)


def metered(client, url, retries=0, **options):
    """Return the function of each API."""
    is_async = isinstance(client, AsyncClient)
    gpt = (openai.AsyncOpenAI if is_async else openai.OpenAI)(
        base_url=f"{url}/v1", api_key="k", max_retries=retries
    )
    claude = (anthropic.AsyncAnthropic if is_async else anthropic.Anthropic)(
        base_url=url, api_key="k", max_retries=retries
    )
    return Apis(client.meter(gpt, "ai", **options), client.meter(claude, "ai", **options))


class Apis:
    def __init__(self, gpt, claude):
        self.gpt, self.claude = gpt, claude

    def create(self, api, fields=None, *, prompt=PROMPT, most=50, **options):
        options = {
            "model": MODELS[api],
            "extra_headers": script(**{"customer": "acme", **(fields or {})}),
            **options,
        }
        messages = [{"role": "user", "content": prompt}]
        if api == "chat":
            return self.gpt.chat.completions.create(messages=messages, max_completion_tokens=most, **options)
        if api == "responses":
            return self.gpt.responses.create(input=prompt, max_output_tokens=most, **options)
        return self.claude.messages.create(messages=messages, max_tokens=most, **options)


@contextlib.asynccontextmanager
async def asynchronous(client, url, **options):
    apis = metered(client, url, **options)
    async with apis.gpt, apis.claude:
        yield apis


@contextlib.asynccontextmanager
async def blocking(world, **options):
    client = Client(world.node.address)
    apis = metered(client, world.url, **options)
    with apis.gpt, apis.claude:
        yield apis
    await asyncio.to_thread(client.close)


@pytest.fixture
async def apis(world):
    async with asynchronous(world.client, world.url) as found:
        yield found


def is_piece(event):
    if hasattr(event, "choices"):
        return bool(
            event.choices[0].delta.content
        )  # as most programs do: a chunk without choices would break them
    return event.type in {"response.output_text.delta", "content_block_delta"}


async def read(stream, most=None):
    """Return the number of pieces. After `most`, hang up."""
    pieces = 0
    async with stream:
        async for event in stream:
            pieces += is_piece(event)
            if pieces == most:
                break
    return pieces


def read_blocking(stream, most=None):
    pieces = 0
    with stream:
        for event in stream:
            pieces += is_piece(event)
            if pieces == most:
                break
    return pieces


@pytest.mark.ci
async def test_each_token_counts_once_and_the_bill_is_the_providers_invoice(world, apis):
    def call_blocking(others, api, fields):
        others.create(api, fields)
        assert read_blocking(others.create(api, fields, stream=True)) == 7

    async with blocking(world) as others:
        with billed_to("acme", member="ann"):
            for api in APIS:
                for is_packed in (False, True):
                    fields = {"input": 150, "cached": 0.5, "written": 0.2, "words": 7, "gzip": is_packed}
                    await apis.create(api, fields)
                    assert await read(await apis.create(api, fields, stream=True)) == 7
                    await asyncio.to_thread(call_blocking, others, api, fields)
            await apis.gpt.embeddings.create(
                model=EMBEDDING, input=PROMPT, extra_headers=script(customer="acme")
            )
        assert not (await world.client.entitlement("acme", "ai")).held
    assert await world.settled("acme") == (world.providers.sent, {})
    assert world.providers.sent["acme", CLAUDE, "input"] == 8 * 45
    assert await world.spent("acme") == world.invoice()
    events = [
        event async for event in world.client.list_events("acme", 0, 2**62, metric_code="ai_output_tokens")
    ]
    assert events[0].properties == {"member": "ann", "model": GPT, "priced_as": GPT}


async def test_the_helpers_and_copies_of_a_client_are_metered(world, apis):
    asked = {"messages": [{"role": "user", "content": PROMPT}], "extra_headers": script(customer="acme")}
    with billed_to("acme"):
        async with apis.claude.messages.stream(model=CLAUDE, max_tokens=9, **asked) as stream:
            assert await stream.get_final_text() == "word " * 5
        async with apis.gpt.with_options(timeout=9).chat.completions.stream(model=GPT, **asked) as stream:
            assert (await stream.get_final_completion()).choices[0].message.content == "word " * 5
        async with apis.gpt.chat.completions.with_streaming_response.create(model=GPT, **asked) as response:
            assert (await response.parse()).usage.completion_tokens == 5
        chunks = await apis.gpt.chat.completions.create(
            model=GPT, stream=True, stream_options={"include_usage": True}, **asked
        )
        assert [chunk async for chunk in chunks][-1].usage.completion_tokens == 5
    assert (
        await apis.claude.messages.count_tokens(model=CLAUDE, **asked)
    ).input_tokens == 7  # free, so it needs no account
    assert await world.settled("acme") == (world.providers.sent, {})
    assert len(world.providers.answers) == 4


async def test_a_copy_with_another_http_client_stays_metered(world, apis):
    async with openai.DefaultAsyncHttpxClient() as http:
        copy = apis.gpt.copy().with_options(http_client=http, websocket_base_url=world.url)
        with billed_to("acme"):
            await copy.responses.create(model=GPT, input=PROMPT, extra_headers=script(customer="acme"))
    assert await world.spent("acme") == world.invoice() > 0
    assert copy.websocket_base_url == apis.gpt.websocket_base_url


async def test_long_input_and_tiers_of_service_have_their_own_prices(world, apis):
    await world.client.grant("acme", "ai", 100 * DOLLAR)
    with billed_to("acme"):
        for tokens in (272_000, 272_001):
            await apis.create("chat", {"input": tokens, "cached": 0.1}, prompt="x" * tokens)
        assert await world.spent("acme") == world.invoice()
        standard, world.providers.answers[:] = world.invoice(), []
        await apis.create("chat", {"tier": "priority"}, service_tier="priority")
        priority, world.providers.answers[:] = world.invoice(price_context={"service_tier": "priority"}), []
        await apis.create(
            "chat", {"tier": "default"}, service_tier="priority"
        )  # the provider has no room in that tier
    assert priority == 2 * world.invoice()
    assert await world.spent("acme") == standard + priority + world.invoice()


@pytest.mark.parametrize("api", APIS)
async def test_a_refusal_is_raised_at_once_and_before_the_model_is_called(world, api):
    await world.client.grant("acme", "ai", DOLLAR // 100, every="month")
    async with asynchronous(world.client, world.url, retries=2) as apis, blocking(world, retries=2) as others:
        with billed_to("acme"):
            with pytest.raises(
                LimitReachedError, match=r": \$0.01 left, and this request needs up to \$0\.\d\d$"
            ) as raised:
                await apis.create(api, most=10_000, stream=True)
            with pytest.raises(LimitReachedError):
                await asyncio.to_thread(others.create, api, most=10_000)
    copy = pickle.loads(pickle.dumps(raised.value))  # as Celery does
    assert (type(copy), copy.left, copy.retry_after) == (LimitReachedError, DOLLAR // 100, None)  # too large
    assert (await world.client.refusals("acme", "ai")).count == 2
    assert not world.providers.requests


async def test_caps_count_by_the_member_and_the_model(world, apis):
    caps = [
        Cap("member", DOLLAR // 100, "day", per="member"),
        Cap("claude", 0, "day", where={"model": CLAUDE}),
    ]
    await world.client.features.update(replace(await world.client.features.get("ai"), caps=caps))
    with billed_to("acme", member="ann"):
        await apis.create("chat", {"words": 600}, most=600)
        with pytest.raises(LimitReachedError) as raised:
            await apis.create("chat", most=600)
    assert raised.value.cap == "member"
    with billed_to("acme", member="bob"):
        await apis.create("chat", most=600)
        with pytest.raises(LimitReachedError, match="the cap 'claude'"):
            await apis.create("messages")


@pytest.mark.ci
async def test_what_can_not_be_billed_is_refused(world, apis):
    with pytest.raises(InvalidRequestError, match="has no account"):
        await apis.create("messages")
    with billed_to("acme"):
        for options, text in [
            ({"model": "gpt-4.1"}, "no rate of ai_input_tokens for 'gpt-4.1'.*tallymark rates gpt-4.1"),
            ({"service_tier": "scale"}, f"no rate .* for '{GPT} scale'"),
            ({"background": True}, "can't count a background response"),
            ({"prompt_cache_options": {"ttl": "12h"}}, "no rate of ai_long_cache_write_tokens"),
        ]:
            with pytest.raises(InvalidRequestError, match=text):
                await apis.create("responses", **options)
        with pytest.raises(InvalidRequestError, match="can't count POST /v1/images/generations"):
            await apis.gpt.images.generate(prompt="a cat")
        with pytest.raises(Exception, match="a-metered-client-opens-no-websockets"):
            await apis.gpt.realtime.connect(model=GPT).enter()
    assert not world.providers.requests
    with pytest.raises(InvalidRequestError, match="metered already"):
        world.client.meter(apis.gpt, "ai")
    with (
        openai.OpenAI(api_key="k", base_url=world.url) as other,
        pytest.raises(InvalidRequestError, match="OpenAI is metered by a Client"),
    ):
        world.client.meter(other, "ai")


async def test_an_option_lets_calls_without_an_account_through(world):
    async with asynchronous(world.client, world.url, require_account=False) as apis:
        await apis.create("chat")
        with billed_to("acme"):
            await apis.create("messages")
    assert {model for _, model, _ in (await world.settled("acme"))[0]} == {CLAUDE}


async def test_a_key_that_could_not_store_the_usage_calls_no_model(world):
    admin = (await world.client.keys.create("admin", ["admin"])).secret
    async with AsyncClient(world.node.address, key=admin) as client:
        key = (
            await client.keys.create(
                "app", ["ingest"], metric_codes=["tallymark.grants.ai", "ai_input_tokens"]
            )
        ).secret
    async with AsyncClient(world.node.address, key=key) as client, asynchronous(client, world.url) as apis:
        with billed_to("acme"), pytest.raises(NotAllowedError):
            await apis.create("chat")
    assert not world.providers.requests


async def test_no_model_is_called_during_an_outage(world, unused_tcp_port):
    client = AsyncClient(f"127.0.0.1:{unused_tcp_port}")
    async with asynchronous(client, world.url, retries=2, timeout=0.05) as apis:
        with billed_to("acme"), pytest.raises(UnavailableError):
            await apis.create("messages")
    await client.close(timeout=0)
    assert not world.providers.requests


@pytest.mark.parametrize("api", APIS)
async def test_failed_attempts_cost_nothing_and_their_retry_counts_once(world, api):
    async with asynchronous(world.client, world.url, retries=3) as apis:
        with billed_to("acme"):
            await apis.create(api, {"statuses": [429, 500, "cut"]})
            with pytest.raises(FAILURES):
                await apis.create(api, {"statuses": [400, 400]}, stream=True)
            with contextlib.suppress(*FAILURES):  # the Responses API yields its error as an event
                assert await read(await apis.create(api, {"error": 0}, stream=True)) == 0
    assert len(world.providers.answers) == 1
    assert await world.settled("acme") == (world.providers.sent, {})


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("end", ["stall", "cut", "error"])
async def test_a_stream_that_ends_early_is_estimated(world, apis, api, end):
    """The 12 pieces have 60 bytes. Anthropic counts the input first, and OpenAI last."""
    with billed_to("acme"), contextlib.suppress(*FAILURES, openai._base_client.httpx2.HTTPError):
        await read(
            await apis.create(api, {"words": 40, end: 12}, prompt="four " * 800, stream=True),
            12 if end == "stall" else None,
        )
    counted, estimated = await world.settled("acme")
    assert counted == world.providers.sent
    assert estimated.pop(("acme", MODELS[api], "output")) == 15
    assert [1_000 < tokens < 1_050 for tokens in estimated.values()] == ([] if api == "messages" else [True])


async def test_a_provider_without_a_count_is_estimated(world, apis):
    with billed_to("acme"):
        await apis.create("chat", {"words": 8, "uncounted": True})
        assert await read(await apis.create("chat", {"words": 8, "uncounted": True}, stream=True)) == 8
    counted, estimated = await world.settled("acme")
    assert (counted, estimated["acme", GPT, "output"]) == ({}, 20)


async def test_a_caller_that_gives_up_pays_for_the_input_of_each_attempt(world):
    async with asynchronous(world.client, world.url, retries=1) as apis:
        with billed_to("acme"):
            task = asyncio.create_task(apis.create("chat", {"statuses": ["silent"]}))
        await world.providers.stalled.wait()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        counted, once = await world.settled("acme")
        assert (counted, [*once]) == ({}, [("acme", GPT, "input")])
        with billed_to("acme"), pytest.raises(openai.APITimeoutError):
            await apis.create("chat", {"statuses": ["silent"] * 2}, timeout=0.2)
    assert (await world.settled("acme"))[1] == once + once + once


@pytest.mark.ci
async def test_a_stream_that_nobody_closes_is_settled(world, apis):
    def leave(others):
        for chunk in others.create("chat", {"words": 4}, stream=True):
            if chunk.choices[0].finish_reason:
                break

    async with blocking(world) as others:
        with billed_to("acme"):
            await asyncio.to_thread(leave, others)
            async for event in await apis.create("messages", {"words": 9, "stall": 2}, stream=True):
                if is_piece(event):
                    break
        counted, estimated = await world.settled("acme")
    assert counted == world.providers.sent
    assert (counted["acme", GPT, "output"], [*estimated]) == (4, [("acme", CLAUDE, "output")])


async def test_closing_the_client_settles_a_running_stream(world):
    client = AsyncClient(world.node.address)
    async with asynchronous(client, world.url) as apis:
        with billed_to("acme"):
            stream = await apis.create("messages", {"words": 9, "stall": 2}, stream=True)
        await anext(stream)
        await client.close()
        await stream.close()
    assert (await world.settled("acme"))[0] == world.providers.sent


@pytest.mark.ci
async def test_the_account_follows_threads_and_stays_in_no_worker(world):
    def work(apis, pool):
        def call(customer):
            return apis.create("chat", {"customer": customer})

        for customer in ("acme", "globex"):
            with billed_to(customer):
                pool.submit(call, customer).result()
        with pytest.raises(InvalidRequestError, match="has no account"):
            pool.submit(call, "nobody").result()
        has_ended, errors = threading.Event(), []

        def linger():
            has_ended.wait()
            with pytest.raises(InvalidRequestError, match="has no account") as raised:
                call("nobody")
            errors.append(raised)

        with billed_to("initech"):
            threads = [threading.Thread(target=call, args=("initech",)), threading.Thread(target=linger)]
            for thread in threads:
                thread.start()
            threads[0].join()
        has_ended.set()
        threads[1].join()
        assert errors

    async with blocking(world) as apis:
        with ThreadPoolExecutor(1) as pool:
            await asyncio.to_thread(work, apis, pool)
    assert await world.settled("acme", "globex", "initech") == (world.providers.sent, {})
    assert len(world.providers.answers) == 3


@pytest.mark.parametrize("seed", rest_for_release([1, 2, 3], 1))
async def test_64_callers_on_one_budget(world, apis, seed):
    """Half of them are threads.

    Each calls until it is refused three times, and a fifth of the calls hang up.
    """
    budget, outcomes = DOLLAR // 2, Counter()
    await world.client.grant("acme", "ai", budget, every="month")

    def plan(rng):
        most, hangs_up = rng.randrange(10, 60), rng.random() < 0.2
        fields = {
            "words": rng.choice([most, 8]),
            "dense": rng.random() < 0.5,
            "cached": rng.choice([0, 0.5]),
            "written": rng.choice([0, 0.5]),
        }
        fields |= {"stall": 3} if hangs_up else {}
        options = {
            "prompt": "größe 字 " * rng.randrange(1, 120),
            "most": most,
            "stream": hangs_up or rng.random() < 0.5,
        }
        return rng.choice(APIS), fields, options, 3 if hangs_up else None

    def call_blocking(others, api, fields, options, most):
        found = others.create(api, fields, **options)
        return options["stream"] and read_blocking(found, most)

    async def caller(number, others, pool):
        rng, refusals = random.Random(seed * 100 + number), 0
        while refusals < 3:
            api, fields, options, most = planned = plan(rng)
            try:
                with billed_to("acme", member=str(number)):
                    if number % 2:
                        await asyncio.get_running_loop().run_in_executor(
                            pool, call_blocking, others, *planned
                        )
                    elif (found := await apis.create(api, fields, **options)) and options["stream"]:
                        await read(found, most)
                outcomes["hung up" if most else "answered"] += 1
            except LimitReachedError:
                refusals += 1

    async with blocking(world) as others:
        with ThreadPoolExecutor(32) as pool:
            await asyncio.gather(*(caller(number, others, pool) for number in range(64)))
        counted, estimated = await world.settled("acme")
    found = await world.client.entitlement("acme", "ai")
    assert counted == world.providers.sent
    assert len(world.providers.requests) == outcomes.total() > 100
    assert outcomes["hung up"] > 10
    assert (
        sum(tokens for (_, _, kind), tokens in estimated.items() if kind == "output")
        == 4 * outcomes["hung up"]
    )
    assert (found.overage, found.held, found.left + found.used) == (0, 0, budget)
    assert world.invoice() < await world.spent("acme") <= Decimal(budget) / DOLLAR
    assert found.used > budget // 2
