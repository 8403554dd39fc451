"""OpenAI's and Anthropic's own JavaScript clients and Vercel's AI SDK, with the metered `fetch`.

`make clients` installs them.
"""

import json
import shutil
import tarfile
from pathlib import Path

import pytest

from tests.clients.javascript import INSTALLED, PACKAGE, ROOT, run

from .conftest import CLAUDE, DOLLAR, GPT, command

pytestmark = pytest.mark.long

# The aliases under which each generation of the libraries is installed.
MAJORS = {"latest": {}, "former": {"@ai-sdk": "@ai-sdk-3", "ai": "ai-6", "openai": "openai-6"}}


def link_libraries(folder, majors):
    for name in ("@ai-sdk", "@anthropic-ai", "ai", "openai", "zod"):
        installed = INSTALLED / "node_modules" / MAJORS[majors].get(name, name)
        (folder / "node_modules" / name).symlink_to(installed.resolve(strict=True))


def link_packages(folder, majors="latest"):
    (modules := folder / "node_modules").mkdir()
    (modules / "tallymark").symlink_to(PACKAGE)
    link_libraries(folder, majors)


@pytest.fixture(params=MAJORS)
def majors(request):
    return request.param


@pytest.fixture
def play(world, tmp_path, unused_tcp_port, majors):
    link_packages(tmp_path, majors)
    shutil.copy(Path(__file__).parent / "callers.mjs", tmp_path)
    api = f"http://{world.node.api_address}"
    return lambda scene: run(
        "node",
        "callers.mjs",
        scene,
        api,
        world.url,
        cwd=tmp_path,
        AI_SDK_LOG_WARNINGS="false",
        AWAY=f"http://127.0.0.1:{unused_tcp_port}",
    )


@pytest.mark.ci
async def test_the_fetch_by_itself(world):
    api = f"http://{world.node.api_address}"
    await run("node", "transports.test.mjs", cwd=Path(__file__).parent, TALLYMARK_URL=api, MODEL=GPT)


async def test_each_token_counts_once_and_the_bill_is_the_providers_invoice(world, play):
    await play("whole")
    assert await world.settled("acme") == (world.providers.sent, {})
    assert world.providers.sent["acme", CLAUDE, "input"] == 8 * 45
    assert await world.spent("acme") == world.invoice()


def link_client(folder, package):
    (folder / "node_modules/tallymark").unlink()
    (folder / "node_modules/tallymark").symlink_to(package)


@pytest.fixture
def released(tmp_path):
    with tarfile.open(ROOT / "tests/clients/released/d807c8b.tar.xz") as archive:
        archive.extractall(tmp_path / "release")
    return tmp_path / "release/clients/js"


async def test_the_released_client_bills_the_same(world, play, tmp_path, released):
    link_client(tmp_path, released)
    await play("whole")
    assert await world.settled("acme") == (world.providers.sent, {})
    assert await world.spent("acme") == world.invoice()


@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_settlement_outlasts_its_client_in_the_outbox(
    world, play, tmp_path, monkeypatch, released, is_kept
):
    """A released client that shares the outbox leaves the settlement alone."""
    monkeypatch.setenv("KEPT", "1" * is_kept)
    await play("unsettled")
    for package in (released, PACKAGE):
        link_client(tmp_path, package)
        await play("idle")
    if is_kept:
        await command("outbox", "resend", str(tmp_path / "outbox"), server=world.node.address)
    assert await world.settled("acme") == (world.providers.sent, {})
    assert await world.spent("acme") == world.invoice() > 0


async def test_a_refusal_is_thrown_at_once_and_before_the_model_is_called(world, play):
    await world.client.grant("acme", "ai", DOLLAR // 100, every="month")
    await play("refused")
    assert (await world.client.refusals("acme", "ai")).count == 15
    assert not world.providers.requests


async def test_failed_attempts_cost_nothing_and_their_retry_counts_once(world, play):
    """The refused stream of completions is repeated without `stream_options`."""
    await play("retried")
    assert (len(world.providers.requests), len(world.providers.answers)) == (25, 6)
    assert await world.settled("acme") == (world.providers.sent, {})


async def test_a_call_that_ends_early_is_estimated(world, play):
    """The 12 pieces of each stream have 60 bytes."""
    await play("interrupted")
    counted, estimated = await world.settled("left", "failed", "slow")
    assert counted == world.providers.sent
    for account in ("left", "failed"):
        assert (estimated[account, GPT, "output"], estimated[account, CLAUDE, "output"]) == (4 * 15, 2 * 15)
    assert [(model, kind) for account, model, kind in estimated if account == "slow"] == [(GPT, "input")]


async def test_each_step_of_an_agent_is_billed_to_the_account_that_began_it(world, play):
    await play("agent")
    assert len(world.providers.answers) == 4
    assert await world.settled("acme", "globex") == (world.providers.sent, {})


@pytest.mark.parametrize("majors", ["former"])
async def test_a_stream_that_the_ai_sdk_leaves_open_is_billed_whole(world, play):
    await play("abandoned")
    assert len(world.providers.answers) == 1
    assert await world.settled("acme") == (world.providers.sent, {})


@pytest.mark.parametrize("majors", ["latest"])
async def test_a_stream_that_the_ai_sdk_cancels_is_estimated(world, play):
    """The 12 pieces have 60 bytes."""
    await play("cancelled")
    counted, estimated = await world.settled("acme")
    assert not counted
    assert estimated["acme", GPT, "input"] > 0
    assert estimated["acme", GPT, "output"] == 15


async def test_64_callers_on_one_budget(world, play):
    budget = DOLLAR // 2
    await world.client.grant("acme", "ai", budget, every="month")
    outcomes = json.loads((await play("crowd")).splitlines()[-1])
    counted, estimated = await world.settled("acme")
    found = await world.client.entitlement("acme", "ai")
    assert counted == world.providers.sent
    assert len(world.providers.requests) == sum(outcomes.values()) > 100
    assert (
        sum(tokens for (_, _, kind), tokens in estimated.items() if kind == "output")
        == 4 * outcomes["hungUp"]
        > 40
    )
    assert (found.overage, found.held, found.left + found.used) == (0, 0, budget)
    assert found.used > budget // 2
