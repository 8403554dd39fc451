"""OpenTelemetry's SDKs for Python and Node.js, with the official OpenAI instrumentation and an agent
framework. `make otel` installs them.
"""

import json
import random
import re
from collections import Counter

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tallymark import AsyncClient
from tallymark_protocol.periods.boundaries import ALL_TIME

from .conftest import ADMIN
from .javascript import ROOT, run
from .test_opentelemetry import PAGE, metric

pytestmark = pytest.mark.long

PROGRAMS, INSTALLED = ROOT / "tests/clients/otel", ROOT / ".tools/otel"
CALLS = [("acme", "small"), ("Müller", "large"), ("acme", "large"), ("42", "small")]


async def run_program(name, address, *arguments, **environment):
    """Run a program with the manual's settings."""
    settings = dict(
        re.findall(r"^(OTEL_\w+)=(.*)$", PAGE.replace("http://localhost:7080", address), re.MULTILINE)
    )
    runner = "node" if name.endswith(".cjs") else INSTALLED / "python/bin/python"
    environment |= settings | {"NODE_PATH": str(INSTALLED / "node_modules"), "no_proxy": "*"}
    await run(runner, PROGRAMS / name, *arguments, cwd=INSTALLED, **environment)


@pytest.fixture
async def model():
    """Return the address of a stand-in for a model, and the tokens that it has counted.

    It uses each tool once.
    """
    rng, counted = random.Random(3), Counter()

    async def complete(request):
        asked = await request.json()
        given, made = rng.randrange(1, 9_000), rng.randrange(1, 900)
        customer = asked["messages"][0]["content"]
        counted.update(
            {(customer, asked["model"], "input"): given, (customer, asked["model"], "output"): made}
        )
        message = {"role": "assistant", "content": "It is dry."}
        if asked.get("tools") and len(asked["messages"]) == 1:
            call = {"id": "1", "type": "function", "function": {"name": "weather", "arguments": "{}"}}
            message = {"role": "assistant", "content": None, "tool_calls": [call]}
        choice = {
            "index": 0,
            "message": message,
            "finish_reason": "tool_calls" if "tool_calls" in message else "stop",
        }
        usage = {"prompt_tokens": given, "completion_tokens": made, "total_tokens": given + made}
        answer = {"id": "1", "object": "chat.completion", "created": 1, "model": asked["model"]}
        counted["calls"] += 1
        return web.json_response(answer | {"choices": [choice], "usage": usage})

    application = web.Application()
    application.router.add_post("/chat/completions", complete)
    async with TestServer(application) as server:
        yield f"http://127.0.0.1:{server.port}", counted


@pytest.mark.parametrize("program", ["model_calls.py", "model_calls.cjs"])
async def test_tokens_by_customer_and_model_are_the_models_own_count(node, address, model, tmp_path, program):
    url, counted = model
    async with aiohttp.ClientSession(address) as session:
        assert (await session.post("/v1/metrics", data=re.search(r"-d '(.*)'", PAGE)[1])).status == 201
    recipe = tmp_path / "recipe.py"
    recipe.write_text(re.search(r"```python\n(.*?)```", PAGE, re.DOTALL)[1])
    arguments = [recipe] if program.endswith(".py") else []
    await run_program(
        program, address, *arguments, json.dumps(CALLS), OPENAI_BASE_URL=url, OPENAI_API_KEY="none"
    )
    assert counted.pop("calls") == 3 * len(CALLS)
    async with AsyncClient(node.address, key=ADMIN) as client:
        rows = client.list_totals("ai_tokens", ALL_TIME, group_by=["model", "type"])
        assert {
            (row.account, row.group["model"], row.group["type"]): row.value.total async for row in rows
        } == counted


@pytest.mark.parametrize(("program", "jobs"), [("counters.cjs", 40), ("observable.py", 0)])
async def test_equal_processes_count_each_and_an_observable_counter_gets_a_warning(
    node, address, program, jobs
):
    async with AsyncClient(node.address, key=ADMIN) as client, aiohttp.ClientSession(address) as session:
        for code in ("jobs", "rows"):
            await client.metrics.create(metric(code, code))
        await run_program(program, address)
        assert (await client.query("acme", "jobs", ALL_TIME)).total == jobs
        notes = (await (await session.get("/v1/events/latest")).json())["telemetry"]
        assert [(note["metric"], "observable counter" in note["detail"]) for note in notes] == [
            ("rows", True)
        ]
