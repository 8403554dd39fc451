"""Recounts the cells from which a correction removes events, or to which it restores them.

The scans read the archive and the log in steps. They then catch up with the records that arrived in the
meantime, in the same event loop iteration in which the leader writes the result. The result therefore
includes every event below its own offset, and each replica folds later events as usual.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.layouts import Cell, CountedMember, ScanRow, ScanUnique
from tallymark_core.library import core
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.values.identifiers import encode_text
from tallymark_store.corrections.event_reader import EventReader, scan_rows_of_accounts
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.corrections.totals import Bounds
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.tables.cells import NO_COMBO, PERIOD, signed
from tallymark_store.queries.scan.raw_totals import TotalsScan

_IN_SET: Final = 1  # `ScanUnique.STATE` of a value that is in the set
_STATISTICS: Final = slice(ScanRow.COUNT, ScanRow.UNIQUES)

# Identifies an event's combination: its dimension values, and an offset at which the metric declared the same
# dimension values as at the event's offset.
CombinationKey = tuple[tuple[tuple[str, str], ...], int]


class _AffectedCells(NamedTuple):
    """The cells and set values that one slot's corrected events contribute to, each by account."""

    periods: defaultdict[int, set[Bounds]]
    days: defaultdict[int, set[tuple[Bounds, CombinationKey]]]
    members: defaultdict[int, set[tuple[Bounds, int, int]]]


class _BucketScan(NamedTuple):
    """A scan, with the index of each of its time buckets."""

    scan: TotalsScan
    buckets: dict[Bounds, int]


class Recount:
    """Recounts the affected cells of one slot; with `is_own`, those of one billing month."""

    def __init__(self, slot: int, touched: _AffectedCells, fold: Fold, *, is_own: bool = False) -> None:
        self._start_shift = OWN_MONTH if is_own else 0  # added to a period's start to address its cell
        self._is_set = fold.schemas.record(slot).schema.aggregation.counts_distinct
        self._slot = slot
        self._touched = touched
        self._account = next(iter(touched.periods)) if len(touched.periods) == 1 else None
        width = len(fold.schemas.record(slot).schema.filters)
        values = {values for days in touched.days.values() for _, values in days}
        # -1 for a combination without day cells.
        self._combinations = {one: _find_combination(fold, slot, width, one) for one in values}
        known = sorted(set(self._combinations.values()) - {-1})
        self._groups = {combination: number for number, combination in enumerate(known)}
        self._group_keys = [
            tuple((value.kind, value.value) for value in values)
            for values in fold.dimensions.groups(
                np.array(known if width else [], np.int64), list(range(width))
            )
        ]
        self._scans: list[_BucketScan] = []  # a scan by period, then a scan by day if there are day cells

    async def count(self, reader: EventReader, skipped: Ints) -> None:
        """Count the events below the reader's end."""
        periods = sorted({period for found in self._touched.periods.values() for period in found})
        days = sorted({day for found in self._touched.days.values() for day, _ in found})
        for buckets, groups in ((periods, []), (days, self._group_keys)):
            if buckets:
                scan = await reader.run(
                    partial(
                        reader.raw.totals, self._slot, self._account, buckets, skipped, reader.end, groups
                    )
                )
                self._scans.append(
                    _BucketScan(scan, {bounds: number for number, bounds in enumerate(buckets)})
                )

    @property
    def scans(self) -> list[TotalsScan]:
        """The scans, which the caller must extend to the end of the log."""
        return [one.scan for one in self._scans]

    def result(self, accounts: list[int], offset: int) -> tuple[list[list[int]], list[list[int]]]:
        """Return the accounts' recounted cells and set values, for the step that is written at `offset`."""
        periods, *days = self._scans
        if self._touched.periods.keys().isdisjoint(accounts):
            return [], []
        rows = self._rows_by_key(periods, accounts)
        cells = []
        for account in accounts:
            for period in sorted(self._touched.periods.get(account, ())):
                row = rows.get((account, periods.buckets[period], 0))
                cells.append(self._cell_row(account, period, PERIOD, row))
                if self._is_set:
                    cells[-1][Cell.LO], cells[-1][Cell.LAST_OFFSET] = (
                        row[ScanRow.UNIQUES] if row else 0,
                        offset,
                    )
        if not days:
            return cells, self._set_value_rows(periods, accounts) if self._is_set else []
        rows = self._rows_by_key(days[0], accounts)
        for account in accounts:
            keys = {(day, self._combinations[values]) for day, values in self._touched.days.get(account, ())}
            cells += [
                self._cell_row(
                    account,
                    day,
                    combination,
                    rows.get((account, days[0].buckets[day], self._groups[combination])),
                )
                for day, combination in sorted(keys)
                if combination >= 0
            ]
        return cells, []

    def _rows_by_key(
        self, scanned: _BucketScan, accounts: list[int]
    ) -> dict[tuple[int, int, int], list[int]]:
        rows = scan_rows_of_accounts(scanned.scan.rows, accounts, self._account)
        return {(row[ScanRow.ACCOUNT], row[ScanRow.BUCKET], row[ScanRow.GROUP]): row for row in rows}

    def _cell_row(self, account: int, bounds: Bounds, combination: int, row: list[int] | None) -> list[int]:
        cell = [
            signed(account),
            bounds[0] + self._start_shift,
            signed(combination << 32 | self._slot),
            *[0] * (Cell.WORDS - Cell.COUNT),
        ]
        if row is not None:
            cell[Cell.COUNT : Cell.LINKS] = row[_STATISTICS]
        return cell

    def _set_value_rows(self, periods: _BucketScan, accounts: list[int]) -> list[list[int]]:
        wanted = [
            (account, *member)
            for account in accounts
            for member in sorted(self._touched.members.get(account, ()))
        ]
        entries, rows = periods.scan.uniques, periods.scan.rows
        entries = entries[
            (entries[:, ScanUnique.STATE] != 0)
            & np.isin(entries[:, ScanUnique.LO], [lo for _, _, lo, _ in wanted])
        ]
        owners = rows[entries[:, ScanUnique.ROW]][:, [ScanRow.ACCOUNT, ScanRow.BUCKET]]
        found = {
            (account, bucket, lo, hi): [time, offset, int(state == _IN_SET)]
            for (account, bucket), (_, lo, hi, time, offset, state) in zip(
                owners.tolist(), entries.tolist(), strict=True
            )
        }
        return [
            [
                signed(account),
                period[0] + self._start_shift,
                self._slot,
                lo,
                hi,
                *found.get((owner, periods.buckets[period], lo, hi), [-1, 0, 0]),
            ]
            for account, period, lo, hi in wanted
            for owner in [signed(account) if self._account is None else 0]
        ]


