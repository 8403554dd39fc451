"""Finds the accounts that may have reached an alert threshold without any event, as time passed. Pure."""

from __future__ import annotations

from typing import Final

import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.features.feature_rows import marks_of
from tallymark_store.ledger.records import Review

REVIEWED_MAX: Final = 4_096  # accounts in one record


def due_review(ledger: Ledger, now_ns: int) -> Review | None:
    """Return the next alert check for the leader to write; None if no account needs one.

    An account needs a check when its "due_ns" has come, or when its feature's thresholds have changed.
    """
    tables = ledger.tables
    counters, grants = tables.counters, tables.grants
    if not ledger.is_unreviewed and now_ns < counters[LedgerCounters.DUE_NS]:
        return None
    by_feature = np.array([marks_of(record) for record in ledger.features], np.uint32)
    if not by_feature.any():
        ledger.is_unreviewed = False
        return None
    marks = by_feature[grants["feature"]]
    due_ns = tables.side_row_field("due_ns")
    due_ns = np.where((marks != 0) & (due_ns != 0), due_ns, TIME_END_NS)
    is_due = due_ns <= now_ns
    if ledger.is_unreviewed:
        has_alert_state = marks != 0
        # Only the first grant of a chain has an alert state.
        has_alert_state[grants["next"][grants["next"] != 0] - 1] = False
        is_due |= has_alert_state & (tables.side_row_field("marks") != marks)
    due = grants[np.flatnonzero(is_due)[:REVIEWED_MAX]]
    if not len(due):
        ledger.is_unreviewed = False
        counters[LedgerCounters.DUE_NS] = due_ns.min(initial=TIME_END_NS)
        return None
    place = int(due["feature"][0])
    return Review(ledger.features[place].uid, due["account"][due["feature"] == place].tolist())
