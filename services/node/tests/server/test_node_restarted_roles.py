"""A client repeats the calls that meet a server's restart."""

import msgspec
import pytest

from tallymark import AsyncClient, Draw, Feature, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings


@pytest.mark.ci
async def test_a_share_reaches_its_client_although_the_gateway_closes_its_own(tmp_path, monkeypatch):
    """Otherwise the share would stay reserved, and the account be refused below its limit."""
    closed = AsyncClient("127.0.0.1:1")
    await closed.close()
    settle, stops = AsyncClient._settle, [closed.connect]

    async def stopping_once(client, *arguments):
        receipt = await settle(client, *arguments)
        if stops and client._is_node:
            await stops.pop()()
        return receipt

    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path))) as node,
        AsyncClient(node.address) as app,
    ):
        await app.metrics.create(MetricSchema(code="calls"))
        await app.features.create(Feature("api", [Draw("calls")]))
        await app.grant("acme", "api", 10**6, id="plenty")
        monkeypatch.setattr(AsyncClient, "_settle", stopping_once)
        share = await app._share("acme", "calls", "share", 32)
        assert not stops
        assert share.granted == (await app.entitlement("acme", "api")).held == 32


@pytest.mark.ci
async def test_a_query_finds_its_node_when_another_role_has_got_the_port(tmp_path):
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path))) as node,
        AsyncClient(node.address) as app,
    ):
        await app.metrics.create(MetricSchema(code="calls"))
        gateways = app._gateways
        gateways.topology = msgspec.structs.replace(gateways.topology, query=[node.alerts_address])
        assert (await app.query_realtime(7, "calls")).total == 0