async def recount_cells(reader: EventReader, events: Sequence[SlotEvent], skipped: Ints) -> list[Recount]:
    """Recount the cells that contain the given events, ignoring the events at the offsets `skipped`."""
    found = []
    for (slot, month), touched in (await reader.offload(_affected_cells, reader.metrics, events)).items():
        found.append(Recount(slot, touched, reader.partition.fold, is_own=month is not None))
        await found[-1].count(reader, skipped)
    return found


def recounted_tables(recounts: Iterable[Recount], accounts: list[int], offset: int) -> tuple[Ints, Ints]:
    """Return the tables `Step.cells` and `Step.members` for the step that is written at `offset`."""
    results = [recount.result(accounts, offset) for recount in recounts]
    return (
        np.array([row for cells, _ in results for row in cells], np.int64).reshape(-1, Cell.WORDS),
        np.array([row for _, members in results for row in members], np.int64).reshape(
            -1, CountedMember.WORDS
        ),
    )


def _affected_cells(
    metrics: AffectedMetrics, events: Sequence[SlotEvent]
) -> dict[tuple[int, Bounds | None], _AffectedCells]:
    """Return the cells that events contribute to, by slot and billing month (None: the metric's periods)."""
    found: defaultdict[tuple[int, Bounds | None], _AffectedCells] = defaultdict(
        lambda: _AffectedCells(defaultdict(set), defaultdict(set), defaultdict(set))
    )
    schemas = metrics.schemas
    for slot in sorted({item.slot for item in events}):
        touched, months = found[slot, None], dict[int, Bounds]()  # `months` caches each account's last month
        record, period, day = schemas.record(slot), (0, 0), (0, 0)
        keys, is_set = [one.key for one in record.schema.filters], record.schema.aggregation.counts_distinct
        declared = sorted({0, *(since for values in schemas.declared(slot) for since in values.values())})
        for event in (item.event for item in events if item.slot == slot):
            time_ns = event.event_time_ns
            if not max(period[0], day[0]) <= time_ns < min(period[1], day[1]):
                period, day = schemas.period_of(slot, time_ns), schemas.day_of(slot, time_ns)
            account = event.account_id
            month = months.get(account, (0, 0))
            if not month[0] <= time_ns < month[1] and schemas.has_billing_month_cells(slot):
                own = metrics.months_of(account).cell_month(time_ns)
                month = months[account] = (0, 0) if own is None else (own.start_ns, own.end_ns)
            if month[0] < month[1]:
                found[slot, month].periods[account].add(month)
                if is_set:
                    found[slot, month].members[account].add((month, *_set_key(event, record.uid)))
            touched.periods[account].add(period)
            if is_set:
                touched.members[event.account_id].add((period, *_set_key(event, record.uid)))
            else:
                values = tuple((key, event.properties[key]) for key in keys if key in event.properties)
                since = declared[bisect.bisect_right(declared, event.offset) - 1]
                touched.days[event.account_id].add((day, (values, since)))
    return found


def _set_key(event: EventRecord, uid: int) -> tuple[int, int]:
    """Return the 128-bit key under which a set stores an event's value, as two words."""
    if isinstance(event.value, int):
        return signed(event.value), 0
    key, text = np.empty(2, np.int64), encode_text(event.value)
    core.blake2b_128(0, uid, text, len(text), key)
    return int(key[0]), int(key[1])


def _find_combination(fold: Fold, slot: int, width: int, values: CombinationKey) -> int:
    if not width:
        return NO_COMBO
    encoded = property_set(values[0])
    native = fold.dimensions.arrays.native
    return fold.dimensions.arrays.check(
        core.find_combination(native, slot, width, encoded, len(encoded), values[1])
    )
