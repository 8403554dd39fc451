"""The Go client, its examples and the program of its page, against a server."""

import asyncio
import os
from pathlib import Path

import pytest

from .conftest import ADMIN

ROOT = Path(__file__).parents[2]
MODULE = ROOT / "clients/go"


async def run_go(node, *arguments, folder=MODULE):
    """Run the Go tool, and return its output."""
    process = await asyncio.create_subprocess_exec(
        ROOT / ".clients/python/bin/go",
        *arguments,
        cwd=folder,
        env={
            **os.environ,
            "GOFLAGS": "-mod=mod",
            "GOPROXY": "off",
            "CGO_ENABLED": "1",
            "TALLYMARK_ADDRESS": node.api_address,
            "TALLYMARK_KEY": ADMIN,
        },
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode()


@pytest.mark.long
async def test_the_go_client_works(node, tmp_path):
    """Its whole surface, the examples, and the program of its page. The race detector watches."""
    await run_go(
        node, "vet", "-race", "./..."
    )  # with the same flag everywhere, the standard library is compiled once
    assert await run_go(node, "fmt", "./...") == ""
    await run_go(node, "test", "-race", "-count=1", "-p", "1", "./...")
    program = (MODULE / "quickstart/main.go").read_text()
    refund = (MODULE / "examples/refund.go").read_text().partition("\n)\n\n")[2]  # behind its imports
    for snippet in (program, refund):
        assert f"```go\n{snippet}```" in (ROOT / "docs/reference/go.md").read_text()
    (tmp_path / "main.go").write_text(program.replace("localhost:7080", node.api_address))
    (tmp_path / "go.mod").write_text(
        f"module program\n\ngo 1.22\n\nrequire tallymark v0.0.0\n\nreplace tallymark => {MODULE}\n"
    )
    for _ in range(2):
        assert await run_go(node, "run", "-race", ".", folder=tmp_path) == "this month: 45.5\n"
