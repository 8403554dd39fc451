"""The pure rules of the order of draws, and of rollover."""

import numpy as np

from tallymark import Rollover
from tallymark_core.layouts import Tranche as Fields
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_store.ledger.rules.draw_order import DrawCandidate, Rank, Tranche, split_cost
from tallymark_store.ledger.rules.rollover import rollover_after_window
from tallymark_store.ledger.storage.tranches import Tranches


def test_a_priority_decides_among_tranches_that_expire_together_and_before_the_end_of_the_window():
    plan = DrawCandidate(Rank(10, 0, 1, -2), [Tranche(10, 5), Tranche(30, 5)], used=0)
    gift = DrawCandidate(Rank(30, -40, 7, 0), [Tranche(30, 4)], 0)
    assert [split_cost(cost, [plan, gift]) for cost in (5, 8, 11)] == [[5, 0], [5, 3], [7, 4]]


def test_usage_draws_on_the_remaining_tranches_by_expiry_and_then_by_rank():
    plan = DrawCandidate(Rank(10, 0, 1, -2), [Tranche(10, 5), Tranche(30, 5)], used=3)
    prepaid, unlimited = (
        DrawCandidate(Rank(30, 0, 7, 0), [Tranche(30, 4)], 0),
        DrawCandidate(Rank(40, 0, 0, -1), [Tranche(40, UNLIMITED)], 9),
    )
    add_on = DrawCandidate(Rank(10, 0, 2, -3), [Tranche(10, 1)], 0)
    offers = [unlimited, prepaid, add_on, plan]
    assert [split_cost(cost, offers) for cost in (2, 4, 9, 99)] == [
        [0, 0, 0, 2],
        [0, 0, 1, 3],
        [0, 1, 1, 7],
        [87, 4, 1, 7],
    ]


def test_an_own_amount_that_lapses_is_used_before_carried_amounts_but_not_in_folded_months():
    def left(rollover, *, is_by_expiry):
        return rollover_after_window(
            ((4, 50),), rollover, own=20, used=30, months=1, is_by_expiry=is_by_expiry
        )

    assert left(None, is_by_expiry=True) == left(Rollover(months=1), is_by_expiry=True) == ((3, 40),)
    assert left(None, is_by_expiry=False) == ((3, 20),)
    assert left(Rollover(months=1), is_by_expiry=False) == ((1, 20), (3, 20))


def test_tranches_stay_with_their_grants_while_others_are_forgotten():
    tranches, expected = Tranches(), {}
    for number in range(1_500):
        row = number * 7 % 400
        tranches.forget(row)
        expected[row] = [number + position for position in range(1 + number % 3)]
        tranches.put(row, row, [Tranche(expires_ns, 1) for expires_ns in expected[row]], 1)
    table, starts = tranches.native["tranches"], tranches.native["tranche_starts"]
    for row, expiries in expected.items():
        own = table[starts[row] - 1 :][: len(expiries)]
        assert own[:, Fields.EXPIRES_NS].tolist() == expiries
        assert np.flatnonzero(own[:, Fields.IS_LAST]).tolist() == [len(expiries) - 1]
    assert len(table) < 2_000
