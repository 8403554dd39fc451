"""Recounts billing period totals from archived events, and compares them with the cells of a fold.

This is used for partitions whose first record was dropped from the log. Event tables arrive in the sort order
of an archive file. Each table is split wherever the metric, account or period changes, and the partial sums
are merged with the earlier sums. Memory use therefore depends on the number of totals, not of events. Several
passes, each over a shard of the accounts, reduce it further.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_core.layouts import Cell, Counters, Metric
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.model import AggType
from tallymark_protocol.rules.audit import UNCOUNTED
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.corrections import NO_OFFSETS, are_among
from tallymark_store.fold.erased_accounts import Erased
from tallymark_store.fold.level_cells import LEVEL_START
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.metrics.schemas import K_FIXED, K_LIFETIME, SchemaTable
from tallymark_store.fold.reads.cell_stats import moment_of
from tallymark_store.fold.retention import cutoffs_of
from tallymark_store.fold.rules import FIRST, LogRules
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.tables import cells as c
from tallymark_store.queries.scan.archived_files import Dropped

Ints = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]

# A total: its key (slot, account, start) and the statistics of a cell. Until `result`, `low` and `high` are
# the separate sums of the values' low and high 32 bits, so that they can't overflow.
TOTAL: Final = np.dtype(
    [
        ("slot", "<i8"), ("account", "<u8"), ("start", "<i8"), ("count", "<i8"),
        ("low", "<i8"), ("high", "<i8"),
        ("min", "<i8"), ("max", "<i8"), ("value", "<i8"), ("time", "<i8"), ("offset", "<i8"),
    ]
)  # fmt: skip
MEMBER: Final = np.dtype(
    [
        ("slot", "<i8"), ("account", "<u8"), ("start", "<i8"), ("lo", "<i8"), ("hi", "<i8"), ("time", "<i8"),
        ("offset", "<i8"), ("removed", "<i8"),
    ]
)  # fmt: skip
_MERGE_FROM: Final = 1 << 16  # pending rows are merged only once there are at least this many
_GOLDEN: Final = np.uint64(0x9E3779B97F4A7C15)


class Difference(NamedTuple):
    """A running total that differs from the recount."""

    code: str
    account: int
    start_ns: int
    running: str
    recounted: str


class PeriodTotals:
    """Counts the events of one partition below an offset.

    Args:
        schemas: the metrics, as of that offset.
        upto: events at and above it don't count.
        shard: the shard of the accounts to count, as (index, number of shards).
        rules: the log's rules as of that offset.
        excluded: the sorted offsets of the events that corrections exclude.
    """

    def __init__(
        self,
        schemas: SchemaTable,
        upto: int,
        shard: tuple[int, int] = (0, 1),
        rules: LogRules = FIRST,
        excluded: Ints = NO_OFFSETS,
    ) -> None:
        self._rules = rules
        self._excluded = excluded
        self.taken_out: int = 0  # how many excluded events were encountered
        self._schemas = schemas
        self._upto = upto
        self._shard = shard
        self._slots = {int(uid): slot for slot, uid in enumerate(schemas.uids[: schemas.count].tolist())}
        self._totals: list[npt.NDArray[Any]] = []
        self._members: list[npt.NDArray[Any]] = []
        # For time-weighted metrics: by slot, account and period, the sum of value times event time.
        self._moments: Counter[tuple[int, int, int]] = Counter()
        self.unknown: set[int] = set()  # uids of metrics that are not among the schemas

    def add_events(self, table: pa.Table) -> None:
        """Count the events of a table, which is sorted like an archive file."""
        offsets = table.column("offset").to_numpy()
        accounts = table.column("account").to_numpy()
        counted = (offsets < self._upto) & is_in_shard(accounts, self._shard)
        is_excluded = counted & are_among(offsets, self._excluded)
        self.taken_out += int(is_excluded.sum())
        counted &= ~is_excluded
        if not counted.any():
            return
        if not counted.all():
            table = table.filter(pa.array(counted))
            offsets = table.column("offset").to_numpy()
        uids = table.column("metric_uid").to_numpy()
        edges = np.flatnonzero(np.diff(uids)) + 1
        for first, last in zip([0, *edges.tolist()], [*edges.tolist(), len(uids)], strict=True):
            slot = self._slots.get(int(uids[first]))
            if slot is None:
                self.unknown.add(int(uids[first]))
                continue
            own = table.slice(first, last - first)
            if self._schemas.record(slot).schema.code == AUDIT_CODE:
                is_early = offsets[first:last] < self._rules.uncounted_from
                own = own.filter(pa.array(is_early | (own.column("value").to_numpy() != UNCOUNTED)))
            if len(own):
                self._add_metric_events(slot, own)

    def _add_metric_events(self, slot: int, table: pa.Table) -> None:
        accounts, offsets = table.column("account").to_numpy(), table.column("offset").to_numpy()
        times = table.column("time_ns").to_numpy()
        starts = period_starts(self._schemas, slot, times)
        is_first = np.ones(len(times), np.bool_)
        is_first[1:] = (np.diff(starts) != 0) | (accounts[1:] != accounts[:-1])
        first = np.flatnonzero(is_first)
        agg = AggType(int(self._schemas.agg_types[slot]))
        are_changes = aggregation_of(agg).is_over_time
        times = np.where(
            (offsets >= self._rules.ordered_from) & (not are_changes),
            np.minimum(times, table.column("append_time_ns").to_numpy()),
            times,
        )
        last = self._latest_event_rows(times, offsets, is_first)
        totals = np.zeros(len(first), TOTAL)
        totals["slot"] = slot
        totals["account"] = accounts[first]
        totals["start"] = starts[first]
        totals["count"] = np.diff(np.append(first, len(times)))
        totals["time"], totals["offset"] = times[last], offsets[last]
        if agg == AggType.COUNT_UNIQUE:
            members = np.zeros(len(times), MEMBER)
            members["slot"], members["account"], members["start"] = slot, accounts, starts
            members["lo"], members["hi"] = _set_value_keys(table, int(self._schemas.uids[slot]))
            members["time"], members["offset"] = times, offsets
            removed = table.column("operation").combine_chunks()
            words = removed.cast(pa.string()) if pa.types.is_dictionary(removed.type) else removed
            members["removed"] = pc.equal(words, "remove").to_numpy(zero_copy_only=False)
            self._members.append(self._latest_operations(members))
        elif agg != AggType.COUNT:
            values = table.column("value").to_numpy()
            totals["low"] = np.add.reduceat(values & 0xFFFFFFFF, first)
            totals["high"] = np.add.reduceat(values >> 32, first)
            totals["min"] = np.minimum.reduceat(values, first)
            totals["max"] = np.maximum.reduceat(values, first)
            totals["value"] = values[last]
            if are_changes:
                moments = np.add.reduceat(values.astype(object) * times.astype(object), first)
                keys: list[Any] = totals[["slot", "account", "start"]].tolist()
                for key, moment in zip(keys, moments, strict=True):
                    self._moments[key] += moment
        self._totals.append(totals)
        self._merge_pending()

    def _merge_pending(self) -> None:
        """Merge the pending rows once there are as many of them as rows that are already merged."""
        for parts, merge in ((self._totals, self._merge_totals), (self._members, self._latest_operations)):
            waiting = sum(len(part) for part in parts[1:])
            if len(parts) > 1 and waiting >= max(len(parts[0]), _MERGE_FROM):
                parts[:] = [merge(np.concatenate(parts))]

    def result(self) -> npt.NDArray[Any]:
        """Return all totals, sorted by slot, account and period.

        `low` and `high` are now the two 64-bit words of the sum, or of a set's size.
        """
        totals = self._merge_totals(np.concatenate([np.zeros(0, TOTAL), *self._totals]))
        low, high = totals["low"].copy(), totals["high"].copy()
        wide = (high.view(np.uint64) << np.uint64(32)) + low.view(np.uint64)
        # `low` is a sum of 32-bit halves: carry its upper half into `high`.
        totals["low"] = wide.view(np.int64)
        totals["high"] = (high + (low >> 32)) >> 32
        for row, key in enumerate(totals[["slot", "account", "start"]].tolist() if self._moments else ()):
            if key in self._moments:  # a cell stores the moment in place of min, max and last value
                words = np.frombuffer(self._moments[key].to_bytes(24, "little", signed=True), "<i8")
                totals["min"][row], totals["max"][row], totals["value"][row] = words
        members = self._latest_operations(np.concatenate([np.zeros(0, MEMBER), *self._members]))
        present = members[members["removed"] == 0]
        if len(members):
            keys, counts = np.unique(present[["slot", "account", "start"]], return_counts=True)
            sizes = dict(zip(keys.tolist(), counts.tolist(), strict=True))
            for row in np.flatnonzero(
                self._schemas.agg_types[totals["slot"]] == AggType.COUNT_UNIQUE
            ).tolist():
                key = tuple(int(totals[name][row]) for name in ("slot", "account", "start"))
                totals["low"][row] = sizes.get(key, 0)
        return totals

    def _event_order_keys(self, times: Ints, offsets: Ints) -> tuple[npt.NDArray[Any], ...]:
        """Return `np.lexsort` keys that put the latest event last.

        `times` are order times (`event_order`).
        """
        is_early = offsets < self._rules.ordered_from
        bounded = np.where(is_early, np.minimum(times, self._rules.ordered_since), times)
        return offsets, times, ~is_early, bounded

    def _latest_event_rows(self, times: Ints, offsets: Ints, is_first: npt.NDArray[np.bool_]) -> Ints:
        """Return the row of the latest event in each range of rows. `is_first` marks the ranges' starts."""
        order = np.lexsort((*self._event_order_keys(times, offsets), is_first.cumsum()))
        found: Ints = order[np.append(np.flatnonzero(is_first)[1:], len(times)) - 1]
        return found

    def _merge_totals(self, totals: npt.NDArray[Any]) -> npt.NDArray[Any]:
        if not len(totals):
            return totals
        keys = self._event_order_keys(totals["time"], totals["offset"])
        totals = totals[np.lexsort((*keys, totals["start"], totals["account"], totals["slot"]))]
        first = np.flatnonzero(_starts_new_key(totals, ("slot", "account", "start")))
        # The last row has the latest event.
        merged: npt.NDArray[Any] = totals[np.append(first[1:], len(totals)) - 1].copy()
        for name, reduce in (
            ("count", np.add), ("low", np.add), ("high", np.add), ("min", np.minimum), ("max", np.maximum)
        ):  # fmt: skip
            merged[name] = reduce.reduceat(totals[name], first)
        # Carry now, or the sums of the low halves would grow with every merge.
        merged["high"] += merged["low"] >> 32
        merged["low"] &= 0xFFFFFFFF
        return merged

    def _latest_operations(self, members: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return the latest operation (add or remove) for each value of each set."""
        if not len(members):
            return members
        keys = self._event_order_keys(members["time"], members["offset"])
        names = ("slot", "account", "start", "lo", "hi")
        members = members[np.lexsort((*keys, *(members[name] for name in reversed(names))))]
        first = np.flatnonzero(_starts_new_key(members, names))
        newest: npt.NDArray[Any] = members[np.append(first[1:], len(members)) - 1]
        return newest


class UnrecountableTotals:
    """Tracks the totals that can't be recounted, because retention may have dropped their raw events.

    Attributes:
        skipped: how many totals were left out of the comparison.
        unseen: the number of events that corrections exclude and that the recount hasn't encountered. They
            were dropped from the archive, but no total counts them.
    """

    def __init__(
        self, schemas: SchemaTable, dropped: Sequence[Dropped], upto: int, taken_out: int = 0
    ) -> None:
        self.unseen = taken_out
        self.skipped = 0
        self._upto = upto  # offsets from here on weren't counted
        # By slot: the manifest's entry, and the starts of the first and last affected periods.
        self._periods: dict[int, tuple[Dropped, int, int]] = {}
        self._missing: dict[int, int] = {}
        slots = {int(uid): slot for slot, uid in enumerate(schemas.uids[: schemas.count].tolist())}
        for item in dropped:
            slot = slots.get(item.metric_uid)
            if slot is not None:
                times = np.array([item.start_ns, item.end_ns - 1], np.int64)
                first, last = period_starts(schemas, slot, times).tolist()
                self._periods[slot] = item, first, last
                self._missing[slot] = 0

    def _is_unrecountable(self, totals: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
        gone = np.zeros(len(totals), np.bool_)
        for slot, (_, first, last) in self._periods.items():
            gone |= (totals["slot"] == slot) & (totals["start"] >= first) & (totals["start"] <= last)
        return gone

    def count_missing_events(self, running: npt.NDArray[Any], recounted: npt.NDArray[Any]) -> None:
        """Add up by how many events the recounted totals fall short of the running totals."""
        for slot in self._missing:
            for sign, totals in ((1, running), (-1, recounted)):
                self._missing[slot] += sign * int(totals["count"][totals["slot"] == slot].sum())
        self.skipped += int(self._is_unrecountable(running).sum())

    def only_recountable(self, totals: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return the totals that can be recounted."""
        return totals[~self._is_unrecountable(totals)]

    def count_mismatches(self) -> list[tuple[Dropped, int]]:
        """Return each metric whose missing events disagree with the manifest, with the number missing.

        More missing events than the manifest lists as dropped are always a difference. Fewer are acceptable
        if some dropped events lie after the counted offsets, or if the manifest's number is an upper bound.
        """
        found = []
        for slot, (item, _, _) in sorted(self._periods.items()):
            missing = self._missing[slot]
            is_all = not item.is_at_most and item.end_offset <= self._upto
            if missing > item.events or (is_all and missing + self.unseen < item.events):
                found.append((item, missing))
        return found


def without_deleted_periods(totals: npt.NDArray[Any], fold: Fold) -> npt.NDArray[Any]:
    """Return totals without the periods that retention has deleted.

    The archive may still have events of these periods.
    """
    floors = [
        fold.schemas.period_of(slot, periods_ns)[0]
        for slot, (_, periods_ns) in cutoffs_of(fold.rules.horizons, fold.schemas).items()
    ]
    row_floors = np.array(floors, np.int64)[totals["slot"]]
    kept: npt.NDArray[Any] = totals[totals["start"] >= row_floors]
    return kept


def adjust_for_deleted_periods(dropped: Sequence[Dropped], fold: Fold) -> list[Dropped]:
    """Return the manifest's `Dropped` entries, adjusted for periods whose totals retention has deleted.

    The events of those periods aren't missing from any total, so the affected counts become upper bounds.
    """
    start_ns = fold.rules.horizons.start_ns
    return [
        msgspec.structs.replace(one, is_at_most=True) if one.start_ns < start_ns else one for one in dropped
    ]


def zero_erased_sets(totals: npt.NDArray[Any], schemas: SchemaTable, erased: Erased) -> None:
    """Zero the set sizes of erased accounts. Their strings are gone, so only operations can be counted."""
    is_set = schemas.agg_types[totals["slot"]] == AggType.COUNT_UNIQUE
    totals["low"][is_set & (erased.offsets_of(totals["account"]) >= 0)] = 0


def period_starts(schemas: SchemaTable, slot: int, times: Ints) -> Ints:
    """Return the starts of the billing periods that contain these instants."""
    arrays = schemas.arrays
    kind, first, count = arrays.slots[
        slot, [Metric.PERIOD_KIND, Metric.PERIOD_FIRST, Metric.PERIOD_COUNT]
    ].tolist()
    if kind == K_FIXED:
        multiples: Ints = times // first * first
        return multiples
    if kind == K_LIFETIME:
        return np.zeros(len(times), np.int64)
    bounds = arrays.bounds[first : first + count]
    starts: Ints = bounds[np.maximum(np.searchsorted(bounds, times, side="right") - 1, 0)]
    return starts


def running_totals(fold: Fold, shard: tuple[int, int] = (0, 1)) -> npt.NDArray[Any]:
    """Return the period cells of a fold, in memory and in files, in the form of `PeriodTotals.result`.

    Raises:
        DamagedError: a file is damaged.
    """
    parts = [
        cells[_are_period_cells(cells) & is_in_shard(cells[:, Cell.ACCOUNT].view(np.uint64), shard)]
        for cells in all_cells(fold)
    ]
    cells = np.concatenate(parts)
    totals = np.zeros(len(cells), TOTAL)
    totals["slot"] = cells[:, Cell.KEY] & 0xFFFFFFFF
    totals["account"] = cells[:, Cell.ACCOUNT].view(np.uint64)
    for name, word in (
        ("start", Cell.START), ("count", Cell.COUNT), ("low", Cell.LO), ("high", Cell.HI), ("min", Cell.MIN),
        ("max", Cell.MAX), ("value", Cell.LAST_VALUE), ("time", Cell.LAST_TIME), ("offset", Cell.LAST_OFFSET),
    ):  # fmt: skip
        totals[name] = cells[:, word]
    aggs = fold.schemas.agg_types[totals["slot"]]
    for agg, ignored in _UNUSED_FIELDS.items():
        for name in ignored:
            totals[name][aggs == agg] = 0
    return _sort_totals(totals)


def period_cell_count(fold: Fold) -> int:
    """Return the number of a fold's period cells, in memory and in files. Raises DamagedError."""
    return sum(int(np.count_nonzero(_are_period_cells(cells))) for cells in all_cells(fold))


def _are_period_cells(cells: Ints) -> npt.NDArray[np.bool_]:
    found: npt.NDArray[np.bool_] = (cells[:, Cell.KEY] >> 32) & 0xFFFFFFFF == c.PERIOD
    # Omit the cells of accounts' billing months and the level cells: only a complete log can verify them.
    found &= (cells[:, Cell.START] > OWN_MONTH // 2) & (cells[:, Cell.START] != LEVEL_START)
    return found


def all_cells(fold: Fold) -> Iterator[Ints]:
    """Yield all cells of a fold: first those in memory, then those that are only in files.

    Each array is valid only until the next iteration.

    Raises:
        DamagedError: a file is damaged.
    """
    state = fold.state.arrays
    cells = state.cells[: int(state.counters[Counters.CELLS])]
    yield cells[cells[:, Cell.KEY] != c.FREE]
    for copy in spilled_copies(fold):
        yield copy.cells[: int(copy.counters[Counters.CELLS])]


# The fields that each aggregation doesn't use.
_UNUSED_FIELDS: Final = {
    AggType.COUNT: ("low", "high", "min", "max", "value"),
    AggType.COUNT_UNIQUE: ("high", "min", "max", "value", "time", "offset"),
}


def diff_totals(
    schemas: SchemaTable, running: npt.NDArray[Any], recounted: npt.NDArray[Any]
) -> list[Difference]:
    """Return the totals that differ."""
    aggs = schemas.agg_types[recounted["slot"]]
    for name in _UNUSED_FIELDS[AggType.COUNT_UNIQUE]:
        recounted[name][aggs == AggType.COUNT_UNIQUE] = 0
    running = running[running["count"] != 0]
    if len(running) == len(recounted) and (running == recounted).all():
        return []
    sides: dict[tuple[int, int, int], list[str]] = {}
    for side, totals in enumerate((running, recounted)):
        other = recounted if side == 0 else running
        for row in totals[~np.isin(totals, other)].tolist():
            sides.setdefault(row[:3], ["none", "none"])[side] = _describe_total(
                AggType(int(schemas.agg_types[row[0]])), row
            )
    return [
        Difference(schemas.record(slot).schema.code, account, start, *described)
        for (slot, account, start), described in sorted(sides.items())
    ]


def _describe_total(agg: AggType, row: tuple[int, ...]) -> str:
    _, _, _, count, low, high, least, most, value, time, offset = row
    if agg == AggType.COUNT:
        return f"count {count}, last event at {time} ns, offset {offset}"
    if agg == AggType.COUNT_UNIQUE:
        return f"{count} operations, {low} members"
    total = (high << 64) + (low & (2**64 - 1))
    if aggregation_of(agg).is_over_time:
        moment = moment_of(least, most, value)
        return f"count {count}, sum {total}, moment {moment}, last change at {time} ns, offset {offset}"
    last = f"last value {value} at {time} ns, offset {offset}"
    return f"count {count}, sum {total}, min {least}, max {most}, {last}"


def is_in_shard(accounts: Words, shard: tuple[int, int]) -> npt.NDArray[np.bool_]:
    """Return a mask of the accounts in a shard, given as (index, number of shards)."""
    part, of = shard
    if of == 1:
        return np.ones(len(accounts), np.bool_)
    chosen: npt.NDArray[np.bool_] = (accounts * _GOLDEN >> np.uint64(33)) % np.uint64(of) == np.uint64(part)
    return chosen


def _sort_totals(totals: npt.NDArray[Any]) -> npt.NDArray[Any]:
    ordered: npt.NDArray[Any] = totals[np.lexsort((totals["start"], totals["account"], totals["slot"]))]
    return ordered


def _starts_new_key(rows: npt.NDArray[Any], names: tuple[str, ...]) -> npt.NDArray[np.bool_]:
    """Return a mask of the sorted rows that start a new key."""
    is_first = np.ones(len(rows), np.bool_)
    is_first[1:] = False
    for name in names:
        is_first[1:] |= rows[name][1:] != rows[name][:-1]
    return is_first


def _set_value_keys(table: pa.Table, uid: int) -> tuple[Ints, Ints]:
    """Return the two 64-bit words that represent each row's value in a COUNT_UNIQUE set of the fold."""
    plain = table.column("value").fill_null(0).to_numpy()
    lo, hi = plain.copy(), np.zeros(len(plain), np.int64)
    texts = table.column("value_text")
    if texts.null_count == len(plain):
        return lo, hi
    kinds = table.column("value_kind").to_pylist()
    prefix = bytes(8) + uid.to_bytes(8, "little") + b"\x01"
    for row, text in enumerate(texts.to_pylist()):
        if kinds[row] == "uint64":
            lo[row] = int(text) - 2**64 if int(text) >= 2**63 else int(text)
        elif kinds[row] == "text":
            digest = hashlib.blake2b(prefix + text.encode(), digest_size=16).digest()
            lo[row] = int.from_bytes(digest[:8], "little", signed=True)
            hi[row] = int.from_bytes(digest[8:], "little", signed=True)
    return lo, hi
