"""The window of a partition's newest records, against a plain list."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tallymark_alerts.filters import Filter
from tallymark_alerts.window import Window
from tallymark_protocol.messages import AlertRecord
from tallymark_protocol.values.partitions import Partitioning

from .alerts_fakes import record

ACCOUNTS = st.integers(0, 5)
METRICS = st.sampled_from(["a", "b", "c"])
FILTERS = st.builds(
    lambda accounts, metrics: Filter(accounts, metrics, Partitioning(4)), st.sets(ACCOUNTS), st.sets(METRICS)
)


def window_of(count: int, *, start: int = 0, records_max: int = 100) -> Window:
    """A window of records of account 1."""
    window = Window(0, start, records_max)
    window.append([record(0, position) for position in range(start, start + count)])
    return window


@given(
    st.integers(0, 10),
    st.integers(1, 20),
    st.lists(st.lists(st.tuples(ACCOUNTS, METRICS), max_size=12), max_size=8),
    st.lists(st.tuples(FILTERS, st.integers(0, 60), st.integers(1, 8)), min_size=1, max_size=8),
)
def test_it_finds_what_a_look_at_all_does(
    start: int,
    records_max: int,
    batches: list[list[tuple[int, str]]],
    questions: list[tuple[Filter, int, int]],
) -> None:
    """The window finds the same records as a search of all, for any filter, position and limit, after any
    appends.
    """
    window = Window(0, start, records_max)
    everything: list[AlertRecord] = []
    for batch in batches:
        position = start + len(everything)
        records = [record(0, position + k, account, metric) for k, (account, metric) in enumerate(batch)]
        window.append(records)
        everything += records
        assert window.end == start + len(everything)
        assert len(window) == window.end - window.start <= records_max
        assert window.end - window.start >= min(len(everything), records_max - max(records_max // 8, 1) + 1)
    for wanted, ahead, limit in questions:
        position = min(window.start + ahead, window.end)
        found, after = window.find(wanted, position, limit)
        matching = [one for one in everything[position - start :] if wanted.matches(one)]
        assert found == matching[:limit]
        if not wanted.is_all:
            # Past what doesn't match, and before the first match that there was no space for.
            assert after == (found[-1].position + 1 if len(found) == limit else window.end)
        else:
            assert after == position + len(found)


@given(st.integers(0, 30), st.integers(0, 12))
def test_only_what_goes_on_is_missing(first: int, count: int) -> None:
    """Records that the window has are skipped; a gap is refused."""
    window = window_of(10, start=5)
    records = [record(0, position) for position in range(first, first + count)]
    missing = window.missing(records)
    if records and first > 15:
        assert missing is None
    else:
        assert list(missing or []) == [one for one in records if one.position >= 15]


@pytest.mark.parametrize(
    "records",
    [
        [record(0, 15), record(0, 17)],
        [record(0, 15), record(0, 15)],
        [record(0, 16), record(0, 15)],
        [record(1, 15)],
        [record(0, 14), record(1, 15)],
    ],
    ids=["gap", "twice", "backwards", "another partition's", "mixed"],
)
def test_what_is_no_sequence_is_not_taken(records: list[AlertRecord]) -> None:
    """Records out of sequence are refused, so that a store's mistake isn't taken over."""
    assert window_of(10, start=5).missing(records) is None


def test_records_are_found_by_position() -> None:
    """A record in the window is found by its position."""
    window = window_of(30, start=5, records_max=16)
    assert [window.record(position).position for position in range(window.start, 35)] == list(
        range(window.start, 35)
    )


def test_what_is_let_go_leaves_no_index_behind() -> None:
    """Memory is bounded by the kept records, however many accounts there were."""
    window = Window(0, 0, 16)
    for position in range(1_000):
        window.append([record(0, position, position, f"m{position}")])
    assert len(window) <= 16
    assert set(window._by_account) == {window.record(p).account_id for p in range(window.start, window.end)}
    assert len(window._by_metric) == len(window)


def test_a_window_begins_anew_behind_positions_that_are_left_out() -> None:
    """A reader at a position that was left out goes on at the window's start, while the window has that
    record.
    """
    window = window_of(3, records_max=4)
    window.skip(100)
    assert (len(window), window.reach, window.start, window.end) == (0, 3, 100, 100)
    window.append([record(0, position) for position in range(100, 104)])
    assert (window.reach, window.start) == (3, 100)
    window.append([record(0, 104)])
    assert (window.reach, window.start, window.end) == (101, 101, 105)
    assert window.find(Filter([1], [], Partitioning(4)), 101, 9) == (
        [record(0, position) for position in range(101, 105)],
        105,
    )


def test_an_erasure_takes_the_customers_texts_out() -> None:
    window = Window(0, 0, 10)
    window.append([replace(record(0, 0), account="zoe", cap="zoes-cap", cap_value="ann")])
    window.forget_name(1)
    assert window.record(0) == replace(record(0, 0), cap="(erased)")
