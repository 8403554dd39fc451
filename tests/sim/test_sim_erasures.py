"""Erasures while everything fails: totals stay, and an erasure is finished only when nothing is left."""

from __future__ import annotations

import pytest

from .catching import check_caught
from .erasure_mutations import ALL
from .erasures import run_seed
from .mutations import Mutation
from .simulation import Failure

STEP = 6  # seeds in one test, so that workers share them
MUTATED = range(10_000, 10_060)


def check(start: int, count: int) -> None:
    """Run seeds; a failure comes with the end of its trace."""
    for seed in range(start, start + count):
        try:
            assert run_seed(seed) > 0, "some events came too late"
        except Failure as failure:
            trace = "\n".join(failure.trace.splitlines()[-300:])
            raise AssertionError(f"{trace}\n\n{failure.where}\n{failure}") from None


@pytest.mark.parametrize("start", range(0, 12, STEP))
def test_sim_erasures(start: int) -> None:
    """No seed finds a wrong total, or a word of an erased account."""
    check(start, STEP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", range(1000, 1120, 5 * STEP))
def test_sim_more_erasures(start: int) -> None:
    """The same holds for further seeds."""
    check(start, 5 * STEP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_erasure_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed breaks the defect's rule; without it the same seed passes, so the defect was the cause."""
    check_caught(mutation, run_seed, MUTATED, rule=mutation.what)
