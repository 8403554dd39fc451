"""Joins and separations while everything fails: all reads are those of a plain count, and credits move once."""

from __future__ import annotations

import pytest

from .catching import check_caught
from .join_mutations import ALL
from .join_simulation import Figures, run_seed
from .mutations import Mutation
from .simulation import Failure

MUTATED = range(10_000, 10_030)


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
    check_caught(mutation, run_seed, MUTATED, rule=mutation.what)
