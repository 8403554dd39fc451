"""Computes what corrected events used of features that were created before the ledger had recounts.

The ledger doesn't recount such a feature. A step lists the events' costs, and
`ledger.updates.legacy_corrections` refunds them to the grants, or charges them again.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from tallymark_protocol import limits
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.fold.billing.correction_steps import Ints, Use
from tallymark_store.fold.tables.cells import signed
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.features.legacy_costs import cost_when_stored


class LegacyUses:
    """Computes events' costs from a snapshot of the ledger's features. Thread-safe."""

    def __init__(self, ledger: Ledger) -> None:
        self._features = list(ledger.feature_log)
        self._recounted = list(ledger.recount_starts)

    def of(self, events: Iterable[SlotEvent], metrics: AffectedMetrics) -> Ints:
        """Return a row of `Use` for each event that drew on a feature which isn't recounted."""
        rows, features = [], self._features
        drawing = {uid for _, record in features for uid in record.metrics}
        for slot, event in events:
            uid = metrics.schemas.record(slot).uid
            if uid in drawing and isinstance(event.value, int):
                counts = not metrics.aggregation(slot).has_values
                if cost := cost_when_stored(
                    event.offset, uid, event.value, event.properties, features, counts=counts
                ):
                    subject = signed(event.account_id), cost.uid, cost.tracks_usage
                    when = event.offset, event.append_time_ns, event.event_time_ns
                    rows.append((*subject, *when, min(cost.amount, limits.VALUE_MAX)))
        table = np.array(sorted(rows), np.int64).reshape(-1, Use.WORDS)
        found: Ints = table[~np.isin(table[:, Use.FEATURE], self._recounted)]
        return found
