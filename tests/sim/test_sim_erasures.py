"""Erasures while everything fails: totals stay, and an erasure is finished only when nothing is left."""

from __future__ import annotations

import contextlib
import logging
from unittest import mock

import pytest

from .erasure_mutations import ALL, Defect
from .erasures import run_seed
from .simulation import Failure

STEP = 6  # seeds in one test, so that workers share them
MUTATED = range(10_000, 10_060)


@pytest.fixture(autouse=True)
def _quiet():
    """Silence the log of processes that are meant to fail."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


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
@pytest.mark.parametrize("defect", ALL, ids=lambda defect: defect.what)
def test_sim_erasure_defect_is_caught(defect: Defect) -> None:
    """With the defect some seed breaks the invariant; without it the same seed passes, so the defect was the cause."""
    failure = None
    with contextlib.ExitStack() as stack:
        for owner, name, replacement in defect.patches():
            stack.enter_context(mock.patch.object(owner, name, replacement))
        for seed in MUTATED:
            try:
                run_seed(seed)
            except Failure as found:
                if defect.invariant in found.what:
                    failure = found
                    break
    assert failure is not None, f"{len(MUTATED)} seeds did not notice that {defect.what}"
    run_seed(failure.seed)
