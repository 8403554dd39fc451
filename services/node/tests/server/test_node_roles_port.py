"""The setting `roles_port` lets clients outside the machine of `tallymark dev` reach the query node and the
alerts role.
"""

import contextlib
import socket

import pytest

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings


def free_pair() -> int:
    """Return a free port whose successor is free too. Both are below the ports that the system hands out."""
    for port in range(31_000, 32_000, 2):
        with (
            contextlib.suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + 1)),
        ):
            return port
    raise AssertionError("no ports are free")


@pytest.mark.parametrize(
    ("host", "advertise", "told"),
    [
        ("0.0.0.0", "", "127.0.0.1:7004"),
        ("10.0.0.1", "", "10.0.0.1:7004"),
        ("0.0.0.0", "usage.example.com:443", "usage.example.com:7004"),
    ],
)
def test_clients_are_told_a_host_that_they_can_reach(host, advertise, told):
    settings, listen = dev._role_addresses(Settings(host=host, advertise=advertise, roles_port=7002), 2)
    assert (settings.advertise, listen) == (told, f"{host}:7004")


@pytest.mark.ci
async def test_queries_and_alerts_are_served_at_the_ports(tmp_path):
    port = free_pair()
    settings = Settings(port=0, roles_port=port, data_dir=str(tmp_path))
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        topology = await client._topology(None)
        assert (topology.alerts, topology.query) == ([f"127.0.0.1:{port}"], [f"127.0.0.1:{port + 1}"])
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest(Event("acme", "calls"))
        assert (await client.query_realtime("acme", "calls")).total == 1
        assert await client.webhooks.list() == []
