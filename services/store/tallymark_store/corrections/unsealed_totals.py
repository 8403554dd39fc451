"""Computes an account's totals as if no period were sealed: from raw events, with all corrections applied.

A review needs these totals for joined accounts, whose combined total can't be derived from the change in one
account's total, and for lines that span several sealed periods.
"""

from __future__ import annotations

import msgspec

from tallymark_protocol.messages import Row, StoreTotals, TotalsResult
from tallymark_store.corrections.amounts import unsealed_amounts
from tallymark_store.corrections.event_reader import EventReader, StoreReads
from tallymark_store.corrections.metrics import AffectedMetrics
from tallymark_store.corrections.plans import overlay_of
from tallymark_store.corrections.totals import counted_totals
from tallymark_store.engine.ports import Offload
from tallymark_store.partition.partition import Partition


async def unsealed_result(
    reads: StoreReads, offload: Offload, partition: Partition, call: StoreTotals, stored: TotalsResult
) -> TotalsResult:
    """Return the result of a one-account totals query as if no period were sealed.

    `stored` is the query's normal result. Raises InvalidRequestError.
    """
    fold, account = partition.fold, call.account_id
    slot = fold.schemas.slot_of_uid(stored.metric_uid)
    if account is None or slot < 0:
        return stored
    uids = {stored.metric_uid, *(fold.schemas.record(one.slot).uid for one in fold.schemas.parts_of(slot))}
    if not any(account in one.accounts and not uids.isdisjoint(one.uids) for one in fold.corrections):
        return stored
    overlay = await offload(overlay_of, fold.corrections.fixed_copy())
    metrics = AffectedMetrics(fold.schemas, [slot], [], 0, fold.billings.snapshot(account))
    reader = EventReader(reads, partition, metrics, stored.as_of, offload)
    if metrics.aggregation(slot).is_over_time:
        rows = await unsealed_amounts(reader, slot, call, stored.rows, overlay)
    else:
        totals = await counted_totals(
            reader, slot, [(account, bucket) for bucket in call.buckets], overlay, fold.rules
        )
        rows = [Row(totals[account, bucket], number) for number, bucket in enumerate(call.buckets)]
    return msgspec.structs.replace(stored, rows=rows)
