"""The AI SDK's Google provider, and Anthropic's JavaScript clients for Bedrock and Vertex."""

import shutil
from pathlib import Path

import pytest

from tests.clients.javascript import run

from . import test_python_transports
from .clouds import INPUT, OUTPUT, SECRET, WORDS
from .conftest import CLAUDE, GEMINI
from .test_javascript_clients import MAJORS, link_packages

pytestmark = pytest.mark.long

clouds = test_python_transports.clouds
MODELS = {"google": GEMINI, "bedrock": CLAUDE, "vertex": CLAUDE}


@pytest.fixture(params=MAJORS)
def play(world, clouds, tmp_path, request):
    link_packages(tmp_path, request.param)
    program = shutil.copy(Path(__file__).with_name("cloud_callers.mjs"), tmp_path)
    urls = {"TALLYMARK_URL": f"http://{world.node.api_address}", "CLOUDS_URL": clouds.url}
    names = {"CLAUDE": CLAUDE, "GEMINI": GEMINI, "SECRET": SECRET, "ANSWER": "".join(WORDS)}
    return lambda scene: run("node", program, scene, cwd=tmp_path, **urls, **names)


async def test_answers_are_counted_and_refusals_are_thrown_once(world, play):
    await world.client.grant("broke", "ai", 0, every="month")
    await play("whole")
    for name, model in MODELS.items():
        counts = {(name, model, "input"): 2 * INPUT, (name, model, "output"): 2 * OUTPUT}
        assert await world.settled(name) == (counts, {})
    assert (await world.client.refusals("broke", "ai")).count == 6


async def test_a_hang_up_is_billed_the_count_of_the_input(world, clouds, play):
    clouds.going_on.clear()
    await play("hangUp")
    for name, model in MODELS.items():
        assert await world.settled(name) == ({(name, model, "input"): INPUT}, {(name, model, "output"): 1})
