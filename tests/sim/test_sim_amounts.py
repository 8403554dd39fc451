"""Amounts over time while everything fails: the totals are those of a plain count, and each alert is raised once."""

from __future__ import annotations

from collections import Counter

import pytest

from .amount_mutations import ALL
from .amount_simulation import run_seed
from .catching import check_caught
from .mutations import Mutation


def test_sim_amounts() -> None:
    """A few seeds, in which every kind of thing happens."""
    happened = sum(map(run_seed, range(2)), Counter[str]())
    assert happened.keys() >= {"moved", "voided", "archived", "spilled"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", range(2, 32, 10))
def test_sim_more_amounts(start: int) -> None:
    """Further seeds, with restored backups."""
    assert sum(map(run_seed, range(start, start + 10)), Counter[str]())["restored"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_amount_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, run_seed, range(30), rule=mutation.what)
