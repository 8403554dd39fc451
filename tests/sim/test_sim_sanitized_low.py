"""The simulator's fixed seeds with the sanitized native core, first half: as `test_sim_seeds_low`, which has the quick ones."""

from __future__ import annotations

import pytest

from .sanitized import check

STEP = 100  # a process takes some seconds to start


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", range(100, 500, STEP))
def test_sim_sanitized_low(start: int) -> None:
    """No seed finds a broken invariant, nor an access to memory that isn't an array's own."""
    check(start, STEP)
