"""A column of event ids has the bytes of its ids, whichever way it is encoded."""

from itertools import accumulate

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_protocol import limits
from tallymark_protocol.chunks.sections import GIVE_UP, id_column, id_column_of_rows
from tallymark_protocol.values.identifiers import encode_event_id

LONGEST = limits.EVENT_ID_BYTES_MAX - 1
EDGES = [0, *(sign * 2**bits for bits in range(7, 73, 8) for sign in (1, -1)), 2**64]


def one_by_one(ids):
    """Return the column of ids that are encoded each by itself."""
    encoded = [b"" if one is None else encode_event_id(one) for one in ids]
    return b"".join(end.to_bytes(4, "little") for end in accumulate(map(len, encoded))), b"".join(encoded)


@pytest.mark.parametrize("edge", EDGES)
def test_numbers_around_each_change_of_length(edge):
    """Numbers below the change, above it, and on both sides."""
    for first, end in ((-3, 0), (0, 3), (-2, 2), (-1, 0), (0, 1)):
        ids = list(range(edge + first, edge + end))
        assert id_column(ids) == one_by_one(ids)


@pytest.mark.ci
@given(
    st.one_of(
        st.lists(kind, min_size=1, max_size=6)
        for kind in (
            st.text(st.characters(codec="ascii"), min_size=1, max_size=LONGEST),
            st.text(st.characters(codec="utf-8"), min_size=1, max_size=8),
            st.integers(0, 2**63),
            st.one_of(st.none(), st.integers(), st.just("a"), st.just(b"a"), st.uuids()),
        )
    )
)
def test_any_ids(ids):
    """Only a column without any id is absent."""
    assert id_column(ids) == (one_by_one(ids) if any(one is not None for one in ids) else None)


@pytest.mark.parametrize("ids", [["a", ""], ["a", "x" * (LONGEST + 1)], ["a", "\ud800"], [1, True], [1, 1.0]])
def test_a_bad_id_among_good_ones_is_noticed(ids):
    """The caller then looks for the bad event."""
    with pytest.raises(GIVE_UP):
        id_column(ids)


def test_rows_of_an_array_that_is_not_contiguous():
    """Each row is an id of bytes."""
    rows = np.arange(60, dtype=np.uint8).reshape(6, 10)
    for view in (rows[::2, 1::3], rows.T):
        assert id_column_of_rows(view) == one_by_one([row.tobytes() for row in view])
