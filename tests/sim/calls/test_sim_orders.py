"""The search for an order of calls accepts what may have happened, and nothing else."""

from __future__ import annotations

import pytest

from .account_model import Account
from .orders import NEVER_NS, NOTHING, UNANSWERED, Deed, is_explained
from .usage_calls import Ingest, MakeGrant, ReadTotal, Take

RATES = {"calls": 1}
TAKE = Take(1, "calls", 1, None)
GRANT = MakeGrant(1, 5, "g")
READ = ReadTotal(1, "calls")
EVENT = Ingest(1, [("calls", 1, None)])


def explained(events: int, entitlement: tuple[int, int, int, int], *deeds: Deed, allowance: int = 1) -> bool:
    return is_explained(
        list(deeds), Account(RATES, allowance), {"calls": (events, 0), "entitlement": entitlement}
    )


def test_sim_orders_one_of_two_gets_the_last_one() -> None:
    """Of two takes at the same time one is told yes, and it doesn't matter which."""
    yes, too, no = (Deed(TAKE, 0, 10, answer) for answer in ((True, 0), (True, 0), (False, 0)))
    assert explained(1, (0, 1, 0, 0), no, yes)
    assert not explained(1, (0, 1, 0, 0), yes, too)
    assert not explained(2, (0, 2, 0, 0), yes, no)


def test_sim_orders_respect_time() -> None:
    """A call that was answered before another one began comes first."""
    assert explained(1, (0, 1, 0, 0), Deed(EVENT, 0, 10, (1, 0, 0)), Deed(READ, 5, 15, (0, 0)))
    assert not explained(1, (0, 1, 0, 0), Deed(EVENT, 0, 10, (1, 0, 0)), Deed(READ, 11, 15, (0, 0)))


@pytest.mark.parametrize(("events", "is_right"), [(0, True), (1, True), (2, False)])
def test_sim_orders_of_an_unanswered_call(events: int, is_right: bool) -> None:
    """An unanswered call has happened once or never, perhaps long after a later one."""
    left = 1 - min(events, 1)
    deeds = [Deed(EVENT, 0, NEVER_NS, UNANSWERED), Deed(READ, 20, 30, (0, 0))]
    assert explained(events, (left, events, 0, 0), *deeds) is is_right


def test_sim_orders_without_what_has_not_happened() -> None:
    """The service has said that the call had no effect."""
    assert explained(0, (1, 0, 0, 0), Deed(EVENT, 0, 10, NOTHING))
    assert not explained(1, (0, 1, 0, 0), Deed(EVENT, 0, 10, NOTHING))


def test_sim_orders_matter_for_what_is_used() -> None:
    """Usage before the grant is beyond what the account has, and usage behind it is the grant's."""
    deeds = [Deed(EVENT, 0, 10, (1, 0, 0)), Deed(GRANT, 0, 10, True)]
    assert explained(1, (5, 0, 0, 1), *deeds, allowance=0)
    assert explained(1, (4, 1, 0, 0), *deeds, allowance=0)
    assert not explained(1, (5, 0, 0, 0), *deeds, allowance=0)
