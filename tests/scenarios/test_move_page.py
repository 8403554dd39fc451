"""The line of docs/guides/grow.md moves a server, and a client goes on at the same address."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest
from snippets import blocks_of
from test_deploy_page import ROOT, free_ports

from tallymark import AsyncClient, Event, MetricSchema

pytestmark = pytest.mark.ci

ADMIN = "a-long-admin-key-for-this-local-test-1234"
(LINE,) = [
    text
    for kind, text in blocks_of((ROOT / "docs/guides/grow.md").read_text(encoding="utf-8"))
    if kind == "sh"
]


async def test_the_line_moves_a_server(tmp_path: Path) -> None:
    port, public = free_ports(2)
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TALLYMARK_SERVER": f"127.0.0.1:{port}",
        "TALLYMARK_PORT": str(port),
        "TALLYMARK_HOST": "127.0.0.1",
        "PORT": str(public),
        "TALLYMARK_ADMIN_KEY": ADMIN,
        "TALLYMARK_CLUSTER_SECRET": "the secret of this test's cluster",
    }
    async with contextlib.AsyncExitStack() as stack:

        async def serving(line: str) -> asyncio.subprocess.Process:
            shell = await asyncio.create_subprocess_shell(
                line, cwd=tmp_path, env=environment, stdout=asyncio.subprocess.PIPE, start_new_session=True
            )
            stack.push_async_callback(_end, shell)
            async for said in shell.stdout:
                if said.startswith(b"ready"):
                    return shell
            raise AssertionError(f"no server has started: {line}")

        old = await serving("tallymark serve")
        async with AsyncClient(f"http://127.0.0.1:{public}", key=ADMIN) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            await client.ingest(Event("acme", "calls", id="first"))
            await serving(LINE)
            assert await old.wait() == 0
            receipt = await client.ingest([Event("acme", "calls", id="first"), Event("acme", "calls")])
            assert (receipt.n_duplicates, receipt.n_stored) == (1, 1)
            assert (await client.query_realtime("acme", "calls")).total == 2


async def _end(shell: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    await shell.communicate()
