"""A partition's erased accounts, with the times of filed erasures and the ends of amounts."""

import random

import numpy as np
import pytest

from tallymark_protocol.messages import ErasureTimes
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.erased_accounts import NO_ENDS, NOBODY, AmountEnds, Erased


@pytest.mark.parametrize("limit", [1, 7, 500])
def test_pages_have_the_filed_erasures_in_order_also_after_a_checkpoint(limit):
    """Many erasures have the same time."""
    rng, erased, rows = random.Random(limit), NOBODY, []
    for offset in range(10):
        accounts = [rng.getrandbits(64) for _ in range(20)]
        new = [(rng.randrange(9), account, rng.randint(1, 99)) for account in accounts[:15]]
        requested, filed, finished = map(list, zip(*new, strict=True))
        erased = erased.plus(accounts * 2, offset).with_times(ErasureTimes(filed, requested, finished))
        rows += new
    erased, found, after = Erased.of_parts(erased.plus(accounts, 99).parts()), [], None
    while (page := erased.filed(limit, after)).account_ids:
        assert len(page.account_ids) <= limit
        found += zip(page.requested_ns, page.account_ids, page.finished_ns, strict=True)
        after = found[-1][:2]
    assert found == sorted(rows)
    assert (erased.end, erased.memory_bytes) == (10, 200 * 32)
    assert sorted(erased.filed(99, among=[*accounts, 5]).account_ids) == sorted(accounts[:15])


def test_a_set_without_times_has_the_parts_of_format_14():
    assert {name: part.tolist() for name, part in NOBODY.plus([7], 3).parts().items()} == {"erased": [[7, 3]]}


def test_an_account_keeps_its_first_end():
    ends = AmountEnds.of_pairs(NO_ENDS.plus([2**64 - 1, 3], 10).plus([3, 5], 20).pairs())
    accounts, wanted = [3, 4, 5, 2**64 - 1], [10, TIME_END_NS, 20, 10]
    assert [ends.of(one) for one in accounts] == ends.of_all(np.array(accounts, np.uint64)).tolist() == wanted
    assert (3 in ends, 4 in ends, 3 in NO_ENDS) == (True, False, False)
