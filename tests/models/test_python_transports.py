"""Each client that `meter` takes, each form of a stream, strict servers, and open calls at `close`."""

import asyncio
import contextlib
import gc
import inspect

import aiohttp
import anthropic
import httpx2
import openai
import pytest
from aiohttp.test_utils import RawTestServer
from google import genai
from google.oauth2.credentials import Credentials

from tallymark import AsyncClient, Client, InvalidRequestError, LimitReachedError, UnavailableError, billed_to
from tallymark.models.strict_servers import REMEMBERED_NS, SERVERS_MAX, StrictServers

from .clouds import FRAMINGS, INPUT, OUTPUT, SECRET, Clouds, gpt
from .conftest import CLAUDE, GEMINI, GPT

pytestmark = pytest.mark.long

HELLO = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 500}
AWS = {"aws_access_key": SECRET, "aws_secret_key": SECRET, "aws_region": "us-east-1"}
CLIENTS = {
    "Gemini": {"api_key": "k"},
    "Gemini on Vertex": {
        "vertexai": True,
        "credentials": Credentials("k"),
        "project": "p",
        "location": "global",
    },
    "AnthropicBedrock": AWS,
    "AnthropicBedrockMantle": AWS,
    "AnthropicAWS": {**AWS, "workspace_id": "w"},
    "AnthropicVertex": {"access_token": "k", "project_id": "p", "region": "global"},
    "AnthropicGoogleCloud": {"token_provider": lambda: "k", "project": "p", "workspace_id": "w"},
    "AnthropicFoundry": {"api_key": "k"},
    "OpenAI": {"api_key": "k"},
    "AzureOpenAI": {"api_key": "k", "api_version": "2024-10-21"},
    "BedrockOpenAI": {
        "aws_access_key_id": SECRET,
        "aws_secret_access_key": SECRET,
        "aws_region": "us-east-1",
    },
}


@pytest.fixture
async def clouds(monkeypatch):
    for name in ("AWS_EC2_METADATA_DISABLED", "NO_GCE_CHECK"):
        monkeypatch.setenv(name, "true")
    found = Clouds()
    async with RawTestServer(found.answer) as server:
        found.url = f"http://127.0.0.1:{server.port}"
        yield found
        found.going_on.set()


def google(clouds, name="Gemini", **options):
    return genai.Client(**CLIENTS[name], http_options={"base_url": clouds.url, **options})


async def run(function, *arguments, **options):
    """Call a function of a blocking or of an asynchronous client."""
    found = await asyncio.to_thread(function, *arguments, **options)
    return await found if inspect.isawaitable(found) else found


class App:
    """A program with a blocking or an asynchronous client of Tallymark."""

    def __init__(self, client, clouds, ends):
        self.client, self.is_async = client, isinstance(client, AsyncClient)
        self._clouds, self._ends = clouds, ends

    def plain(self, name, **options):
        if "Gemini" in name:
            found = google(self._clouds, name).aio if self.is_async else google(self._clouds, name)
        else:
            kind = getattr(openai if "OpenAI" in name else anthropic, "Async" * self.is_async + name)
            found = kind(base_url=self._clouds.url, max_retries=0, **CLIENTS[name], **options)
        self._ends.push_async_callback(run, getattr(found, "aclose", None) or found.close)
        return found

    def metered(self, name, **options):
        return self.client.meter(self.plain(name, **options), "ai")


@pytest.fixture(params=[Client, AsyncClient])
async def app(request, world, clouds):
    async with contextlib.AsyncExitStack() as ends:
        client = request.param(world.node.address)
        ends.push_async_callback(run, client.close)
        yield App(client, clouds, ends)


async def ask(provider, account="acme", *, stream=False, **options):
    """Return an answer, or a stream's first event and the stream."""
    if hasattr(provider, "chats"):
        create = provider.models.generate_content_stream if stream else provider.models.generate_content
        asked = {"model": GEMINI, "contents": "Hello"}
    elif hasattr(provider, "chat"):
        create, asked = provider.chat.completions.create, {"model": GPT, "stream": stream, **HELLO}
    else:
        create, asked = provider.messages.create, {"model": CLAUDE, "stream": stream, **HELLO}
    with billed_to(account):
        found = await run(create, **asked | options)
        return (await run(anext if hasattr(found, "__anext__") else next, found), found) if stream else found


async def rest(stream):
    return [one async for one in stream] if hasattr(stream, "__aiter__") else await run(list, stream)


async def streamed(provider, account="acme", **options):
    first, stream = await ask(provider, account, stream=True, **options)
    return [one.model_dump(exclude={"sdk_http_response"}) for one in [first, *await rest(stream)]]


async def check_billed(world, calls):
    counted, estimated = await world.settled("acme")
    totals = [sum(counted[key] for key in counted if key[2] == kind) for kind in ("input", "output")]
    assert (totals, estimated) == ([calls * INPUT, calls * OUTPUT], {})


# ---------------------------------------------------------------- clients


