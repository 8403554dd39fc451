"""Corrections among joins and an erasure, while everything fails."""

from __future__ import annotations

import pytest

from ..seeds import batches, further_batches
from .simulation import PROFILE


@pytest.mark.parametrize("seeds", [*batches(range(1)), *further_batches(range(1, 21), size=10, long=3)])
@pytest.mark.ci
def test_sim_corrections_among_joins_and_an_erasure(seeds: range) -> None:
    """Totals are those of a plain count, whichever of the three comes first."""
    assert PROFILE.check(seeds)["corrections"]
