"""Deliberate defects that let the order of arrival matter."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from tallymark_store.ledger.decisions import subscription_outcomes
from tallymark_store.ledger.recount import recounter
from tallymark_store.ledger.rules import timelines
from tallymark_store.ledger.rules.timelines import Derivation
from tallymark_store.ledger.updates import grant_changes

from ..mutation import Mutation, Patch
from .simulation import QUICK


def _end_trials_as_they_arrive() -> list[Patch]:
    original = Derivation._resolved

    def resolved(self: Derivation, fact: Any) -> Any:
        return original(self, replace(fact, trial_days=0))

    return [(Derivation, "_resolved", resolved)]


ALL = [
    Mutation(
        "keep_the_first_arrivals_day",
        "ORDER-1",
        QUICK,
        lambda: [(subscription_outcomes, "_derived_outcome", lambda *_: None)],
    ),
    Mutation("end_trials_as_they_arrive", "ORDER-1", QUICK, _end_trials_as_they_arrive),
    Mutation(
        "keep_windows_as_usage_arrives",
        "ORDER-1",
        QUICK,
        lambda: [(recounter, "changed_kept_windows", lambda *_: None)],
    ),
    Mutation(
        "refund_as_it_arrives",
        "ORDER-1",
        QUICK,
        lambda: [(grant_changes, "_backdate_amount", lambda *_, **__: None)],
    ),
    # All orders agree on this one, so only the model finds it.
    Mutation(
        "refill_all_with_a_restart",
        "ORDER-3",
        replace(QUICK, count=8, orders=1),
        lambda: [(timelines, "kept_months", lambda _: [])],
    ),
]