@pytest.mark.parametrize(
    "name",
    [pytest.param(one, marks=[pytest.mark.ci] * (one in {"Gemini", "AnthropicBedrock"})) for one in CLIENTS],
)
@pytest.mark.filterwarnings("ignore:Inheritance class AiohttpClientSession")  # in Google's library
async def test_a_copy_is_billed_and_limited_and_its_original_is_not(world, clouds, app, name):
    plain = app.plain(name)
    metered = app.client.meter(plain, "ai")
    await ask(metered)
    assert await streamed(metered) == await streamed(plain)
    await check_billed(world, 2)
    await world.client.grant("broke", "ai", 0, every="month")
    for call in (ask, streamed):
        with pytest.raises(LimitReachedError):
            await call(metered, "broke")
    assert len(clouds.requests) == 3
    with pytest.raises(InvalidRequestError, match="metered already"):
        app.client.meter(metered, "ai")


async def test_counting_tokens_needs_no_account(app):
    assert (
        await run(app.metered("Gemini").models.count_tokens, model=GEMINI, contents="Hi")
    ).total_tokens == 7
    for name, model in {
        "AnthropicVertex": CLAUDE,
        "AnthropicBedrock": "arn:aws:bedrock:r:1:profile/p",
    }.items():
        found = await run(app.metered(name).messages.count_tokens, model=model, messages=HELLO["messages"])
        assert found.input_tokens == 7


@pytest.mark.parametrize("name", ["Gemini", "AnthropicBedrock"])
async def test_a_reader_who_leaves_pays_for_the_input(world, clouds, app, name):
    clouds.going_on.clear()
    await ask(app.metered(name), stream=True)
    counted, _ = await world.settled("acme")
    assert [counted[key] for key in counted if key[2] == "input"] == [INPUT]


@pytest.mark.filterwarnings("ignore:.*experimental")
async def test_no_part_of_googles_client_is_free(world, clouds, app):
    metered = app.client.meter(google(clouds), "ai")
    gc.collect()  # a client of Google closes its connections when it is freed
    own, other = (metered.aio, metered) if app.is_async else (metered, metered.aio)
    with pytest.raises(InvalidRequestError, match="this half"):
        await ask(other)
    with pytest.raises(InvalidRequestError, match="has no account"):
        await run(own.interactions.create, model=GEMINI, input="Hello")
    with billed_to("acme"):
        with pytest.raises(InvalidRequestError, match="opens no WebSockets"):
            await metered.aio.live.connect(model=GEMINI).__aenter__()
        with pytest.raises(InvalidRequestError, match="opens no WebSockets"):
            await metered.aio.interactions.connect("one").__aenter__()
        with pytest.raises(InvalidRequestError, match="can't count"):
            await run(own.auth_tokens.create)
        assert not clouds.requests
        await run(own.chats.create(model=GEMINI).send_message, "Hello")
    await check_billed(world, 1)
    await metered.aio.aclose()
    metered.close()


async def test_googles_streams_keep_the_account_of_the_block_that_made_them(world, app):
    metered = app.metered("Gemini")
    chat = metered.chats.create(model=GEMINI)
    with billed_to("acme"):
        first = await run(metered.models.generate_content_stream, model=GEMINI, contents="Hello")
        second = await run(chat.send_message_stream, "Hello")
    with billed_to("globex"):
        assert len(await rest(first) + await rest(second)) == 6
    await check_billed(world, 2)


async def test_a_freed_copy_leaves_googles_client_open(app):
    plain = app.plain("Gemini")
    for _ in range(2):
        await ask(app.client.meter(plain, "ai"))
        gc.collect()


async def test_meter_refuses_a_client_whose_calls_it_would_miss(world, clouds):
    class Stubborn(openai.AsyncOpenAI):
        def with_options(self, **_):
            return self

    identity = {"type": "x509", "identity_provider_id": "i", "service_account_id": "s"}
    changed, certified = google(clouds), google(clouds)
    del changed._api_client._httpx_client
    certified._api_client._use_google_auth_sync = lambda: True
    async with aiohttp.ClientSession() as session:
        for provider, reason in [
            (object(), "takes a client of"),
            (Stubborn(base_url=clouds.url, api_key="k"), "ignores `http_client`"),
            (
                openai.AsyncOpenAI(base_url=clouds.url.replace("http", "https"), workload_identity=identity),
                "X.509",
            ),
            (google(clouds, aiohttp_client=session), "settings for aiohttp"),
            (google(clouds, async_client_args={"read_bufsize": 1}), "settings for aiohttp"),
            (certified, "mutual TLS"),
            (changed, "this version"),
        ]:
            with pytest.raises(InvalidRequestError, match=reason):
                world.client.meter(provider, "ai")
    with pytest.raises(InvalidRequestError, match="metered by an AsyncClient"):
        Client(world.node.address).meter(google(clouds).aio, "ai")


async def test_a_mock_transport_and_a_patched_send_are_metered(world, app):
    content = b"".join(FRAMINGS["LF"](gpt()[1]))
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200, content=content))
    http = (httpx2.AsyncClient if app.is_async else httpx2.Client)(transport=transport)
    http.send = http.send
    assert len(await streamed(app.metered("OpenAI", http_client=http))) == 4
    await check_billed(world, 1)


