"""The tests that the page of guarantees names exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "internals" / "guarantees.md").read_text(encoding="utf-8")


def test_every_line_names_a_test() -> None:
    """Each fault on the page names a test, and each named test exists."""
    rows = [
        row for row in PAGE.splitlines() if re.match(r"\| .* \| .* \| .* \|$", row) and "shown by" not in row
    ]
    assert len(rows) > 10
    for row in rows:
        named = re.findall(r"`(test_\w+\.py)::(test_\w+)`", row.split("|")[3])
        assert named, row
        for file, name in named:
            found = [*ROOT.glob(f"tests/**/{file}"), *ROOT.glob(f"services/*/tests/**/{file}")]
            assert len(found) == 1, file
            assert re.search(
                rf"^(async )?def {name}\(", found[0].read_text(encoding="utf-8"), re.MULTILINE
            ), name


def test_every_claim_of_the_readme_has_a_line() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    claims = re.findall(r"^- \*\*\[?([^].*]+)", readme, re.MULTILINE)
    lines = re.findall(r"^\| ([A-Z][^|]*) \|", PAGE.partition("## The claims of the README")[2], re.MULTILINE)
    assert claims
    assert claims == lines


def test_the_readme_has_the_figures_of_the_page_on_performance() -> None:
    section = (
        (ROOT / "README.md").read_text(encoding="utf-8").partition("## Figures")[2].partition("\n## ")[0]
    )
    figures = re.findall(r"\| \d[^|]*\|$", section, re.MULTILINE)
    page = (ROOT / "docs" / "reference" / "performance.md").read_text(encoding="utf-8")
    assert len(figures) == section.count("\n| ") - 1
    assert [figure for figure in figures if figure not in page] == []
