"""Decodes the statistics of a query result from the 64-bit fields of one cell or of merged cells."""

from __future__ import annotations

import itertools
import struct

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Merged, Metric
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import Aggregation, aggregation_of
from tallymark_protocol.messages import Stats
from tallymark_protocol.model import AggType
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.tables.cells import fired_thresholds

Ints = npt.NDArray[np.int64]

_WORD = 2**64 - 1
_MERGED = struct.Struct("<16xq16s5q")  # unpacks a row of `Merged` into the first fields of `Stats`
_AGGREGATIONS = {int(agg): aggregation_of(agg) for agg in AggType}


class ChangeStats(Stats, frozen=True, gc=False):
    """The statistics of the changes to an amount over time.

    They are never sent to a client: `queries.time_weighted_totals` computes totals from them.
    """

    moment: int = 0  # the sum of value times event time


def aggregation(schemas: SchemaTable, slot: int) -> Aggregation:
    """Return the aggregation of a metric."""
    return _AGGREGATIONS[schemas.arrays.slots.item(slot, Metric.AGGREGATION)]


def cell_stats(schemas: SchemaTable, slot: int, cell: Ints) -> Stats:
    """Return the statistics of a metric's cell."""
    words = cell.tolist()
    return stats_of(
        aggregation(schemas, slot), words[Cell.COUNT : Cell.LINKS], fired_thresholds(words[Cell.LINKS])
    )


def stats_of(agg: Aggregation, words: list[int], alert_flags: int = 0) -> Stats:
    """Decode a cell's int64 fields: count, sum (low, high), min, max, and the last value, time and offset."""
    count, lo, hi, low, high, last, time, offset = words
    if agg.counts_distinct:
        return Stats(count=count, unique=lo, alert_flags=alert_flags)
    if not count:  # corrections have removed all of the cell's events
        return Stats(alert_flags=alert_flags)
    if agg.is_over_time:
        total, moment = int128.join_words(lo, hi), moment_of(low, high, last)
        return ChangeStats(
            count, total, last_event_at=time, last_offset=offset, alert_flags=alert_flags, moment=moment
        )
    if not agg.has_values:
        return Stats(count=count, last_event_at=time, last_offset=offset, alert_flags=alert_flags)
    return Stats(count, int128.join_words(lo, hi), low, high, last, time, offset, alert_flags=alert_flags)


def stats_of_merged(agg: Aggregation, merged: Ints) -> list[Stats]:
    """Decode the statistics in each row of `layouts.Merged`. Every row must have events."""
    if agg.is_over_time or not agg.has_values:
        return [stats_of(agg, words) for words in merged[:, Merged.COUNT :].tolist()]
    return list(itertools.starmap(Stats, _MERGED.iter_unpack(merged.data.cast("B")))) if len(merged) else []


def moment_of(lo: int, mid: int, hi: int) -> int:
    """Combine three int64 words into a 192-bit moment: the sum of value times event time."""
    return hi << 128 | (mid & _WORD) << 64 | lo & _WORD
