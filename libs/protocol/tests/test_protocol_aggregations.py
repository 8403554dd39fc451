"""Totals by each aggregation, from the statistics of events."""

import pytest

from tallymark_protocol.arithmetic.aggregations import AggType, aggregation_of
from tallymark_protocol.arithmetic.quotients import Held, held_of, quotient
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.model import MetricSchema


@pytest.mark.parametrize(
    ("kind", "total"),
    [
        (AggType.COUNT, 5),
        (AggType.SUM, 2**100),
        (AggType.MAX, 9),
        (AggType.LATEST, -7),
        (AggType.COUNT_UNIQUE, 3),
        (AggType.MIN, -9),
        (AggType.AVERAGE, 2**100 * 200_000),
        (AggType.TIME_SUM, 666_667),
        (AggType.TIME_AVERAGE, 2_500_000),
    ],
)
def test_a_total_is_the_aggregations_own_number(kind, total):
    """Each aggregation takes its total from another statistic."""
    assert aggregation_of(kind).total(5, 2**100, 9, -7, 3, -9, Held(4, 10, 4, 2, 3)) == total


def test_a_total_of_no_events_is_zero_or_none():
    """A greatest or latest value needs an event."""
    assert [aggregation_of(kind).total(0, 0, None, None, None) for kind in AggType] == [
        0,
        0,
        None,
        None,
        0,
        None,
        None,
        0,
        0,
    ]


def test_a_schema_knows_its_aggregation():
    """What is shown in units depends on the metric's aggregation."""
    assert MetricSchema(code="a", agg_type=AggType.MAX, decimals=2).aggregation is aggregation_of(AggType.MAX)
    assert MetricSchema(code="a", agg_type=AggType.COUNT, decimals=2).places is None


def test_a_half_is_rounded_to_the_even_neighbour():
    assert [quotient(number, 2_000_000) for number in (-3, -1, 1, 3, 5)] == [-2, 0, 0, 2, 2]


@pytest.mark.parametrize("text", ["1 2 3 4", "1 2 3 4 0", "1 2 -3 4 5", "a b c d e", "1" * 5_000])
def test_a_malformed_amount_is_refused(text):
    with pytest.raises(RemoteProtocolError):
        held_of(text)
