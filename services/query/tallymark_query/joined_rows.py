"""Merges the rows of several joined accounts into the rows of one account. Pure.

Counts, sums, extremes and the latest value can be derived from each account's statistics. Sets can't, because
accounts may share members. Their set operations are replayed together (`Members`), and the result is valid
only if all raw events were available.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.messages import EventRecord, Row, Stats, StoreTotals, TotalsResult
from tallymark_protocol.model import MetricSchema, OperationType
from tallymark_protocol.totals.part_sums import sum_of_parts

GroupKey = tuple[tuple[int, str], ...]
_VALUE, _MISSING, _OTHER = range(3)  # the kinds of `GroupValue`


class Piece(NamedTuple):
    """A store's row about one account, in a piece of a bucket."""

    account_id: int
    span: tuple[int, int]
    bucket: int  # of the whole question
    row: Row
    answer: TotalsResult  # that has the row

    @property
    def group(self) -> GroupKey:
        """The row's dimension values."""
        return tuple((value.kind, value.value) for value in self.row.group)


def no_events(aggregation: Aggregation) -> Stats:
    """Return the statistics of no event."""
    return Stats(unique=0 if aggregation.counts_distinct else None)


def added(pieces: Sequence[Piece], owner: int) -> Stats:
    """Return the statistics of pieces without sets, or of one piece. Only the owner's thresholds count."""
    by_account: dict[int, list[Piece]] = {}
    for piece in pieces:
        by_account.setdefault(piece.account_id, []).append(piece)
    rows = []
    for account, own in by_account.items():
        stats = sum_of_parts([piece.row for piece in own], own[0].answer.ordered)
        assert stats is not None, "the account has a piece"
        rows.append(Row(stats if account == owner else msgspec.structs.replace(stats, alert_flags=0)))
    # The offsets of two partitions say nothing of time, but decide a tie in the same way at each read.
    return sum_of_parts(rows, None) or Stats()


def as_sum(row: Row, aggregation: Aggregation, *, counts_accounts: bool) -> Row:
    """Return an account's row as a part of the sum of all accounts."""
    stats = row.stats
    # A quotient of all accounts follows from their statistics.
    total = 0 if aggregation.more_decimals else stats.total(aggregation)
    return Row(
        msgspec.structs.replace(stats, last_value=None, last_offset=-1, alert_flags=0),
        row.bucket,
        row.group,
        total=int128.to_bytes(total or 0),
        accounts=1 if counts_accounts else -1,
    )


class Members:
    """The set of one row: each value with its last operation, in whichever account.

    Attributes:
        operations: how many were taken.
    """

    def __init__(self) -> None:
        self.operations = 0
        # By value: when, and whether it is a member.
        self._last: dict[int | str, tuple[tuple[int, ...], bool]] = {}

    def take(self, event: EventRecord, ordered: tuple[int, int] | None) -> None:
        """Take an operation; `ordered` is that of its partition, as in `TotalsResult`."""
        time_ns, offset = event.event_time_ns, event.offset
        ordered_from, since = ordered or (offset + 1, time_ns)
        order: tuple[int, ...] = min(time_ns, since), 0, time_ns, offset
        if offset >= ordered_from:
            order = min(time_ns, event.append_time_ns), 1, offset
        self.operations += 1
        known = self._last.get(event.value)
        if known is None or known[0] < order:
            self._last[event.value] = order, event.operation != OperationType.REMOVE

    def stats(self) -> Stats:
        """Return the statistics of the set."""
        return Stats(self.operations, unique=sum(is_member for _, is_member in self._last.values()))


class Grouping:
    """Says in which group of a query an event counts, if its dimension values were declared when it came."""

    def __init__(self, question: StoreTotals, schema: MetricSchema) -> None:
        declared = {dimension.key: frozenset(dimension.values) for dimension in schema.filters}
        self._filters = [(item.key, frozenset(item.values)) for item in question.filters]
        self._keys = [(key, declared[key]) for key in question.group_by]

    def group_of(self, event: EventRecord) -> GroupKey | None:
        """Return the group of an event; None where a filter refuses the event."""
        properties = event.properties
        if not all(properties.get(key) in values for key, values in self._filters):
            return None
        return tuple(_group_value(properties.get(key), values) for key, values in self._keys)


def _group_value(value: str | None, declared: frozenset[str]) -> tuple[int, str]:
    if value is None:
        return _MISSING, ""
    return (_VALUE, value) if not declared or value in declared else (_OTHER, "")
