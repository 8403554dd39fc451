"""Joins and separations while everything fails: all reads are those of a plain count, and credits move once."""

from __future__ import annotations

import logging

import pytest

from .join_mutations import ALL
from .join_simulation import Figures, run_seed
from .mutations import Mutation
from .simulation import Failure

MUTATED = range(10_000, 10_030)


@pytest.fixture(autouse=True)
def _quiet():
    """Silence the log of processes that are meant to fail."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def check(seeds: range) -> list[Figures]:
    """Run seeds; a failure comes with the end of its trace."""
    try:
        return [run_seed(seed) for seed in seeds]
    except Failure as failure:
        trace = "\n".join(failure.trace.splitlines()[-300:])
        raise AssertionError(f"{trace}\n\n{failure.where}\n{failure}") from None


def test_sim_joins() -> None:
    """No seed breaks a rule, and the seeds have each thing that the rules are about."""
    found = check(range(6))
    assert [name for name in Figures._fields if not any(getattr(one, name) for one in found)] == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", range(100, 200, 10))
def test_sim_more_joins(start: int) -> None:
    """The same holds for further seeds."""
    check(range(start, start + 10))


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_join_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed breaks the defect's rule; without it the same seed passes, so the defect was the cause."""
    for seed in MUTATED:
        try:
            with mutation.applied():
                run_seed(seed, mutation.options)
        except Failure as found:
            failure = found
            break
    else:
        pytest.fail(f"{len(MUTATED)} seeds did not notice that {mutation.what} was broken")
    assert mutation.what in failure.what
    run_seed(failure.seed, mutation.options)
