"""Calls of the SDK that meet while everything fails: some order explains what the service says, for every account."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from .call_mutations import ALL
from .call_simulation import run_seed
from .catching import check_caught
from .mutations import Mutation
from .simulation import Failure

STEP = 20  # seeds in one test, so that workers share them
MUTATED = range(10_000, 10_100)
_ROOT = Path(__file__).resolve().parents[2]
_PRINT_TRACE = """
import hashlib
from tests.sim.call_simulation import CallSimulation
from tests.sim.simulation import undisturbed
for seed in range(20):
    with undisturbed():
        simulation = CallSimulation(seed)
        simulation.run()
        print(hashlib.sha256(simulation.trace.text().encode()).hexdigest())
"""


def check(start: int, count: int) -> None:
    """Run seeds; a failure comes with its trace and how to repeat it."""
    for seed in range(start, start + count):
        try:
            run_seed(seed)
        except Failure as failure:
            trace = "\n".join(failure.trace.splitlines()[-300:])
            again = f"again: python -m tests.sim.calls_run --start {seed} --seeds 1"
            raise AssertionError(f"{trace}\n\n{failure.where}\n{failure}\n{again}") from None


@pytest.mark.parametrize("start", range(0, 60, STEP))
def test_sim_calls(start: int) -> None:
    """No seed finds an account whose calls no order explains."""
    check(start, STEP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", range(1000, 3000, 5 * STEP))
def test_sim_more_calls(start: int) -> None:
    """The same holds for further seeds."""
    check(start, 5 * STEP)


def test_sim_calls_are_reproducible() -> None:
    """One seed gives the same history in another process with another hash seed."""
    found = [
        subprocess.run(
            [sys.executable, "-c", _PRINT_TRACE],
            cwd=_ROOT,
            env={"PYTHONHASHSEED": seed, "PATH": ""},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        for seed in ("1", "2")
    ]
    assert len(found[0]) == 20
    assert found[0] == found[1]


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_call_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails; without it the same seed passes, so the defect was the cause."""
    check_caught(mutation, run_seed, MUTATED)
