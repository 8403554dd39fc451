"""The marks of accounts whose closed bills may have changed."""

from tallymark_protocol.messages import Mark, MarksClear
from tallymark_store.fold.bill_marks import Marks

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
