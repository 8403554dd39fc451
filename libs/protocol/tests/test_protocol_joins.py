"""The terms of joined accounts: whatever is joined and separated, each event counts for one account."""

import random

import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules import joins
from tallymark_protocol.rules.joins import Joins

ACCOUNTS = range(5)
UIDS = (7, 8)
END = 40


def owners(records, uid):
    """Return by account and time the accounts for which an event counts."""
    found, known = (
        {(account, time): [] for account in ACCOUNTS for time in range(END)},
        Joins(records.values()),
    )
    for owner in ACCOUNTS:
        contributions = known.contributions(owner, uid, [(0, END)])
        assert (contributions is not None) == (owner in known.changed(uid, [(0, END)]))
        for contribution in (
            [joins.Contribution(owner, [(0, END)], [0])] if contributions is None else contributions
        ):
            for start, end in contribution.pieces:
                for time in range(start, end):
                    found[contribution.account_id, time].append(owner)
    return found


@pytest.mark.parametrize("seed", range(30))
def test_each_event_counts_for_one_account_and_sealed_time_stays(seed):
    """Also where the bounds of changes go back and forth, as those of different partitions and billing days
    do.
    """
    rng, records = random.Random(seed), {}
    for step in range(30):
        account, other = rng.sample(ACCOUNTS, 2)
        bounds = {7: max(step + rng.randint(-4, 4), 0), 8: rng.choice((0, 0, step))}
        before = {uid: owners(records, uid) for uid in UIDS}
        if account in records and records[account].is_joined:
            records[account] = joins.separated(records[account], bounds, step, leaves_credits=False)
        else:
            try:
                joins.check_join(records, account, other)
            except InvalidRequestError:
                continue
            records[account] = joins.joined(records, account, other, bounds, grants=[], now_ns=step)
        into = {one: record.into_id for one, record in records.items() if record.is_joined}
        for uid in UIDS:
            for (one, time), found in owners(records, uid).items():
                assert len(found) == 1
                assert time >= bounds[uid] or found == before[uid][one, time]
                assert time < step + 4 or found == [into.get(one, one)]


def test_a_separation_without_sealed_periods_leaves_nothing():
    record = joins.joined({}, 1, 2, {7: 10}, grants=[], now_ns=0)
    # A later metric.
    assert Joins([record]).contributions(2, 9, [(0, TIME_END_NS)])[1] == (
        1,
        [(0, TIME_END_NS)],
        [0],
    )
    assert Joins([joins.separated(record, {7: 10, 9: 0}, 1, leaves_credits=False)]).accounts == frozenset()


def test_joins_are_bounded():
    records = {
        one: joins.joined({}, one, 0, {}, grants=[], now_ns=0) for one in range(1, joins.JOINED_MAX + 1)
    }
    with pytest.raises(InvalidRequestError, match="the limit for a cluster"):
        joins.check_join(records, 9_999, 0)
    records = {}
    for step in range(joins.TERMS_MAX):
        record = joins.joined(records, 1, 2, {7: 2 * step}, grants=[], now_ns=0)
        records[1] = joins.separated(record, {7: 2 * step + 1}, 0, leaves_credits=False)
    with pytest.raises(InvalidRequestError, match="the limit for an account"):
        joins.check_join(records, 1, 2)
