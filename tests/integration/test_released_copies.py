"""A separate copy of a backup that the last release has written acts on nobody."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from releases import LAST, serving, success

from tallymark import AggType, Allowance, AsyncClient, Draw, Feature, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_runtime.cluster.separate_copy import PAUSED

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the release


async def test_its_webhook_and_its_sender_are_paused_and_the_pending_alert_is_gone(tmp_path):
    async def refuse(request):
        posted.append((await request.json())["data"]["account"])
        return web.Response(status=500)

    posted, settings = [], {"TALLYMARK_TEST_CLOCK": "2027-03-01", "TALLYMARK_WEBHOOK_ALLOW_PRIVATE": "true"}
    async with RawTestServer(refuse, host="127.0.0.1") as endpoint:
        async with serving(LAST, tmp_path / "old", settings) as address, AsyncClient(address) as client:
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            await client.features.create(
                Feature("api", [Draw("calls")], default=Allowance(100), alert_at_percent=[80])
            )
            webhook = await client.webhooks.create(str(endpoint.make_url("/alerts")))
            await client.senders.create("calls", url=str(endpoint.make_url("/usage")))
            await client.take("pending", "calls", 85)
            async with asyncio.timeout(60):
                while not (await client.webhooks.get(webhook.id)).pending:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            await success(LAST, "--server", address, "cluster", "backup", tmp_path / "backups")
        words = ["cluster", "restore", f"{tmp_path}/backups", "--separate", "--data-dir", f"{tmp_path}/copy"]
        assert (await asyncio.to_thread(CliRunner().invoke, cli, words)).exit_code == 0
        posted.clear()

        copy = Settings(port=0, data_dir=f"{tmp_path}/copy", test_clock="now", webhook_allow_private=True)
        async with dev.running(copy) as node, AsyncClient(node.address) as client:
            found = [*await client.webhooks.list(), *await client.senders.list()]
            assert [one.paused for one in found] == [PAUSED, PAUSED]
            await client.take("paused", "calls", 85)
            await client.advance_clock(hours=3)
            await client.webhooks.resume(webhook.id)
            await client.take("resumed", "calls", 85)
            await client.advance_clock(seconds=1)
            assert set(posted) == {"resumed"}
