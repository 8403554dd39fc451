"""Writes control records: everything that a leader appends to a partition's log other than events.

Control records hold epoch starts, memberships, metric schemas, features, account names, corrections, reached
thresholds, and changes to the ledger and to the log's rules. If the log has no space for a change to a metric
or a feature, the partition is flagged (`schemas_stale`), and the change is written before the next event.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec
import numpy as np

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
from tallymark_protocol.periods.account_months import NO_BILLINGS, is_monthly
from tallymark_protocol.wire.codec import encode
from tallymark_store.engine.committer import Committer
from tallymark_store.engine.definitions import Definitions
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.leader_clock import LeaderClock
from tallymark_store.engine.legacy_versions import accepts_zone_updates, require_support_for, require_version
from tallymark_store.fold import rules
from tallymark_store.fold.alerts.reached_totals import ReachedTotals, encode_reached
from tallymark_store.fold.billing.correction_steps import CorrectionChange, encode_correction
from tallymark_store.fold.metrics.parts import switched
from tallymark_store.ledger.records import LedgerChange, encode_ledger_change
from tallymark_store.partition import judge
from tallymark_store.partition.account_names import NamesChange, encode_names
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Control, FoldItem, Ints, Prepared
from tallymark_store.replication.driver import Replicating
from tallymark_store.replication.membership import encode_members
from tallymark_store.replication.ports import Membership
from tallymark_store.wal import RecordKind, RecordMeta, Wal

_log = logging.getLogger(__name__)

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

    def _write(
        self,
        partition: Partition,
        kind: RecordKind,
        epoch: int,
        payload: bytes,
        change: Control | None = None,
        at_ns: int = 0,
    ) -> None:
        """Append a control record of this leadership, and take what it changes into the partition's state."""
        number, offset = partition.partition, partition.log_end
        stamp = partition.judged.later_stamp if kind in _STAMPED_LATER else partition.judged.stamp
        append_ns = stamp(at_ns or self._clock.wall_ns(number))
        meta = RecordMeta(number, kind, epoch, offset, 1, append_ns, append_ns, append_ns)
        self._wal.append(meta, [payload])
        item = FoldItem(offset + 1, offset, append_ns, _NO_EVENTS, _NO_COLUMNS, None, change)
        partition.judged.apply_control(item)
        self._folding.add(partition, item, may_alert=kind is RecordKind.THRESHOLDS)
        self._committer.written(number)

    def append_pending_events(self, partition: Partition, prepared: Prepared) -> None:
        """Append a record of the ledger's pending events (`partition.pending_event_records`)."""
        number, item = partition.partition, prepared.item
        assert item is not None, "pending events make a record"
        base, times = item.base_offset, (item.append_ns, prepared.min_time_ns, prepared.max_time_ns)
        meta = RecordMeta(number, RecordKind.EVENTS, partition.epoch, base, item.end_offset - base, *times)
        self._wal.append(meta, prepared.record)
        judge.remember(partition, prepared)
        self._folding.add(partition, item, may_alert=prepared.may_alert)
        self._committer.written(number)

    def append_schema(self, partition: Partition, record: MetricRecord) -> None:
        """Write a metric's schema into a partition: events behind the record are judged and folded by it."""
        if not partition.judged.schemas.count:
            self.raise_rules(partition, self._fitness.rules_version(partition.partition, has_events=False))
        require_support_for(partition, record)
        if _has_zone_update(partition, record):
            # No event before this record is timed later than this.
            now_ns = self._clock.wall_ns(partition.partition)
            last_ns = partition.judged.stamp(now_ns) + limits.TIME_FUTURE_NS_MAX
            record = msgspec.structs.replace(record, zone_from_ns=last_ns + 1)
        record = self._with_counting_parts(partition, record)
        self._write(partition, RecordKind.SCHEMA, partition.epoch, encode_record(record), record)
        if partition.judged.ledger.urgent_recounts:  # a load was applied or reverted
            self._on_urgent_recounts(partition)

    def _with_counting_parts(self, partition: Partition, record: MetricRecord) -> MetricRecord:
        """Return a metric's record with the ranges of time in which its parts count in a partition.

        Raises:
            UnavailableError: a store with a copy of the partition doesn't know parts yet.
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
        return msgspec.structs.replace(record, parts=switched(before, record.parts, open_ns, sealing_ns))

    def sealing_ns(self, partition: Partition) -> int:
        """Return the time by which periods are sealed for a record that is written now."""
        log_ns = partition.judged.stamp(self._clock.wall_ns(partition.partition))
        return partition.judged.rules.sealing_ns(log_ns)

    def append_parent_metric(self, partition: Partition, part: MetricRecord) -> None:
        """Write the metric of a part into a partition that gets events of the part, but has none of the metric.

        The part need not count yet. Once it does, a partition that hasn't learned it yet can say so in its
        answers about all accounts.
        """
        for record in self._catalog.all():
            counts = any(known.uid == part.uid for known in record.parts)
            if counts or part.schema.code.startswith(part_prefix(record.schema.code)):
                if partition.judged.schemas.slot_of_uid(record.uid) < 0:
                    self.append_schema(partition, record)
                else:
                    self._update_schema(partition, record)

    def start_epoch(self, partition: Partition, epoch: int) -> None:
        """Write the epoch's first record. The partition serves once that is committed."""
        self._write(partition, RecordKind.EPOCH_START, epoch, encode({"epoch": epoch}))

    def append_membership(self, partition: Partition, epoch: int, membership: Membership) -> None:
        """Write which copies make the quorum from this record on."""
        self._write(partition, RecordKind.MEMBERSHIP, epoch, encode_members(membership.members))

    def append_rules(self, partition: Partition, change: rules.Change) -> None:
        """Write that events behind the record are judged and folded by other rules."""
        self._write(partition, RecordKind.RULES, partition.epoch, rules.encode_change(change), change)

    def append_names(self, partition: Partition, change: NamesChange) -> None:
        """Write that accounts get names, or lose them."""
        self._write(partition, RecordKind.NAMES, partition.epoch, encode_names(change), change)

    def append_feature(self, partition: Partition, record: FeatureRecord) -> None:
        """Write a feature: events behind the record use it up."""
        self._write(partition, RecordKind.FEATURE, partition.epoch, encode_feature(record), record)
        self._on_feature()

    def append_ledger_change(self, partition: Partition, change: LedgerChange, at_ns: int = 0) -> None:
        """Write a change of the ledger that no event makes.

        `at_ns` is the append time that the change was made for, if any.
        """
        self._write(
            partition, RecordKind.LEDGER, partition.epoch, encode_ledger_change(change), change, at_ns
        )

    def append_correction(self, partition: Partition, change: CorrectionChange) -> None:
        """Write a step of a correction, or a settlement.

        Raises:
            UnavailableError: a store with a copy of the partition doesn't know corrections yet.
            InvalidRequestError: the record would be too large.
        """
        require_version(partition, rules.V10_CORRECTIONS)
        payload = encode_correction(change)
        if len(payload) > limits.REQUEST_BYTES_MAX:
            raise InvalidRequestError(
                "the correction makes too many changes to one account: choose a shorter range",
                code=ErrorCode.TOO_LARGE,
            )
        self._wal.check_room(len(payload))
        self._write(partition, RecordKind.CORRECTION, partition.epoch, payload, change)

    def append_reached(self, partition: Partition, reached: ReachedTotals) -> None:
        """Write totals that have reached thresholds. The alerts belong to this record."""
        payload = encode_reached(reached)
        self._wal.check_room(len(payload))
        self._write(partition, RecordKind.THRESHOLDS, partition.epoch, payload, reached)

    def raise_rules(self, partition: Partition, version: int) -> None:
        """Have a partition follow the rules of a version, if it doesn't yet.

        Where there is no room, a later call does it.
        """
        if version <= partition.judged.rules.version:
            return
        try:
            self.append_rules(partition, rules.RaiseVersion(version))
        except (BackpressureError, UnavailableError) as error:
            _log.info("partition %d: writing its newer rules is delayed: %s", partition.partition, error)
            return
        self.try_refresh_schemas(partition)  # newer rules may let metrics have what older ones passed over

    # ------------------------------------------------------------ metrics

    def on_metric_change(self, record: MetricRecord) -> None:
        """Write a metric's change, or its deletion, into every partition that is led here and knows the metric."""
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
                # No room, or the log is failing: it is due before the next append. The other partitions
                # must learn of the change all the same.
                _log.warning("writing a metric change is delayed: %s", error)
                partition.schemas_stale = True

    def _update_schema(self, partition: Partition, record: MetricRecord) -> None:
        slot = partition.judged.schemas.slot_of_uid(record.uid)
        if slot < 0:
            # Written before the first batch that is judged by it. Parts may have events before the metric has
            # any.
            if any(partition.judged.schemas.slot_of_uid(part.uid) >= 0 for part in record.parts):
                self.append_schema(partition, record)
            return
        known = partition.judged.schemas.record(slot)
        if known.deleted:
            return
        # A partition by the first rules has passed over the clock changes of this very version.
        is_due = known.version == record.version and _has_zone_update(partition, record)
        if record.deleted or known.version < record.version or is_due:
            self.append_schema(partition, record)

    def refresh_schemas(self, partition: Partition) -> None:
        """Write what the catalog knows and a partition doesn't: changes from times without a leader, or without room.

        Raises:
            LogFullError, LogBusyError: there is no room now.
            UnavailableError: this node's clock must not stamp.
        """
        partition.schemas_stale = True
        current = {record.uid: record for record in self._catalog.all()}
        for slot in range(partition.judged.schemas.count):
            known = partition.judged.schemas.record(slot)
            if known.uid in current:
                self._update_schema(partition, current[known.uid])
            elif known.uid <= self._catalog.newest_uid:  # else the catalog has not heard of it yet
                self._update_schema(partition, msgspec.structs.replace(known, deleted=True))
        for record in current.values():
            if record.parts:
                self._update_schema(partition, record)
        self._refresh_features(partition)
        partition.schemas_stale = False

    def _refresh_features(self, partition: Partition) -> None:
        """Write the features that a partition lacks, or has an older version of, and which were deleted."""
        if partition.judged.rules.version < rules.V4_FEATURES:
            return  # a store with a copy couldn't read the record yet
        features, ledger = self._features, partition.judged.ledger
        current = {record.uid: record for record in features.all()}
        # The catalog has every feature up to this uid.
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
        """Write changes of features into every partition that is led here."""
        for number in sorted(self._partitions):
            partition = self._partitions[number]
            if partition.error is None and partition.epoch:
                partition.schemas_stale = True
                if self._replicas[number].accepts_appends:
                    self.try_refresh_schemas(partition)

    def try_refresh_schemas(self, partition: Partition) -> None:
        """Do what `refresh_schemas` does; where there is no room, the next append does it."""
        try:
            self.refresh_schemas(partition)
        except (BackpressureError, UnavailableError) as error:
            _log.warning("writing metric changes is delayed: %s", error)


def _has_zone_update(partition: Partition, record: MetricRecord) -> bool:
    """Say whether a metric's record has clock changes of its zone that the partition lacks, and may get by its rules."""
    slot = partition.judged.schemas.slot_of_uid(record.uid)
    if slot < 0 or record.deleted or not accepts_zone_updates(partition):
        return False
    return record.zone != partition.judged.schemas.record(slot).zone
