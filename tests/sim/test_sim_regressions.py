"""Seeds that have found a defect. A seed that fails in `make test-long` gets a test here, named after the defect."""

from __future__ import annotations

import pytest

from .calls import simulation as calls
from .stores import simulation as stores

pytestmark = pytest.mark.ci


def test_sim_an_early_offer() -> None:
    """A store that led again while it was still starting offered a snapshot without its archive."""
    stores.PROFILE.check([2_023])


def test_sim_an_unanswered_take_for_a_new_name() -> None:
    """An unanswered `take` was not taken back if the client had to learn the number of the account's name first."""
    calls.PROFILE.check([40], calls.Options(scripts=("refusals", "takes"), names=True))
