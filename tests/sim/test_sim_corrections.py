"""Corrections and reverts while everything fails: the totals are those of a plain count."""

from __future__ import annotations

from collections import Counter

import pytest

from .catching import check_caught
from .correction_mutations import ALL
from .correction_simulation import run_seed
from .mixed_simulation import MixedSimulation
from .mutations import Mutation

MUTATED = range(60)


def test_sim_corrections() -> None:
    """A few seeds, in which every kind of thing happens."""
    happened = sum(map(run_seed, range(3)), Counter[str]())
    assert happened.keys() >= {"corrections", "reverts", "adjustments", "archived", "spilled"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", range(3, 43, 10))
def test_sim_more_corrections(start: int) -> None:
    """Further seeds, with restored backups."""
    assert sum(map(run_seed, range(start, start + 10)), Counter[str]())["restored"]


@pytest.mark.parametrize(
    "seeds",
    [range(1), *(pytest.param(range(at, at + 10), marks=pytest.mark.exhaustive) for at in (1, 11))],
    ids=str,
)
def test_sim_corrections_among_joins_and_an_erasure(seeds: range) -> None:
    """Totals are those of a plain count, whichever of the three comes first."""
    assert sum((run_seed(seed, kind=MixedSimulation) for seed in seeds), Counter[str]())["corrections"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_correction_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails; without it the same seed passes, so the defect was the cause."""
    check_caught(mutation, run_seed, MUTATED)
