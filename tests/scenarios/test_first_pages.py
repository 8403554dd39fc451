"""The README's program and the quickstart run on one data folder: again, in any order, and in any language."""

from __future__ import annotations

import asyncio
import csv
import re
import shlex
from pathlib import Path

import pytest
import snippets
from click.testing import CliRunner

from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
QUICKSTART = (ROOT / "docs/start/quickstart.md").read_text(encoding="utf-8")


@pytest.mark.ci
@pytest.mark.parametrize(
    "order",
    [
        "readme python readme python js sh",
        "js readme js python",
        pytest.param("sh readme sh python", marks=pytest.mark.long),
    ],
)
async def test_the_first_pages_run_again_and_in_any_order(
    order: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The programs print what their comments say, and the commands what the text says."""
    outputs: dict[str, str] = {}  # by the command's first word

    async def run_in_process(line: str, address: str, _: Path) -> None:
        words = shlex.split(line)[1:]
        result = await asyncio.to_thread(CliRunner().invoke, cli, ["--server", address, *words])
        assert result.exit_code == 0, f"{line}\n{result.output}"
        outputs[words[0]] = result.output

    monkeypatch.setattr(snippets, "run_command", run_in_process)  # a new process takes ten times as long
    monkeypatch.chdir(tmp_path)
    async with dev.running(Settings(port=0, data_dir=str(tmp_path / "data"))) as node:
        for name in order.split():
            page, language = (README, "python") if name == "readme" else (QUICKSTART, name)
            await snippets.run_page(page, language, node, tmp_path, ROOT / "clients/js")
            if page is QUICKSTART:
                assert re.search(r"^total +25$", outputs["usage"], re.MULTILINE)
                rows = csv.DictReader((tmp_path / "overage.csv").read_text().splitlines())
                found = [(row["account"], row["used"], row["included"], row["over"]) for row in rows]
                assert found == [("acme", "12500", "10000", "2500")]
