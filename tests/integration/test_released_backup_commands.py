"""Released commands that copy a cluster are told to upgrade, and this version backs up a release."""

import asyncio
import os
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from releases import FORMATS, command_of

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the releases

ADVICE = "upgrade the `tallymark` command to the server's version"


async def start(commit: str, *arguments: object) -> asyncio.subprocess.Process:
    """Start a release's command, with both of its outputs in one pipe."""
    return await asyncio.create_subprocess_exec(
        await asyncio.to_thread(command_of, commit),
        *map(str, arguments),
        env={name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


async def send_usage(client: AsyncClient) -> None:
    await client.metrics.create(MetricSchema(code="calls"))
    assert (await client.ingest(Event("acme", "calls"))).ok


@pytest.mark.parametrize(
    ("commit", "command"),
    [(commit, "backup") for commit in FORMATS]
    + [(commit, "move") for commit in FORMATS if FORMATS[commit] >= 11],
)
async def test_a_released_command_is_told_to_upgrade(tmp_path: Path, commit: str, command: str) -> None:
    settings, copy = Settings(port=0, data_dir=str(tmp_path / "data"), partition_count=2), tmp_path / "copy"
    arguments = [copy] if command == "backup" else ["--partitions", 4, "--data-dir", copy]
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await send_usage(client)
        process = await start(commit, "--server", node.address, command, *arguments)
        said = (await process.communicate())[0].decode()
        assert (process.returncode != 0, ADVICE in " ".join(said.split())) == (True, True), said
        assert not list(copy.glob("backups/*.json"))
        assert (await client.ingest(Event("acme", "calls"))).ok  # the cluster isn't left closed for a move


async def test_this_command_backs_up_the_last_release(tmp_path: Path) -> None:
    async def tallymark(*arguments: object) -> None:
        result = await asyncio.to_thread(CliRunner().invoke, cli, [str(one) for one in arguments])
        assert result.exit_code == 0, result.output

    server = await start("d807c8b", "dev", "--port", 0, "--api-port", 0, "--data-dir", tmp_path / "data")
    try:
        assert server.stdout is not None
        while not (ready := re.match(rb"ready.*gateway=(\S+)", line := await server.stdout.readline())):
            assert line, "the release hasn't started"
        async with AsyncClient(ready[1].decode()) as client:
            await send_usage(client)
        await tallymark("--server", ready[1].decode(), "cluster", "backup", tmp_path / "backup")
    finally:
        server.terminate()
        await server.communicate()
    await tallymark("cluster", "restore", tmp_path / "backup", "--data-dir", tmp_path / "restored")
    restored = Settings(port=0, data_dir=str(tmp_path / "restored"))
    async with dev.running(restored) as node, AsyncClient(node.address) as client:
        assert (await client.query_realtime("acme", "calls")).count == 1
