"""Reads the grants that a payload's events create.

Terms are parsed once per property set, because many accounts get the same terms. Other events of a grants
metric change a grant, or begin or end a reservation. Those events are rare, and are read individually.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import metric_numbers, property_numbers, property_set_at
from tallymark_protocol.definitions.features import (
    DEFAULT_PRIORITY,
    EVERY_ADDED,
    UNLIMITED,
    FeatureRecord,
    Terms,
    terms_of,
)
from tallymark_protocol.periods.boundaries import Period, window_of
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.rules.plan_grants import EVERY_CODES
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.tables import WHOLE_GRANT, Rows


class GrantEvents(NamedTuple):
    """The accepted events of a payload that belong to grants metrics, in payload order."""

    events: Ints  # their positions in the payload
    feature_indexes: Ints  # the feature of each event
    # WHOLE_GRANT templates, one for each distinct feature and property set. The event supplies the account,
    # the id, the offset and, unless it is UNLIMITED, the amount.
    patterns: Rows
    pattern_of: Ints  # for each event, its index in `patterns`; -1: the event creates no grant
    marked: dict[int, Terms]  # by their indexes, the terms of the patterns that have marks or a payment

    def end_of_new_grants(self, first: int) -> int:
        """Return the index of the first event from `first` on that creates no grant, or `len(events)`."""
        others = np.flatnonzero(self.pattern_of[first:] < 0)
        return first + int(others[0]) if len(others) else len(self.events)


def read_grants(
    data: Bytes,
    columns: Ints,
    slots: Ints,
    verdicts: Bytes | None,
    grant_metrics: Mapping[int, int],
    features: list[FeatureRecord],
    append_ns: int,
    *,
    adds: bool,
) -> GrantEvents:
    """Find and parse the accepted events of grants metrics in a payload.

    `grant_metrics` maps the slot of each grants metric to its feature's index. With `adds`, a one-time grant
    adds to the default allowance, as it does from rules version 6 on. Without, it replaces the allowance.
    """
    feature_of_metric = np.array([grant_metrics.get(slot, -1) for slot in slots.tolist()], np.int64)
    feature_indexes = feature_of_metric[metric_numbers(data, columns)]
    chosen = feature_indexes >= 0
    if verdicts is not None:
        chosen &= verdicts == 0
    events = chosen.nonzero()[0]
    feature_indexes = feature_indexes[events]
    sets = property_numbers(data, columns)[events]
    keys = feature_indexes << 32 | sets  # one number for each pair of feature and property set
    # Most payloads have one grant, and sorting it takes longer than all the rest.
    kinds, kind_of = np.unique(keys, return_inverse=True) if len(keys) > 1 else (keys, np.zeros_like(keys))
    patterns = np.zeros(len(kinds), WHOLE_GRANT)
    makes = np.zeros(len(kinds), np.bool_)
    marked = {}
    for number, kind in enumerate(kinds.tolist()):
        terms = terms_of(0, parse_properties(property_set_at(data, columns, kind & 0xFFFFFFFF)))
        makes[number] = _fill_grant_template(patterns[number], features[kind >> 32], terms, append_ns)
        if terms is not None and (terms.is_marked or terms.payment is not None) and makes[number]:
            marked[number] = terms
        if adds and patterns[number]["every"] == 0:
            patterns[number]["every"] = EVERY_ADDED
        patterns[number]["feature"] = kind >> 32
    return GrantEvents(events, feature_indexes, patterns, np.where(makes[kind_of], kind_of, -1), marked)


def _fill_grant_template(pattern: Any, record: FeatureRecord, terms: Terms | None, append_ns: int) -> bool:
    """Fill a grant's template from an event's terms. Return False if such an event creates no grant."""
    if terms is None or terms.changes or (terms.overage_max and record.tracking_uids is None):
        return False
    starts_ns = append_ns if terms.starts_ns is None else terms.starts_ns
    window = Period(starts_ns, TIME_END_NS)
    if terms.every is not None:
        tracks_usage = record.tracking_uids is not None
        # With usage tracking, a grant that has already expired starts in its last window.
        last_ns = min(append_ns, terms.expires_ns - 1) if tracks_usage and terms.expires_ns else append_ns
        window = window_of(starts_ns, terms.every, max(starts_ns, last_ns), record.zone)
        if tracks_usage and window.start_ns > starts_ns:
            past = window_of(starts_ns, terms.every, window.start_ns - 1, record.zone)
            pattern["past_ns"] = window.start_ns - past.start_ns
        pattern["every"] = EVERY_CODES[terms.every]
    pattern["amount"] = UNLIMITED if terms.amount == UNLIMITED else 0
    pattern["overage_max"] = terms.overage_max or 0
    pattern["priority"] = terms.priority - DEFAULT_PRIORITY
    pattern["starts_ns"] = starts_ns
    pattern["expires_ns"] = TIME_END_NS if terms.expires_ns is None else terms.expires_ns
    pattern["window_start"], pattern["window_end"] = window.start_ns, window.end_ns
    return True


def key_of(account: int, uid: int, identifier: bytes) -> npt.NDArray[np.uint64]:
    """Return the 128-bit hash that identifies an account's grant or reservation. `uid` is the feature's."""
    key = np.zeros(2, np.uint64)
    core.blake2b_128(account, uid, identifier, len(identifier), key)
    return key
