"""After etcd is lost or goes back, a recovery gives every account the model's bills and entitlements."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import further_batches
from .mutations import ALL
from .simulation import PROFILE, Options


@pytest.mark.ci
def test_sim_a_short_history_with_recoveries() -> None:
    assert PROFILE.check([1], Options(count=1, rounds=3, stores=1)).keys() >= {
        "put_back",
        "closings",
    }


@pytest.mark.parametrize("seeds", further_batches(range(100, 124), size=4, long=2))
def test_sim_recovery(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= {"emptied", "put_back", "early_starts", "writers_killed"}


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_recovery_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_060), rule=mutation.what)
