"""Computes an event's cost by the rate at the time when it was stored, and not by its event time.

That is how a feature that isn't recounted charges events, and how the events in an opening balance were
charged.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_store.ledger.features.draw_tables import event_cost


class Cost(NamedTuple):
    """What an event cost when it was stored."""

    uid: int  # the feature's uid
    amount: int
    tracks_usage: bool  # whether the feature tracked usage when the event was stored


def cost_when_stored(
    offset: int,
    uid: int,
    value: int,
    properties: Mapping[str, str],
    log: Iterable[tuple[int, FeatureRecord]],
    *,
    counts: bool,
) -> Cost | None:
    """Return the cost of one event, by the rates in force at `offset`; None if it drew on no feature.

    `log` has each FEATURE record with its offset. With `counts`, the event's value is ignored.
    """
    newest = {record.uid: record for changed, record in log if changed < offset}
    for record in newest.values():
        if uid in record.metrics and not record.deleted:
            cost = event_cost(
                record.feature.draws[record.metrics.index(uid)], value, properties, counts=counts
            )
            return Cost(record.uid, cost, record.tracking_uids is not None) if cost > 0 else None
    return None
