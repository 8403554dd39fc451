"""The daily growth that samples show, and the file that keeps them."""

import datetime as dt

import pytest

from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.capacity import samples
from tallymark_store.capacity.forecast import daily_growth, days_until
from tallymark_store.capacity.samples import Sample, Samples


def growths(size_on, days, first=4, step=1):
    """Return the growth that each day finds."""
    series = [(float(day), size_on(day)) for day in range(0, days, step)]
    return [daily_growth(series[max(end - 160, 0) : end]) for end in range(first, len(series) + 1)]


def tooth(day):
    """Return a size that rises by 1,000 on each day of a month, and falls at its end."""
    return 1_000 * (dt.date(2027, 1, 1) + dt.timedelta(day)).day


def test_three_days_make_a_forecast():
    """One day's change could be an import."""
    assert growths(lambda day: 100 * day, 4, first=1) == [None, None, None, 100]


def test_steady_growth_is_found_on_every_day():
    """The monthly comparison takes over from the weekly one without a jump."""
    assert set(growths(lambda day: 5_000 + 100 * day, 200)) == {100}


@pytest.mark.parametrize("imported", [1, 2, 20, 70, 130])
def test_one_import_is_no_growth(imported):
    """The import is larger than all growth."""
    assert set(growths(lambda day: 100 * day + 10**6 * (day >= imported), 200)) == {100}


def test_a_monthly_sawtooth_is_no_growth():
    """With two whole months to compare, only the growth beneath it is found."""
    assert max(growths(tooth, 240, first=63)) == 0
    assert all(60 <= found <= 150 for found in growths(lambda day: tooth(day) + 100 * day, 240, first=94))


def test_growth_in_monthly_steps_is_found():
    """Each closing adds its bills on one day. A test clock may also stop only once a month."""
    assert set(growths(lambda day: 3_100 * (day // 31), 200, first=94)) == {100}
    assert set(growths(lambda day: 100 * day, 400, step=31)) == {100}


def test_a_test_clock_that_stops_around_each_midnight_of_the_month():
    """A month's usage arrives within two hours, between two samples."""
    series = [(0.0, 0)]
    for month in range(1, 13):
        end = (dt.date(2027 + month // 12, month % 12 + 1, 1) - dt.date(2027, 1, 1)).days
        series += [(end - 1 / 24, 3_100 * (month - 1)), (end + 1 / 24, 3_100 * month)]
        assert month < 2 or daily_growth(series) <= 100
        assert month < 5 or daily_growth(series) == 100


def test_new_growth_is_found_within_a_week():
    """It doesn't wait for the months to show it, also on top of a sawtooth."""
    found = growths(lambda day: tooth(day) + 9_000 * max(day - 160, 0), 166)
    assert found[-1] == pytest.approx(9_000, rel=0.05)


def test_the_days_that_are_left():
    """What doesn't grow lasts for ever, unless it is full."""
    assert [days_until(*one) for one in ((950, 100.0), (950, 0.0), (950, None), (0, None))] == [
        9,
        None,
        None,
        0,
    ]


def test_samples_are_bounded_and_forget_a_wrong_clock():
    """A clock that was ahead has dated samples in the future."""
    found = Samples()
    for day in (*range(500), 9_000, 500):
        assert found.is_due(day * DAY_NS)
        found = found.plus(Sample(day * DAY_NS, day, 0, 0))
    assert not found.is_due(500 * DAY_NS + 1)
    assert [one.memory_bytes for one in found.days[-2:]] == [499, 500]
    assert len(found.days) <= 160


def test_a_damaged_file_has_no_samples():
    """No forecast is worth a store that doesn't start."""
    disk, saved = MemoryDisk(), Samples((Sample(1, 2, 3, 4),), has_fitted=True)
    assert samples.load_samples(disk) == Samples()
    samples.save_samples(disk, saved)
    assert samples.load_samples(disk) == saved
    disk.open(samples.NAME).write(9, [b"\xff"])
    assert samples.load_samples(disk) == Samples()
