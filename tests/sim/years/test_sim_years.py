"""Bills, totals and balances stay right for years, while ended months move to files and stores fail."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import check_reproducible, further_batches
from .mutations import ALL
from .simulation import OCCASIONS, PROFILE, Options

_MOVED_MONTHS = {"month_files", "text_files", "cell_files", "starting_points", "files_stored_once"}
_OCCASIONS = {"erased_texts", "restores", "moves", "months_deleted", "reads_refused", "newcomers_refused"}
_OLD_CHANGES = {"old_late", "old_void", "old_backdate", "old_repeat_grant", "changes_refused"}
_STRIKES = {f"struck_in_{work}" for work in ("month_files", "cell_files", "starting_points", "deletions")}
_REPAIRS = {"month_files_installed", "confirmed_damage"}


@pytest.mark.ci
def test_sim_a_year_with_every_occasion() -> None:
    happened = PROFILE.check([3], Options(months=9, stores=3, occasions=OCCASIONS, closings=1.0))
    assert happened.keys() >= _MOVED_MONTHS | _OCCASIONS


@pytest.mark.parametrize("seeds", further_batches(range(100, 140), long=8))
def test_sim_years(seeds: range) -> None:
    """No seed breaks a rule, and the seeds reach all that the profile is for."""
    assert PROFILE.check(seeds).keys() >= _MOVED_MONTHS | _OCCASIONS | _OLD_CHANGES | _STRIKES | _REPAIRS


@pytest.mark.long
def test_sim_years_are_reproducible() -> None:
    """The seed has a move, whose folder lies on a real disk."""
    check_reproducible(PROFILE, range(73, 74))


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_year_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_030), rule=mutation.what)
