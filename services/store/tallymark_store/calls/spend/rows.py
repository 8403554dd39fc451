"""Builds the rows of a partition's spend from its sums. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import QuerySpend, SpendResult, StoreSpend
from tallymark_protocol.periods.boundaries import Period, bucket_bounds, day_of, month_of
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_protocol.totals.spend_rankings import digest_of_group, ranking_of
from tallymark_protocol.totals.spend_rows import ACCOUNT, UNSPLIT, RowKey, SpendSums
from tallymark_store.fold.reads.account_totals import Ints
from tallymark_store.ledger.storage.tables import Row, Rows
from tallymark_store.queries.scan.raw_totals import too_many_rows

_WORD: Final = 2**64 - 1


class Remainder(NamedTuple):
    """The part of a month's usage that can't be split."""

    month: Row  # a `RANGE`
    amount: int
    times: Period  # in which it drew


def keeps_ranges(asked: QuerySpend) -> bool:
    """Return whether a query's rows depend on the accounts' ranges."""
    return ACCOUNT in asked.group_by or _is_by_line(asked) or asked.account_id is not None


def _is_by_line(asked: QuerySpend) -> bool:
    return asked.is_billed and asked.unit == "month"


def bounds_of_buckets(asked: QuerySpend, period: Period, times: Period, zone: ZoneTable) -> list[int]:
    """Return the ascending bounds of the buckets. All usage lies in `times`."""
    start_ns, end_ns = (0, TIME_END_NS) if asked.is_billed else (period.start_ns, period.end_ns)
    if asked.unit is None or _is_by_line(asked):
        return [start_ns, end_ns]
    whole = day_of if asked.unit == "day" else month_of
    start_ns = max(start_ns, whole(times.start_ns, zone).start_ns)
    end_ns = max(min(end_ns, whole(times.end_ns, zone).end_ns), start_ns)
    buckets = bucket_bounds(start_ns, end_ns, asked.unit, zone, limits.QUERY_BUCKETS_MAX)
    return [start_ns, *(end for _, end in buckets)]


class ResultRows:
    """Collects the amounts of one period in `rows`. `bounds` are those of the buckets."""

    def __init__(self, asked: QuerySpend, bounds: Sequence[int]) -> None:
        self._asked, self._bounds = asked, bounds
        self._by_account = ACCOUNT in asked.group_by
        self.rows: defaultdict[RowKey, int] = defaultdict(int)

    def _period_of(self, month: Row, bucket: int) -> tuple[int, int]:
        if _is_by_line(self._asked):
            return int(month["line"][0]), int(month["line"][1])
        start_ns, end_ns = self._bounds[bucket : bucket + 2]
        if self._asked.is_billed and keeps_ranges(self._asked):
            return max(start_ns, int(month["month_ns"])), min(end_ns, int(month["end_ns"]))
        return start_ns, end_ns

    def add_sums(self, sums: Ints, ranges: Rows, groups: Sequence[tuple[str, ...]]) -> None:
        """Add rows of `layouts.SpendSum`."""
        payers = ranges["payer"].tolist() if self._by_account else None
        for number, bucket, group, low, high in sums.tolist():
            period = self._period_of(ranges[number], bucket) if self._asked.unit else (0, 0)
            self.rows[period, payers[number] if payers else 0, groups[group]] += high << 64 | low & _WORD

    def add_remainder(self, one: Remainder) -> None:
        """Add usage as the row `(all)`. Raises InvalidRequestError if the query needs only a part of it."""
        bounds, asked, times = self._bounds, self._asked, one.times
        if not one.amount or times.end_ns <= bounds[0] or bounds[-1] <= times.start_ns:
            return
        if asked.filters or times.start_ns < bounds[0] or bounds[-1] < times.end_ns:
            raise InvalidRequestError(
                f"the spend from {rfc3339(times.start_ns)} to {rfc3339(times.end_ns)} can't be divided, "
                "because raw events or daily totals were dropped or erased: ask for whole months or bills "
                "(`billed`), without filters",
                code=ErrorCode.EVENTS_DROPPED,
                details={"start_ns": times.start_ns, "end_ns": times.end_ns},
            )
        bucket = bisect_right(bounds, times.start_ns) - 1
        has_period = asked.unit and times.end_ns <= bounds[bucket + 1]
        group = tuple("" if key == ACCOUNT else UNSPLIT for key in asked.group_by)
        payer = int(one.month["payer"]) if self._by_account else 0
        self.rows[self._period_of(one.month, bucket) if has_period else (0, 0), payer, group] += one.amount


def _with_others(amounts: Mapping[RowKey, int], kept: Container[int]) -> dict[RowKey, int]:
    """Return the rows of some groups, and for each period one row of the others."""
    found = defaultdict[RowKey, int](int)
    for key, amount in amounts.items():
        found[key if digest_of_group(*key[1:]) in kept else (key[0], 0, ())] += amount
    return found


def result_of(call: StoreSpend, sums: SpendSums) -> SpendResult:
    """Return the rows, without those that can't be among the first `limit` of all partitions.

    The first question of a query with `top` gets the partition's ranking instead.
    """
    if call.kept is not None:
        kept = set(call.kept)
        second = None if sums.compared is None else _with_others(sums.compared, kept)
        sums = SpendSums(_with_others(sums.used, kept), second)
    elif call.asked.top is not None:
        return SpendResult([], ranking=ranking_of(sums.used))
    keys, ranking = sums.nonzero(), b""
    if ACCOUNT in call.asked.group_by:
        payers = {one.account_id for one in call.payers}  # other partitions may add to their rows
        partial = {key for key in keys if key[1] in payers} if payers else set()
        keys = sums.first(keys - partial, call.asked.limit) | partial
    elif call.may_omit_rows:
        first = sums.first(keys, max(call.asked.limit or 0, limits.FEW_ROWS))
        keys, ranking = first, ranking_of({key: sums.used[key] for key in keys - first})
    if len(keys) > limits.QUERY_ROWS_MAX:
        raise too_many_rows(limits.QUERY_ROWS_MAX)
    used, compared = (int128.to_bytes(sum((one or {}).values())) for one in sums)
    return SpendResult([sums.row(key) for key in sorted(keys)], used, compared=compared, ranking=ranking)
