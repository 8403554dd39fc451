"""KEY-1 holds while keys change and everything fails, and the simulator catches each defect that breaks
it.
"""

from __future__ import annotations

import re

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches
from .mutations import ALL
from .simulation import PROFILE


@pytest.mark.parametrize("seeds", [*batches(range(8)), *batches(range(8, 200), pytest.mark.long, size=200)])
def test_no_call_is_answered_that_its_key_does_not_cover(seeds: range) -> None:
    """Keys open what they cover, and nothing else."""
    outcomes = PROFILE.check(seeds)
    assert outcomes["answered"] > 4 * len(seeds)
    assert outcomes["refused"] > 10 * len(seeds)
    assert not outcomes["failed"]


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_key_mutation_is_caught(mutation: Mutation) -> None:
    failure = check_caught(mutation, PROFILE, range(20), rule=mutation.what)
    assert re.search(r"KEY-1: c\d showed .* and got an answer", failure.what)
