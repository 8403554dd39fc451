"""Amounts over time while everything fails: the totals are those of a plain count, and each alert is raised
once.
"""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import further_batches
from .mutations import ALL
from .simulation import PROFILE


def test_sim_amounts() -> None:
    """A few seeds, in which every kind of thing happens."""
    assert PROFILE.check(range(2)).keys() >= {"moved", "voided", "archived", "spilled"}


@pytest.mark.parametrize("seeds", further_batches(range(2, 32), size=10))
def test_sim_more_amounts(seeds: range) -> None:
    """Further seeds, with restored backups."""
    assert PROFILE.check(seeds)["restored"]


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_amount_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(30), rule=mutation.what)
