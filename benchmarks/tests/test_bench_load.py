"""The load runs, without a screen, against a server: every kind of call is answered and counted."""

import asyncio
import json
import sys
from pathlib import Path

import pytest

from tallymark import AsyncClient
from tallymark_bench.application_calls import CALLS, KINDS, SEATS, USAGE
from tallymark_bench.load import GENERATORS_CALLS
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.ci

ALWAYS = (0, 2**62)


async def run(*arguments: object) -> tuple[int, str]:
    """Run a load to its end; its exit status and what it said."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tallymark_bench.load", *map(str, arguments)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode()


async def stored(address: str) -> int:
    """How many of the load's events the server has."""
    count = 0
    async with AsyncClient([address]) as client:
        for code in (USAGE, CALLS, SEATS):
            for row in await client.top_accounts(code, ALWAYS, limit=100):
                usage = await client.query(row.account_id, code, ALWAYS)
                count += usage.value.count
    return count


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_a_load_counts_what_the_server_has(tmp_path: Path) -> None:
    """Users and a generator make all their calls, none fails, and the server has every event that was
    counted.
    """
    report = tmp_path / "report.json"
    async with dev.running(Settings(port=0, data_dir=str(tmp_path / "data"))) as node:
        sizes = ["--seconds", 3, "--users", 4, "--accounts", 50, "--batch", 200]
        status, output = await run("--host", node.address, *sizes, "--report", report)
        assert status == 0, output
        document = json.loads(report.read_text())
        assert (document["failed"], document["errors"]) == (0, {}), output
        assert set(GENERATORS_CALLS) <= set(document["kinds"]) <= set(KINDS)
        assert all(kind["calls"] > 0 for kind in document["kinds"].values())
        counted = sum(kind["events"] for name, kind in document["kinds"].items() if name.startswith("ingest"))
        assert await stored(node.address) == counted > 0


async def test_a_load_says_when_nobody_answers() -> None:
    """Without a server there is one line that says so, and an exit status."""
    status, output = await run("--host", "127.0.0.1:1", "--timeout", 0.5)
    assert status == 1
    assert output.startswith("Error: no gateway could be reached")
    assert len(output.splitlines()) == 1
