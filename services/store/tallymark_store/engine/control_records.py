"""Writes control records: the records that a leader appends to a partition's log besides payloads.

Control records hold epoch starts, memberships, metric schemas, features, account names, corrections, reached
thresholds, and changes to the ledger and to the log's rules. If the log has no space for a change to a metric
or a feature, the partition is flagged (`schemas_stale`), and the change is written before the next event.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec
import numpy as np

from tallymark_core.layouts import Cell, Reached
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import FeatureRecord, encode_feature
from tallymark_protocol.definitions.loads import part_prefix
from tallymark_protocol.definitions.metrics import MetricRecord, encode_record
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import UnadjustedChanges
from tallymark_protocol.periods.account_months import NO_BILLINGS, is_monthly
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_protocol.wire.codec import encode
from tallymark_store.engine.committer import Committer
from tallymark_store.engine.definitions import Definitions
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.leader_clock import LeaderClock
from tallymark_store.engine.legacy_versions import accepts_zone_updates, require_support_for, require_version
from tallymark_store.fold import rules
from tallymark_store.fold.alerts.reached_totals import ReachedTotals, encode_reached
from tallymark_store.fold.billing.correction_steps import CorrectionChange, Step, encode_correction, unpacked
from tallymark_store.fold.files.cell_months import OWN_MONTHS_END
from tallymark_store.fold.metrics.parts import next_version_parts
from tallymark_store.ledger.records import LedgerChange, encode_ledger_change
from tallymark_store.partition import judge
from tallymark_store.partition.account_names import NamesChange, encode_names
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Control, FoldItem, Ints, Prepared
from tallymark_store.partition.unreadable_events import check_changes_readable
from tallymark_store.partition.unreadable_months import ASSUMPTION
from tallymark_store.replication.driver import Replicating
from tallymark_store.replication.membership import encode_members
from tallymark_store.replication.ports import Membership
from tallymark_store.wal import RecordKind, RecordMeta, Wal

_log = logging.getLogger(__name__)

# These records get an append time after that of all earlier events; see `JudgedState.strictly_later_stamp`.
_STAMPED_LATER = frozenset({RecordKind.FEATURE, RecordKind.RULES})
_NO_EVENTS: Bytes = np.zeros(0, dtype=np.uint8)
_NO_COLUMNS: Ints = np.zeros(0, dtype=np.int64)


class ControlRecords:
    """Writes the control records of the partitions that a store leads.

    `on_urgent_recounts` is called after a record that makes ledger recounts urgent, and `on_feature` after a
    FEATURE record.
    """

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        definitions: Definitions,
        *,
        replicating: Replicating,
        clock: LeaderClock,
        folding: Folding,
        committer: Committer,
        on_urgent_recounts: Callable[[Partition], None],
        on_feature: Callable[[], None],
    ) -> None:
        self._wal = wal
        self._partitions = partitions
        self._catalog = definitions.metrics
        self._features = definitions.features
        self._replicas = replicating.replicas
        self._fitness = replicating.fitness
        self._clock = clock
        self._folding = folding
        self._committer = committer
        self._on_urgent_recounts = on_urgent_recounts
        self._on_feature = on_feature

    def _append_record(
        self,
        partition: Partition,
        kind: RecordKind,
        epoch: int,
        payload: bytes,
        change: Control | None = None,
        at_ns: int = 0,
    ) -> None:
        """Append a control record to the log, and apply its `change` to the judge's state."""
        number, offset = partition.partition, partition.log_end
        stamp = partition.judged.strictly_later_stamp if kind in _STAMPED_LATER else partition.judged.stamp
        append_ns = stamp(at_ns or self._clock.wall_ns(number))
        meta = RecordMeta(number, kind, epoch, offset, 1, append_ns, append_ns, append_ns)
        self._wal.append(meta, [payload])
        item = FoldItem(offset + 1, offset, append_ns, _NO_EVENTS, _NO_COLUMNS, None, change)
        partition.judged.apply_control(item)
        self._folding.add(partition, item, may_alert=kind is RecordKind.THRESHOLDS)
        self._committer.on_written(number)

    def append_pending_events(self, partition: Partition, prepared: Prepared) -> None:
        """Append a record of the ledger's pending events (`partition.pending_event_records`)."""
        number, item = partition.partition, prepared.item
        assert item is not None, "pending events make a record"
        base, times = item.base_offset, (item.append_ns, prepared.min_time_ns, prepared.max_time_ns)
        meta = RecordMeta(number, RecordKind.EVENTS, partition.epoch, base, item.end_offset - base, *times)
        self._wal.append(meta, prepared.record)
        judge.remember(partition, prepared)
        self._folding.add(partition, item, may_alert=prepared.may_alert)
        self._committer.on_written(number)

    def append_schema(self, partition: Partition, record: MetricRecord) -> None:
        """Write a metric's schema to a partition's log. Later events are judged and folded by that schema."""
        if not partition.judged.schemas.count:
            self.raise_rules(partition, self._fitness.rules_version(partition.partition, has_events=False))
        require_support_for(partition, record)
        if _has_zone_update(partition, record):
            # The new time zone data applies only after the latest time that a stored event can have.
            now_ns = self._clock.wall_ns(partition.partition)
            last_ns = partition.judged.stamp(now_ns) + limits.TIME_FUTURE_NS_MAX
            record = msgspec.structs.replace(record, zone_from_ns=last_ns + 1)
        record = self._with_part_time_ranges(partition, record)
        self._append_record(partition, RecordKind.SCHEMA, partition.epoch, encode_record(record), record)
        if partition.judged.ledger.urgent_recounts:  # the schema applies or reverts a load
            self._on_urgent_recounts(partition)

    def _with_part_time_ranges(self, partition: Partition, record: MetricRecord) -> MetricRecord:
        """Return a metric's record with the ranges of event time in which its totals include each part.

        Raises:
            UnavailableError: another replica's store runs a release without parts.
        """
        slot = partition.judged.schemas.slot_of_uid(record.uid)
        known = None if slot < 0 else partition.judged.schemas.record(slot)
        before = [] if known is None else known.parts
        has_new_grace = known is not None and known.schema.grace_seconds != record.schema.grace_seconds
        if record.deleted or not (record.parts or before or has_new_grace):
            return record
        require_version(partition, rules.V5_METRIC_PARTS)
        open_ns, sealing_ns = 0, None
        if record.schema.grace_seconds is not None:
            open_ns = NO_BILLINGS.open_since(
                record.schema, (known or record).zone, self.sealing_ns(partition)
            )
            if (
                partition.judged.ledger.billings.count
                and partition.judged.rules.version >= rules.V12_PLANS_AND_BILLS
                and is_monthly(record.schema)
            ):
                sealing_ns = self.sealing_ns(partition)
        return msgspec.structs.replace(
            record, parts=next_version_parts(before, record.parts, open_ns, sealing_ns)
        )

    def sealing_ns(self, partition: Partition) -> int:
        """Return the time that decides which periods are sealed, for a record that is written now."""
        log_ns = partition.judged.stamp(self._clock.wall_ns(partition.partition))
        return partition.judged.rules.sealing_ns(log_ns)

    def append_parent_metric(self, partition: Partition, part: MetricRecord) -> None:
        """Write the schema of a part's parent metric, when a partition gets its first events of the part.

        The parent's totals need not include the part yet. Once they do, a query over all accounts can detect
        that this partition still has the parent's older version.
        """
        for record in self._catalog.all():
            counts = any(known.uid == part.uid for known in record.parts)
            if counts or part.schema.code.startswith(part_prefix(record.schema.code)):
                if partition.judged.schemas.slot_of_uid(record.uid) < 0:
                    self.append_schema(partition, record)
                else:
                    self._update_schema(partition, record)

    def start_epoch(self, partition: Partition, epoch: int) -> None:
        """Write the epoch's first record. The partition is served once that record is committed."""
        self._append_record(partition, RecordKind.EPOCH_START, epoch, encode({"epoch": epoch}))

    def append_membership(self, partition: Partition, epoch: int, membership: Membership) -> None:
        """Write which replicas count for the quorum from this record on."""
        self._append_record(partition, RecordKind.MEMBERSHIP, epoch, encode_members(membership.members))

    def append_rules(self, partition: Partition, change: rules.Change) -> None:
        """Write a change of the log's rules, which applies to later records."""
        self._append_record(partition, RecordKind.RULES, partition.epoch, rules.encode_change(change), change)

    def append_names(self, partition: Partition, change: NamesChange) -> None:
        """Write a record that registers, forgets or erases account names, or files erasures."""
        # An erasure ends grants, which must cover all earlier events.
        at_ns = change.erased and partition.judged.strictly_later_stamp(
            self._clock.wall_ns(partition.partition)
        )
        self._append_record(
            partition, RecordKind.NAMES, partition.epoch, encode_names(change), change, at_ns or 0
        )

    def append_feature(self, partition: Partition, record: FeatureRecord) -> None:
        """Write a feature's definition. Later events draw on the feature."""
        self._append_record(partition, RecordKind.FEATURE, partition.epoch, encode_feature(record), record)
        self._on_feature()

    def append_ledger_change(self, partition: Partition, change: LedgerChange, at_ns: int = 0) -> None:
        """Write a change of the ledger that isn't caused by an event.

        `at_ns` is the time for which the caller has computed the change; 0 means now.
        """
        self._append_record(
            partition, RecordKind.LEDGER, partition.epoch, encode_ledger_change(change), change, at_ns
        )

    def append_correction(self, partition: Partition, change: CorrectionChange) -> None:
        """Write a CORRECTION record, such as a step of a correction or a page of closed bills.

        Raises:
            UnavailableError: another replica's store runs a release without corrections.
            InvalidRequestError: the record would be too large.
            FileDamagedError: the step changes cells that are in a damaged file.
        """
        require_version(partition, rules.V10_CORRECTIONS)
        if isinstance(change, Step) and change.cells:
            cells = unpacked(change.cells, Cell.WORDS)
            starts = cells[:, Cell.START]
            times = np.where(starts < OWN_MONTHS_END, starts & (2**63 - 1), starts)
            slots = cells[:, Cell.KEY] & 0xFFFFFFFF
            check_changes_readable(partition, np.stack([slots, cells[:, Cell.ACCOUNT], times], axis=1))
        payload = encode_correction(change)
        if len(payload) > limits.REQUEST_BYTES_MAX:
            raise InvalidRequestError(
                "the correction makes too many changes to one account: choose a shorter range",
                code=ErrorCode.TOO_LARGE,
            )
        self._wal.check_room(len(payload))
        self._append_record(partition, RecordKind.CORRECTION, partition.epoch, payload, change)

    def may_go_without(self, partition: Partition) -> bool:
        """Return whether the leader may skip a lost file: no replica has it, and all can note it."""
        return (
            bool(partition.damaged_files)
            and partition.judged.rules.version >= rules.V15_LOST_MONTHS
            and not self._fitness.has_undamaged_peer(partition.partition)
        )

    def append_unadjusted(self, partition: Partition, change: UnadjustedChanges) -> None:
        """Write whose stored changes go without a lost month. Raises as `append_correction`."""
        self.append_correction(partition, change)
        accounts = ", ".join(map(str, change.accounts))
        _log.warning(
            "changes of the accounts %s needed the lost month %s: %s",
            accounts,
            month_name(change.month),
            ASSUMPTION,
        )

    def append_reached(self, partition: Partition, reached: ReachedTotals) -> None:
        """Write the totals that have reached thresholds. Folding the record raises their alerts."""
        slot = partition.judged.schemas.slot_of_uid(reached.uid)
        accounts = unpacked(reached.totals, Reached.WORDS)[:, Reached.ACCOUNT].tolist()
        check_changes_readable(partition, [(slot, account, reached.time_ns) for account in accounts])
        payload = encode_reached(reached)
        self._wal.check_room(len(payload))
        self._append_record(partition, RecordKind.THRESHOLDS, partition.epoch, payload, reached)

    def raise_rules(self, partition: Partition, version: int) -> None:
        """Raise a partition's rules version to `version`, if it is lower.

        If the record can't be written now, nothing changes, and a later call tries again.
        """
        if version <= partition.judged.rules.version:
            return
        try:
            self.append_rules(partition, rules.RaiseVersion(version))
        except (BackpressureError, UnavailableError) as error:
            _log.info("partition %d: writing its newer rules is delayed: %s", partition.partition, error)
            return
        self.try_refresh_schemas(partition)  # the new version may allow definitions that had to wait for it

    # ------------------------------------------------------------ metrics

    def on_metric_change(self, record: MetricRecord) -> None:
        """Write a metric's change or deletion to each led partition whose log has the metric."""
        for number in sorted(self._partitions):
            partition = self._partitions[number]
            if partition.error is not None or not partition.epoch:
                continue
            if not self._replicas[number].accepts_appends:
                partition.schemas_stale = True
                continue
            try:
                self._update_schema(partition, record)
            except TallymarkError as error:
                # The log is full or failing. The change is written before this partition's next append, and
                # the loop goes on with the other partitions.
                _log.warning("writing a metric change is delayed: %s", error)
                partition.schemas_stale = True

    def _update_schema(self, partition: Partition, record: MetricRecord) -> None:
        slot = partition.judged.schemas.slot_of_uid(record.uid)
        if slot < 0:
            # A schema is normally written just before the metric's first events. But the metric's parts may
            # have events before the metric has any.
            if any(partition.judged.schemas.slot_of_uid(part.uid) >= 0 for part in record.parts):
                self.append_schema(partition, record)
            return
        known = partition.judged.schemas.record(slot)
        if known.deleted:
            return
        # Under rules version 1, the partition may have logged this metric version without its new time zone.
        is_due = known.version == record.version and _has_zone_update(partition, record)
        if record.deleted or known.version < record.version or is_due:
            self.append_schema(partition, record)

    def refresh_schemas(self, partition: Partition) -> None:
        """Write the metric and feature changes that a partition missed while it had no leader or space.

        Raises:
            LogFullError, LogBusyError: the log has no space now.
            UnavailableError: this node's clock is too far from the clocks of a majority.
        """
        partition.schemas_stale = True
        current = {record.uid: record for record in self._catalog.all()}
        for slot in range(partition.judged.schemas.count):
            known = partition.judged.schemas.record(slot)
            if known.uid in current:
                self._update_schema(partition, current[known.uid])
            elif known.uid <= self._catalog.newest_uid:  # else it is newer than the catalog
                self._update_schema(partition, msgspec.structs.replace(known, deleted=True))
        for record in current.values():
            if record.parts:
                self._update_schema(partition, record)
        self._refresh_features(partition)
        partition.schemas_stale = False

    def _refresh_features(self, partition: Partition) -> None:
        """Write the creations, changes and deletions of features that a partition's log lacks."""
        if partition.judged.rules.version < rules.V4_FEATURES:
            return  # another replica's store may run a release that can't read the record
        features, ledger = self._features, partition.judged.ledger
        current = {record.uid: record for record in features.all()}
        # The catalog is current up to this uid, so a missing feature with a uid up to it was deleted.
        newest = self._catalog.epoch_base + features.revision
        for known in list(ledger.features):
            if not known.deleted and known.uid not in current and known.uid <= newest:
                self.append_feature(
                    partition, msgspec.structs.replace(known, version=known.version + 1, deleted=True)
                )
        for uid, record in current.items():
            feature_index = ledger.feature_index_of(uid)
            is_due = feature_index < 0 or ledger.features[feature_index].version < record.version
            if is_due and partition.judged.rules.version >= rules.version_for(record):
                self.append_feature(partition, record)

    def on_features(self) -> None:
        """Write the changes of features to every partition that this store leads."""
        for number in sorted(self._partitions):
            partition = self._partitions[number]
            if partition.error is None and partition.epoch:
                partition.schemas_stale = True
                if self._replicas[number].accepts_appends:
                    self.try_refresh_schemas(partition)

    def try_refresh_schemas(self, partition: Partition) -> None:
        """Call `refresh_schemas`. If the log has no space, the partition's next append repeats the call."""
        try:
            self.refresh_schemas(partition)
        except (BackpressureError, UnavailableError) as error:
            _log.warning("writing metric changes is delayed: %s", error)


def _has_zone_update(partition: Partition, record: MetricRecord) -> bool:
    """Return whether a metric's record has new time zone data that the partition's rules can adopt."""
    slot = partition.judged.schemas.slot_of_uid(record.uid)
    if slot < 0 or record.deleted or not accepts_zone_updates(partition):
        return False
    return record.zone != partition.judged.schemas.record(slot).zone
