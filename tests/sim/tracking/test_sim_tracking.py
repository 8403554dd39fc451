"""Every tracked event counts once, and local takes pass no limit, whatever fails."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches, check_reproducible, further_batches
from ..world.loop import SECOND
from .mutations import ALL
from .simulation import PROFILE, Options


def test_sim_a_short_history_of_tracked_events() -> None:
    options = Options(count=1, stores=1, partitions=1, faults=False, disturbed_ns=SECOND // 4)
    assert PROFILE.check([0], options).keys() >= {"tracked", "local", "asked", "stored"}


@pytest.mark.parametrize(
    "seeds", [*batches(range(1, 3), pytest.mark.ci), *further_batches(range(100, 140), size=4)]
)
def test_sim_tracking(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= {"tracked", "local", "asked", "refused", "deaths"}


@pytest.mark.long
def test_sim_tracking_is_reproducible() -> None:
    check_reproducible(PROFILE, range(2))


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_tracking_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_030), rule=mutation.what)
