"""The leader's work for the books of features: it stores postings, and has accounts reviewed whose time has come.

Postings follow the record that causes them at once, so both are synced together. A timer writes what had to wait for room, for a metric
or for a new leader, and what time alone makes due. The timer runs only while a partition with features is led here.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import numpy as np

from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.features import alerts_metric, overage_metric
from tallymark_store.partition import judge
from tallymark_store.partition.bookkeeping import due_review, posting_record
from tallymark_store.partition.ledger.postings import metric_keys
from tallymark_store.partition.ledger_changes import DropPostings
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Prepared
from tallymark_store.wal import RecordKind, RecordMeta

if TYPE_CHECKING:
    from tallymark_store.engine.store import Store

_log = logging.getLogger(__name__)

LOOK_S: Final = 1.0  # between two looks at what is due
_AGAIN_S: Final = 0.02  # after a look that has found something: more may be due
_POSTED_MAX: Final = 16_384  # postings in one record


class Bookkeeper:
    """Keeps the books of the partitions that a store leads. Part of `store.Store`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def post(self, partition: Partition) -> None:
        """Store a partition's postings as events. Postings that can't be stored now wait for the timer."""
        postings = partition.judged.ledger.postings
        try:
            while postings and self._post_some(partition):
                pass
        except TallymarkError as error:  # no room, no leadership, or a failed log
            _log.info("partition %d: overage and alerts wait to be written: %s", partition.partition, error)

    def _post_some(self, partition: Partition) -> bool:
        """Write one record. Return False where the catalog has yet to learn of a metric."""
        postings = partition.judged.ledger.postings
        rows = postings.waiting[:_POSTED_MAX]
        end, keys = postings.posted + len(rows), metric_keys(rows)
        found = {key: self._code_of(partition, key) for key in sorted(set(keys.tolist()))}
        if None in found.values():
            return False
        codes = {key: code for key, code in found.items() if code}
        if len(codes) < len(found):
            rows = rows[np.isin(keys, list(codes))]
        if len(rows):
            now_ns = self._store.appends.wall_ns(partition.partition)
            self._write(partition, posting_record(partition, rows, codes, end, now_ns))
        else:
            self._store.control_records.append_ledger_change(partition, DropPostings(end))
        return True

    def _code_of(self, partition: Partition, key: int) -> str | None:
        """Return the code of the metric of some postings, which the log then has; "": it is deleted; None: it isn't known yet."""
        place, is_alert = divmod(key, 2)
        feature, schemas, catalog = (
            partition.judged.ledger.features[place],
            partition.judged.schemas,
            self._store.catalog,
        )
        assert feature.books is not None, "only books have postings"
        uid, code = (
            feature.books[is_alert],
            (alerts_metric if is_alert else overage_metric)(feature.feature.code),
        )
        if schemas.slot_of_uid(uid) < 0:
            record = catalog.get(code)
            if record is None or record.uid != uid:
                return "" if uid <= catalog.newest_uid else None
            self._store.control_records.append_schema(partition, record)
        return code if schemas.slot_of(code) == schemas.slot_of_uid(uid) else ""

    def _write(self, partition: Partition, prepared: Prepared) -> None:
        store, number, item = self._store, partition.partition, prepared.item
        assert item is not None, "postings make a record"
        count, times = item.end_offset - item.base_offset, (prepared.min_time_ns, prepared.max_time_ns)
        store.wal.append(
            RecordMeta(
                number, RecordKind.EVENTS, partition.epoch, item.base_offset, count, item.append_ns, *times
            ),
            prepared.record,
        )
        judge.remember(partition, prepared)
        store.folding.add(partition, item, may_alert=prepared.may_alert)
        store.appends.written(number)

    # ------------------------------------------------------------ the timer

    def watch(self, delay_s: float = LOOK_S) -> None:
        """Have the timer run: a partition with features is led here."""
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._look)

    def _look(self) -> None:
        self._timer = None
        led = [
            partition
            for _, partition in sorted(self._store.partitions.items())
            if partition.epoch
            and partition.error is None
            and any(record.books for record in partition.judged.ledger.features)
        ]
        found = [self._catch_up(partition) for partition in led]
        if led:
            self.watch(_AGAIN_S if any(found) else LOOK_S)

    def _catch_up(self, partition: Partition) -> bool:
        """Write what is due in a partition; return whether accounts were reviewed."""
        store, ledger = self._store, partition.judged.ledger
        review = due_review(ledger, partition.judged.stamp(store.clock.now_ns()))
        if review is None and not ledger.postings:
            return False
        try:
            store.appends.leading(partition.partition)
            if review is not None:
                store.control_records.append_ledger_change(partition, review)
        except TallymarkError as error:  # no room, no leadership, or a failed log
            _log.info("partition %d: a review waits to be written: %s", partition.partition, error)
            return False
        self.post(partition)
        return review is not None

    def close(self) -> None:
        """Stop the timer."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
