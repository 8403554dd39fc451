"""Bills are those of the model, by every way out, whatever happens in which order."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches, further_batches
from .mutations import ALL
from .simulation import PROFILE, Options


def test_sim_a_short_history_of_bills() -> None:
    assert PROFILE.check([0], Options(count=2, rounds=3)).keys() >= {"send", "closings", "reports"}


@pytest.mark.parametrize(
    "seeds", [*batches(range(1, 2), pytest.mark.ci), *further_batches(range(100, 140), size=4, long=2)]
)
def test_sim_bills(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= {"move", "undo", "load", "correct", "settled_by_bill"}


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_bill_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_030), rule=mutation.what)
