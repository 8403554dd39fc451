"""The plugins, each in a run of pytest on a few tests that are written here."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.ci

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest on the files of `tmp_path`, with the repository's plugins."""
    (tmp_path / "conftest.py").write_text((ROOT / "conftest.py").read_text())
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\naddopts = -p no:schemathesis\n")

    def run(*arguments, **modules):
        for name, text in modules.items():
            (tmp_path / f"{name}.py").write_text(text)
        return subprocess.run(
            [sys.executable, "-m", "pytest", "-q", *arguments],
            cwd=tmp_path,
            env={"PYTHONPATH": str(ROOT), "PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
            check=False,
        )

    return run


PLAIN = """
import pytest
def test_plain(): pass
@pytest.mark.ci
def test_marked(): pass
@pytest.mark.parametrize("seed", range(2))
def test_repeated(seed): pass
@pytest.mark.ci
@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.long)])
def test_sized(size): pass
@pytest.mark.release
@pytest.mark.parametrize("seed", range(2))
def test_large(seed): pass
"""
MARKED = """
import pytest
pytestmark = pytest.mark.long
def test_of_the_module(): pass
@pytest.mark.ci
def test_promoted(): pass
"""


@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("quick", {"plain", "repeated[0]"}),
        ("ci", {"marked", "sized[1]", "promoted"}),
        ("long", {"repeated[1]", "sized[2]", "of_the_module"}),
        ("release", {"large[0]", "large[1]"}),
    ],
)
def test_each_test_is_in_one_tier(run, tier, expected):
    done = run("--collect-only", f"--tier={tier}", test_plain=PLAIN, test_marked=MARKED)
    assert set(re.findall(r"::test_(\S+)", done.stdout)) == expected


def test_an_unknown_tier_is_refused(run):
    done = run("--tier=slow")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "the tiers are quick, ci, long, release" in done.stderr


def test_a_test_that_waits_for_ever_fails_with_the_stack_of_its_task(run):
    module = """
import asyncio
async def waits_for_ever(): await asyncio.Event().wait()
async def test_hangs(): await waits_for_ever()
def test_after(): pass
"""
    done = run("--timeout=2", test_hang=module)
    assert "in waits_for_ever" in done.stdout
    assert "1 failed, 1 passed" in done.stdout
    assert "repeat: .venv/bin/pytest test_hang.py::test_hangs\n" in done.stdout


def test_a_test_that_no_signal_interrupts_ends_the_run_with_its_stack(run):
    module = """
import signal, threading
def test_hangs():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    threading.Event().wait()
"""
    done = run("--timeout=1", test_hang=module)
    assert done.returncode == 1
    assert "in test_hangs" in done.stderr


def test_a_failing_seed_is_repeated_alone(run):
    done = run(
        test_seeds="def test_seeds(): raise AssertionError('lost\\nrepeat' ': make sim PROFILE=keys SEED=3')"
    )
    assert "\nrepeat: make sim PROFILE=keys SEED=3\n" in done.stdout.split("commands that repeat")[1]


def test_examples_of_a_property_test_change_only_with_the_seed(run):
    module = """
from hypothesis import given, strategies
@given(strategies.integers())
def test_property(number): print("example", number)
"""

    def examples(*options):
        return re.findall(r"example (\S+)", run("-s", "--tier=quick", *options, test_property=module).stdout)

    fixed = examples()
    assert len(fixed) > 10
    assert examples() == fixed
    assert examples("--hypothesis-seed=1") != fixed
