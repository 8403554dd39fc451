"""Stores the audit log entry of a subscription, a cap or a billing day with the change, and recognises the call's retries (ADR 45).

The entry is an event, in the record before the change. A log that has the change therefore has the entry. The
entry's id is made of the call's order, so every later leader can tell that the call was carried out.
"""

from __future__ import annotations

import random
from contextlib import suppress

import msgspec

from tallymark_protocol.errors import InvalidRequestError, Reason, outcome_text
from tallymark_protocol.messages import AuditEntry
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.rules import audit
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.engine.own_appends import OwnEvents
from tallymark_store.engine.store import Store
from tallymark_store.ledger.decisions.frozen_plans import plans_to_freeze
from tallymark_store.ledger.records import (
    LedgerChange,
    SetBilling,
    SetCaps,
    SubscriptionChanges,
    decode_ledger_change,
)
from tallymark_store.partition.dedup import IdFileError
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.remembered_ids import RememberedIds
from tallymark_store.wal import RecordKind


def entry_offset(partition: Partition, entry: AuditEntry | None) -> int:
    """Return the offset at which an earlier attempt at a call has stored its entry; -1 for none."""
    schemas = partition.judged.schemas
    slot = schemas.slot_of(AUDIT_CODE)
    if entry is not None and slot >= 0:
        with suppress(IdFileError):  # the next append deals with the damage
            ids = RememberedIds(partition, partition.index)
            return ids.offset_of(entry.accounts[0], schemas.record(slot).uid, encode_event_id(entry.name))
    return -1


class AuditedChanges:
    """Writes changes of the ledger with their entries. A call without an entry passes None."""

    def __init__(self, store: Store, rng: random.Random) -> None:
        self._store = store
        self._own = OwnEvents(store.appends, store.clock, rng)

    async def open(self, partition: Partition, entry: AuditEntry | None) -> AuditEntry | None:
        """Have a partition know the metric of the entries.

        Return the entry; None where the coordinator lacks that metric.

        Raises:
            UnavailableError, BackpressureError: as for an append.
        """
        store, code = self._store, AUDIT_CODE
        if entry is None or partition.fold.schemas.slot_of(code) >= 0:
            return entry
        record = store.catalog.get(code) or await store.catalog.fetch(code)
        if record is None:
            return None
        leading = store.leading(partition.partition)
        if leading.judged.schemas.slot_of(code) < 0:
            store.control_records.append_schema(leading, record)
        # A billing day takes a metric that the fold lacks for one with usage.
        await store.wait_committed(leading, leading.log_end)
        await store.wait_applied(leading)
        return entry

    def is_made(self, partition: Partition, entry: AuditEntry | None) -> bool:
        """Return whether an earlier attempt at a call has made its change.

        A leader may have failed between the two records.
        """
        offset, wal = entry_offset(partition, entry), self._store.wal
        if entry is None or not 0 <= offset < partition.log_end - 1:
            return False
        found = wal.read(partition.partition, offset + 1)
        if found is None or found[0].kind != RecordKind.LEDGER:
            return False
        return _account_of(decode_ledger_change(bytes(found[1]))) == entry.accounts[0]

    def append(
        self,
        partition: Partition,
        change: LedgerChange,
        entry: AuditEntry | None,
        now_ns: int,
        at_ns: int = 0,
    ) -> None:
        """Write a change that was decided at `now_ns`, behind its entry.

        `at_ns` as in `append_ledger_change`.

        Raises:
            InvalidRequestError: the account is new, and the store's memory is nearly full.
        """
        restrictions, account = partition.restrictions, _account_of(change)
        if restrictions is not None and account is not None and restrictions.refuses_account(account):
            raise InvalidRequestError(
                outcome_text(Reason.MEMORY_FULL), details={"reason": int(Reason.MEMORY_FULL)}
            )
        frozen = []
        if isinstance(change, SubscriptionChanges) and (
            frozen := plans_to_freeze(partition.fold, partition.judged.ledger, change)
        ):
            change = msgspec.structs.replace(change, frozen=frozen)
        if entry is not None:
            entry = audit.finished(msgspec.structs.replace(entry, requested_ns=now_ns), now_ns)
            self._own.append_at(partition, audit.event_of(entry), now_ns)
        self._store.control_records.append_ledger_change(partition, change, at_ns)
        if frozen:
            partition.frozen_end = partition.log_end


def _account_of(change: LedgerChange) -> int | None:
    if isinstance(change, SubscriptionChanges):
        return change.changes[0].account
    return change.account if isinstance(change, SetBilling | SetCaps) else None
