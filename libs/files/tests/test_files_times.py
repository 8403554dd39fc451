"""Times as people write them, and the order of day and month that a column shows."""

import datetime as dt
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_files.cells.columns import UnclearError
from tallymark_files.cells.times import OrderSearch, months_of, read_times, to_utc
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.zones import transitions

NOON = 1_796_040_000 * 10**9  # 2026-11-30T12:00Z
DAY = 86_400 * 10**9
MIDNIGHT = NOON - 12 * 3_600 * 10**9


def read(texts, **options):
    cells = pa.array(texts, pa.string())
    search = OrderSearch()
    search.look(cells)
    return read_times(cells, order_of=lambda: search.found("at"), **options)


def test_times_of_other_centuries_are_refused():
    """They need more than 64 bits, or lie below 0."""
    for text in (
        "2600-01-01",
        "2600-01-01T10:00:00Z",
        "01.01.2600",
        "1900-01-01",
        "01.01.1900",
        "0001-01-01",
        str(2**63 - 1),
    ):
        assert "outside 1970-01-01 to 2262-04-11" in read([text, "30.11.2026", "2026-11-30"]).problems[0]


def test_dates_that_contradict_each_other_are_asked_about():
    """If any of them has two readings."""
    with pytest.raises(UnclearError, match="12/01/2026"):
        read(["13/11/2026", "11/14/2026", "12/01/2026"])
    assert list(read(["13/11/2026", "14/11/2026", "11/15/2026"]).problems) == [2]
    with pytest.raises(InvalidRequestError, match="year first"):
        read(["26/11/28", "26/11/30"])


@pytest.mark.parametrize(
    ("text", "time_ns"),
    [
        ("2026-11-30T12:00:00Z", NOON),
        ("2026-11-30 12:00:00+00", NOON),
        ("2026-11-30T13:00+01:00", NOON),
        ("2026-11-30 12:00:00 UTC", NOON),
        ("2026-11-30 13:00:00 +0100", NOON),
        ("2026-11-30 12:00:00.123456789Z", NOON + 123_456_789),
        ("2026-11-30", MIDNIGHT),
        ("20261130", MIDNIGHT),
        ("2026/11/30", MIDNIGHT),
        ("20261130120000", NOON),
        ("20261130T120000Z", NOON),
        ("30.11.2026", MIDNIGHT),
        ("30.11.26 12:00", NOON),
        ("11/30/2026, 12:00 PM", NOON),
        ("11/30/2026 12:00 AM", MIDNIGHT),
        ("30 Nov 2026", MIDNIGHT),
        ("30. Dez 2026", MIDNIGHT + 30 * DAY),
        ("Nov 30, 2026 12:00", NOON),
        ("30/Nov/2026:13:00:00 +0100", NOON),
        ("Mon, 30 Nov 2026 12:00:00 GMT", NOON),
        ("[30/Nov/2026:13:00:00 +0100]", NOON),
        ("2026-11", MIDNIGHT - 29 * DAY),
        ("202611", MIDNIGHT - 29 * DAY),
        ("11/2026", MIDNIGHT - 29 * DAY),
        ("Nov 2026", MIDNIGHT - 29 * DAY),
        ("Dez. 2026", MIDNIGHT + DAY),
        ("1796040000", NOON),
        ("1796040000.5", NOON + 5 * 10**8),
        ("1796040000000", NOON),
        ("1796040000000000", NOON),
        (str(NOON), NOON),
    ],
)
def test_a_time_is_read_in_any_form(text, time_ns):
    """Alone, and among others."""
    for texts in ([text], [text, None, "2026-11-30"]):
        found = read(texts)
        assert (found.values[0], found.problems) == (time_ns, {})


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("2026-02-30", "no day 30"),
        ("2026-13-01", "no month 13"),
        ("soon", "is not a date"),
        ("2026-11-30 12:00 CET", "zone"),
        ("2026-11-30 25:00", "time of day"),
        ("12:00", "no date"),
        ("46356", "spreadsheet"),
        ("1234", "Unix time"),
        ("1969-12-31", "outside"),
        ("2300-01-01", "outside"),
        ("26-11-30", "four digits"),
    ],
)
def test_a_bad_time_is_a_problem_of_its_row_alone(text, words):
    """The other rows keep theirs."""
    found = read(["2026-11-30", text])
    assert words in found.problems[1]
    assert found.values[0] == MIDNIGHT


def test_one_clear_date_settles_the_order_for_all():
    """Without one, a person has to choose."""
    december = dt.datetime(2026, 12, 1, tzinfo=dt.UTC).timestamp() * 10**9
    assert read(["12/01/2026", "12/31/2026"]).values[0] == december
    assert read(["01/12/2026", "31/12/2026 10:00"]).values[0] == december
    assert read(["5/5/2026"]).problems == {}
    with pytest.raises(UnclearError, match="12 January or 1 December") as asked:
        read(["12/01/2026", "1/2/2026"])
    assert asked.value.option == "date_order"


def test_units_of_numbers_can_be_said():
    """As can a spreadsheet's numbers of days."""
    assert read(["1796040000"], unit="s").values[0] == NOON
    assert read(["46356.5"], unit="days").values[0] == NOON
    assert "not a date" in read(["1796040000"], unit="iso").problems[0]


@given(
    st.integers(0, 2**31),
    st.sampled_from(["Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Lord_Howe"]),
)
def test_clocks_are_read_as_the_standard_library_reads_them(seconds, name):
    """Also where they change: the first of two equal readings counts."""
    local = dt.datetime(1970, 1, 1) + dt.timedelta(seconds=seconds)  # noqa: DTZ001 - a clock's reading
    expected = local.replace(tzinfo=ZoneInfo(name)).timestamp()
    assert to_utc(np.array([seconds * 10**9]), transitions(name))[0] == expected * 10**9


def test_a_month_is_that_of_the_zone():
    """Late in November it is December in Tokyo."""
    times = np.array([MIDNIGHT + 23 * 3_600 * 10**9])
    assert months_of(times, transitions("UTC")) == 56 * 12 + 10
    assert months_of(times, transitions("Asia/Tokyo")) == 56 * 12 + 11
