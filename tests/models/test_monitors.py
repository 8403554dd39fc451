"""Metered calls beside the real Sentry, OpenTelemetry, Datadog and gevent, which patch what the SDK patches.

`make monitors` installs them. They report to a collector on loopback.
"""

import asyncio
import signal
from collections import defaultdict
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tallymark_protocol.periods.boundaries import ALL_TIME
from tests.plugins.tiers import rest_for_release

from .clouds import INPUT, OUTPUT, Clouds
from .conftest import GPT

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
ORDERS = [
    *rest_for_release([f"{one} tallymark" for one in ("sentry", "gevent", "opentelemetry", "datadog")], 2),
    *rest_for_release([f"tallymark {one}" for one in ("opentelemetry", "datadog", "sentry", "gevent")], 2),
    # Beside all four, no Timer runs even without Tallymark.
    *rest_for_release(["datadog sentry tallymark opentelemetry", "datadog gevent tallymark"], 0),
]
REPORTS = {"sentry": "envelope", "opentelemetry": "spans", "datadog": "traces"}  # the ends of their paths


@pytest.fixture
async def collector():
    """Return its URL, and what it has received by the end of the path."""
    received = defaultdict(bytes)

    async def receive(request):
        body = await request.content.read()
        received[Path(request.path).name] += body
        return web.json_response({})

    async with RawTestServer(receive) as server:
        yield f"http://127.0.0.1:{server.port}", received


@pytest.fixture
async def gemini():
    async with RawTestServer(Clouds().answer) as server:
        yield f"http://127.0.0.1:{server.port}"


@pytest.mark.parametrize("order", ORDERS)
async def test_each_call_is_billed_to_its_account_and_the_monitor_sees_it(world, collector, gemini, order):
    (url, received), libraries = collector, order.split()
    await world.client.grant("broke", "ai", 0, every="month")
    process = await asyncio.create_subprocess_exec(
        ROOT / ".tools/monitors/bin/python",
        ROOT / "tests/models/monitors/program.py",
        *libraries,
        stderr=asyncio.subprocess.PIPE,
        env={
            "PYTHONPATH": ":".join(str(ROOT / "libs" / one) for one in ("client", "protocol", "framing")),
            "SERVER": world.node.address,
            "PROVIDERS": world.url,
            "GEMINI": gemini,
            "COLLECTOR": url,
            "DD_TRACE_AGENT_URL": url,
            "DD_DOGSTATSD_URL": url.replace("http", "udp"),
            "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
            "DD_REMOTE_CONFIGURATION_ENABLED": "false",
            "DD_CRASHTRACKING_ENABLED": "false",
        },
    )
    try:
        errors = (await asyncio.wait_for(process.communicate(), 120))[1].decode()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == (0 if "gevent" in libraries else -signal.SIGTERM), errors
    assert not any(text in errors for text in ("Traceback", ":tallymark:")), errors
    accounts = ["first", "thread", "timer", "subclass", "pool"]
    accounts += ["greenlet", "other"] if "gevent" in libraries else ["plain", "task", "to_thread"]
    assert {account for account, _, _ in world.providers.sent} == {*accounts}, errors
    assert len(world.providers.answers) == 4 * len(accounts)
    assert await world.settled(*accounts) == (world.providers.sent, {})
    counted, estimated = await world.settled("gemini")
    assert (counted.total(), estimated) == ((2 if "gevent" in libraries else 3) * (INPUT + OUTPUT), {})
    assert (await world.client.query("exit", "ai_input_tokens", ALL_TIME)).value.sum == 7
    assert [one for one in libraries if one in REPORTS and GPT.encode() not in received[REPORTS[one]]] == []
