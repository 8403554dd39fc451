import datetime as dt

import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import CallOrder, ClockAdvance
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.rules.clock_times import clock_ns, target_ns


@pytest.mark.parametrize(
    ("now", "months", "days", "expected"),
    [
        ("2027-01-31T10:00:00Z", 1, 0, "2027-02-28T10:00:00Z"),
        ("2027-12-31T10:00:00Z", 2, 1, "2028-03-01T10:00:00Z"),
        ("2027-03-01", 14, 0, "2028-05-01T00:00:00Z"),
        (dt.date(2027, 3, 1), 0, 0, "2027-03-01T00:00:00Z"),
    ],
)
def test_months_count_first_and_end_on_a_shorter_months_last_day(now, months, days, expected):
    assert rfc3339(target_ns(ClockAdvance(CallOrder(), months, days * DAY_NS), clock_ns(now))) == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"months": -1},
        {"months": 2**63 - 1},
        {"months": 125},
        {"by_ns": 2**63 - 1},
        {"to_ns": -(2**63)},
        {"months": 12},
    ],
)
def test_a_move_out_of_bounds_is_refused(fields):
    with pytest.raises(InvalidRequestError):
        target_ns(ClockAdvance(CallOrder(), **fields), clock_ns("2199-06-01"))


@pytest.mark.parametrize("time", ["1999-12-31", "2027-02-30", "2027-03-01T00:00", 1_800_000_000, None])
def test_a_start_that_is_no_time_of_a_test_clock_is_refused(time):
    with pytest.raises(InvalidRequestError):
        clock_ns(time)
