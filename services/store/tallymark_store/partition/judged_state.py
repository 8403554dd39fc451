"""The state that the judge derives from a partition's log. Pure.

The state holds the event ids and chunks in the log (`dedup`), the outcomes of recent records, the metrics,
the account names, the ledger (`ledger`) and the log's rules, all as of one offset. `judge.remember` and
`apply_control` apply the leader's own records. Other records are applied as they are read from the log.
"""

from __future__ import annotations

import numpy as np

from tallymark_core.library import OutputBuffer, core
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import PLAIN
from tallymark_protocol.chunks.payload import C_ID_ENCODING, COLUMNS
from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import Reason, RemoteProtocolError
from tallymark_store.fold import Fold, SchemaTable, rules
from tallymark_store.fold.billing.correction_steps import (
    Charges,
    Step,
    unpacked,
)
from tallymark_store.fold.digests import rules_digest_of
from tallymark_store.fold.erased_accounts import NOBODY
from tallymark_store.fold.rules import V15_OTHER_FORMS
from tallymark_store.ledger import Ledger, ledger_digest
from tallymark_store.ledger.records import LedgerChange
from tallymark_store.ledger.updates.erasures import settle_accounts
from tallymark_store.ledger.updates.grant_changes import note_early_payments
from tallymark_store.ledger.updates.recharges import pause_after_restore
from tallymark_store.partition import legacy_rules
from tallymark_store.partition.account_names import AccountNames, NamesChange
from tallymark_store.partition.chunk_table import chunk_event_counts, chunk_words
from tallymark_store.partition.dedup import (
    CONFLICT,
    LOOK_UP_ONLY,
    DedupIndex,
    ElapsedTime,
    ProducerWindows,
    WindowTimes,
)
from tallymark_store.partition.event_ids import EventIds, hash_event_ids
from tallymark_store.partition.outcomes import Outcomes
from tallymark_store.partition.prepared import Bytes, Control, FoldItem, Ints
from tallymark_store.partition.record_runs import Run
from tallymark_store.partition.refusals import Refusals
from tallymark_store.partition.takes import logged_refusals
from tallymark_store.wal import PartitionIndex, RecordMeta
from tallymark_store.wal.format import BatchView

_REPEAT_VERDICT = int(Reason.REPEAT)
_ACCEPTED = int(Reason.ACCEPTED)
_DUPLICATE = int(Reason.DUPLICATE)
_CONFLICT = int(Reason.CONFLICT)


