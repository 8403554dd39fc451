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

(LINE,) = [
    text
    for kind, text in blocks_of((ROOT / "docs/guides/grow.md").read_text(encoding="utf-8"))
    if kind == "sh"
]


async def test_the_line_moves_a_server(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TALLYMARK_SERVER": f"127.0.0.1:{port}",
        "TALLYMARK_PORT": str(port),
        "TALLYMARK_API_PORT": "0",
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

        old = await serving("tallymark dev")
        async with AsyncClient(f"127.0.0.1:{port}") as client:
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
