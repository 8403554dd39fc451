"""Corrects the totals from which the revert of a faulty void of release 0.1.0 starts (`legacy_voids`).

A wrongly covered event is still billed unless an adjustment has credited it. Example: a void in an open month
leaves the event in the total. The month is sealed later, so the revert's adjustment must not add the event.
"""

from __future__ import annotations

import numpy as np

from tallymark_protocol.messages import AdjustmentList, TotalChange
from tallymark_store.corrections.adjustment_lists import AdjustmentLists
from tallymark_store.corrections.event_reader import EventReader
from tallymark_store.corrections.plans import CorrectionPlan
from tallymark_store.fold.billing.corrections import sorted_difference


async def with_billed_events(reader: EventReader, plan: CorrectionPlan, name: str) -> CorrectionPlan:
    """Return the plan for the revert of the void `name`, with the still billed events counted in `before`."""
    metrics, billed = reader.metrics, []
    credited: dict[tuple[int, int], list[TotalChange]] = {}  # by metric uid and account
    for item in plan.wrongly_covered.values():
        if (slot := metrics.owner_slot(item)) >= 0:
            key = metrics.schemas.record(slot).uid, item.event.account_id
            if key not in credited:
                credited[key] = await _adjustments_of(reader, name, *key)
            if not any(one.start_ns <= item.event.event_time_ns < one.end_ns for one in credited[key]):
                billed.append(item.event.offset)
    # A later correction may have taken an event out of its total while the period was open.
    absent = np.union1d(plan.after.skipped, reader.partition.fold.corrections.excluded)
    returning = np.setdiff1d(np.array(billed, np.int64), absent)
    before = plan.before._replace(skipped=sorted_difference(plan.before.skipped, returning))
    return plan._replace(before=before)


async def _adjustments_of(reader: EventReader, name: str, uid: int, account: int) -> list[TotalChange]:
    """Return the adjustments that the correction `name` has made to a metric's totals of an account."""
    lists, cursor = AdjustmentLists(reader.partition, reader.offload, uid, account), 0
    found: list[TotalChange] = []
    while True:
        lines, cursor = await lists.page(AdjustmentList(reader.partition.partition, "", account, cursor))
        found += [one.change for one in lines if one.correction == name]
        if not cursor:
            return found
