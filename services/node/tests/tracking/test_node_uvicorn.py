"""Streams of FastAPI under uvicorn that end without unwinding: the process kills itself, or the generator is
abandoned.
"""

import asyncio
import contextlib
import gc
import itertools
import signal
import socket
import subprocess
import sys

import pytest
import uvicorn
from fastapi import FastAPI
from fastapi.responses import StreamingResponse

from tallymark import Allowance, AsyncClient, Client, Draw, Feature, MetricSchema, hosts

pytestmark = pytest.mark.ci

REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as found:
        found.metrics.create(MetricSchema(code="calls"))
        found.features.create(Feature("api", [Draw("calls")], Allowance(3_000)))
        yield found


@pytest.fixture(autouse=True)
def _no_earlier_collection(monkeypatch):
    monkeypatch.setattr(hosts._process, "next_collection_ns", 0)


def balance(client, account):
    entitlement = client.entitlement(account, "api")
    return entitlement.used, entitlement.held


@contextlib.contextmanager
def no_collections(*, is_enabled):
    """Keep Python from collecting garbage by itself.

    The client may still do so if the collector is enabled.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(0) if is_enabled else gc.disable()
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.enable()


# No application closes its client. Each uses 3 calls before its first piece.
PROGRAM = """
import asyncio, contextlib, sys
from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from tallymark import AsyncClient, Client, Event
from tallymark.asgi import MeteringMiddleware

address, account, listener = sys.argv[1:]
app = FastAPI()
async def endless():
    yield b"piece"
    await asyncio.Event().wait()
{application}
import uvicorn
uvicorn.run(app, fd=int(listener), log_level="critical", timeout_graceful_shutdown=0.1)
"""
APPLICATIONS = {
    "a block of an AsyncClient": """
client = AsyncClient(address)
@app.get("/")
async def stream():
    async def pieces():
        async with (await client.connect()).reserve(account, "api", 100) as job:
            job.use({"calls": 3})
            async for piece in endless():
                yield piece
    return StreamingResponse(pieces())
""",
    "a block of a Client": """
client, blocks = Client(address).connect(), contextlib.ExitStack()
client.flush()  # its work in the background starts before uvicorn is imported
@app.get("/")
def stream():
    client.track(Event(account, "calls")), client.flush()
    blocks.enter_context(client.reserve(account, "api", 100)).use({"calls": 2})
    return StreamingResponse(endless())
""",
    "a share of a mounted application": """
client, inner = AsyncClient(address), FastAPI()
inner.add_middleware(MeteringMiddleware, client=client, account=lambda _: account, take="calls", timeout=30)
app.mount("/", inner)
@inner.get("/")
async def stream():
    await client.take(account, "calls", local=True), await client.take(account, "calls", local=True)
    while not (await client.entitlement(account, "api")).held:
        pass
    return StreamingResponse(endless())
""",
}


@pytest.mark.parametrize("account", APPLICATIONS)
def test_a_worker_that_kills_itself_after_sigterm_stores_its_usage_and_holds_nothing(client, server, account):
    program = PROGRAM.format(application=APPLICATIONS[account])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-c", program, server, account, str(listener.fileno())]
        with (
            subprocess.Popen(command, pass_fds=[listener.fileno()]) as worker,
            socket.create_connection(listener.getsockname(), 60) as reader,
        ):
            try:
                reader.sendall(REQUEST)
                assert b"piece\r\n" in reader.makefile("rb")
            finally:
                worker.terminate()
    assert worker.returncode == -signal.SIGTERM
    assert balance(client, account) == (3, 0)


@pytest.mark.parametrize(
    ("form", "has_middleware"),
    [("plain", False), ("plain", True), ("asynchronous", True), ("plain, begun in the endpoint", False)],
)
async def test_a_block_in_a_generator_ends_after_a_hang_up(client, server, form, has_middleware):
    """The cancellation comes outside a plain generator, and behind `app.middleware` also outside an
    asynchronous one.
    """
    app, account = FastAPI(), f"{form} {has_middleware}"
    if has_middleware:
        app.middleware("http")(lambda request, call_next: call_next(request))

    async def pieces():
        async with metering.reserve(account, "api", 100) as job:
            job.use({"calls": 3})
            while True:
                yield b"piece"

    def plain_pieces():
        with client.reserve(account, "api", 100) as job:
            job.use({"calls": 3})
            yield from itertools.repeat(b"piece")

    @app.get("/")
    def stream():
        body = pieces() if form == "asynchronous" else plain_pieces()
        return StreamingResponse(itertools.chain([next(body)], body) if "begun" in form else body)

    web = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
    with socket.create_server(("127.0.0.1", 0)) as listener, no_collections(is_enabled="begun" in form):
        async with AsyncClient(server) as metering, asyncio.timeout(60):
            serving = asyncio.create_task(web.serve([listener]))
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            writer.write(REQUEST)
            await reader.readuntil(b"piece")
            assert balance(client, account) == (0, 100)
            writer.close()
            web.should_exit = True
            await serving
            while balance(client, account) != (3, 0):  # noqa: ASYNC110
                await asyncio.sleep(0.05)


async def test_a_block_outlasts_a_task_that_hands_it_over(client, server, monkeypatch):
    collected = asyncio.Event()
    monkeypatch.setattr(hosts, "collect_garbage", lambda _: [gc.collect(), collected.set()])
    async with AsyncClient(server) as metering, contextlib.AsyncExitStack() as blocks:
        entering = blocks.enter_async_context(metering.reserve("handed over", "api", 100))
        (await asyncio.create_task(entering)).use({"calls": 3})
        await asyncio.wait_for(collected.wait(), 60)
        await metering.flush()
        assert balance(client, "handed over") == (0, 100)
    assert balance(client, "handed over") == (3, 0)


def test_a_collection_waits_a_hundred_times_as_long_as_the_last_one_took():
    times_ns = iter([1_000, 1_010, 1_999, 2_000, 2_010])
    assert [hosts.collect_garbage(times_ns.__next__) for _ in range(3)] == [True, False, True]
