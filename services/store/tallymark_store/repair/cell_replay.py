"""Folds the raw events of one month key into an empty fold, as the partition's own fold once did.

The events go through the core's fold in log order, with their own offsets and append times. The records that
change how events are folded take effect at their offsets, too: metrics, billing days and rules versions. The
checkpoint has all of them. Dimension values keep the checkpoint's numbers.

A correction leaves an emptied cell or set entry in its place. If corrections exclude events, a first pass
over all events therefore creates the cells, and a second pass counts the events that aren't excluded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

import msgspec
import numpy as np

from tallymark_core.layouts import Cell, Floors, Member, Metric
from tallymark_protocol.definitions.metrics import shared_record
from tallymark_protocol.limits import MONTH_NS_MAX
from tallymark_protocol.model import OperationType, UniqueType
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.fold.alerts.reached_totals import ReachedTotals
from tallymark_store.fold.billing.corrections import are_among
from tallymark_store.fold.erased_accounts import ERASED_TEXT
from tallymark_store.fold.files.cell_months import OWN_MONTHS_END, decode_month_key
from tallymark_store.fold.fold import RunSizes
from tallymark_store.fold.metrics.billing_days import OWN_MONTH, BillingDays
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.metrics.schemas import (
    K_LIFETIME,
    MONTHS_BILLED,
    MONTHS_IGNORED,
    ROLE_ALERTS,
    ROLE_USAGE,
)
from tallymark_store.fold.rules import NEVER
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.repair.event_batches import FOLDED_COLUMNS, EventColumns
from tallymark_store.repair.raw_events import RawEvents

_LOW: Final = 0xFFFFFFFF

# The offset of a record, and a function that applies the record.
_Change = tuple[int, Callable[[], object]]


class CellReplay:
    """Folds the events of one month key.

    Args:
        source: the partition's fold, which stays unchanged. Its cells aren't read.
        events: the partition's raw events.
        month_key: see `cell_months`.

    Attributes:
        fold: the result. It has the month's cell groups, and incomplete groups of other month keys.
        ranges: by slot, the event times that the month's cell groups cover, as far as retention keeps them.
        first_append_ns: by slot, the earliest append time of a folded event.
        shifted_accounts: the accounts whose billing months may have changed under events that were already
            folded. The fold leaves such events in their cells, but a correction counts by the new months.
    """

    def __init__(self, source: Fold, events: RawEvents, month_key: int) -> None:
        self._source = source
        self._events = events
        is_period, self._start, self._end = decode_month_key(month_key)
        self._is_period, self._is_own = bool(is_period), self._start < OWN_MONTHS_END
        ranges = {slot: self._time_range(slot) for slot in range(source.schemas.count)}
        self.ranges = {slot: (low, high) for slot, (low, high) in ranges.items() if low < high}
        self.first_append_ns = np.full(source.schemas.count, TIME_END_NS, np.int64)
        self.shifted_accounts: set[int] = set()
        # Parallel to `billings.accounts`: the latest event time so far, or -1. Only for billing months.
        self._latest_ns = np.full(len(source.billings.accounts), -1, np.int64)
        self.fold = Fold(source.partition)
        self.fold.dimensions = Dimensions.restore(source.dimensions.snapshot(), file=source.dimensions.file)
        self._has_excluded = False  # whether the first pass has met an event that a correction excludes
        self._is_second_pass = False

    def _time_range(self, slot: int) -> tuple[int, int]:
        schemas, floors = self._source.schemas, self._source.state.floors
        column = Floors.OWN_MONTHS if self._is_own else Floors.PERIODS if self._is_period else Floors.DAYS
        floor = int(floors[slot, column]) if slot < len(floors) else 0
        if self._is_own:
            start, end = max(self._start - OWN_MONTH, floor), self._end - OWN_MONTH
            has_cells = schemas.has_billing_month_cells(slot) and start < end
            return (start, end + MONTH_NS_MAX) if has_cells else (0, 0)
        if not self._is_period and schemas.record(slot).schema.aggregation.counts_distinct:
            return 0, 0
        bounds_at = partial(schemas.period_of if self._is_period else schemas.day_of, slot)
        start = max(self._start, floor, 0)
        first_start, first_end = bounds_at(start)
        return first_end if max(first_start, 0) < start else start, bounds_at(self._end - 1)[1]

    def run(self, reached: Sequence[tuple[int, ReachedTotals]]) -> None:
        """Fold the events, and these THRESHOLDS records, each at its offset.

        Raises:
            RecountImpossibleError: events are missing, or an erasure has changed them.
            DiskError: a disk operation failed.
        """
        self._fold_pass([(at, partial(self._put_reached, one, at)) for at, one in reached])
        if not self._has_excluded:
            return
        state = self.fold.state
        state.cells.array[: state.cell_rows, Cell.COUNT : Cell.LINKS] = 0
        # This is how a correction stores a value that has no operation left.
        members = state.members.array[: state.member_rows]
        members[:, Member.OWNER] = members[:, Member.OWNER] & _LOW | OperationType.REMOVE << 32
        members[:, [Member.TIME, Member.OFFSET]] = -1, 0
        self._is_second_pass = True
        self._fold_pass([])

    def _fold_pass(self, more: list[_Change]) -> None:
        self.fold.schemas, self.fold.billings, self.fold.applied = SchemaTable(), BillingDays(0), 0
        self._latest_ns[:] = -1
        self._use_rules_at(0)
        changes = sorted([*self._changes(), *more], key=lambda change: change[0])
        offsets = np.array([*(offset for offset, _ in changes), NEVER], np.int64)
        done = 0
        for table in self._tables():
            event_offsets, first = table.column("offset").to_numpy(), 0
            while first < len(event_offsets):
                while offsets[done] < event_offsets[first]:
                    changes[done][1]()
                    done += 1
                end = int(event_offsets.searchsorted(offsets[done]))
                self._fold_table(table.slice(first, end - first))
                first = end
        for _, apply in changes[done:]:
            apply()

    def _changes(self) -> Iterator[_Change]:
        source = self._source
        for offset, encoded in source.schema_records:
            yield offset, partial(self._put_schema, encoded, offset)
        for offset in (source.rules.ordered_from - 1, source.rules.bills_offset):
            if offset < source.applied:
                yield offset, partial(self._use_rules_at, offset + 1)
        for row, offset in enumerate(source.billings.rows["offset"].tolist() if self._is_period else ()):
            yield offset, partial(self._put_billing, row)

    def _put_billing(self, number: int) -> None:
        """Apply the record that added a row of billing days."""
        billings = self._source.billings
        account, offset, from_ns, set_ns = billings.rows[["account", "offset", "from_ns", "set_ns"]][
            number
        ].item()
        latest_ns = self._latest_ns[billings.accounts.searchsorted(np.uint64(account))]
        # Only a month that begins after its billing day was set has a cell.
        if latest_ns >= from_ns and (latest_ns >= set_ns or self.fold.billings.rows_of(account)):
            self.shifted_accounts.add(account)
        self.fold.billings.follow(billings, offset + 1)

    def _use_rules_at(self, offset: int) -> None:
        rules = self._source.rules
        if offset < rules.ordered_from:
            rules = msgspec.structs.replace(rules, ordered_from=NEVER, ordered_since=NEVER)
        if offset <= rules.bills_offset != 0:
            rules = msgspec.structs.replace(rules, bills_ns=NEVER)
        elif self.fold.rules.bills_ns == NEVER:
            self.shifted_accounts.update(
                self._source.billings.accounts[self._latest_ns >= rules.bills_ns].tolist()
            )
        self.fold.rules = rules

    def _put_schema(self, encoded: bytes, offset: int) -> None:
        """Apply a SCHEMA record, without the cells that the month key doesn't need.

        The events of a year or a lifetime would otherwise fill memory with all their days.
        """
        schemas = self.fold.schemas
        slot = schemas.put(shared_record(encoded), offset)
        row = schemas.arrays.slots[slot]
        if self._is_period:
            row[Metric.DIMENSIONS] = 0
            row[Metric.DAY_KIND] = K_LIFETIME
        # A billing month's cell takes over the thresholds of a metric that is billed by it.
        if not self._is_own and not (self._is_period and row[Metric.MONTHS] == MONTHS_BILLED):
            row[Metric.MONTHS] = MONTHS_IGNORED
        if self._is_second_pass or not self._is_period or self._source.schemas.role_of(slot) == ROLE_ALERTS:
            row[Metric.THRESHOLDS], row[Metric.ROLE] = 0, ROLE_USAGE

    def _put_reached(self, reached: ReachedTotals, offset: int) -> None:
        self.fold.put_reached_totals(reached, offset, 0)

    def _tables(self) -> Iterator[pa.Table]:
        source = self._source
        times = {source.schemas.record(slot).uid: found for slot, found in self.ranges.items()}
        for table in self._events.tables(0, source.applied, FOLDED_COLUMNS, times):
            is_wanted = np.ones(table.num_rows, np.bool_)
            if self._is_own:
                is_wanted = np.isin(table.column("account").to_numpy(), source.billings.accounts)
            is_excluded = is_wanted & are_among(
                table.column("offset").to_numpy(), source.corrections.excluded
            )
            self._has_excluded |= bool(is_excluded.any())
            wanted = table.filter(pa.array(is_wanted & ~is_excluded if self._is_second_pass else is_wanted))
            self._check_erased_events(wanted)
            yield wanted

    def _check_erased_events(self, table: pa.Table) -> None:
        """Refuse the events of erased accounts if their cells depend on text that an erasure replaces."""
        source = self._source
        is_erased = source.erased.covers(
            table.column("account").to_numpy(), table.column("offset").to_numpy()
        )
        if not is_erased.any():
            return
        has_text = table.column("value_text" if self._is_period else "dimensions").is_valid().to_numpy()
        for uid in np.unique(table.column("metric_uid").to_numpy()[is_erased & has_text]).tolist():
            schema = source.schemas.record(source.schemas.slot_of_uid(uid)).schema
            if (
                self._is_period
                and schema.unique_type is UniqueType.STRING
                and schema.aggregation.counts_distinct
            ):
                lost = "distinct values"
            elif not self._is_period and any(
                not one.values or ERASED_TEXT in one.values for one in schema.filters
            ):
                lost = "dimension values"
            else:
                continue
            raise RecountImpossibleError(
                f"an erasure has removed an account's {lost} from the raw events of metric {schema.code!r}"
            )

    def _fold_table(self, table: pa.Table) -> None:
        events = EventColumns(table, self.fold.schemas)
        metrics = self.fold.schemas.arrays.slots[events.slots]
        # The core clears its memo of property sets before each batch, which may be one event: keep it small.
        sizes = RunSizes(
            per_event=int(metrics[:, Metric.THRESHOLDS].max()),
            widest=int(metrics[:, Metric.DIMENSIONS].max()),
            sets=0,
            property_bytes=events.property_bytes * len(metrics),
        )
        if self._is_own:
            accounts = self._source.billings.accounts.searchsorted(table.column("account").to_numpy())
            np.maximum.at(self._latest_ns, accounts, table.column("time_ns").to_numpy())
        self.fold.fold_batches(*events.as_run(), events.slots, sizes)
        firsts = np.unique(table.column("metric_uid").to_numpy(), return_index=True)[1]
        np.minimum.at(self.first_append_ns, events.slots, table.column("append_time_ns").to_numpy()[firsts])
