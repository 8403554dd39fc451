"""Dated calls, payments, refunds and usage give the same balances and bills in any order."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from ..mutation import Mutation, check_caught
from ..seeds import further_batches
from .mutations import ALL
from .simulation import PROFILE, QUICK

_STEPS = {"plan", "trial", "quantity", "cancellation", "pause", "restarts", "modelled_bills"}
_STEPS |= {"payments", "refunds"}


@pytest.mark.ci
def test_sim_a_few_histories_in_any_order() -> None:
    assert PROFILE.check([0], QUICK).keys() >= {"plan", "payments", "events"}


@pytest.mark.parametrize("seeds", further_batches(range(100, 150), size=5))
def test_sim_500_histories_in_any_order(seeds: range) -> None:
    assert PROFILE.check(seeds, replace(QUICK, count=10)).keys() >= _STEPS


@pytest.mark.parametrize("seeds", further_batches(range(200, 212), size=3))
def test_sim_arrivals_while_bills_close_and_stores_fail(seeds: range) -> None:
    assert PROFILE.check(seeds).keys() >= {"plan", "payments", "adjustments"}


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_arrival_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_060), rule=mutation.what)
