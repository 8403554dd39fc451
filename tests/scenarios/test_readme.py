"""Every snippet of the README and of six pages runs: Python against a server, commands on the command line."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from snippets import blocks_of, run_command, run_curl, run_python

import tallymark
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.ci

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
SDK = (ROOT / "docs" / "sdk.md").read_text(encoding="utf-8")


BLOCKS = blocks_of(README)
SDK_BLOCKS = blocks_of(SDK)
HTTP_BLOCKS = blocks_of((ROOT / "docs" / "http.md").read_text(encoding="utf-8"))
SECURITY_BLOCKS = blocks_of((ROOT / "docs" / "security.md").read_text(encoding="utf-8"))
CREDITS_BLOCKS = blocks_of((ROOT / "docs" / "limits-and-credits.md").read_text(encoding="utf-8"))
PLANS_BLOCKS = blocks_of((ROOT / "docs" / "plans.md").read_text(encoding="utf-8"))
CORRECTIONS_BLOCKS = blocks_of((ROOT / "docs" / "corrections.md").read_text(encoding="utf-8"))
BILLS_BLOCKS = blocks_of((ROOT / "docs" / "bills.md").read_text(encoding="utf-8"))
AUDIT_BLOCKS = blocks_of((ROOT / "docs" / "audit-log.md").read_text(encoding="utf-8"))
JOINS_BLOCKS = blocks_of((ROOT / "docs" / "joined-accounts.md").read_text(encoding="utf-8"))
AMOUNTS_BLOCKS = blocks_of((ROOT / "docs" / "amounts.md").read_text(encoding="utf-8"))
PERSONAL_BLOCKS = blocks_of((ROOT / "docs" / "personal-data.md").read_text(encoding="utf-8"))
FILES_BLOCKS = blocks_of((ROOT / "docs" / "files.md").read_text(encoding="utf-8"))
DEPLOY_BLOCKS = blocks_of((ROOT / "docs" / "deploy.md").read_text(encoding="utf-8"))
CSV = "customer,at,route\n7,2026-01-31T10:00:00Z,/users\n8,2026-01-31T10:00:01Z,/jobs\n"


def test_the_readme_has_snippets_of_both_kinds() -> None:
    """The regular expression for snippets still finds both kinds in the README."""
    kinds = [kind for kind, _ in BLOCKS]
    assert kinds.count("python") == README.count("```python") >= 2
    assert kinds.count("console") == README.count("```console") >= 3
    assert [kind for kind, _ in SDK_BLOCKS].count("python") >= 7


def test_the_sdk_page_names_everything_that_is_exported() -> None:
    """The SDK page has every name that `tallymark` exports. The author of a new name adds it."""
    words = set(re.findall(r"\w+", SDK))
    assert sorted(set(tallymark.__all__) - words) == []


def test_make_targets_that_the_readme_names_exist() -> None:
    """Every make target in the README is in the Makefile."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    for target in set(re.findall(r"(?:`|^)make ([\w-]+)", README, re.MULTILINE)):
        assert re.search(rf"^{target}:", makefile, re.MULTILINE), target


def test_links_lead_somewhere() -> None:
    """Every relative link of the pages at the top and in docs/ leads to a file."""
    for page in [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]:
        for link in re.findall(r"\]\(([^)#:]+)\)", page.read_text(encoding="utf-8")):
            assert (page.parent / link).exists(), f"{page.name}: {link}"


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "blocks",
    [
        BLOCKS,
        SDK_BLOCKS,
        HTTP_BLOCKS,
        SECURITY_BLOCKS,
        CREDITS_BLOCKS,
        PLANS_BLOCKS,
        FILES_BLOCKS,
        CORRECTIONS_BLOCKS,
        BILLS_BLOCKS,
        AUDIT_BLOCKS,
        JOINS_BLOCKS,
        PERSONAL_BLOCKS,
        AMOUNTS_BLOCKS,
    ],
    ids=[
        "readme",
        "sdk",
        "http",
        "security",
        "credits",
        "plans",
        "files",
        "corrections",
        "bills",
        "audit",
        "joins",
        "personal",
        "amounts",
    ],
)
async def test_every_snippet_runs_in_order(blocks: list[tuple[str, str]], tmp_path: Path) -> None:
    """All snippets of a page run from top to bottom against one server; snippets that start a server are left out."""
    (tmp_path / "usage.csv").write_text(CSV, encoding="utf-8")
    settings = Settings(port=0, data_dir=str(tmp_path / "data"))
    async with dev.running(settings) as node:
        for kind, text in blocks:
            if kind == "python":
                await run_python(text, node.address)
            elif kind == "csv":
                (tmp_path / "november.csv").write_text(text, encoding="utf-8")
            elif kind == "sh":
                for line in filter(None, text.splitlines()):
                    await asyncio.to_thread(run_curl, line, node.api_address, tmp_path)
            elif kind == "console":
                for line in filter(None, text.splitlines()):
                    command = line.removeprefix("$ ")
                    if command != "tallymark dev":
                        await run_command(command, node.address, tmp_path)


@pytest.mark.timeout(300)
async def test_roles_run_alone_without_etcd(tmp_path: Path) -> None:
    """The five commands of the page on deployment start a server that counts."""
    lines = [
        line.removeprefix("$ ")
        for kind, text in DEPLOY_BLOCKS
        if kind == "console"
        for line in text.splitlines()
        if " run --role " in line
    ]
    assert [re.search(r"--role (\w+)", line).group(1) for line in lines] == [
        "store",
        "query",
        "alerts",
        "ingest",
        "api",
    ]  # type: ignore[union-attr]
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
                stdout=subprocess.PIPE,
            )
            processes.append(process)
            assert process.stdout is not None
            ready = (await process.stdout.readline()).decode()
            assert ready.startswith("ready"), ready
            if "--role api" in line:
                break
            address = ready.split("=", 1)[1].split()[0]
            store_address = store_address or address
        quickstart = next(text for kind, text in BLOCKS if kind == "python")
        subscribing = next(text for kind, text in BLOCKS if kind == "python" and "subscribe(" in text)
        await run_python(quickstart, address)
        await run_python(subscribing, address)
    finally:
        for process in reversed(processes):
            process.terminate()
        for process in reversed(processes):
            assert await process.wait() == 0
