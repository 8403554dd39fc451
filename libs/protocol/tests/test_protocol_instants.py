"""A period made of datetimes."""

import copy
import datetime as dt
import pickle

import msgspec
import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import Period, to_ns

START = dt.datetime(2026, 12, 1, tzinfo=dt.UTC)
END = dt.datetime(2026, 12, 31, 23, tzinfo=dt.timezone(dt.timedelta(hours=-1)))
PERIOD = Period(to_ns(START), to_ns(END))


@pytest.mark.parametrize(
    "made",
    [
        Period(start=START, end=END),
        Period(START, END),
        Period(END.astimezone(dt.UTC).replace(month=12, day=1, year=2026, hour=0), end=END),
        Period(start="2026-12-01T00:00:00Z", end=to_ns(END)),
        Period(start_ns=to_ns(START), end_ns=to_ns(END)),
    ],
)
def test_a_period_is_made_of_datetimes(made):
    """A period takes datetimes by name and by position."""
    assert made == PERIOD
    assert (type(made.start_ns), type(made.end_ns)) == (int, int)
    assert (made.start, made.end) == (START, END)
    assert hash(made) == hash(PERIOD)


def test_a_period_can_be_copied_and_sent():
    """A period can be copied and pickled."""
    assert copy.deepcopy(PERIOD) == PERIOD
    assert pickle.loads(pickle.dumps(PERIOD)) == PERIOD
    assert msgspec.structs.replace(PERIOD, start_ns=5) == Period(5, PERIOD.end_ns)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(PERIOD), type=Period) == PERIOD


@pytest.mark.parametrize(
    ("bounds", "words"),
    [
        ((START.replace(tzinfo=None), END), r"no time zone: .* datetime\(2026, 12, 1, tzinfo=timezone.utc\)"),
        ((START, END.replace(tzinfo=None)), "no time zone"),
        ((START.date(), END), r"local_period\(start, end\)"),
        ((END, START), "before its start"),
        ((START, 1.5), "float"),
        ((START, True), "not a valid instant"),
        (("2026-12-01", END), "form"),
    ],
)
def test_bounds_that_are_no_instants(bounds, words):
    """A bound that is no instant gives an error that says what to write instead."""
    with pytest.raises(InvalidRequestError, match=words):
        Period(*bounds)
    with pytest.raises(InvalidRequestError, match=words):
        Period(start=bounds[0], end=bounds[1])


@pytest.mark.parametrize(("time", "unit"), [(1_797_800_000, "seconds"), (1_797_800_000_000, "milliseconds")])
def test_bounds_in_another_unit_are_refused(time, unit):
    """`Period(start=…, end=…)` of Unix seconds was a moment of January 1970, and the total of it 0."""
    for make in (
        lambda: Period(start=time - 10, end=time),
        lambda: Period.between(time - 10, time),
        lambda: Period(START, time),
    ):
        with pytest.raises(InvalidRequestError, match=f"seems to be in {unit}: pass nanoseconds"):
            make()
    early = dt.datetime(1970, 1, 1, 0, 25, tzinfo=dt.UTC)
    assert Period(start=early, end=START) == Period(to_ns(early), to_ns(START))  # a datetime is no mistake


def test_a_period_has_two_bounds():
    """A missing bound, or one given twice, gives a TypeError."""
    for names in ({}, {"start": START}, {"start": START, "start_ns": 5, "end": END}):
        with pytest.raises(TypeError, match="a start and an end"):
            Period(**names)
