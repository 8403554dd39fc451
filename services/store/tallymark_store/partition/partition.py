"""The state of one replica of a partition, derived from its log.

Pure: records, times and positions are passed in. The state has two parts: the **fold** holds the totals as of
`applied`, and **judged** holds what the judge needs to know about the log (`judged_state`).

Usually both parts are at the same offset and apply committed records from the log together (`apply_logged`),
so uncommitted records leave no trace. When a store becomes leader, it first advances the judge's state to the
end of the log (`judge_logged`), and then judges each payload there. When it stops leading, it rolls that
state back (`demote`).

    applied <= judged.end <= log end        at a leader: judged.end == log end; else: judged.end == applied
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import C_EVENTS, OK, explain, locate_payload
from tallymark_protocol.definitions.features import decode_feature
from tallymark_protocol.definitions.metrics import MetricRecord, shared_record
from tallymark_protocol.errors import RemoteProtocolError, WireError
from tallymark_protocol.input_warnings import RecentWarnings
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold, erased_values, rules
from tallymark_store.fold.alerts.reached_totals import ReachedTotals, decode_reached
from tallymark_store.fold.billing.correction_steps import CorrectionChange, decode_correction
from tallymark_store.fold.digests import digest_of
from tallymark_store.immutable_files import ImmutableFile
from tallymark_store.ledger.records import LedgerChange, decode_ledger_change
from tallymark_store.ledger.updates.review_flags import fold_ledger_change
from tallymark_store.partition import record_runs
from tallymark_store.partition.account_names import NamesChange, decode_names
from tallymark_store.partition.judged_state import JudgedState
from tallymark_store.partition.living_blocks import LivingBlocks
from tallymark_store.partition.prepared import Bytes, Control, FoldItem, Ints, as_array, as_columns
from tallymark_store.partition.rations.new_values import NewValues
from tallymark_store.partition.rations.restrictions import Restrictions
from tallymark_store.partition.record_runs import Run
from tallymark_store.partition.refusals import Refusals
from tallymark_store.partition.totals_lock import TotalsLock
from tallymark_store.wal import PartitionIndex, RecordKind, RecordMeta
from tallymark_store.wal.format import BatchView, parse_batch
from tallymark_store.wal.pages import PageCheck

_NEVER = 2**63 - 1
_CONTROL_DECODERS: dict[int, Callable[[bytes], Control]] = {
    RecordKind.SCHEMA: shared_record,
    RecordKind.RULES: rules.decode_change,
    RecordKind.NAMES: decode_names,
    RecordKind.FEATURE: decode_feature,
    RecordKind.LEDGER: decode_ledger_change,
    RecordKind.CORRECTION: decode_correction,
    RecordKind.THRESHOLDS: decode_reached,
}


class Partition:
    """The state of one replica.

    Args:
        partition: the partition's number.
        dedup_window_ns: for how long event ids are remembered.
        indexes: the log's indexes by partition. A partition has an index from its first record on.
        salt: this process's random seed for hash tables, so that clients can't choose colliding ids.
    """

    def __init__(
        self,
        partition: int,
        *,
        dedup_window_ns: int,
        indexes: Mapping[int, PartitionIndex],
        salt: int = 0,
    ) -> None:
        self.partition = partition
        self.salt = salt
        self.dedup_window_ns = dedup_window_ns
        self._indexes = indexes
        self._no_index = PartitionIndex(partition)
        self.error: WireError | None = None  # why the partition is not served
        # All records below this offset are committed. applied <= high_watermark <= log end
        self.high_watermark = self.log_end

        # The state of this store's leadership.
        self.epoch = 0  # 0 while this store doesn't serve the partition as leader
        self.epoch_due = False  # the epoch's first record didn't fit, and must precede the next append
        self.history_due = False  # the next append must first check whether a new history begins
        self.schemas_stale = False  # a changed metric or feature must be written before the next append
        # Whether the fold waits for a thread that loads spilled cells, or scans all cells for an erasure.
        self.is_loading = False
        self.loaded_end = 0  # the end offset of the run whose cells a thread has loaded; else 0
        self.restrictions: Restrictions | None = None  # set while the store's memory is nearly full
        self.new_values: NewValues | None = None  # set while a store with a memory limit leads the partition
        self.living_blocks: LivingBlocks | None = None  # set while this store serves the partition
        self.frozen_end = 0  # the end offset of the last record that froze plan lines of bills
        self.warnings = RecentWarnings()
        self._led_since_ns = _NEVER  # the wall time at which this leadership began to accept appends

        self.judged = JudgedState(dedup_window_ns=dedup_window_ns, salt=salt)

        # The totals, as of the offset `applied`.
        self.fold = Fold(partition, hash_seed=salt)
        self.totals_lock = TotalsLock(lambda: self.fold)
        # Whether the newest checkpoint may be damaged. The log is then kept until the next checkpoint.
        self.needs_log = False
        # The id of the replica that had an archive of this state, so that it notices the loss of its folder.
        self.archived_by = ""
        self.damaged_files: dict[str, str] = {}  # the message for each damaged file, by the file's name
        # The result of `spilled_until_ns`, with the table of files and the schemas' changes that it is for.
        self._spilled_until: tuple[object, int, int] = (None, 0, 0)

    def empty_copy(self) -> Partition:
        """Return a new partition with the same number, settings and log, and no state."""
        return Partition(
            self.partition, dedup_window_ns=self.dedup_window_ns, indexes=self._indexes, salt=self.salt
        )

    @property
    def index(self) -> PartitionIndex:
        """The index of this partition's records in the log."""
        return self._indexes.get(self.partition, self._no_index)

    @property
    def log_end(self) -> int:
        """The next offset to be written."""
        return self.index.log_end

    @property
    def applied(self) -> int:
        """The offset below which all records are folded."""
        return self.fold.applied

    @property
    def refusals(self) -> Refusals:
        """The refused takes and reservations below `applied`."""
        return self.judged.refusals

    @property
    def fold_behind(self) -> bool:
        """Whether a committed record is unfolded, and the fold isn't paused."""
        return not self.fold.state.held and self.fold.applied < self.high_watermark and not self.is_loading

    @property
    def has_corrections(self) -> bool:
        """Whether the log has a correction."""
        return bool(self.fold.corrections.by_name or self.judged.taken_out)

    def files(self) -> list[ImmutableFile]:
        """Return the files that the replica reads: those with the totals and ids that have left memory."""
        return [*self.fold.files(), *self.judged.dedup.files]

    def spilled_until_ns(self) -> int:
        """Return a time from which on no event needs a cell file."""
        spilled, schemas = self.fold.state.spilled, self.judged.schemas
        table, changes, until_ns = self._spilled_until
        if table is not spilled.table or changes != schemas.changes:
            day_ns, period_ns, own_month_ns = spilled.latest_starts()
            until_ns = min(max(day_ns + 2 * DAY_NS, own_month_ns + limits.MONTH_NS_MAX), TIME_END_NS)
            for slot in range(schemas.count):
                start_ns, end_ns = schemas.period_of(slot, max(period_ns, 0))
                until_ns = max(until_ns, end_ns if spilled.may_have(1, start_ns, start_ns + 1) else start_ns)
            self._spilled_until = spilled.table, schemas.changes, until_ns
        return until_ns

    def highest_revision(self) -> int:
        """Return the highest epoch or metric uid in the log. Both are revisions of the coordinator."""
        return max(self.index.last_epoch(), *(int(uid) for uid in self.judged.schemas.uids), 0)

    def dedup_floor(self, append_ns: int) -> int:
        """Return the lowest offset whose event ids are remembered at `append_ns`, by the log alone."""
        return self.judged.times.floor(self.index, append_ns)

    def committed_dedup_floor(self) -> int:
        """Return `dedup_floor` at the append time of the last folded record.

        The dedup index may drop the ids below that offset. No record that this replica will still judge can
        repeat them, also after a restart from its next checkpoint.
        """
        index = self.index
        if self.applied < index.log_start:
            return 0
        return self.dedup_floor(index.append_ns_before(self.applied))

    # ------------------------------------------------------------ leading

    def begin_to_serve(self, epoch: int, now_ns: int) -> None:
        """Accept appends from now on: the epoch's first record is committed."""
        self.epoch = epoch
        self.epoch_due = False
        self.history_due = True
        self._led_since_ns = now_ns

    def can_judge_by_clock(self, now_ns: int) -> bool:
        """Return whether the producer windows have every stored chunk that a client may still retry."""
        if self._led_since_ns == _NEVER:
            return False  # before this store leads, only log time decides a chunk's age
        # If the windows may lack chunks of an earlier leadership, those chunks must be too old to be retried.
        return self.judged.keeps_chunks or now_ns - self._led_since_ns > limits.PRODUCER_RETENTION_NS

    def demote(self) -> None:
        """End the leadership, and roll the judge's state back to the fold's offset.

        Committed records are applied to that state again as they are folded. The next leader decides whether
        the uncommitted records stay.
        """
        self.judged.roll_back(self.fold, self.index)
        self.restrictions = self.new_values = self.living_blocks = None
        self.schemas_stale = False
        self.epoch = 0
        self.epoch_due = False
        self.history_due = False
        self._led_since_ns = _NEVER

    # ------------------------------------------------------------ folding

    def fold_items(self, items: Sequence[FoldItem], check: PageCheck | None = None) -> None:
        """Fold the next committed record from the leader's backlog, or several event records as a run.

        `check` is as in `Fold.apply`. If it is given, folding an erasure may raise `WouldScanError`.
        """
        if len(items) > 1:
            self._fold_run(record_runs.run_from_backlog(items), check)
            return
        (item,) = items
        assert item.base_offset == self.applied, "records are folded in order"
        if item.control is not None:
            self._fold_control(item.control, item.base_offset, item.append_ns, check)
        elif len(item.data):
            self.fold.apply(
                as_array(item.data),
                as_columns(item.columns),
                item.verdicts,
                item.base_offset,
                item.append_ns,
                check,
            )
        self._advance_applied_offset(item.end_offset, item.append_ns)

    def _fold_control(self, change: Control, offset: int, append_ns: int, check: PageCheck | None) -> None:
        if isinstance(change, MetricRecord):
            self.fold.put_schema(change, offset)
        elif isinstance(change, rules.Change):
            self.fold.put_rules(change, offset, append_ns)
        elif isinstance(change, CorrectionChange):
            self.fold.put_correction(change, offset, append_ns)
        elif isinstance(change, ReachedTotals):
            self.fold.put_reached_totals(change, offset, append_ns)
        elif isinstance(change, LedgerChange):
            fold_ledger_change(self.fold, change, offset)
        elif isinstance(change, NamesChange):
            if change.erased:
                erased_values.erase(self.fold, change.erased, offset, append_ns, may_wait=check is None)
            if change.filed is not None:
                self.fold.erased = self.fold.month_records.erased = self.fold.erased.with_times(change.filed)
            if self.judged.erased.end == self.fold.erased.end:  # equal sets share their memory
                self.judged.erased = self.fold.erased

    def _fold_run(self, run: Run, check: PageCheck | None) -> None:
        self.fold.apply_run(run.data, run.columns, run.batches, check)
        self._advance_applied_offset(run.end_offset, run.append_ns)

    def _advance_applied_offset(self, end_offset: int, append_ns: int) -> None:
        """Advance the fold's offset to `end_offset`, and make the judge's state final up to there."""
        self.fold.advance(end_offset)
        if self.fold.billings.count != self.judged.ledger.billings.count:
            self.fold.billings.follow(self.judged.ledger.billings, end_offset)
        self.judged.advance(end_offset, append_ns)

    # ------------------------------------------------------------ records of the log

    def apply_logged(
        self, meta: RecordMeta, body: Bytes, columns: Ints, check: PageCheck | None = None
    ) -> tuple[int, int]:
        """Fold the committed record at `applied`. Apply it to the judge's state too, if that is not ahead.

        `columns` is scratch space. Returns the record's number of events and the size of its payload.

        Raises:
            RemoteProtocolError: this release can't decode the record.
            WouldWaitError: only with `check`, as in `fold_items`. The judge's state then has the record, and
                the fold doesn't.
        """
        assert meta.base_offset == self.applied, "records are folded in order"
        content = _decode_record(meta, body, columns)
        if self.judged.end == meta.base_offset:
            self.judged.apply_logged(meta, content, columns, self.index)
        events = size = 0
        if isinstance(content, BatchView):
            self.fold.apply(content.data, columns, content.verdicts, meta.base_offset, meta.append_ns, check)
            events, size = meta.count, content.payload_length
        elif content is not None:
            self._fold_control(content, meta.base_offset, meta.append_ns, check)
        self._advance_applied_offset(meta.base_offset + meta.count, meta.append_ns)
        return events, size

    def apply_logged_run(
        self, records: Sequence[tuple[RecordMeta, Bytes]], columns: Ints, check: PageCheck | None = None
    ) -> tuple[int, int]:
        """Like `apply_logged`, for one record or for a run of event batches."""
        if len(records) == 1:
            return self.apply_logged(*records[0], columns, check)
        base = records[0][0].base_offset
        assert base == self.applied, "records are folded in order"
        run = record_runs.run_from_log(records)
        assert self.judged.end == base or self.judged.end >= run.end_offset, (
            "a run is judged as a whole, or not at all"
        )
        if self.judged.end == base:
            self.judged.apply_run(run, [meta for meta, _ in records], self.index)
        self._fold_run(run, check)
        return run.events, run.payload_bytes

    def judge_logged(self, meta: RecordMeta, body: Bytes, columns: Ints) -> None:
        """Apply the logged record at `judged.end` to the judge's state only, ahead of the fold."""
        self.judged.apply_logged(meta, _decode_record(meta, body, columns), columns, self.index)

    # ------------------------------------------------------------ comparing replicas

    def digest(self) -> str:
        """Return a digest of all replicated state at the applied offset, whatever the memory layout.

        The digest is equal on all replicas at the same applied offset, and after a recount of the log. Call
        it when the fold is at the high watermark.
        """
        return combine_digests(digest_of(self.fold), self.judged.digests(self.fold, self.index))


def _decode_record(meta: RecordMeta, body: Bytes, columns: Ints) -> BatchView | Control | None:
    """Return a record's content; None for a control record that changes no state here. Fills `columns`."""
    if meta.kind != RecordKind.EVENTS:
        decode = _CONTROL_DECODERS.get(meta.kind)
        return None if decode is None else decode(body.tobytes())
    view = parse_batch(body, 0, len(body))
    status = locate_payload(view.data, view.payload_base, view.payload_length, columns)
    if status != OK:
        raise explain(status, "logged payload")
    if view.event_count != meta.count or int(columns[C_EVENTS]) != meta.count:
        raise RemoteProtocolError(f"the batch at offset {meta.base_offset} does not hold {meta.count} events")
    return view


def combine_digests(totals: int, judge: Mapping[str, int]) -> str:
    """Combine the fold's digest and the `JudgedState.digests` of the same offset into one string."""
    return "-".join(f"{part:032x}" for part in (totals, *judge.values()))
