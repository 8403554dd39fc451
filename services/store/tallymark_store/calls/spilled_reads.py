"""Finds the spilled cells or alert records that a read needs.

A thread can then load them, so that the event loop never blocks on their files (`wal.pages`).
"""

from __future__ import annotations

from collections.abc import Callable

from tallymark_protocol import limits
from tallymark_protocol.messages import StoreAlerts, StoreRealtime, StoreTotals
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.files.wanted_groups import groups_between
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.queries.reads import FILED_ALERTS_SCANNED_MAX
from tallymark_store.wal.pages import PageCheck


def check_spilled_cells(fold: Fold, call: StoreTotals | StoreRealtime, now_ns: int, check: PageCheck) -> None:
    """Pass the spilled cells that a read needs to `check`, and propagate its errors.

    Does nothing for an invalid read.
    """
    schemas, state, account = fold.schemas, fold.state, call.account_id
    slot = schemas.slot_of(call.metric_code)
    if slot < 0 or account is None or not 0 <= account <= limits.ACCOUNT_ID_MAX:
        return
    slots = [slot]
    for part in schemas.parts_of(slot):
        slots.append(part.slot)  # noqa: PERF401 - a comprehension would cost each running total a call
    if isinstance(call, StoreRealtime):
        at_ns = now_ns if call.at_ns is None else call.at_ns
        addresses = state.arrays.native.address, schemas.arrays.native.address
        for one in slots if 0 <= at_ns < TIME_END_NS else ():
            fold.group_lister.check_period(check, state.spilled, (*addresses, one, account, at_ns))
    elif call.buckets:
        first, end = (min(max(ns, 0), TIME_END_NS) for ns in (call.buckets[0][0], call.buckets[-1][1]))
        if aggregation(schemas, slot).is_over_time:
            end = TIME_END_NS  # a past level is the current level minus all later changes
        starts = [(0, first, end), (1, first, end)]  # 0: day cells, 1: period cells
        if fold.billings.count:
            starts.append((1, first + OWN_MONTH, end + OWN_MONTH))
        check(groups_between(state.spilled, slots, [account], starts))


def alerts_loader(fold: Fold, call: StoreAlerts) -> Callable[[], None] | None:
    """Return a blocking function that loads a page's spilled alerts, or None if the page has none."""
    alerts = fold.alerts
    if not alerts.files.files or not 0 <= call.from_position < 2**63:
        return None
    start = max(alerts.positions.number(call.from_position), alerts.first)
    if call.newest and call.end_ns >= TIME_END_NS:
        start = max(start, alerts.count - call.limit)
    is_filtered = call.account_id is not None or call.metric_code or call.account_ids or call.metric_codes
    count = FILED_ALERTS_SCANNED_MAX if is_filtered else min(call.limit, limits.PAGE_EVENTS_MAX)
    return alerts.files.loader(start, count, (call.start_ns, call.end_ns))
