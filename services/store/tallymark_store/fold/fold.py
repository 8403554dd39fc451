"""`Fold`: one partition's totals as of an offset in its log."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Batch, Cell, CountedMember, Counters, Reached
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import (
    C_ACCOUNT,
    C_EVENTS,
    C_METRIC_ENDS,
    C_METRICS,
    C_PROPERTY_BYTES,
    C_PROPERTY_ENDS,
    C_PROPERTY_SETS,
)
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.definitions.metrics import MetricRecord, encode_record
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import AdjustmentLine, ReviewFlag
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import retention
from tallymark_store.fold.alerts.alert_positions import AlertPositions
from tallymark_store.fold.alerts.alert_records import AlertRecords
from tallymark_store.fold.alerts.reached_totals import ReachedTotals
from tallymark_store.fold.billing.adjustments import Adjustments
from tallymark_store.fold.billing.bills import Bills
from tallymark_store.fold.billing.correction_steps import CorrectionChange, Settle, Step, unpacked
from tallymark_store.fold.billing.corrections import Corrections
from tallymark_store.fold.billing.late_events import (
    carries_over,
    flag_late_events,
    flag_load_switch,
    load_slots,
)
from tallymark_store.fold.billing.stale_levels import LevelsRestored, LevelsWatch
from tallymark_store.fold.cell_floors import drop_cells
from tallymark_store.fold.erased_accounts import NO_ENDS, NOBODY, AmountEnds, Erased
from tallymark_store.fold.files.alert_files import AlertFiles
from tallymark_store.fold.files.cell_files import SpilledFiles
from tallymark_store.fold.files.wanted_groups import GroupLister
from tallymark_store.fold.level_cells import enable_level_cells
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.fold.metrics.dimension_tables import DIMENSIONS_DAMAGED
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.metrics.wanted_values import WantedValues, property_sets
from tallymark_store.fold.month_records import MonthRecords
from tallymark_store.fold.rules import (
    FIRST,
    V12_PLANS_AND_BILLS,
    V13_MONTH_RECORDS,
    BeginHistory,
    Change,
    DeleteMonths,
    LogRules,
)
from tallymark_store.fold.state import HELD, FoldState
from tallymark_store.immutable_files import FileDamagedError, ImmutableFile
from tallymark_store.wal.errors import DamagedError
from tallymark_store.wal.pages import PageCheck

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

# The indexes in a payload's `columns` that give its metric table's entry count, start and end.
_METRIC_TABLE = [C_METRICS, C_METRIC_ENDS, C_PROPERTY_ENDS]
_MEMO_MIN = 64
_MEMO_MAX = 1 << 18


class FoldContent(NamedTuple):
    """The initial state of a `Fold`: empty, or restored from a snapshot."""

    applied: int
    rules: LogRules
    schemas: SchemaTable
    schema_records: list[tuple[int, bytes]]
    dimensions: Dimensions
    state: FoldState
    alerts: AlertRecords
    corrections: Corrections
    erased: Erased = NOBODY
    amounts_end: AmountEnds = NO_ENDS
    changes_from_ns: int = TIME_END_NS
    bills: Bills | None = None


class RunSizes(NamedTuple):
    """Upper bounds for what the events of a run can add; see `Fold._reserve_capacity`."""

    per_event: int
    widest: int
    sets: int
    property_bytes: int


class Fold:
    """The totals of one partition, and how records of its log change them.

    Totals change only by `put_schema`, `put_rules`, `put_correction`, `put_reached_totals`, `apply`,
    `apply_run` and `advance`, called in log order, once per record; they are a pure function of these calls.
    `apply` releases the GIL while it works, and nothing else may touch the same fold then. Other modules of
    this package read the totals, and move cold ones to files.

    Attributes:
        applied: every record below this offset is applied.
        schemas: the metrics as of `applied`.
        schema_records: every schema record: its offset, and its bytes.
        dimensions: the dimension values, and their combinations.
        state: cells, sets and thresholds.
        alerts: the alert records.
        billings: the accounts' billing days. The partition copies them from the ledger as records are
            applied.
        bills: the closed bills, and the review flags of changes that affect them.
        month_records: the data of ended months other than cells. They aren't part of `snapshot_of`: a
            checkpoint lists their files.
        corrections: the corrections, and the events that they exclude.
        erased: the erased accounts; `erased_values.erase` adds to them.
        erasure_result: the result of a thread's scan for the erasure at `applied`: new dimensions or an
            error.
        amounts_end: by erased account, the instant at which its amounts over time end.
    """

    def __init__(self, partition: int, *, hash_seed: int = 0, content: FoldContent | None = None) -> None:
        """Start with the totals of an empty log, or with `content`.

        `hash_seed` affects only the layout of hash tables.
        """
        if content is None:
            content = _empty_fold_content(partition, hash_seed)
        self.partition = partition
        self.applied = content.applied
        self.schemas = content.schemas
        self.schema_records = content.schema_records
        self.dimensions = content.dimensions
        self.state = content.state
        self.alerts = content.alerts
        self.corrections = content.corrections
        self.erased = content.erased
        self.erasure_result: Dimensions | DamagedError | None = None
        self.amounts_end = content.amounts_end
        self.state.counters[Counters.CHANGES_FROM] = content.changes_from_ns
        self.billings = BillingDays(hash_seed)
        self.group_lister = GroupLister()
        self.bills = content.bills or Bills()
        self.month_records = MonthRecords(erased=content.erased)
        self._load_slots = load_slots(self.schemas)
        self._level_slots = self.bills.levels.slots(self.schemas)
        self.rules = content.rules
        enable_level_cells(self, self.rules)
        # A cache from a payload's property sets to their combinations: the core's `tm_memo`.
        self._memo: Ints = np.full((_MEMO_MIN, 2), -1, dtype=np.int64)

    @property
    def rules(self) -> LogRules:
        """The log's rules as of `applied`."""
        return self._rules

    @rules.setter
    def rules(self, rules: LogRules) -> None:
        self._rules = rules
        self.billings.use_rules(rules)
        self.state.counters[Counters.UNCOUNTED_FROM] = rules.uncounted_from
        self.state.counters[[Counters.ORDERED_FROM, Counters.ORDERED_SINCE]] = (
            rules.ordered_from,
            rules.ordered_since,
        )

    @property
    def adjustments(self) -> Adjustments:
        """The adjustments, in memory and in month records."""
        has_records = self._rules.version >= V13_MONTH_RECORDS
        return Adjustments(self.corrections, self.bills, self.month_records, has_records=has_records)

    @property
    def changes_from_ns(self) -> int:
        """The earliest event time of any change to an amount over time, or TIME_END_NS if there is none."""
        return int(self.state.counters[Counters.CHANGES_FROM])

    def put_schema(self, record: MetricRecord, offset: int) -> None:
        """Apply the schema record at `offset`."""
        assert not self.state.held, HELD
        assert offset >= self.applied, "records are applied in log order, once"
        slot = self.schemas.slot_of_uid(record.uid)
        before = [] if slot < 0 else self.schemas.record(slot).parts
        slot = self.schemas.put(record, offset)
        if is_part(record.schema.code) or record.parts:
            self._load_slots = load_slots(self.schemas)
        if before != record.parts and not record.deleted:
            flag_load_switch(
                self.bills.flags, self.schemas, (before, record.parts), self.rules.bills_offset, offset
            )
        if self.bills.levels.metrics:
            self._level_slots = self.bills.levels.slots(self.schemas)
            if record.uid in self.bills.levels.metrics:
                switched = [
                    one for one in (*before, *record.parts) if (one in before) != (one in record.parts)
                ]
                self.bills.levels.loads |= {
                    one.uid: (record.uid, offset) for one in switched if not one.subtracts
                }
        self.dimensions.put(self.schemas, slot, offset)
        self.schema_records.append((offset, encode_record(record)))
        self.applied = offset + 1

    def put_rules(self, change: Change, offset: int, append_ns: int) -> None:
        """Apply the RULES record at `offset`."""
        assert not self.state.held, HELD
        assert offset >= self.applied, "records are applied in log order, once"
        version, self.rules = self.rules.version, self.rules.after(change, offset, append_ns)
        # Adjustments made before version 12 ignored joined accounts, so flag the open ones for review.
        if version < V12_PLANS_AND_BILLS <= self.rules.version:
            for _, one in self.corrections.adjustments.values():
                if one.settlement is None:
                    flag = ReviewFlag(max(one.change.start_ns, 0), TIME_END_NS, is_sealed=True)
                    self.bills.flags.flag(one.change.account_id, flag, offset)
        enable_level_cells(self, self.rules)
        if isinstance(change, BeginHistory):
            self.alerts.positions.begin(change.name, change.began_ns, self.alerts.count)
        if isinstance(change, DeleteMonths):
            self._delete_expired_months()
        self.applied = offset + 1

    def _delete_expired_months(self) -> None:
        horizons = self.rules.horizons
        drop_cells(self.state, self.schemas, retention.cutoffs_of(horizons, self.schemas))
        if horizons.month:
            self.alerts.drop_before(horizons.start_ns)
            self.month_records.drop_before(horizons.month)
            retention.drop_closings(self.bills, horizons.month)
            retention.drop_corrections(self.corrections, self.schemas, horizons)

    def put_correction(self, change: CorrectionChange, offset: int, append_ns: int) -> None:
        """Apply the CORRECTION record at `offset`. Raises RemoteProtocolError for malformed tables."""
        assert not self.state.held, HELD
        assert offset >= self.applied, "records are applied in log order, once"
        if isinstance(change, Settle):
            self.adjustments.settle(dict.fromkeys(change.ids), change.settlement, append_ns)
        elif isinstance(change, Step):
            self._overwrite_cells(
                unpacked(change.cells, Cell.WORDS), unpacked(change.members, CountedMember.WORDS)
            )
            self.corrections.apply_step(change, append_ns)
            made = [
                AdjustmentLine("", one, change.terms.name, change.is_revert, 0, uid=uid)
                for uid, one in change.adjustments
            ]
            self.adjustments.add(made, (self.partition, offset), append_ns)
            self.bills.apply_step(change, offset, self._last_changed_line_start(change))
            if change.times and not {change.uid, *change.uids}.isdisjoint(self.bills.levels.metrics):
                self.bills.levels.note_change(change.accounts, change.times[0], offset)
        elif isinstance(change, LevelsWatch | LevelsRestored):
            self.bills.levels.apply(change)
            self._level_slots = self.bills.levels.slots(self.schemas)
        else:
            self.bills.apply(
                change, self.adjustments, self.month_records, (self.partition, offset), append_ns
            )
        self.applied = offset + 1

    def _last_changed_line_start(self, step: Step) -> int:
        """Return the latest start time of a bill line that a correction's step may change."""
        slots = [self.schemas.slot_of_uid(uid) for uid in (step.uid, *step.uids)]
        is_carried = any(slot < 0 or carries_over(self.schemas.record(slot).schema) for slot in slots)
        if step.times is None or is_carried or self._rules.version < V13_MONTH_RECORDS:
            return TIME_END_NS
        return step.times[1]

    def _overwrite_cells(self, cells: Ints, members: Ints) -> None:
        """Overwrite cells and set entries with their recounted values."""
        done = 0
        while done < len(cells):
            self.state.make_room(len(cells) - done, 0)  # for cell groups reloaded from files
            done = core.replace_cells(
                cells,
                done,
                len(cells),
                self.schemas.arrays.native,
                self.dimensions.arrays.native,
                self.state.arrays.native,
            )
            self.state.enlarge_indexes()
            if self.state.counters[Counters.NEED]:
                self.state.reload_group(self.dimensions.combo_count)
        if len(members):
            core.replace_set_entries(members, len(members), self.state.arrays.native)

    def put_reached_totals(self, reached: ReachedTotals, offset: int, append_ns: int) -> None:
        """Apply the THRESHOLDS record at `offset`. Raises RemoteProtocolError if the record is invalid."""
        assert not self.state.held, HELD
        assert offset >= self.applied, "records are applied in log order, once"
        slot, totals = self.schemas.slot_of_uid(reached.uid), unpacked(reached.totals, Reached.WORDS)
        thresholds = 0 if slot < 0 else len(self.schemas.record(slot).schema.thresholds)
        if not thresholds or not self.schemas.record(slot).schema.aggregation.is_over_time:
            raise RemoteProtocolError(
                f"the record at offset {offset} names no metric over time with thresholds"
            )
        done = 0
        while done < len(totals):
            self.state.make_room(len(totals) - done, thresholds)
            done = core.apply_reached_totals(
                totals, done, len(totals), slot, reached.time_ns, offset, append_ns,
                self.schemas.arrays.native, self.dimensions.arrays.native, self.state.arrays.native,
                self.billings.native if reached.is_own else None,
            )  # fmt: skip
            self.state.enlarge_indexes()
            if self.state.counters[Counters.NEED]:
                self.state.reload_group(self.dimensions.combo_count)
        self.applied = offset + 1

    def advance(self, offset: int) -> None:
        """Advance `applied` to `offset`, past records that don't affect the totals."""
        assert not self.state.held, HELD
        assert offset >= self.applied, "the applied offset never falls"
        self.applied = offset

    def apply(
        self,
        data: Bytes,
        columns: Ints,
        verdicts: Bytes | None,
        base_offset: int,
        append_ns: int,
        check: PageCheck | None = None,
    ) -> None:
        """Apply an event batch.

        `data` contains the payload (see `payload.locate_payload`). `verdicts` is None if all events were
        accepted.

        Raises:
            RemoteProtocolError: an accepted event names a metric that the log doesn't have. Then no event is
                applied.
            WouldWaitError: raised by `check`, which is called with the cell groups and the dimension values
                that must be read from files. No event is applied then either.
        """
        assert not self.state.held, HELD
        assert base_offset >= self.applied, "records are applied in log order, once"
        n = int(columns[C_EVENTS])
        assert verdicts is None or len(verdicts) == n
        metric_slots, _, per_event, widest, has_unknown, _ = self.schemas.metrics_of(data, columns)
        if has_unknown and core.has_unknown_metric(data, columns, verdicts, metric_slots):
            raise RemoteProtocolError(
                f"the event batch at offset {base_offset} names a metric that isn't in the log"
            )
        if check is not None and self.state.spilled.files:
            self._check_needed_groups(
                check, core.list_event_reads, data, columns, verdicts, append_ns, metric_slots
            )
        if check is not None and widest and self.dimensions.file is not None:
            wanted = property_sets(self.schemas, (data, columns), verdicts, metric_slots)
            check(WantedValues(self.dimensions, data, wanted))
        sets, property_bytes = _property_set_sizes(columns, len(metric_slots))
        self._reserve_capacity(n, per_event, widest, sets, property_bytes)
        position = 0
        while True:
            position = core.fold_events(
                data, columns, verdicts, position, base_offset, append_ns, metric_slots,
                self.schemas.arrays.native,
                self.dimensions.arrays.native, self.state.arrays.native, self.billings.native,
                self._memo, len(self._memo),
            )  # fmt: skip
            self.state.enlarge_indexes()
            if widest:
                self.dimensions.make_room()
            if position == n:
                break
            self.dimensions.check_not_stuck()
            if self.state.counters[Counters.NEED]:
                self.state.reload_group(self.dimensions.combo_count)
                self._reserve_capacity(n, per_event, widest, sets, property_bytes)
        if self._may_affect_bills(metric_slots):
            self._flag_late_events((data, columns, verdicts), base_offset, append_ns)
        if self._level_slots and not self._level_slots.isdisjoint(metric_slots.tolist()):
            self.bills.levels.record_backdated_events(
                self._level_slots, self.schemas, (data, columns), base_offset, append_ns
            )
        self.applied = base_offset + n

    def _flag_late_events(self, batch: tuple[Bytes, Ints, Bytes | None], offset: int, append_ns: int) -> None:
        has_ends = self._rules.version >= V13_MONTH_RECORDS
        flag_late_events(
            self.bills.flags, self.schemas, self._load_slots, batch, offset, append_ns, has_ends=has_ends
        )

    def _check_needed_groups(self, check: PageCheck, want: Callable[..., int], *arguments: object) -> None:
        natives = self.schemas.arrays.native, self.state.arrays.native, self.billings.native
        self.group_lister.check(check, self.state.spilled, want, *arguments, *natives)

    def _may_affect_bills(self, slots: Ints) -> bool:
        """Return whether the events folded since the last call may affect closed bills or be a load's."""
        until_ns = self.bills.flags.until_ns
        if until_ns and self.state.counters.item(Counters.EARLIEST) < until_ns:
            self.state.counters[Counters.EARLIEST] = TIME_END_NS
            return True
        return (
            bool(self._load_slots)
            and not self._load_slots.isdisjoint(slots.tolist())
            and self._rules.version >= V12_PLANS_AND_BILLS
        )

    def apply_run(self, data: Bytes, columns: Ints, batches: Ints, check: PageCheck | None = None) -> None:
        """Apply consecutive event batches that lie in one buffer, each as `apply` would.

        Args:
            data: the buffer, not writable.
            columns: a row for each batch, filled by `runs.place_run`.
            batches: a row of `layouts.Batch` for each batch. This method fills in the ranges of metric slots.
            check: as in `apply`.

        Raises:
            RemoteProtocolError, WouldWaitError: as `apply`; then no event of the run is applied.
        """
        assert not self.state.held, HELD
        assert batches[0, Batch.BASE_OFFSET] >= self.applied, "records are applied in log order, once"
        tables: list[Ints] = []
        total = per_event = widest = sets = property_bytes = 0
        known = self.schemas
        slots_from: list[tuple[int, int]] = []
        before = None
        # Most batches have the same metric table as the previous batch, and need no new lookup. This loop
        # runs once per batch: keep it short.
        for number, (count, start, end) in enumerate(columns[:, _METRIC_TABLE].tolist()):
            table = (count, data[start:end].tobytes())
            if table != before:
                before = table
                slots, _, most, width, has_unknown, _ = known.metrics_of(data, columns[number])
                tables.append(slots)
                total += len(slots)
                per_event, widest = max(per_event, most), max(widest, width)
            slots_from.append((total - len(slots), total))
            if has_unknown:
                batch_row = batches[number]
                verdicts = data[batch_row[Batch.VERDICTS] : batch_row[Batch.VERDICTS_END]]
                if core.has_unknown_metric(data, columns[number], verdicts if len(verdicts) else None, slots):
                    raise RemoteProtocolError(
                        f"the event batch at offset {batch_row[Batch.BASE_OFFSET]} names a metric that "
                        "isn't in the log"
                    )
            if width:
                more_sets, more_bytes = _property_set_sizes(columns[number], len(slots))
                sets, property_bytes = max(sets, more_sets), property_bytes + more_bytes
        batches[:, Batch.SLOTS : Batch.SLOTS_END + 1] = slots_from
        metric_slots = np.concatenate(tables)
        if check is not None and self.state.spilled.files:
            self._check_needed_groups(
                check, core.list_run_reads, data, batches, len(batches), columns, metric_slots
            )
        if check is not None and widest and self.dimensions.file is not None:
            check(WantedValues.of_run(self.dimensions, self.schemas, (data, columns, batches), metric_slots))
        self.fold_batches(
            data, columns, batches, metric_slots, RunSizes(per_event, widest, sets, property_bytes)
        )
        if self._may_affect_bills(metric_slots):
            for batch_row, own in zip(batches.tolist(), columns, strict=True):
                verdicts = data[batch_row[Batch.VERDICTS] : batch_row[Batch.VERDICTS_END]]
                batch = data, own, verdicts if len(verdicts) else None
                self._flag_late_events(batch, batch_row[Batch.BASE_OFFSET], batch_row[Batch.APPEND_NS])
        if self._level_slots and not self._level_slots.isdisjoint(metric_slots.tolist()):
            for batch_row, own in zip(batches.tolist(), columns, strict=True):
                self.bills.levels.record_backdated_events(
                    self._level_slots,
                    known,
                    (data, own),
                    batch_row[Batch.BASE_OFFSET],
                    batch_row[Batch.APPEND_NS],
                )
        self.applied = int(batches[-1, Batch.BASE_OFFSET] + columns[-1, C_EVENTS])

    def fold_batches(self, data: Bytes, columns: Ints, batches: Ints, slots: Ints, sizes: RunSizes) -> None:
        """Add a run's events to the cells, sets and thresholds, and change nothing else.

        The arguments are those of `apply_run`, with each batch's range in `slots` filled in. A recount may
        leave out offsets between two batches.
        """
        events, count = int(columns[:, C_EVENTS].sum()), len(batches)
        self._reserve_capacity(events, *sizes)
        position = np.zeros(2, dtype=np.int64)  # the indexes of the next batch and of its next event
        while True:
            core.fold_run(
                data, batches, count, columns, position, slots, sizes.widest > 0, self.schemas.arrays.native,
                self.dimensions.arrays.native, self.state.arrays.native, self.billings.native,
                self._memo, len(self._memo),
            )  # fmt: skip
            self.state.enlarge_indexes()
            if sizes.widest:
                self.dimensions.make_room()
            if position[0] == count:
                break
            self.dimensions.check_not_stuck()
            if self.state.counters[Counters.NEED]:
                self.state.reload_group(self.dimensions.combo_count)
                self._reserve_capacity(events, *sizes)

    def _reserve_capacity(self, n: int, per_event: int, widest: int, sets: int, property_bytes: int) -> None:
        """Reserve capacity for everything that `n` events can add, because the core can't grow arrays.

        `per_event` is the most thresholds and `widest` the most dimensions of any metric in the payloads.
        `sets` is the most property sets in any payload, and `property_bytes` the most bytes that all property
        sets can add.
        """
        # An event may also create a cell for the account's billing month, and a level cell.
        rows = 2 * n if self.billings.count else n
        if self.schemas.carries_over:
            rows += n
        self.state.make_room(rows, per_event)
        if widest:
            self.dimensions.ensure(
                n, widest * n, min(property_bytes, widest * n * limits.PROPERTY_VALUE_BYTES_MAX)
            )
            entries = 1 << max(2 * (sets + 1) - 1, 1).bit_length()
            entries = min(max(entries, _MEMO_MIN), _MEMO_MAX)
            if len(self._memo) < entries or len(self._memo) > 16 * entries:
                self._memo = np.full((entries, 2), -1, dtype=np.int64)
            else:
                self._memo.fill(-1)

    # ------------------------------------------------------------ memory

    def files(self) -> list[ImmutableFile]:
        """Return the files that hold the state that has left memory."""
        dimensions = [] if self.dimensions.file is None else [self.dimensions.file]
        return [*self.month_records.files, *self.state.spilled.files, *self.alerts.files.files, *dimensions]

    def damage_of(self, result: int) -> FileDamagedError:
        """Return the error for a negative result of the core, which has read cells and their dimensions."""
        file = self.dimensions.file
        return file.failed_read() if file and result == DIMENSIONS_DAMAGED else self.state.spilled.damaged()

    def file_names(self) -> list[str]:
        """Return the names of `files`."""
        return [file.name for file in self.files()]

    def memory_bytes(self) -> int:
        """Return the bytes of memory that the totals use."""
        return (
            self.state.memory_bytes()
            + self.alerts.files.memory_bytes
            + self.dimensions.memory_bytes
            + self.schemas.arrays.bounds.nbytes
        )


def _empty_fold_content(partition: int, seed: int) -> FoldContent:
    """Return the totals of an empty log."""
    schemas, state = SchemaTable(), FoldState(SpilledFiles(partition), seed=seed)
    alerts = AlertRecords(state, schemas, AlertFiles(partition), AlertPositions())
    return FoldContent(0, FIRST, schemas, [], Dimensions(seed=seed), state, alerts, Corrections())


def _property_set_sizes(columns: Ints, metrics: int) -> tuple[int, int]:
    """Return a payload's number of property sets, and the most bytes that they can add to dimensions."""
    size = int(columns[C_ACCOUNT] - columns[C_PROPERTY_BYTES]) * metrics
    return int(columns[C_PROPERTY_SETS]), size
