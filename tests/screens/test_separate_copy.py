"""The screens of a separate copy show its pauses, and end that of a webhook."""

import asyncio

import pytest
from click.testing import CliRunner

from tallymark import AggType, AsyncClient, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli

from .browser import browser

pytestmark = pytest.mark.ci

NOBODY = "http://127.0.0.1:9/"  # nothing is posted, because there is no usage


async def command(*words):
    result = await asyncio.to_thread(CliRunner().invoke, cli, [*map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output


async def test_the_pauses_are_shown_and_a_webhook_is_resumed(tmp_path):
    def running(name):
        folder = str(tmp_path / name)
        return dev.running(
            Settings(port=0, data_dir=folder, test_clock="2027-03-10T13:00:00Z", webhook_allow_private=True)
        )

    async with running("production") as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        webhook, sender = (
            await client.webhooks.create(NOBODY),
            await client.senders.create("calls", url=NOBODY),
        )
        await command("--server", node.address, "cluster", "backup", tmp_path / "backups")
    await command(
        "cluster", "restore", tmp_path / "backups", "--separate", "--data-dir", tmp_path / "staging"
    )
    async with running("staging") as node, AsyncClient(node.address) as client, browser() as page:
        assert "separate copy" in await page.go(f"http://{node.api_address}/#/webhooks/{webhook.id}")
        await page.click("Resume")
        assert f"Alerts are posted to {NOBODY}" in await page.click("Resume the webhook")
        await page.click("Yes, resume the webhook")
        assert "paused" not in await page.text_with("It is done")
        assert not (await client.webhooks.get(webhook.id)).paused

        assert "separate copy" in await page.go(f"http://{node.api_address}/#/senders/{sender.id}")
        assert page.errors == []
