"""Applies an event batch to a ledger: first its voids, then its grants and usage in payload order."""

from __future__ import annotations

import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_protocol.chunks.layout import CHUNK_ENTRY
from tallymark_protocol.chunks.payload import C_CHUNK_TABLE, C_EVENTS
from tallymark_protocol.chunks.single_events import read_event
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.rules import V6_VOID_REFUNDS, V7_EXACT_REFUNDS, V14_UNCHECKED_TAKES
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.pending_events import PRODUCER
from tallymark_store.ledger.updates import draws, grant_changes, settlements, voids
from tallymark_store.ledger.updates.unchecked_takes import count_unchecked, may_have_unchecked


def apply_batch(
    ledger: LedgerState,
    data: Bytes,
    columns: Ints,
    schemas: SchemaTable,
    verdicts: Bytes | None,
    base_offset: int,
    append_ns: int,
    *,
    version: int,
) -> None:
    """Implement `Ledger.apply`."""
    slots = schemas.metrics_of(data, columns).slots
    ledger.urgent_recounts = {}
    has_draws, has_voids, has_grants, has_pending_events, _ = ledger.payload_effects(schemas, slots)
    if has_pending_events and verdicts is None:
        producer, sequence, *_ = CHUNK_ENTRY.unpack_from(data.data, int(columns[C_CHUNK_TABLE]))
        if producer == PRODUCER:
            ledger.pending_events.record_written(base_offset, sequence)
    has_v6_rules, has_v7_rules = version >= V6_VOID_REFUNDS, version >= V7_EXACT_REFUNDS
    has_voids &= has_v6_rules
    if not has_draws and not has_grants and not has_voids:
        return
    ledger.feature_rows.move_to(append_ns)
    if has_draws and may_have_unchecked(data, columns) and version >= V14_UNCHECKED_TAKES:
        count_unchecked(ledger, data, columns, slots, verdicts, base_offset, append_ns)
    already_drawn = np.zeros(columns[C_EVENTS], np.int64) if has_voids else None
    settled = []
    if already_drawn is not None:
        # Voids come first, so that an amended event in this record can use what its original frees.
        settled = voids.apply_voids(
            ledger,
            data,
            columns,
            schemas,
            slots,
            verdicts,
            already_drawn,
            base_offset,
            append_ns,
            has_v7_rules=has_v7_rules,
        )
    found = (
        ledger.grant_events(data, columns, slots, verdicts, append_ns, adds=has_v6_rules)
        if has_grants
        else None
    )
    if has_draws and found is not None and ledger.reservations:
        for one in settlements.settlements_in(ledger, data, columns, found, append_ns):
            settlements.record_if_window_ended(
                ledger, one, data, columns, slots, verdicts, base_offset, append_ns
            )
            if one.held.properties:
                settled.append((one.first, one.end, one.held.properties))
    caps, queued = ledger.caps if has_draws else None, 0
    if caps is not None:
        caps.count(data, columns, slots, verdicts, base_offset, append_ns, sorted(settled))
        queued = ledger.tables.counters.item(LedgerCounters.PENDING_EVENTS)
    done = 0
    if found is not None:
        first = 0
        while first < len(found.events):
            event = int(found.events[first])
            if has_draws:
                draws.draw(
                    ledger, data, columns, slots, verdicts, already_drawn, done, event, base_offset, append_ns
                )
                done = event + 1
            if found.pattern_of[first] < 0:
                single = read_event(data, columns, event)
                feature_index = int(found.feature_indexes[first])
                grant_changes.apply_grant_or_reservation(
                    ledger, single, feature_index, base_offset, append_ns, position=event, version=version
                )
                first += 1
                continue
            end = first + 1 if has_draws else found.end_of_new_grants(first)
            grant_changes.make_grants(
                ledger, data, columns, found, first, end, base_offset, append_ns, version=version
            )
            first = end
    if has_draws:
        draws.draw(
            ledger,
            data,
            columns,
            slots,
            verdicts,
            already_drawn,
            done,
            int(columns[C_EVENTS]),
            base_offset,
            append_ns,
        )
    if caps is not None:
        caps.check_budgets(queued, base_offset, append_ns)
