"""Joins and separations while everything fails: all reads are those of a plain count, and credits move
once.
"""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches, further_batches
from .mutations import ALL
from .simulation import PROFILE


@pytest.mark.parametrize("seeds", [*batches(range(1)), *further_batches(range(100, 200), size=10, long=3)])
def test_sim_joins(seeds: range) -> None:
    """No seed breaks a rule."""
    PROFILE.check(seeds)


@pytest.mark.long
def test_sim_joins_have_everything_that_the_rules_are_about() -> None:
    happened = PROFILE.check(range(6))
    assert happened.keys() >= {
        "changes",
        "statements",
        "voids",
        "given_back",
        "archived",
        "restored",
        "sealed_joins",
    }


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_join_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_030), rule=mutation.what)
