"""The simulator notices each deliberate defect that breaks ALERT-1, within a bounded number of seeds."""

from __future__ import annotations

import pytest

from .alert_mutations import ALL
from .catching import check_caught
from .mutations import Mutation
from .simulation import run_seed

SEEDS = range(9_500, 9_530)

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_alert_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails with ALERT-1; without it the same seed passes."""
    check_caught(mutation, run_seed, SEEDS, rule="ALERT-1")