class JudgedState:
    """The judge's state for one replica of a partition.

    Attributes:
        end: the state reflects the log below this offset.
        last_append_ns: append time of the last record below `end`.
        schemas: the partition's metrics.
        rules: the log's rules.
        names: the account names.
        erased: the erased accounts, whose events are rejected.
        ledger: the grants, subscriptions, reservations and caps.
        dedup: the remembered event ids.
        windows: the remembered chunks.
        outcomes: the verdicts of recent records, for retried chunks.
        refusals: the recently refused takes and reservations.
        times: computes the first offset whose event ids are remembered.
        keeps_chunks: whether `windows` has every chunk that may still be retried, even if log time has jumped
            ahead. It can be False only after loading a checkpoint without that guarantee.
        refunds: the refunds that the last step of a correction has computed. The leader writes them into the
            next step.
        taken_out: for each unfolded step of a correction, by its offset: the ascending offsets of the events
            that the step removes.
    """

    def __init__(self, *, dedup_window_ns: int, salt: int) -> None:
        self.end = 0
        self.last_append_ns = 0
        self.schemas = SchemaTable()
        self.rules = rules.FIRST
        self.names = AccountNames()
        self.erased = NOBODY
        self.ledger = Ledger(salt)
        self.dedup = DedupIndex(salt=salt)
        self.windows = ProducerWindows(salt=salt)
        self.outcomes = Outcomes()
        self.refusals = Refusals()
        self.times = WindowTimes(dedup_window_ns)
        self.keeps_chunks = True
        self.refunds: Charges = []
        self.taken_out: dict[int, Ints] = {}
        self._elapsed = ElapsedTime()  # the time that has passed between the folded records
        # The core's output in `judge.prepare_fresh`: the columns of the last payload, then its earliest and
        # latest event time.
        self.found = OutputBuffer(COLUMNS + 2)
        self.native = core.structures["judge"](
            chunks=self.windows.native,
            ids=self.dedup.native,
            columns=self.found.array,
            times=self.found.array[COLUMNS:],
        )

    def stamp(self, now_ns: int) -> int:
        """Return the append time for a record that is written now: log time never decreases."""
        return max(now_ns, self.last_append_ns)

    def strictly_later_stamp(self, now_ns: int) -> int:
        """Return the append time for a record that changes grants or rates.

        If any feature tracks usage, the time is strictly later than the last record's, so that every event
        that was appended before the change also has an earlier append time.
        """
        if any(record.tracking_uids for record in self.ledger.features):
            return max(now_ns, self.last_append_ns + 1)
        return self.stamp(now_ns)

    def apply_control(self, item: FoldItem) -> None:
        """Apply a control record that this leader has just written to the log's buffer."""
        assert item.base_offset == self.end, "a leader judges at the log's end"
        self._apply_change(item.control, item.base_offset, item.append_ns)
        self.last_append_ns = item.append_ns
        self.end = item.end_offset

    def apply_logged(
        self, meta: RecordMeta, content: BatchView | Control | None, columns: Ints, index: PartitionIndex
    ) -> None:
        """Apply the logged record at `end`. For an event batch, `columns` locates its payload's columns."""
        assert meta.base_offset == self.end, "records are judged in order"
        if isinstance(content, BatchView):
            self._apply_batch(content, columns, meta, index)
        else:
            self._apply_change(content, meta.base_offset, meta.append_ns)
        self.last_append_ns = max(self.last_append_ns, meta.append_ns)
        self.end = meta.base_offset + meta.count

    def _apply_change(self, change: Control | None, offset: int, append_ns: int) -> None:
        if isinstance(change, MetricRecord):
            self._apply_schema(change, offset)
        elif isinstance(change, NamesChange):
            self._apply_names(change, offset, append_ns)
        elif isinstance(change, FeatureRecord):
            self.ledger.put_feature(change, offset, append_ns, self.rules.version)
        elif isinstance(change, LedgerChange):
            self.ledger.apply_change(change, offset, append_ns, version=self.rules.version)
        elif isinstance(change, Step):
            self.taken_out[offset] = unpacked(change.taken_out)
            self.refunds = self.ledger.apply_correction(change, offset, append_ns)
        elif isinstance(change, rules.Change):
            self._apply_rules(change, offset, append_ns)

    def _apply_schema(self, record: MetricRecord, offset: int) -> None:
        ledger = self.ledger
        has_rates = bool(ledger.versions.rates) and ledger.sync_metrics(self.schemas)
        before = ledger.loads
        self.schemas.put(record, offset)
        if has_rates:
            ledger.recount_switched_loads(self.schemas, before, offset, self.last_append_ns)

    def _apply_rules(self, change: rules.Change, offset: int, append_ns: int) -> None:
        former, self.rules = self.rules.version, self.rules.after(change, offset, append_ns)
        if former < rules.V14_ERASED_TEXTS <= self.rules.version:
            self.ledger.erase_texts(self.erased.accounts.tolist(), offset)
        if isinstance(change, rules.BeginHistory) and change.restored_ns >= 0:
            pause_after_restore(self.ledger, offset)
        self.ledger.use_rules(self.rules)
        self.ledger.enable_recounts(offset, append_ns, self.rules.version)
        if former < rules.V15_ROLL_FORWARDS <= self.rules.version:
            note_early_payments(self.ledger, offset, append_ns)
            settle_accounts(self.ledger, self.erased.accounts, offset, append_ns)

    def _apply_names(self, change: NamesChange, offset: int, append_ns: int) -> None:
        self.names.apply(change, offset)
        if change.erased:
            self.erased = self.erased.plus(change.erased, offset)
            if self.rules.version >= rules.V15_ROLL_FORWARDS:
                settle_accounts(self.ledger, change.erased, offset, append_ns)
            self.ledger.erase(change.erased, offset, append_ns)
            if self.rules.version >= rules.V14_ERASED_TEXTS:
                self.ledger.erase_texts(change.erased, offset)
            self.refusals.erase(offset, change.erased)

    def apply_run(self, run: Run, metas: list[RecordMeta], index: PartitionIndex) -> None:
        """Apply a run of event records, the first of which begins at `self.end`."""
        self.windows.insert_slots(run.chunks())
        for number, (meta, columns) in enumerate(zip(metas, run.columns, strict=True)):
            verdicts, originals = run.verdicts(number), run.originals[number]
            self.outcomes.add_record(meta.base_offset, meta.append_ns, verdicts, originals)
            if columns[C_ID_ENCODING] == PLAIN:
                if verdicts is None:
                    verdicts = np.zeros(meta.count, dtype=np.uint8)
                self._remember_logged_ids(run.data, columns, verdicts, originals, meta, index)
            if self.ledger.features:
                self._apply_logged_usage(run.data, columns, run.verdicts(number), meta)
        self.last_append_ns = max(self.last_append_ns, run.append_ns)
        self.end = run.end_offset

    def _apply_batch(self, view: BatchView, columns: Ints, meta: RecordMeta, index: PartitionIndex) -> None:
        verdicts = np.zeros(meta.count, dtype=np.uint8) if view.verdicts is None else view.verdicts.copy()
        chunks = chunk_words(view.data, columns)
        counts = chunk_event_counts(chunks)
        starts = counts.cumsum() - counts
        new = verdicts[starts] != _REPEAT_VERDICT
        self.windows.insert(chunks[new], meta.base_offset + starts[new], meta.base_offset, meta.append_ns)
        self.outcomes.add_record(meta.base_offset, meta.append_ns, view.verdicts, view.originals)
        if columns[C_ID_ENCODING] == PLAIN:
            self._remember_logged_ids(view.data, columns, verdicts, view.originals, meta, index)
        if self.ledger.features:
            self._apply_logged_usage(view.data, columns, view.verdicts, meta)

    def _apply_logged_usage(
        self, data: Bytes, columns: Ints, verdicts: Bytes | None, meta: RecordMeta
    ) -> None:
        if verdicts is not None and (
            refused := logged_refusals(self.ledger, data, columns, self.schemas, meta.append_ns, verdicts)
        ):
            self.refusals.add(meta.base_offset, refused)
        self.apply_usage(data, columns, verdicts, meta.base_offset, meta.append_ns)

    def apply_usage(
        self, data: Bytes, columns: Ints, verdicts: Bytes | None, base_offset: int, append_ns: int
    ) -> None:
        """Apply a record's accepted events to the ledger, which must have at least one feature."""
        version = self.rules.version
        self.ledger.apply(data, columns, self.schemas, verdicts, base_offset, append_ns, version=version)

    def _remember_logged_ids(
        self,
        data: Bytes,
        columns: Ints,
        verdicts: Bytes,
        originals: Ints,
        meta: RecordMeta,
        index: PartitionIndex,
    ) -> None:
        """Remember the event ids of a logged batch, exactly as the leader did when it judged the batch."""
        hashed = verdicts
        if len(originals) and legacy_rules.renews_ids(self.rules, meta.base_offset):
            repeated = (verdicts == _DUPLICATE) | (verdicts == _CONFLICT)
            hashed = np.where(repeated, np.uint8(_ACCEPTED), verdicts)
        slots = self.schemas.metrics_of(data, columns).slots
        ids = hash_event_ids(data, columns, slots, self.schemas.arrays, hashed)
        stored = ids.wants.nonzero()[0]
        repeats = stored[:0]
        if hashed is not verdicts:
            is_stored = verdicts[stored] == _ACCEPTED
            stored, repeats = stored[is_stored], stored[~is_stored]
        if len(stored):
            offsets = meta.base_offset + stored
            self.dedup.apply(ids.keys_lo[stored], ids.keys_hi[stored], ids.fingerprints[stored], offsets)
        if len(repeats):
            self._renew_ids(ids, repeats, verdicts, originals, meta, index)

    def _renew_ids(
        self,
        ids: EventIds,
        repeats: Ints,
        verdicts: Bytes,
        originals: Ints,
        meta: RecordMeta,
        index: PartitionIndex,
    ) -> None:
        base = meta.base_offset
        if len(repeats) != len(originals):
            raise RemoteProtocolError(
                f"the batch at offset {base} has {len(repeats)} repeats of event ids, "
                f"and names the stored events of {len(originals)}"
            )
        keys_lo, keys_hi, fingerprints = (x[repeats] for x in (ids.keys_lo, ids.keys_hi, ids.fingerprints))
        conflicts = verdicts[repeats] == _CONFLICT
        if conflicts.any():
            # A renewal needs the stored event's fingerprint. The record has only the conflicting event, so
            # the fingerprint comes from the index.
            wants = np.where(conflicts, LOOK_UP_ONLY, 0).astype(np.uint8)
            found = np.zeros(len(repeats), dtype=np.uint8)
            floor = self.times.floor(index, meta.append_ns)
            end = base + len(verdicts)
            if self.rules.version >= V15_OTHER_FORMS:
                # A conflict may be with an id that only a duplicate of this record gives (`other_forms`).
                at = np.flatnonzero(~conflicts & np.isin(keys_lo, keys_lo[conflicts]))
                if len(at):
                    offsets = base + repeats[at]
                    self.dedup.renew_record(
                        keys_lo[at], keys_hi[at], fingerprints[at], offsets, originals[at]
                    )
            fingerprints = self.dedup.judge(
                keys_lo, keys_hi, fingerprints, wants, end, floor, found, originals.copy()
            )
            # If the index has lost the id, the fingerprint is inverted, so that the conflicting event never
            # counts as a duplicate.
            lost = conflicts & (found != CONFLICT)
            fingerprints[lost] = ~fingerprints[lost]
        self.dedup.renew_record(keys_lo, keys_hi, fingerprints, base + repeats, originals)

    def advance(self, end_offset: int, append_ns: int) -> None:
        """Make the records below `end_offset` final, because they are folded, and drop expired state."""
        self._elapsed.advance_to(append_ns)
        self.windows.advance(end_offset, append_ns, self._elapsed.log_time_ago(limits.PRODUCER_RETENTION_NS))
        self.keeps_chunks |= self._elapsed.total_ns > limits.PRODUCER_RETENTION_NS
        self.outcomes.advance(end_offset, append_ns)
        self.names.advance(end_offset)
        self.refusals.advance(end_offset, append_ns)
        if self.taken_out:
            self.taken_out = {step: out for step, out in self.taken_out.items() if step >= end_offset}
        self.ledger.commit(end_offset, append_ns)

    def roll_back(self, fold: Fold, index: PartitionIndex) -> None:
        """Undo the records that aren't folded, so that this state is at the fold's offset."""
        applied = fold.applied
        if self.end > applied:
            self.dedup.truncate(applied)
            self.windows.truncate(applied)
            self.outcomes.truncate(applied)
            self.names.roll_back()
            self.refusals.roll_back()
            self.taken_out = {}
            self.ledger.roll_back(applied)
            # The fold's schemas lack the metrics that only unfolded records have added.
            self.schemas = fold.schemas.copy()
            self.rules = fold.rules
            self.ledger.use_rules(self.rules)
            self.erased = fold.erased
            self.end = applied
        self.last_append_ns = index.append_ns_before(max(applied, index.log_start))

    def digests(self, fold: Fold, index: PartitionIndex) -> dict[str, int]:
        """Return named digests of this state at the applied offset, whatever its memory layout."""
        applied = fold.applied
        last_ns = index.append_ns_before(applied)
        floor = min(self.times.floor(index, last_ns), applied)
        digests = {
            "event ids": self.dedup.digest(floor, applied),
            "producers' windows": self.windows.digest(applied, last_ns),
            "outcomes": self.outcomes.digest(applied),
        }
        if legacy_rules.digest_includes_rules(fold.rules):
            digests["rules"] = rules_digest_of(fold)
        if names := self.names.digest():
            digests["names of accounts"] = names
        if ledger := ledger_digest(self.ledger, applied, last_ns):
            digests["grants"] = ledger
        return digests
