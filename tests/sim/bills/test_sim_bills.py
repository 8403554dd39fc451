"""Bills are those of the model, by every way out, whatever happens in which order."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import further_batches
from .mutations import ALL
from .simulation import ONLY_BILLS, OUTAGES, PROFILE, Options

_STEPS = {"move", "undo", "load", "correct", "settled_by_bill"}


def test_sim_a_short_history_of_bills() -> None:
    assert PROFILE.check([0], Options(count=2, rounds=3, **ONLY_BILLS)).keys() >= {
        "send",
        "closings",
        "reports",
    }


@pytest.mark.ci
def test_sim_bills_while_stores_fail() -> None:
    assert PROFILE.check([1], Options(**ONLY_BILLS)).keys() >= _STEPS


@pytest.mark.ci
def test_sim_a_short_history_of_spend_and_balances() -> None:
    options = Options(count=2, rounds=3, stores=1, faults=False, sender=False, metrics=("sum", "count"))
    assert PROFILE.check([4], options).keys() >= {
        "lowered_rates",
        "spend_rows",
        "entry_used",
        "roll_forwards",
    }


@pytest.mark.parametrize("seeds", further_batches(range(100, 140), size=4, long=2))
def test_sim_bills(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= _STEPS | {"spend_rows", "entry_correction"}


@pytest.mark.parametrize("seeds", further_batches(range(300, 340), size=4))
def test_sim_bills_and_credit_notes_compete_with_a_sender(seeds: range) -> None:
    carriers = {"settled_by_bill", "settled_by_credit_note", "settled_by_sender"}
    assert PROFILE.check(seeds, OUTAGES).keys() >= carriers | {"sender_refused", "sender_killed"}


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_bill_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_030), rule=mutation.what)
