"""Each acknowledged change has one audit log entry, and its answer the right counts, while servers are
killed.
"""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import batches, further_batches
from .mutations import ALL
from .simulation import PROFILE


@pytest.mark.parametrize(
    "seeds", [*batches(range(1), pytest.mark.ci), *further_batches(range(100, 160), size=10)]
)
def test_sim_audit(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= {"entries", "lost_answers"}


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_audit_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_060), rule=mutation.what)
