"""`tallymark dev` prints `ready` only when it serves its data; otherwise it refuses, and names the cause."""

import asyncio
import contextlib
import math
import re
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tallymark import AsyncClient, Event, InvalidRequestError, MetricSchema, UnavailableError
from tallymark_node import dev, served_partitions
from tallymark_node.config import Settings, load
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.cluster.assignments import copy_key
from tallymark_runtime.coordinator import FileCoordinator
from tallymark_runtime.system.clock import RealClock

ACCOUNTS = 40  # enough for usage in every partition


def settings_of(folder: Path, **given: object) -> Settings:
    return load(None, {}, {"port": 0, "data_dir": str(folder), **given})


async def fill(folder: Path, node_id: str) -> None:
    async with dev.running(settings_of(folder, node_id=node_id)) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest([Event(account, "calls") for account in range(ACCOUNTS)])


async def count(address: str) -> int:
    async with AsyncClient(address) as client:
        return (await client.query(None, "calls", ALL_TIME)).count


@contextlib.asynccontextmanager
async def command(folder: Path, *options: str) -> AsyncIterator[str]:
    """Run `tallymark dev`, and yield the address of its gateway."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tallymark_node.main", "dev", "--port", "0", "--data-dir", folder, *options),
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield re.match(r"ready gateway=(\S+)", (await process.stdout.readline()).decode())[1]
    finally:
        process.terminate()
        await process.communicate()


async def test_a_folder_keeps_the_name_of_its_store(tmp_path):
    """The demo of earlier releases named its store `demo`. A refused start changes nothing."""
    await fill(tmp_path, "demo")
    with pytest.raises(InvalidRequestError, match="belongs to the node 'demo', not 'node-1'"):
        async with dev.running(settings_of(tmp_path, node_id="node-1")):
            pass
    async with dev.running(settings_of(tmp_path)) as node:
        assert await count(node.address) == ACCOUNTS


@pytest.mark.ci
async def test_several_processes_serve_a_folder_of_another_name(tmp_path):
    await fill(tmp_path, "demo")
    async with command(tmp_path, "--processes", "2") as address:
        assert await count(address) == ACCOUNTS


@pytest.mark.ci
async def test_a_partition_of_an_absent_store_is_named(tmp_path, monkeypatch):
    """The coordinator says that the server's own store has a replica, but the log's only member is another
    store.
    """
    await fill(tmp_path, "other")
    coordinator = FileCoordinator(tmp_path / "coordinator", RealClock())
    await coordinator.put(copy_key(0, "node-1"), (await coordinator.get(copy_key(0, "other"))).value)
    await coordinator.close()
    monkeypatch.setattr(served_partitions, "_WAIT_S", 0)
    async with dev.running(settings_of(tmp_path)) as node:
        with pytest.raises(UnavailableError, match="partition 0, assigned to other, has no leader"):
            await served_partitions.wait_served(node.address)


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"replication_factor": 3}, "replication_factor is 3, but .* 1 in all"),
        pytest.param({"api_brand_logo": "absent.svg"}, "api_brand_logo can't be read", marks=pytest.mark.ci),
    ],
)
async def test_settings_with_which_nothing_would_answer_are_refused(tmp_path, given, cause):
    with pytest.raises(InvalidRequestError, match=cause):
        async with dev.running(settings_of(tmp_path, **given)):
            pass


def test_a_chosen_api_port_that_is_in_use_gives_a_warning(tmp_path):
    warnings = []
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert dev.api_listen(settings_of(tmp_path, api_port=port), warnings.append) == "127.0.0.1:0"
    assert warnings == [f"warning: port {port} isn't available, so the API listens on a free port"]


async def test_all_leases_outlast_a_stall_of_a_busy_machine(tmp_path):
    ttls = []

    class Recording(FileCoordinator):
        async def lease_grant(self, ttl_s: float) -> int:
            ttls.append(ttl_s)
            return await super().lease_grant(ttl_s)

    coordinator = Recording(tmp_path / "coordinator", RealClock())
    slot = dev.ProcessSlot(1, "s" * 24, "127.0.0.1:0", "127.0.0.1:0")
    async with dev.roles_running(settings_of(tmp_path), slot, coordinator, lambda _: None):
        pass
    assert set(ttls) == {math.inf}
