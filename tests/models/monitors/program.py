"""Makes metered calls in every way that a hook of the SDK serves, beside libraries with patches of their own.

The arguments name the libraries, in the order in which they patch. Each way has an account of its own.
"""

import json
import os
import sys

SERVER, PROVIDERS, COLLECTOR = (os.environ[name] for name in ("SERVER", "PROVIDERS", "COLLECTOR"))
ASKED_OF_GEMINI = {"model": "gemini-2.5-flash", "contents": "Hello"}
flushes = []


def start_tallymark():
    import tallymark

    with tallymark.billed_to("nobody"):
        pass


def start_sentry():
    import sentry_sdk

    sentry_sdk.init(dsn=COLLECTOR.replace("//", "//key@") + "/1", traces_sample_rate=1.0)
    assert {"threading", "openai", "anthropic", "httpx", "fastapi"} <= {*sentry_sdk.get_client().integrations}
    flushes.append(lambda: sentry_sdk.flush(60))


def start_opentelemetry():
    from urllib.request import urlopen

    from opentelemetry import trace
    from opentelemetry.instrumentation.asyncio import AsyncioInstrumentor
    from opentelemetry.instrumentation.genai.openai import OpenAIInstrumentor
    from opentelemetry.instrumentation.httpx import HTTPX2ClientInstrumentor, HTTPXClientInstrumentor
    from opentelemetry.instrumentation.threading import ThreadingInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, spans = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    trace.set_tracer_provider(provider)
    for kind in (
        ThreadingInstrumentor,
        AsyncioInstrumentor,
        HTTPXClientInstrumentor,
        HTTPX2ClientInstrumentor,
        OpenAIInstrumentor,
    ):
        kind().instrument()
        assert kind().is_instrumented_by_opentelemetry

    def flush():
        names = " ".join(span.name for span in spans.get_finished_spans())
        urlopen(f"{COLLECTOR}/spans", names.encode()).close()

    flushes.append(flush)


def start_datadog():
    import ddtrace.auto

    flushes.append(ddtrace.tracer.flush)


def start_gevent():
    from gevent import monkey

    monkey.patch_all()


def requests(gpt, claude, customer):
    """Yield a function and its arguments for each call."""
    asked = {
        "messages": [{"role": "user", "content": "Hello"}],
        "max_tokens": 50,
        "extra_headers": {"X-Script": json.dumps({"customer": customer})},
    }
    for stream in (False, True):
        yield gpt.chat.completions.create, {"model": "gpt-6-sol", "stream": stream, **asked}
        yield claude.messages.create, {"model": "claude-sonnet-4-6", "stream": stream, **asked}


def blocking_caller(client):
    import anthropic
    import openai

    gpt = client.meter(openai.OpenAI(base_url=f"{PROVIDERS}/v1", api_key="k"), "ai")
    claude = client.meter(anthropic.Anthropic(base_url=PROVIDERS, api_key="k"), "ai")

    def call(customer):
        for create, asked in requests(gpt, claude, customer):
            assert list(create(**asked))

    return call


def gemini(client):
    from google import genai

    return client.meter(genai.Client(api_key="k", http_options={"base_url": os.environ["GEMINI"]}), "ai")


def call_in_threads(call):
    import threading
    from concurrent.futures import ThreadPoolExecutor

    from tallymark import InvalidRequestError, LimitReachedError, billed_to

    class Worker(threading.Thread):
        def run(self):
            call("subclass")

    with billed_to("first"):  # the client starts its own thread in this block
        call("first")
    for customer, thread in {
        "thread": threading.Thread(target=call, args=["thread"]),
        "timer": threading.Timer(0, call, ["timer"]),
        "subclass": Worker(),
    }.items():
        with billed_to(customer):
            thread.start()
            thread.join()
    with ThreadPoolExecutor(1) as pool:
        with billed_to("pool"):
            pool.submit(call, customer="pool").result()
        with billed_to("broke"):
            assert isinstance(pool.submit(call, "broke").exception(), LimitReachedError)
        assert isinstance(pool.submit(call, "nobody").exception(), InvalidRequestError)


def call_in_greenlets(call):
    import gevent

    from tallymark import billed_to

    def serve(customer):
        with billed_to(customer):
            call(customer)

    gevent.joinall([gevent.spawn(serve, one) for one in ("greenlet", "other")], raise_error=True)


async def serve_until_terminated(client, call):
    import asyncio
    import signal
    import socket

    import anthropic
    import fastapi
    import httpx
    import openai
    import uvicorn

    from tallymark import AsyncClient, billed_to

    async def paying(customer: str):
        with billed_to(customer):
            yield

    app, other = fastapi.FastAPI(dependencies=[fastapi.Depends(paying)]), AsyncClient(SERVER)
    gpt = other.meter(openai.AsyncOpenAI(base_url=f"{PROVIDERS}/v1", api_key="k"), "ai")
    claude = other.meter(anthropic.AsyncAnthropic(base_url=PROVIDERS, api_key="k"), "ai")

    @app.get("/plain")
    def plain(customer: str):
        with client.reserve(customer, "ai", 1):
            call(customer)

    @app.get("/task")
    async def task(customer: str):
        for create, asked in requests(gpt, claude, customer):
            answer = await asyncio.create_task(create(**asked))
            assert not asked["stream"] or [event async for event in answer]

    @app.get("/to_thread")
    async def to_thread(customer: str):
        await asyncio.to_thread(call, customer)

    with billed_to("gemini"):
        assert [
            one async for one in await gemini(other).aio.models.generate_content_stream(**ASKED_OF_GEMINI)
        ]
    listener = socket.create_server(("127.0.0.1", 0))
    serving = asyncio.create_task(uvicorn.Server(uvicorn.Config(app, log_level="warning")).serve([listener]))
    async with httpx.AsyncClient(
        base_url=f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=60
    ) as http:
        for way in ("plain", "task", "to_thread"):
            (await http.get(f"/{way}?customer={way}")).raise_for_status()
    prepare_exit(client)
    signal.raise_signal(signal.SIGTERM)
    await serving


def prepare_exit(client):
    """Leave a reservation open, which only the hook for the exit can settle."""
    for flush in flushes:
        flush()
    client.reserve("exit", "ai", 1).__enter__().use({"ai_input_tokens": 7})


def main():
    for library in sys.argv[1:]:
        globals()[f"start_{library}"]()
    import asyncio
    import logging

    import tallymark

    logging.basicConfig()
    client = tallymark.Client(SERVER)
    call = blocking_caller(client)
    call_in_threads(call)
    with tallymark.billed_to("gemini"):
        assert gemini(client).models.generate_content(**ASKED_OF_GEMINI).text
        assert list(gemini(client).models.generate_content_stream(**ASKED_OF_GEMINI))
    if "gevent" in sys.argv:
        call_in_greenlets(call)
        prepare_exit(client)
    else:
        asyncio.run(serve_until_terminated(client, call))


main()
