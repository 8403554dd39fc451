"""The README's program and the quickstart run on one data folder: again, in any order, and in any
language.
"""

from __future__ import annotations

import csv
import re
from pathlib import Path

import pytest
import snippets

from tallymark_node import dev
from tallymark_node.config import Settings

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

    async def command(line: str, address: str, folder: Path) -> None:
        outputs[line.split()[1]] = await snippets.run_in_process(line, address, folder)

    monkeypatch.chdir(tmp_path)
    async with dev.running(Settings(port=0, data_dir=str(tmp_path / "data"))) as node:
        for name in order.split():
            page, language = (README, "python") if name == "readme" else (QUICKSTART, name)
            await snippets.run_page(page, language, node, tmp_path, ROOT / "clients/js", command)
            if page is QUICKSTART:
                assert re.search(r"^total +25$", outputs["usage"], re.MULTILINE)
                rows = csv.DictReader((tmp_path / "overage.csv").read_text().splitlines())
                found = [(row["account"], row["used"], row["included"], row["over"]) for row in rows]
                assert found == [("acme", "12500", "10000", "2500")]
