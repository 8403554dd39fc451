"""The commands of CONTRIBUTING.md and of the workflows work."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from snippets import blocks_of
from tests.sim.profile import NAMES

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
TARGETS = set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE))


@pytest.mark.ci
def test_one_test_and_one_seed_run() -> None:
    [(_, commands)] = blocks_of(PAGE)
    done = subprocess.run(["sh", "-ec", commands], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 seeds passed" in done.stdout


def test_the_page_names_existing_targets_and_folders_and_every_profile() -> None:
    assert set(re.findall(r"`make ([\w-]+)", PAGE)) <= TARGETS
    for folder in re.findall(r"`((?:libs|services|tests)/[\w/]*)`", PAGE):
        assert (ROOT / folder).is_dir(), folder
    assert set(NAMES) <= set(re.findall(r"`(\w+)`", PAGE))


@pytest.mark.parametrize("name", ["ci", "long", "release"])
def test_each_job_of_a_workflow_is_one_call_of_make(name: str) -> None:
    _, first, *others = (ROOT / ".github" / "workflows" / f"{name}.yml").read_text().split("runs-on:")
    for job in (first, *others):
        [command] = re.findall(r"run: (.*)", job)
        program, target, *_ = command.split()
        assert program == "make"
        assert target in TARGETS
