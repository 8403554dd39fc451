"""The simulator notices each deliberate defect of parts within a bounded number of seeds."""

from __future__ import annotations

import pytest

from .catching import check_caught
from .mutations import Mutation
from .part_mutations import all_part_mutations
from .simulation import run_seed

SEEDS = range(12_000, 12_060)

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("mutation", all_part_mutations(), ids=lambda mutation: mutation.name)
def test_sim_part_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails by an invariant of parts; without it the same seed passes."""
    failure = check_caught(mutation, run_seed, SEEDS)
    assert failure.what.startswith(("PART-1", "SEAL-1", "WHY-1", "FOLD-1")), failure.what
