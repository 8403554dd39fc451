"""A server whose feature `ai` has the rates that `tallymark rates` writes, and the stand-in for the
providers.
"""

import asyncio
import json
from collections import Counter
from decimal import Decimal

import genai_prices
import pytest
from aiohttp import web
from click.testing import CliRunner

from tallymark import AsyncClient
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import ALL_TIME

from .stand_in import StandIn

GPT, CLAUDE, EMBEDDING = "gpt-6-sol", "claude-sonnet-4-6", "text-embedding-3-small"
GEMINI = "gemini-2.5-flash"
DOLLAR = 10**9


async def command(*words, server=""):
    result = await asyncio.to_thread(
        CliRunner().invoke, cli, words, env={"TALLYMARK_SERVER": server}, catch_exceptions=False
    )
    assert result.exit_code == 0, result.output
    return result.output


def script(**fields):
    return {"X-Script": json.dumps(fields)}


class World:
    """Tallymark, and the providers at `url`."""

    def __init__(self, node, client, providers, url):
        self.node, self.client, self.providers, self.url = node, client, providers, url

    async def settled(self, *accounts):
        """Wait until nothing is held, and return the counted and the estimated tokens by account, model and
        kind.
        """
        counted, estimated = Counter(), Counter()
        for account in accounts:
            async with asyncio.timeout(20):
                while (await self.client.entitlement(account, "ai")).held:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            for kind in ("input", "output", "cache_read", "cache_write"):
                keys = ["model", "tallymark.estimated"]
                for row in await self.client.breakdown(account, f"ai_{kind}_tokens", ALL_TIME, group_by=keys):
                    (estimated if row.group[keys[1]] else counted)[account, row.group["model"], kind] += (
                        row.value.sum
                    )
        return +counted, +estimated

    async def spent(self, account):
        """Return what an account's running bill says that it has cost, in dollars."""
        (line,) = (await self.client.bill(account, "current")).features
        return Decimal(line.used) / DOLLAR

    def invoice(self, **context):
        """Return what the providers charge for their complete answers, as the price table's own code reads
        and prices them.
        """
        usages = (
            genai_prices.extract_usage(document, provider_id=provider, api_flavor=flavor)
            for provider, flavor, document in self.providers.answers
        )
        return sum(usage.calc_price(**context).total_price for usage in usages)


@pytest.fixture
async def providers():
    """Return the stand-in, and its URL."""
    stand_in = StandIn()
    runner = web.AppRunner(stand_in.app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield stand_in, f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


@pytest.fixture(scope="session")
def definitions(tmp_path_factory):
    """Return a file by which each account has five dollars a month."""
    file = str(tmp_path_factory.mktemp("rates") / "tallymark.toml")
    result = CliRunner().invoke(
        cli, ["rates", GPT, CLAUDE, GEMINI, EMBEDDING, "--budget", "5", "--file", file]
    )
    assert result.exit_code == 0, result.output
    return file


@pytest.fixture
async def world(tmp_path, providers, definitions):
    settings = Settings(port=0, data_dir=str(tmp_path / "data"))
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await command("apply", definitions, "--yes", server=node.address)
        yield World(node, client, *providers)
