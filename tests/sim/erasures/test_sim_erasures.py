"""Erasures while everything fails: totals stay, and an erasure is finished only when nothing is left."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches
from .mutations import ALL
from .simulation import PROFILE


@pytest.mark.parametrize(
    "seeds",
    [
        *batches(range(1)),
        *batches(range(1, 3), pytest.mark.ci),
        *batches(range(3, 12), pytest.mark.long),
        *batches(range(1_000, 1_120), pytest.mark.release, size=30),
    ],
)
def test_sim_erasures(seeds: range) -> None:
    """No seed finds a wrong total, or a word of an erased account."""
    for seed in seeds:
        assert PROFILE.check([seed])["too_late"] > 0, "some events came too late"


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_erasure_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_060), rule=mutation.what)
