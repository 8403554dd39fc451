"""The objects that the handlers of entitlements, subscriptions, bills and retention share."""

from __future__ import annotations

from typing import NamedTuple

from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.corrections.calls import CorrectionCalls
from tallymark_store.corrections.ledger_recounts import LedgerRecounts
from tallymark_store.engine.store import Store


class LeaderParts(NamedTuple):
    """The parts of a store with which a partition's leader answers calls about billing."""

    store: Store
    lease: LeaseKeeper  # this store's lease
    reads: PartitionReads  # computes totals
    recounts: LedgerRecounts  # recounts the ledger before a read or a change
    corrections: CorrectionCalls  # has the lock on adjustments, the closing of bills and backdated changes
