"""The simulator catches each deliberate defect within a bounded number of seeds."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from . import alert_mutations, damage_mutations, mutations, part_mutations
from .simulation import PROFILE

pytestmark = pytest.mark.ci


def test_sim_mutations_are_many() -> None:
    """There are enough mutations, and each names the rule that it breaks."""
    assert len(mutations.ALL) >= 12
    assert all(mutation.what for mutation in mutations.ALL)


@pytest.mark.parametrize("mutation", mutations.ALL, ids=lambda mutation: mutation.name)
def test_sim_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(9_000, 9_060))


@pytest.mark.parametrize("mutation", alert_mutations.ALL, ids=lambda mutation: mutation.name)
def test_sim_alert_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(9_500, 9_530), rule="ALERT-1")


@pytest.mark.long
@pytest.mark.parametrize("mutation", damage_mutations.ALL, ids=lambda mutation: mutation.name)
def test_sim_damage_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(13_000, 13_100), rule=mutation.what)


@pytest.mark.parametrize("mutation", part_mutations.ALL, ids=lambda mutation: mutation.name)
def test_sim_part_mutation_is_caught(mutation: Mutation) -> None:
    failure = check_caught(mutation, PROFILE, range(12_000, 12_060))
    assert failure.what.startswith(("PART-1", "SEAL-1", "WHY-1", "FOLD-1")), failure.what
