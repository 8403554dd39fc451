"""A recovery without any copy issues no number again that a lost version of a plan has had."""

from __future__ import annotations

import pytest

from tallymark import Allowance, Plan

from .test_sim_recovery_cases import Case, case

__all__ = ["case"]


def plan(code: str, amount: int) -> Plan:
    return Plan(code, {"api": Allowance(amount)})


@pytest.mark.ci
def test_versions_without_subscribers_are_skipped(case: Case) -> None:
    """A plan that is lost as a whole skips them too, after other changes and another recovery."""
    plans, snapshot = case.client.plans, case.outage.snapshot()
    assert case.do(plans.update(plan("pro", 2_000))).version == 2
    assert case.do(plans.create(plan("team", 5))).version == 1
    case.lose(snapshot, has_copies=False)
    assert "the next version of each plan is 10002" in case.recover()
    assert [case.do(plans.update(plan("pro", amount))).version for amount in (3, 4)] == [10_002, 10_003]
    case.lose(None)
    case.recover()
    assert case.do(plans.create(plan("team", 7))).version == 10_002
    assert [one.version for one in case.do(plans.versions("pro"))] == [1, 10_002, 10_003]
    assert (case.left("pro", "api", ["acme"]), case.left("team", "api", ["globex"])) == ({4}, {7})
