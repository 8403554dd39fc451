"""Which parts of a closed line's adjustments a sender has, where a story can't choose the moment.

The line was closed with 100 at the time 1,000, and all of that was reported at 900.
"""

import pytest
from msgspec.structs import replace

from tallymark_alerts.senders.runs.carriers.division import Division, Figures
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import BilledRange, FinalTotal, LineSource, Settlement
from tallymark_protocol.rules.carriers import BY_SENDER, empty_adjustment, payable_of

LINE = FinalTotal(
    7, LineSource(1, "calls", 0), 0, 800, 1_000, int128.to_bytes(100), [BilledRange(7, 0, 800)], [], 0
)
FIGURES = Figures(
    reach_ns=0,
    is_all_in_reach=True,
    has_all_accounts=True,
    unit=1,
    due=0,
    planned=None,
    reported=100,
    reported_later=0,
    last_report_ns=900,
    last_gone_ns=0,
    recorded={},
    may_claim=True,
)


def adjustment(name, amount, changed=None, claimed_ns=0):
    empty = empty_adjustment(LINE, "calls")
    found = replace(empty, id=name, change=replace(empty.change, after=int128.to_bytes(100 + amount)))
    claim = {"settlement": Settlement(BY_SENDER, "ours"), "settled_ns": claimed_ns, "is_claim": True}
    return replace(found, changed=changed, **claim if claimed_ns else {})


def claimed_and_open(line, **figures):
    read, parts = Division(line, "calls", "ours", FIGURES._replace(**figures)).changes
    parts = [*(one for one in line.adjustments if one not in read), *parts]
    return tuple(
        sum(payable_of(one) for one in parts if bool(one.settlement) == own) for own in (True, False)
    )


def test_a_line_without_ranges_keeps_its_adjustment_for_the_bill():
    line = replace(LINE, ranges=[], adjustments=[adjustment("a", 30)])
    assert claimed_and_open(line) == (0, 30)


def test_a_sender_claims_only_the_late_usage_that_it_reaches():
    line = replace(LINE, adjustments=[adjustment("a", 37, (100, 700))])
    assert claimed_and_open(line, reach_ns=500, is_all_in_reach=False, due=30, planned=30) == (30, 7)


@pytest.mark.parametrize("amount", [80, -60])
@pytest.mark.parametrize("reach_ns", [500, 800])
def test_a_claim_that_a_crash_has_left_without_a_report_is_reopened_beyond_reach(amount, reach_ns):
    line = replace(LINE, adjustments=[adjustment("a", amount, (100, 200), claimed_ns=1_100)])
    assert claimed_and_open(line, reach_ns=reach_ns, is_all_in_reach=False) == (0, amount)


@pytest.mark.parametrize("reach_ns", [500, 800])
def test_only_the_claim_after_the_last_report_is_reopened(reach_ns):
    claims = [adjustment("a", 20, (100, 200), 1_100), adjustment("b", 80, (100, 200), 1_300)]
    reports = {"reported": 120, "reported_later": 20, "last_report_ns": 1_200}
    line = replace(LINE, adjustments=claims)
    assert claimed_and_open(line, reach_ns=reach_ns, is_all_in_reach=False, **reports) == (20, 80)


def test_a_reported_claim_stays_although_the_closed_usage_is_missing():
    line = replace(LINE, adjustments=[adjustment("a", 80, (100, 200), 1_100)])
    reports = {"reported": 80, "reported_later": 80, "last_report_ns": 1_200}
    assert claimed_and_open(line, reach_ns=800, is_all_in_reach=False, **reports) == (80, 0)
