"""The marks of accounts whose closed bills may have changed."""

import pytest

from tallymark_protocol.messages import AdjustmentLine, BillsAdjust, Mark, MarksClear, TotalChange
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.review_flags import Marks
from tallymark_store.fold.rules import VERSION, RaiseVersion

LATE = Mark(50, 50)


def test_a_mark_ends_with_the_last_of_its_causes() -> None:
    marks = Marks()
    for account, until_ns in ((1, 70), (1, 60), (2, 60)):
        marks.mark(account, LATE, 1, until_ns=until_ns)
    marks.mark(2, LATE, 2)
    marks.mark(2, LATE, 3, until_ns=60)
    assert marks.ends_of([1, 2]) == {1: 70}
    for account in (1, 3):
        marks.extend(account, 90, 4)
    assert (marks.ends_of([1, 2]), marks.due(3)) == ({1: 90}, None)
    marks.mark(None, LATE, 5)
    assert marks.ends_of([1, 2]) == {}


def test_forgetting_keeps_due_marks_and_distrusts_earlier_reads() -> None:
    marks = Marks()
    for account in (1, 2):
        marks.mark(account, LATE, 10)
    marks.clear(MarksClear(11, [1]), 12)
    marks.forget(20)
    assert (list(marks.accounts), marks.due_accounts) == ([2], {2})
    assert [marks.was_reviewed(1, as_of) for as_of in (12, 20)] == [True, False]
    marks.mark_again([1], 20, 40, 21)
    assert marks.due(1) is None
    marks.mark_again([1], 10, 40, 22)
    assert marks.due(1) == Mark(40, 40)


@pytest.mark.parametrize("marked", [1, None])
@pytest.mark.parametrize(("read_at", "stays_due"), [(10, True), (11, False)])
def test_an_adjustment_that_was_computed_before_a_change_is_reviewed_again(
    marked, read_at, stays_due
) -> None:
    """A change at offset 10 takes an earlier one back.

    A review after it finds no difference, and clears the mark.
    """
    fold = Fold(0)
    fold.put_rules(RaiseVersion(VERSION), 0, 0)
    fold.bills.marks.mark(marked, LATE, 10)
    line = AdjustmentLine("", TotalChange(1, "calls", 0, 100, None, None, 1, is_sealed=True), "", False, 0)
    fold.put_correction(BillsAdjust(read_at, [1], [line]), 11, 0)
    fold.put_correction(MarksClear(11, marked and [marked]), 12, 0)
    assert fold.bills.marks.due(1) == (LATE if stays_due else None)
