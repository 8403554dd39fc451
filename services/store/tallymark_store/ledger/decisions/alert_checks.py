"""Finds the accounts that may have reached an alert threshold without any event, as time passed. Pure."""

from __future__ import annotations

from typing import Final

import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.features.feature_rows import thresholds_hash
from tallymark_store.ledger.records import AlertCheck
from tallymark_store.ledger.state import LedgerState

CHECKED_ACCOUNTS_MAX: Final = 4_096  # the most accounts in one `AlertCheck` record


def due_alert_check(ledger: LedgerState, now_ns: int) -> AlertCheck | None:
    """Return the next alert check for the leader to write; None if no account needs one.

    An account needs a check when its "due_ns" has come, or when its feature's thresholds have changed.
    """
    tables = ledger.tables
    counters, grants = tables.counters, tables.grants
    if not ledger.needs_alert_check and now_ns < counters[LedgerCounters.DUE_NS]:
        return None
    by_feature = np.array([thresholds_hash(record) for record in ledger.features], np.uint32)
    if not by_feature.any():
        ledger.needs_alert_check = False
        return None
    hashes = by_feature[grants["feature"]]
    due_ns = tables.side_row_field("due_ns")
    due_ns = np.where((hashes != 0) & (due_ns != 0), due_ns, TIME_END_NS)
    is_due = due_ns <= now_ns
    if ledger.needs_alert_check:
        has_alert_state = hashes != 0
        # Only the first grant of a chain has an alert state.
        has_alert_state[grants["next"][grants["next"] != 0] - 1] = False
        is_due |= has_alert_state & (tables.side_row_field("marks") != hashes)
    due = grants[np.flatnonzero(is_due)[:CHECKED_ACCOUNTS_MAX]]
    if not len(due):
        ledger.needs_alert_check = False
        counters[LedgerCounters.DUE_NS] = due_ns.min(initial=TIME_END_NS)
        return None
    feature_index = int(due["feature"][0])
    return AlertCheck(
        ledger.features[feature_index].uid, due["account"][due["feature"] == feature_index].tolist()
    )
