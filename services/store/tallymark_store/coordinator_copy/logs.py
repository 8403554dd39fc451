"""Collects the definitions and erasures that a store's logs have, for a recovery of the coordinator."""

from __future__ import annotations

import contextlib

from tallymark_protocol.definitions.features import decode_feature
from tallymark_protocol.definitions.metrics import shared_record
from tallymark_runtime.recovery.logged import Logged
from tallymark_store.checkpoints.recovery import Recovered
from tallymark_store.ledger.records import SubscriptionChanges, decode_ledger_change
from tallymark_store.partition.account_names import decode_names
from tallymark_store.wal import DamagedError, RecordKind


def collect_logged(recovered: Recovered) -> Logged:
    """Return the definitions and erasures in a store's logs.

    Records that aren't known to be committed count too, because their content came from the coordinator.
    """
    logged = Logged()
    for number, partition in sorted(recovered.partitions.items()):
        judged = partition.judged
        for slot in range(judged.schemas.count):
            logged.add_metric(judged.schemas.record(slot))
        for feature in judged.ledger.features:
            logged.add_feature(feature)
        for version in judged.ledger.subscriptions.plans.values():
            logged.add_plan(version.record)
        logged.erased.update(judged.erased.accounts.tolist())
        logged.filed |= partition.fold.erased.filed_since(0)
        # The judge may be ahead of the fold, but only the fold has the times of erasures.
        start = max(partition.applied, partition.index.log_start)
        for row in range(*partition.index.rows_of(start, partition.log_end)):
            if (kind := partition.index.row(row).kind) != RecordKind.EVENTS:
                with contextlib.suppress(DamagedError):  # if the record is committed, other stores have it
                    _add_control_record(logged, kind, recovered.wal.read_record(number, row)[1].tobytes())
    return logged


def _add_control_record(logged: Logged, kind: int, body: bytes) -> None:
    if kind == RecordKind.SCHEMA:
        logged.add_metric(shared_record(body))
    elif kind == RecordKind.FEATURE:
        logged.add_feature(decode_feature(body))
    elif kind == RecordKind.NAMES:
        names = decode_names(body)
        logged.erased.update(names.erased)
        if names.filed is not None:
            logged.filed.update(zip(names.filed.account_ids, names.filed.requested_ns, strict=True))
    elif kind == RecordKind.LEDGER:
        change = decode_ledger_change(body)
        if isinstance(change, SubscriptionChanges) and change.plan is not None:
            logged.add_plan(change.plan)
