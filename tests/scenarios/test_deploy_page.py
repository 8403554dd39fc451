"""The manual's commands start clusters of plain processes that count, with and without etcd."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import signal
import socket
import sys
from pathlib import Path

import pytest
from snippets import blocks_of, closing_clients, run_command, run_python

from tallymark_node.config import load

ROOT = Path(__file__).resolve().parents[2]
READY = 6  # three stores, a gateway, a query node, an instance of the alerts role


def blocks(page: str, kind: str) -> list[str]:
    """Return a page's fenced blocks of one kind."""
    return [text for found, text in blocks_of((ROOT / page).read_text(encoding="utf-8")) if found == kind]


QUICKSTART = blocks("README.md", "python")[0]


def free_ports(count: int) -> list[int]:
    """Return ports of loopback on which no program listens now."""
    held = [socket.socket() for _ in range(count)]
    try:
        for one in held:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in held]
    finally:
        for one in held:
            one.close()


def test_the_file_of_settings_is_one(tmp_path: Path) -> None:
    """The page's TOML is valid, and every key is a setting."""
    (text,) = blocks("docs/reference/settings.md", "toml")
    file = tmp_path / "store.toml"
    file.write_text(text, encoding="utf-8")
    settings = load(file, {})
    assert (settings.node_id, settings.port, settings.replication_factor) == ("store-a", 7021, 3)


@pytest.mark.ci
@pytest.mark.timeout(300)
async def test_a_cluster_of_plain_processes(tmp_path: Path) -> None:
    """The page's lines, with free ports, start six ready processes, and the quickstart counts."""
    assert shutil.which("etcd"), "etcd isn't there: run `make etcd`"
    starting, looking = blocks("docs/guides/run-a-cluster.md", "sh")
    clients, peers, gateway, query, alerts = free_ports(5)
    starting = starting.replace("127.0.0.1:2379", f"127.0.0.1:{clients}")
    assert "TALLYMARK_PORT=702$n" in starting
    starting = starting.replace("702$n", "0")  # stores learn each other's ports from the coordinator
    for port, other in (("7001", gateway), ("7011", query), ("7031", alerts)):
        assert port in starting
        starting = starting.replace(port, str(other))
    address = f"127.0.0.1:{gateway}"
    assert f"TALLYMARK_SERVER={address}\n" in starting
    environment = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    environment["ETCD_LISTEN_CLIENT_URLS"] = f"http://127.0.0.1:{clients}"
    environment["ETCD_ADVERTISE_CLIENT_URLS"] = f"http://127.0.0.1:{clients}"
    environment["ETCD_LISTEN_PEER_URLS"] = f"http://127.0.0.1:{peers}"
    environment["ETCD_INITIAL_ADVERTISE_PEER_URLS"] = f"http://127.0.0.1:{peers}"
    environment["ETCD_INITIAL_CLUSTER"] = f"default=http://127.0.0.1:{peers}"
    process = await asyncio.create_subprocess_exec(
        "bash",
        "-c",
        f"{starting}\nwait",
        env=environment,
        cwd=tmp_path,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,  # a group of its own, which ends as one
    )
    try:
        assert process.stdout is not None
        for _ in range(READY):
            line = (await process.stdout.readline()).decode()
            assert line.startswith("ready"), line
        await run_command(looking.strip(), address, tmp_path)
        await run_python(QUICKSTART, address)
        await run_command(
            "tallymark cluster rebalance", address, tmp_path
        )  # waits until all copies are in their places
        await run_command("tallymark cluster status --check", address, tmp_path)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()  # `wait` returns before the children have closed the pipe


@pytest.mark.ci
@pytest.mark.timeout(300)
async def test_roles_run_alone_without_etcd(tmp_path: Path) -> None:
    """The five commands of the deployment page start a server that counts."""
    lines = [
        line
        for block in blocks("docs/reference/deployment.md", "shell")
        for line in block.splitlines()
        if " run --role " in line
    ]
    assert [line.split("--role ")[1] for line in lines] == ["store", "query", "alerts", "ingest", "api"]
    processes = []
    store_address = ""
    address = ""
    try:
        for line in lines:
            words = shlex.split(line)
            given = dict(word.split("=", 1) for word in words if re.match(r"TALLYMARK_\w+=", word))
            given["TALLYMARK_PORT"] = "0"  # a free port, in a test
            given["TALLYMARK_DATA_DIR"] = str(tmp_path / "data")
            if "TALLYMARK_COORDINATOR" in given:
                given["TALLYMARK_COORDINATOR"] = f"tcp://{store_address}"
            command = words[words.index("tallymark") + 1 :]
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "tallymark_node.main",
                *command,
                env=dict(os.environ, **given),
                stdout=asyncio.subprocess.PIPE,
            )
            processes.append(process)
            assert process.stdout is not None
            ready = (await process.stdout.readline()).decode()
            assert ready.startswith("ready"), ready
            if "--role api" in line:
                break
            address = ready.split("=", 1)[1].split()[0]
            store_address = store_address or address
        await run_python(QUICKSTART, address)
        for line in blocks("docs/guides/alerts.md", "console")[0].splitlines():
            await run_command(line.removeprefix("$ "), address, tmp_path)
        async with closing_clients():
            await run_python(blocks("docs/guides/alerts.md", "python")[0], address)
    finally:
        for process in reversed(processes):
            process.terminate()
        for process in reversed(processes):
            assert await process.wait() == 0
