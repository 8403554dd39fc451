"""The review flags of accounts whose closed bills may have changed."""

import pytest

from tallymark_protocol.messages import AdjustmentLine, BillsAdjust, ReviewFlag, ReviewFlagsClear, TotalChange
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.review_flags import ReviewFlags
from tallymark_store.fold.rules import VERSION, RaiseVersion

LATE = ReviewFlag(50, 50)


def test_a_flag_ends_with_the_last_of_its_causes() -> None:
    flags = ReviewFlags()
    for account, until_ns in ((1, 70), (1, 60), (2, 60)):
        flags.flag(account, LATE, 1, until_ns=until_ns)
    flags.flag(2, LATE, 2)
    flags.flag(2, LATE, 3, until_ns=60)
    assert flags.flag_end_times([1, 2]) == {1: 70}
    for account in (1, 3):
        flags.extend(account, 90, 4)
    assert (flags.flag_end_times([1, 2]), flags.due(3)) == ({1: 90}, None)
    flags.flag(None, LATE, 5)
    assert flags.flag_end_times([1, 2]) == {}


def test_forgetting_keeps_due_flags_and_distrusts_earlier_reads() -> None:
    flags = ReviewFlags()
    for account in (1, 2):
        flags.flag(account, LATE, 10)
    flags.clear(ReviewFlagsClear(11, [1]), 12)
    flags.forget(20)
    assert (list(flags.accounts), flags.due_accounts) == ([2], {2})
    assert [flags.was_reviewed(1, as_of) for as_of in (12, 20)] == [True, False]
    flags.flag_again([1], 20, 40, 21)
    assert flags.due(1) is None
    flags.flag_again([1], 10, 40, 22)
    assert flags.due(1) == ReviewFlag(40, 40)


@pytest.mark.parametrize("flagged", [1, None])
@pytest.mark.parametrize(("read_at", "stays_due"), [(10, True), (11, False)])
def test_an_adjustment_that_was_computed_before_a_change_is_reviewed_again(
    flagged, read_at, stays_due
) -> None:
    """A change at offset 10 takes an earlier one back.

    A review after it finds no difference, and clears the flag.
    """
    fold = Fold(0)
    fold.put_rules(RaiseVersion(VERSION), 0, 0)
    fold.bills.flags.flag(flagged, LATE, 10)
    line = AdjustmentLine("", TotalChange(1, "calls", 0, 100, None, None, 1, is_sealed=True), "", False, 0)
    fold.put_correction(BillsAdjust(read_at, [1], [line]), 11, 0)
    fold.put_correction(ReviewFlagsClear(11, flagged and [flagged]), 12, 0)
    assert fold.bills.flags.due(1) == (LATE if stays_due else None)
