"""How far the settings of retention let the horizons move."""

import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.bill_periods import month_bounds
from tallymark_protocol.periods.horizons import NO_HORIZONS, Horizons
from tallymark_protocol.rules.retention import Retention, check_retention, due_horizons, longest

JANUARY = 2027 * 12
CLOSED = frozenset(range(JANUARY, JANUARY + 16))  # until April 2028
MAY_NS = month_bounds(JANUARY + 16).start_ns


@pytest.mark.parametrize(
    ("retention", "expected"),
    [
        (Retention(), NO_HORIZONS),
        (Retention(3, 0), Horizons(JANUARY + 13, 0)),
        (Retention(0, 13), Horizons(JANUARY + 3, JANUARY + 3)),
        (Retention(3, 13), Horizons(JANUARY + 13, JANUARY + 3)),
        (Retention(3, 17), Horizons(JANUARY + 13, 0)),
    ],
)
def test_the_last_closed_months_are_kept(retention: Retention, expected: Horizons) -> None:
    assert due_horizons(retention, CLOSED, MAY_NS) == expected


def test_only_months_that_count_move_the_horizons() -> None:
    """Neither a clock that is years ahead nor an idle month does. A clock that is behind holds them back."""
    retention = Retention(3, 13)
    assert due_horizons(retention, CLOSED, 2 * MAY_NS) == Horizons(JANUARY + 13, JANUARY + 3)
    assert due_horizons(retention, CLOSED - {JANUARY + 5}, MAY_NS) == Horizons(JANUARY + 13, JANUARY + 2)
    assert due_horizons(retention, CLOSED, MAY_NS - 1) == Horizons(JANUARY + 12, JANUARY + 2)


def test_nothing_is_sealed_that_is_needed() -> None:
    august_ns = month_bounds(JANUARY + 7).start_ns
    found = due_horizons(Retention(3, 13), CLOSED, MAY_NS, august_ns)
    assert found == Horizons(JANUARY + 5, JANUARY + 3)
    assert due_horizons(Retention(3, 13), CLOSED, MAY_NS, 0) == NO_HORIZONS
    assert found.sealed_ns <= august_ns < Horizons(JANUARY + 6).sealed_ns


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([(3, 13), (6, 24)], (6, 24)),
        ([(3, 13), (0, 24)], (0, 24)),
        ([(3, 13), (3, 0)], (3, 0)),
        ([(3, 13), (0, 0)], (0, 0)),
        ([], (0, 0)),
    ],
)
def test_the_longest_settings_of_the_stores_hold(settings: list, expected: tuple) -> None:
    assert longest(Retention(*one) for one in settings) == expected


@pytest.mark.parametrize(
    ("retention", "message"),
    [
        (Retention(2, 0), r"retain_daily_months must be 0 \(off\) or 3 to 600, not 2: late events"),
        (Retention(0, 10), r"retain_months must be 0 \(off\) or 13 to 600, not 10: a yearly term"),
        (Retention(0, -1), "not -1$"),
        (Retention(24, 13), r"retain_daily_months \(24\) must not exceed retain_months \(13\)"),
    ],
)
def test_settings_that_are_too_short_or_contradict_each_other_are_refused(
    retention: Retention, message: str
) -> None:
    with pytest.raises(InvalidRequestError, match=message):
        check_retention(retention)
