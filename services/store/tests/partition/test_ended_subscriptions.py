"""Whether an account has a plan in a period, which is answered without its timelines once it has left."""

from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.phases import Phase
from tallymark_store.ledger.storage.subscriptions import Subscriptions


def with_plan(subscriptions):
    return [start for start in range(0, 60, 10) if subscriptions.has_plan(7, Period(start, start + 10))]


def test_an_account_has_a_plan_until_its_last_group_ends_and_again_when_it_returns():
    subscriptions = Subscriptions()
    subscriptions.apply_change(TimelineChange(7, "base", 10, [Phase(0, 10, "pro"), Phase(1, 20)]), 1)
    subscriptions.apply_change(TimelineChange(7, "voice", 10, [Phase(2, 10, "calls"), Phase(3, 31)]), 2)
    assert with_plan(subscriptions) == with_plan(Subscriptions(subscriptions.encode(3))) == [10, 20, 30]
    subscriptions.apply_change(TimelineChange(7, "base", 50, [Phase(4, 50, "pro")]), 3)
    assert with_plan(subscriptions) == [10, 20, 30, 50]


def test_a_cancellation_that_is_rolled_back_ends_nothing():
    subscriptions = Subscriptions()
    subscriptions.apply_change(TimelineChange(7, "base", 30, [Phase(0, 30, "pro")]), 1)
    subscriptions.apply_change(TimelineChange(7, "base", 40, [Phase(1, 40)]), 2)
    assert with_plan(subscriptions) == [30]
    subscriptions.roll_back(2)
    assert with_plan(subscriptions) == [30, 40, 50]
