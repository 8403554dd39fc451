"""Operations end by themselves while everything fails, and no export or sender sees a state between two
steps.
"""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches
from .mutations import ALL
from .simulation import PROFILE

CHANGING_STEPS = (
    "correction_apply correction_revert load_apply load_revert load_create ingest event_void account_join "
    "account_separate backdating_step "
    "join_settle adjustment_settle account_erase"
)


@pytest.mark.parametrize(
    "seeds",
    [
        *batches(range(1)),
        *batches(range(1, 4), pytest.mark.ci, size=3),
        *batches(range(100, 110), pytest.mark.long),
    ],
)
def test_sim_operations(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= {"operations", "exports", "reports"}


@pytest.mark.release
def test_sim_servers_are_killed_at_every_step() -> None:
    happened = PROFILE.check(range(100, 200))
    assert happened.keys() >= {
        "restored_unfinished",
        *(f"killed_at_{step}" for step in CHANGING_STEPS.split()),
    }


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_operation_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_030), rule=mutation.what)
