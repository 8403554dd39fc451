"""The simulator notices each deliberate defect within a bounded number of seeds."""

from __future__ import annotations

import pytest

from .catching import check_caught
from .mutations import Mutation, all_mutations
from .simulation import run_seed

SEEDS = range(9_000, 9_060)

pytestmark = pytest.mark.exhaustive


def test_sim_mutations_are_many() -> None:
    """There are enough mutations, and each names the rule that it breaks."""
    assert len(all_mutations()) >= 12
    assert all(mutation.what for mutation in all_mutations())


@pytest.mark.parametrize("mutation", all_mutations(), ids=lambda mutation: mutation.name)
def test_sim_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails; without it the same seed passes, so the defect was the cause."""
    check_caught(mutation, run_seed, SEEDS)
