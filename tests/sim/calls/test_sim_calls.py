"""Calls of the SDK that meet while everything fails: some order explains what the service says, for every
account.
"""

from __future__ import annotations

import pytest

from tallymark_store.replication.leased_keys import CREATING_MAX

from ..mutation import Mutation, check_caught
from ..seeds import batches, check_reproducible, further_batches
from .many_partitions import costs_of
from .mutations import ALL
from .simulation import PROFILE


@pytest.mark.parametrize(
    "seeds",
    [
        *batches(range(2)),
        *batches(range(2, 8), pytest.mark.ci),
        *further_batches(range(8, 60)),
        *batches(range(1_000, 3_000), pytest.mark.release, size=100),
    ],
)
def test_sim_calls(seeds: range) -> None:
    """No seed finds an account whose calls no order explains."""
    PROFILE.check(seeds)


@pytest.mark.parametrize(
    "seeds", [*batches(range(1), pytest.mark.ci), *batches(range(1, 20), pytest.mark.release)]
)
def test_sim_calls_are_reproducible(seeds: range) -> None:
    check_reproducible(PROFILE, seeds)


@pytest.mark.ci
def test_sim_many_partitions() -> None:
    """Heartbeats share bundles, and a failover creates each leader key once, a bounded number at a time."""
    few, many = costs_of(6), costs_of(64)
    assert many.bundles <= 1.5 * few.bundles
    assert many.attempts == many.orphaned > CREATING_MAX
    assert many.attempts_at_once == CREATING_MAX


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_call_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_100))
