"""Corrections and reverts while everything fails: the totals are those of a plain count."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import further_batches
from .mutations import ALL
from .simulation import PROFILE


def test_sim_one_seed_of_corrections() -> None:
    assert PROFILE.check([1])["corrections"]


@pytest.mark.ci
def test_sim_corrections() -> None:
    """A few seeds, in which every kind of thing happens."""
    assert PROFILE.check(range(3)).keys() >= {"corrections", "reverts", "adjustments", "archived", "spilled"}


@pytest.mark.parametrize("seeds", further_batches(range(3, 43), size=10, long=3))
def test_sim_more_corrections(seeds: range) -> None:
    """Further seeds, with restored backups."""
    assert PROFILE.check(seeds)["restored"]


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_correction_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(60))
