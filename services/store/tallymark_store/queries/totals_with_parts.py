"""Computes the totals of a metric with parts: its own events, plus each part for the times it counts.

Every part is a metric itself, so it is read like any other metric, at the same offset. A voided event may
have been the minimum, the maximum or the latest event, so a total from which events are subtracted reports
none of these three.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import Part
from tallymark_protocol.messages import GroupValue, Row, Stats
from tallymark_store.fold.rules import LogRules
from tallymark_store.queries.row_order import in_result_order
from tallymark_store.queries.scan.scanned_metric import GroupKey
from tallymark_store.queries.stepped_reads import AccountSums, StatsAccumulator


class PartTotals(NamedTuple):
    """One part's contribution to the totals of its metric."""

    sums: AccountSums
    buckets: Sequence[int]  # maps the buckets of the part's query to those of the whole request
    part: Part


class NetTotals:
    """Accumulates a metric's statistics, adding or subtracting those of its parts."""

    def __init__(self, rules: LogRules) -> None:
        self._added = StatsAccumulator(rules)
        self._count = 0  # this field and the next sum up the subtracted events
        self._total = 0

    def add(self, stats: Stats, *, subtracts: bool) -> None:
        """Add or subtract statistics."""
        if subtracts:
            self._count += stats.count
            self._total += int128.from_bytes(stats.sum)
        else:
            self._added.add(stats)

    def stats(self) -> Stats:
        """Return the accumulated statistics."""
        found = self._added.stats()
        if not self._count:
            return found
        return Stats(
            count=found.count - self._count,
            sum=int128.to_bytes(int128.from_bytes(found.sum) - self._total),
            alert_flags=found.alert_flags,
        )


def merge_with_parts(
    own: Sequence[Row], parts: Sequence[tuple[PartTotals, Sequence[Row]]], rules: LogRules
) -> list[Row]:
    """Return the sum of a metric's own rows and those of its parts, by bucket and group."""
    totals: dict[tuple[int, GroupKey], NetTotals] = {}

    def add(row: Row, bucket: int, *, subtracts: bool) -> None:
        key = bucket, tuple((value.kind, value.value) for value in row.group)
        if key not in totals:
            totals[key] = NetTotals(rules)
        totals[key].add(row.stats, subtracts=subtracts)

    for row in own:
        add(row, row.bucket, subtracts=False)
    for counted, rows in parts:
        for row in rows:
            add(row, counted.buckets[row.bucket], subtracts=counted.part.subtracts)
    return [
        Row(total.stats(), bucket, [GroupValue(kind, value) for kind, value in group])
        for (bucket, group), total in in_result_order(totals)
    ]


def rows_by_part(
    own: Sequence[Row], parts: Sequence[tuple[PartTotals, Sequence[Row]]], uid: int
) -> list[Row]:
    """Return the rows of the metric `uid` and of its parts unmerged, each labelled with its origin."""
    return [msgspec.structs.replace(row, metric_uid=uid) for row in own] + [
        msgspec.structs.replace(
            row,
            bucket=counted.buckets[row.bucket],
            load=counted.part.name,
            subtracts=counted.part.subtracts,
            metric_uid=counted.part.uid,
            spans=counted.part.spans,
        )
        for counted, rows in parts
        for row in rows
    ]
