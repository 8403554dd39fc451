"""Finds a payload's reservations and its reserved usage, for a leader that is short of memory (ADR 63).

Reserved usage has been served when it arrives. So the leader refuses the reservation, and never the usage.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import numpy as np

from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers, positions_of, read_event
from tallymark_protocol.definitions.features import Hold, ended_by, hold_of
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.fold.metrics.dimensions import WIDTH, Dimensions
from tallymark_store.ledger import Ledger, key_of
from tallymark_store.partition.atomic_chunks import atomic_chunk_mask
from tallymark_store.partition.chunk_table import chunk_event_counts, chunk_words
from tallymark_store.partition.prepared import Bytes, Ints
from tallymark_store.partition.rations.restrictions import Mask


class SettlementChunk(NamedTuple):
    """A chunk that settles a reservation."""

    account: int
    events: Ints  # the positions of the account's events in the payload
    is_held: bool  # whether the ledger has the reservation, which it forgets some time after the expiry


def holds_in(ledger: Ledger, data: Bytes, columns: Ints, slots: Ints) -> Iterator[tuple[int, int, Hold]]:
    """Yield the position, the feature's index and the terms of each reservation in a payload of takes."""
    for metric, slot in enumerate(slots.tolist()):
        if (feature_index := ledger.feature_of_grants_metric(slot)) >= 0:
            for event in positions_of(data, columns, metric, None):
                if hold := hold_of(parse_properties(read_event(data, columns, event).properties)):
                    yield event, feature_index, hold


def free_dimensions(metric: MetricRecord) -> list[tuple[int, str]]:
    """Return the position and the key of each free dimension of a metric."""
    return [(at, dimension.key) for at, dimension in enumerate(metric.schema.filters) if not dimension.values]


def unknown_values(
    fold: Fold,
    rated: Dimensions,
    schemas: SchemaTable,
    metrics: Iterable[MetricRecord],
    properties: Mapping[str, str],
) -> list[bytes]:
    """Return the values of free dimensions among some properties that no metric has, or has a rate for.

    `schemas` are the judge's, which may have metrics that the fold lacks.
    """
    is_known: dict[str, bool] = {}
    for metric in metrics:
        slot = schemas.slot_of_uid(metric.uid)
        for at, key in free_dimensions(metric):
            if key in properties and not is_known.get(key):
                value, tables = properties[key].encode(), (fold.dimensions, rated)
                is_known[key] = slot >= 0 and any(
                    one.number_of(value, slot * WIDTH + at) >= 0 for one in tables
                )
    return [properties[key].encode() for key, known in is_known.items() if not known]


def settlement_chunks(ledger: Ledger, data: Bytes, columns: Ints, slots: Ints) -> Iterator[SettlementChunk]:
    """Yield a payload's atomic chunks whose last event ends a reservation."""
    chunks = chunk_words(data, columns)
    counts, metrics, accounts = (
        chunk_event_counts(chunks),
        metric_numbers(data, columns),
        account_numbers(data, columns),
    )
    chosen = atomic_chunk_mask(chunks) & (counts > 1)
    for end, count in zip(counts.cumsum()[chosen].tolist(), counts[chosen].tolist(), strict=True):
        feature_index = ledger.feature_of_grants_metric(int(slots[metrics[end - 1]]))
        last = read_event(data, columns, end - 1)
        if feature_index >= 0 and (ended := ended_by(parse_properties(last.properties))):
            key = key_of(last.account, ledger.features[feature_index].uid, ended).tobytes()
            events = end - count + np.flatnonzero(accounts[end - count : end] == np.uint64(last.account))
            yield SettlementChunk(
                last.account, events, key in ledger.reservations.of(last.account, feature_index)
            )


def events_of_shares(
    ledger: Ledger, data: Bytes, columns: Ints, slots: Ints, among: Mask, now_ns: int
) -> Mask:
    """Return which of some events draw on a feature of which their account holds a share.

    The event of a local take doesn't name its share.
    """
    found, metrics, accounts = (
        np.zeros_like(among),
        metric_numbers(data, columns),
        account_numbers(data, columns),
    )
    for metric, slot in enumerate(slots.tolist()):
        if (drawing := ledger.current_draw(slot)) is not None:
            chosen = among & (metrics == metric)
            holders = [
                account
                for account in sorted_distinct(accounts[chosen]).tolist()
                for held in ledger.reservations.open(account, drawing.feature_index, now_ns)
                if held.is_share
            ]
            found |= chosen & np.isin(accounts, np.array(holders, np.uint64))
    return found