# ---------------------------------------------------------------- streams and redirects


async def test_a_stream_of_any_form_is_counted_and_is_not_held_back(world, clouds):
    async with world.client.meter(google(clouds).aio, "ai") as metered:
        http, url = (
            metered._api_client._async_httpx_client,
            f"{clouds.url}/v1/models/{GEMINI}:streamGenerateContent",
        )
        for clouds.framing in FRAMINGS:
            for clouds.content_type in ("application/json", "text/plain"):
                clouds.going_on.clear()
                request = http.build_request("post", url, json={"contents": [{"parts": [{"text": "Hello"}]}]})
                with billed_to("acme"):
                    response = await http.send(request, stream=True)
                async for _ in response.aiter_bytes():
                    clouds.going_on.set()
                assert (response.status_code, bool(response.elapsed)) == (200, True)
    await check_billed(world, 2 * len(FRAMINGS))


async def test_a_redirected_call_counts_once_even_from_a_free_path(world, clouds, app):
    clouds.redirects = {
        "/moderations": "/files",
        "/files": "/chat/completions",
        "/chat/completions": "/v2/completions",
    }
    metered = app.metered("OpenAI")
    await streamed(metered)
    with billed_to("acme"):
        await run(metered.post, "/moderations", cast_to=object, body={"model": GPT, **HELLO})
    await check_billed(world, 2)
    clouds.redirects = {"/moderations": "/moderations"}
    with pytest.raises(openai.APIConnectionError):
        await run(metered.moderations.create, input="Hello")


# ---------------------------------------------------------------- strict servers


def with_additions(clouds):
    return ["stream_options" in body for body in clouds.requests]


@pytest.mark.parametrize("status", [pytest.param(422, marks=pytest.mark.ci), 400])
async def test_a_server_that_refuses_the_additions_gets_none(world, clouds, app, status):
    clouds.status = lambda body: status if "stream_options" in body and body["model"] == GPT else 200
    for model in (GPT, GPT, CLAUDE):
        assert len(await streamed(app.metered("OpenAI"), model=model)) == 4
    assert with_additions(clouds) == [True, False, False, True]
    await check_billed(world, 3)


async def test_a_bad_request_does_not_switch_the_counts_off(world, clouds, app):
    metered = app.metered("OpenAI")
    for status in (400, 429):
        clouds.status = lambda _, status=status: status
        with pytest.raises(openai.APIStatusError):
            await streamed(metered)
    assert with_additions(clouds) == [True, False, True]
    clouds.status = lambda body: 400 if "stream_options" in body and body["stream"] is not True else 200
    await ask(metered, extra_body={"stream": "false"})
    await streamed(metered)
    assert with_additions(clouds)[-1]
    await check_billed(world, 2)


def test_strict_servers_are_forgotten():
    servers = StrictServers()
    for number in range(SERVERS_MAX + 1):
        servers.add(str(number), 0)
    assert not servers.has("0", 0)
    assert [servers.has("1", now_ns) for now_ns in (REMEMBERED_NS - 1, REMEMBERED_NS)] == [True, False]


# ---------------------------------------------------------------- close


@pytest.mark.parametrize("call", [ask, streamed])
async def test_close_waits_for_an_open_call_and_refuses_new_ones(world, clouds, app, call):
    metered = app.metered("OpenAI")
    clouds.going_on.clear()
    calling = asyncio.create_task(call(metered))
    await clouds.waiting.wait()
    closing = asyncio.create_task(run(app.client.close, timeout=60))
    while not getattr(app.client, "_async", app.client)._is_closing:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    with pytest.raises(UnavailableError, match="closed"):
        await ask(metered)
    clouds.going_on.set()
    await calling
    assert await closing == 0
    await check_billed(world, 1)


async def test_close_waits_for_a_call_that_is_still_reserving(world, clouds):
    client = AsyncClient(world.node.address)
    async with client.meter(openai.AsyncOpenAI(base_url=clouds.url, api_key="k"), "ai") as metered:
        calling = asyncio.create_task(ask(metered))
        while client._tracker is None:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await asyncio.gather(client.close(), calling)
    await check_billed(world, 1)


@pytest.mark.parametrize("call", [ask, streamed])
async def test_a_call_that_outlasts_close_gets_no_free_answer(world, clouds, app, call):
    clouds.going_on.clear()
    calling = asyncio.create_task(call(app.metered("OpenAI")))
    await clouds.waiting.wait()
    await run(app.client.close, timeout=3)
    clouds.going_on.set()
    with pytest.raises(UnavailableError, match="closed"):
        await calling
    assert (await world.settled("acme"))[1]["acme", GPT, "input"]


async def test_close_does_not_wait_for_a_stream_that_nobody_reads(world, clouds, app):
    clouds.going_on.clear()
    _, stream = await ask(app.metered("AnthropicVertex"), stream=True)
    await run(app.client.close, timeout=3_600)
    assert (await world.settled("acme"))[0]["acme", CLAUDE, "input"] == INPUT
    with pytest.raises(UnavailableError, match="closed"):
        await rest(stream)
